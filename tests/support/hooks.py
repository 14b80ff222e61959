"""Hooks and observers without a server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

from tests.support.ports import free_port
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.load_meter import LoadMeter
from waypost._client.lifecycle.observer import Observer
from waypost._client.lifecycle.sockets import Listening


def hook_with(meter: LoadMeter) -> Any:
    """Return the parts of a hook that the middleware uses."""
    return SimpleNamespace(name="orders", meter=meter)


async def readiness_at(port: int, method: str = "GET") -> tuple[int, str]:
    """Return the status and the text of a readiness port, or status 0 if it is closed."""
    with suppress(OSError, ValueError):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(f"{method} / HTTP/1.1\r\n\r\n".encode())
            head, _, text = (await reader.read()).decode().partition("\r\n\r\n")
        finally:
            writer.close()
        return int(head[9:12]), text.strip()
    return 0, ""


class HookedServer(Observer):
    async def readiness(self) -> tuple[int, str]:
        return await readiness_at(self.hook.settings.get("ready_port"))

    async def is_ready(self) -> bool:
        return (await self.readiness())[0] == 200


@asynccontextmanager
async def hooked_server(registry: str, **options: Any) -> AsyncIterator[HookedServer]:
    """Run the hook in code of the service "orders", whose server claims to listen on port 9."""
    options = {"registry": registry, "ready_port": free_port()} | options
    server = HookedServer(Hook("orders", options), "")
    server.hold_signal = lambda: None
    server.serve([Listening("", 9)])
    try:
        yield server
    finally:
        await asyncio.to_thread(server.close)
