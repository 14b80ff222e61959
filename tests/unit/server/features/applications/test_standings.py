"""A node responds to STANDING without a handshake, and a client gains nothing else by it."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.native_peer import Peer
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, connected
from tests.support.standings import confirmation, put_record, record_on
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.standing import Standing, StandingRequest, decode_standing

pytestmark = [pytest.mark.virtual_time, pytest.mark.slow]


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path)) as server:
        put_record(record_on("m2", 2), server)
        yield server


async def ask(peer: Peer, version: str = "r1", token: str = "") -> Standing:
    request = StandingRequest(confirmation(version=version), token=token)
    return decode_standing(await peer.receive(wire.PIECE, peer.request(wire.STANDING, request)))


def is_reported(server: LocalServer, *, with_private: bool = True) -> bool:
    problems = server.node.problems.current(with_private=with_private)
    return any(problem.kind == "ProgramStopped" for problem in problems)


async def test_only_a_retired_version_is_reported(server: LocalServer) -> None:
    async with connected(server) as peer:
        assert await ask(peer, "invented") == Standing("left out", is_fresh=False)
        assert not is_reported(server)

        await ask(peer)
        assert is_reported(server)
        assert not is_reported(server, with_private=False)


async def test_report_ends_a_minute_after_the_last_request(server: LocalServer) -> None:
    async with connected(server) as peer:
        await ask(peer)

    await asyncio.sleep(59)
    assert is_reported(server)
    await asyncio.sleep(2)
    assert not is_reported(server)


async def test_connection_lasts_only_while_it_asks(server: LocalServer) -> None:
    async with connected(server) as peer:
        for _ in range(4):
            await ask(peer)
            await asyncio.sleep(10)
        assert server.registry.connection_tracker.present

        await asyncio.sleep(7)
        assert not server.registry.connection_tracker.present


async def test_request_opens_no_other_request(server: LocalServer) -> None:
    token = await allow(server, "db")
    async with connected(server) as peer:
        await ask(peer, token=token)

        peer.request(wire.LIST)
        assert "must be HELLO" in wire.decode_fault(await peer.receive(wire.FAULT, 0)).message


async def test_token_selects_only_the_account(server: LocalServer) -> None:
    token = await allow(server, "db")
    tracker = server.registry.connection_tracker
    async with connected(server) as peer:
        await ask(peer, token=token)
        await asyncio.sleep(2)

        [client] = tracker.present
        assert client.usage is not None
        assert client.usage.account == "db"
        assert tracker.clients.select(lambda *_: True) == []


async def report_loss(server: LocalServer, token: str, *paths: str, version: str = "r1") -> None:
    request = StandingRequest(confirmation(version=version), token=token, lost_paths=paths)
    async with connected(server) as peer:
        await peer.receive(wire.PIECE, peer.request(wire.STANDING, request))


def losses(server: LocalServer) -> list[str]:
    problems = server.node.problems.current()
    return [problem.message for problem in problems if problem.kind == "MountLost"]


async def test_lost_path_counts_only_from_the_placed_program(server: LocalServer) -> None:
    token = await allow(server, "db")
    await report_loss(server, token, "storage")
    assert not losses(server)

    put_record(record_on("m1", 3), server)
    await report_loss(server, token, "storage", version="r0")
    for other_token in "", "unknown", await allow(server, "api"):
        await report_loss(server, other_token, "storage")
    assert not losses(server)

    await report_loss(server, token, "storage")
    assert "db on m1 has lost storage" in losses(server)[0]


async def test_lost_path_outlasts_an_intact_replica_but_not_its_reports(
    server: LocalServer,
) -> None:
    token = await allow(server, "db")
    put_record(record_on("m1", 3), server)
    await report_loss(server, token, "storage")

    await asyncio.sleep(3)
    await report_loss(server, token)
    assert losses(server)
    await asyncio.sleep(2)
    assert not losses(server)
