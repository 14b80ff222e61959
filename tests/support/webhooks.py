"""A server that receives webhooks, and the rollouts that call them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport
from waypost._base.protocol.routing.rollouts import RolloutAction, RolloutRequest, RolloutStatus
from waypost._server.app import Server
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost.model import Instance

SECRET = "s3cret"
"""A text in the URL and in every response, which no output may contain."""

ROLLOUT_PATH = "/api/v1/rollouts/web"


class Receiver:
    """Records the JSON bodies that it receives."""

    def __init__(self) -> None:
        self.url = ""
        self.bodies: list[Any] = []
        self.status = 200
        self.before_response: Callable[[Any], Awaitable[object]] = lambda _: asyncio.sleep(0)

    @property
    def events(self) -> list[str]:
        return [body["event"] for body in self.bodies]

    async def wait_for(self, count: int) -> None:
        await wait_until(lambda: len(self.bodies) >= count, f"the webhook has {count} requests")

    async def handle(self, request: web.Request) -> web.Response:
        assert request.content_type == "application/json"
        status = self.status
        self.bodies.append(body := await request.json())
        await self.before_response(body)
        headers = {"location": f"{self.url}?redirected"}
        return web.Response(status=status, reason=SECRET, text=SECRET, headers=headers)


@contextlib.asynccontextmanager
async def receiving() -> AsyncIterator[Receiver]:
    receiver, app = Receiver(), web.Application()
    app.router.add_post(f"/{SECRET}", receiver.handle)
    runner = web.AppRunner(app, access_log=None, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        receiver.url = f"http://127.0.0.1:{runner.addresses[0][1]}/{SECRET}"
        yield receiver
    finally:
        await runner.cleanup()


async def deploy(server: Server, service: str) -> None:
    """Register one instance of each of the versions "1" and "2"."""
    for version in "12":
        instance = Instance(service, f"i{version}", "127.1.0.1", 9, version=version)
        await server.registry.register(instance, ttl_ms=0)


@contextlib.asynccontextmanager
async def good_calls(
    server: Server, service: str, identity: str = "shop", versions: str = "12"
) -> AsyncIterator[None]:
    """Keep reporting successful calls to the instances of ``deploy``."""
    rows = [
        InstanceCounts(f"i{version}", version, Counts(100, 0, {9: 100})) for version in versions
    ]

    async def report() -> None:
        while True:
            server.features.traffic.report(identity, TrafficReport("c", 200, {service: rows}))
            await asyncio.sleep(0.2)

    task = asyncio.create_task(report())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@pytest.fixture
async def hook() -> AsyncIterator[Receiver]:
    async with receiving() as receiver:
        yield receiver


@pytest.fixture
async def secured(tmp_path: Path) -> AsyncIterator[LocalServer]:
    """Start a secured node, on which an admin has deployed "web" and "mail"."""
    async with running_server(secured_config(tmp_path / "node")) as server:
        with using_principal(principal_of(server.node, await allow(server, "p", admin=True))):
            for service in "web", "mail":
                await deploy(server, service)
        yield server


async def act(server: LocalServer, action: RolloutAction = "status") -> RolloutStatus:
    return await server.features.rollouts.handle(RolloutRequest("web", action))


async def ended(server: LocalServer) -> RolloutStatus:
    async def final_status() -> RolloutStatus | None:
        return None if (status := await act(server)).is_active else status

    status = await wait_until(final_status, "the rollout has ended")
    assert status is not None
    return status
