"""Requests that wait for a time slice do so in the turns of their own tenant."""

import asyncio

import httpx2
import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import allow, bearer, connected
from tests.support.waiting import wait_until
from tests.unit.security.turns import accounts as accounts  # noqa: PLC0414
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native import wire
from waypost._server.registry.auth.limits import Limits
from waypost._server.runtime.scheduler import Callback, Priority, Scheduler

pytestmark = pytest.mark.slow


async def test_pooled_request_waits_in_the_turn_of_its_token(
    server: LocalServer, accounts: list[str]
) -> None:
    web, pay = await allow(server, "web"), await allow(server, "pay")
    async with httpx2.AsyncClient(timeout=30, verify=False) as http:
        for headers, account in (
            (bearer(web), "web"),
            (bearer("invented"), "127.0.0.1@*"),
            ({"X-Consul-Token": pay}, "pay"),
            ({}, "127.0.0.1@*"),
        ):
            accounts.clear()
            await http.get(f"http://{server.addresses['http']}/api/v1/services", headers=headers)
            assert set(accounts) == {account}


async def test_native_request_waits_in_the_turn_of_its_identity(
    server: LocalServer, accounts: list[str]
) -> None:
    async with connected(server, await allow(server, "web")) as peer:
        accounts.clear()
        await peer.receive(wire.CHECKED, peer.request(wire.CHECKS, "web"))

    assert accounts[:2] == ["web", "web"]  # The frame has waited, and so has its task.


@pytest.mark.parametrize("server_options", [{"limits": Limits(connections=2)}])
async def test_waiting_request_is_evicted_last_and_gets_a_response(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A proxy that gets no response stops using the node, for all of its clients."""
    address, waiting = split_host_port(server.addresses["http"]), list[Callback]()
    present = server.registry.connection_tracker.present
    defer = Scheduler.defer

    def hold(
        self: Scheduler, callback: Callback, priority: Priority = Priority.BULK, account: str = ""
    ) -> None:
        _ = waiting.append(callback) if account else defer(self, callback, priority)

    (reader, writer), (idle, other) = [await asyncio.open_connection(*address) for _ in range(2)]
    await wait_until(lambda: len(present) == 2, "both connections are accepted")
    monkeypatch.setattr(Scheduler, "defer", hold)
    writer.write(b"GET /api/v1/services HTTP/1.1\r\nx: %s\r\n\r\n" % (b"x" * 5_000))
    await wait_until(lambda: waiting, "the request waits for a slice")

    _, third = await asyncio.open_connection(*address)
    assert await idle.read() == b""
    _, fourth = await asyncio.open_connection(*address)
    assert (await reader.read()).startswith(b"HTTP/1.1 429")
    for each in writer, other, third, fourth:
        each.close()
