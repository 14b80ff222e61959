"""``port=`` names a port that belongs to another process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.interop.deploy.fleet import START_TIMEOUT_S, Fleet, empty_fleet
from tests.support.waiting import wait_until

APP = """
import os, waypost
from shop.asgi import app
app = waypost.asgi.registered(app, "orders", port=int(os.environ["PUBLISHED"]))
"""
JOINED = """
from waypost._client.lifecycle import workers
init = workers.SharingWorker.__init__
workers.SharingWorker.__init__ = lambda *args: init(*args) or print("joined", flush=True)
"""
"""Logs the moment from which a server counts as serving."""


@asynccontextmanager
async def two_servers_with_one_port() -> AsyncIterator[Fleet]:
    """Start two servers that both publish the port of a listener in this process."""
    async with (
        empty_fleet("uvicorn proxied:app --port 8000", 2) as fleet,
        await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as proxy,
    ):
        fleet.environment["PUBLISHED"] = str(proxy.sockets[0].getsockname()[1])
        (fleet.folder / "proxied.py").write_text(APP + JOINED)
        for count, port in enumerate(fleet.ports, 1):
            fleet.spawn(port)
            await wait_until(
                lambda n=count: fleet.log.count("joined") == n, timeout_s=START_TIMEOUT_S
            )
            await wait_until(lambda: fleet.serving)
        yield fleet


async def test_server_without_lifespan_on_a_unix_socket_uses_the_port() -> None:
    async with empty_fleet("uvicorn proxied:app --uds socket --lifespan off", 1) as fleet:
        fleet.environment["PUBLISHED"] = str(fleet.ports[0])
        (fleet.folder / "proxied.py").write_text(APP)

        await fleet.start(*fleet.ports)


async def records_of(fleet: Fleet) -> list[object]:
    result = await fleet.client.resolve("orders", health="any", consistency="linearizable")
    return [(each.instance, each.health, each.suspect) for each in result.records]


async def test_servers_behind_one_port_share_an_instance_until_the_last_stops() -> None:
    async with two_servers_with_one_port() as fleet:
        (before,) = fleet.records
        assert before.instance.port == int(fleet.environment["PUBLISHED"])

        await fleet.stop(fleet.ports[0])
        assert await records_of(fleet) == [(before.instance, "passing", False)]

        await fleet.stop(fleet.ports[1])
        assert not await records_of(fleet)


async def test_server_does_not_continue_the_instance_of_killed_servers() -> None:
    async with two_servers_with_one_port() as fleet:
        for port in reversed(fleet.ports):
            fleet.kill(port)
        fleet.spawn(fleet.ports[0])

        await wait_until(
            lambda: fleet.log.count("Waypost registered") == 2, timeout_s=START_TIMEOUT_S
        )
        await fleet.stop(fleet.ports[0])
