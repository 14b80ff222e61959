"""Consumers are frozen while every service moves to the port of another one.

Run as a program, this module is a consumer. For each line of service names on its standard input,
it sends one POST to each service, and prints the responses.
"""

import asyncio
import json
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
import uvicorn

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.ports import free_ports
from tests.support.processes import NodeProcess, Process
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.outside_gate("It costs 20 s of CPU time for one case.")

SERVICES = [f"service-{number}" for number in range(12)]
FROZEN_S = [0] * 9 + [2, 5, 9]
"""The shortest freeze of each round, which also lasts until all services have moved.

The last three exceed the limits after which a client reads its socket first, makes a round trip,
and has lost its connection.
"""


def hooked_server(name: str, port: int, registry: str, strays: list[str]) -> Any:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            wanted = (await receive())["body"].decode()
            if wanted != name:
                strays.append(f"{name} received a call for {wanted}")
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body", "body": name.encode()})

    hooked = waypost.asgi.registered(app, name, registry=registry, port=port)
    server: Any = uvicorn.Server(uvicorn.Config(hooked, port=port, log_config=None, ws="none"))
    server.capture_signals = nullcontext
    return server


@asynccontextmanager
async def serving(ports: list[int], registry: str, strays: list[str]) -> AsyncIterator[None]:
    servers = [hooked_server(*each, registry, strays) for each in zip(SERVICES, ports, strict=True)]
    running = asyncio.gather(*(server.serve() for server in servers))
    try:
        yield
    finally:
        for server in servers:
            server.should_exit = True
        await running


async def post_to_all(consumer: Process) -> list[str]:
    """Thaw a consumer with a request already waiting, and freeze it again after the response."""
    consumer.write_line(" ".join(SERVICES))
    consumer.resume()
    responses: list[str] = await asyncio.to_thread(consumer.read_json)
    consumer.pause()
    return responses


@pytest.mark.timeout(400)
async def test_posts_after_a_freeze_reach_their_services(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    ports, strays, results = free_ports(len(SERVICES)), list[str](), Counter[str]()
    async with AsyncExitStack() as stack:
        address = stack.enter_context(NodeProcess(directory=tmp_path / "data")).address
        registry = await stack.enter_async_context(waypost.connect(address, timeout=TIMEOUT_S))
        views = [registry.service(name) for name in SERVICES]
        command = sys.executable, "-m", "tests.system.processes.test_frozen_consumers"
        consumers = [
            stack.enter_context(Process([*command, name, address], stdin=subprocess.PIPE))
            for name in CALLERS
        ]

        for frozen_s in [None, *FROZEN_S]:
            ports.append(ports.pop(0))
            async with serving(ports, address, strays):
                await wait_until(
                    lambda: (
                        [[each.port for each in view.instances] for view in views]
                        == [[port] for port in ports]
                    ),
                    "every service is registered at its new port",
                )
                await asyncio.sleep(frozen_s or 0)
                for responses in await asyncio.gather(*map(post_to_all, consumers)):
                    for name, response in zip(SERVICES, responses, strict=True):
                        if frozen_s is not None:
                            results["right" if response == name else response] += 1

    assert strays == []
    assert results == {"right": 1_008}


async def consume(library: str, address: str) -> None:
    async def post(name: str) -> str:
        try:
            return (await call("POST", f"http://{name}/", name.encode())).text
        except Exception as error:
            return f"{library}: {error!r}"

    async with caller(library, waypost.Balancer(address)) as call:
        while names := (await asyncio.to_thread(sys.stdin.readline)).split():
            print(json.dumps(await asyncio.gather(*map(post, names))), flush=True)


if __name__ == "__main__":
    asyncio.run(consume(*sys.argv[1:]))
