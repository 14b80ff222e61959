"""A node responds to STANDING without a handshake, and a client gains nothing else by it."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.native_peer import Peer
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, connected
from tests.support.standings import confirmation, put_record, record_on
from waypost._protocol.native import wire
from waypost._protocol.native.standing import Standing, StandingRequest, decode_standing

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
