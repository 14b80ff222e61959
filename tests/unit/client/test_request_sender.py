"""Tests for retrying requests on the same node or on another node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.unit.client.scripted import Peer, ScriptedNode, connect_here, registers_all, scripted
from waypost._client.registry import Registry
from waypost._client.request_sender import TOKENS_MAX
from waypost._protocol import wire
from waypost.errors import Invalid, Overloaded, TimedOut, Unavailable


@asynccontextmanager
async def scenario(
    *, others: int = 0, timeout: float = 5.0
) -> AsyncIterator[tuple[Registry, ScriptedNode, list[ScriptedNode]]]:
    """Yield a client, the node that it is connected to, and the other nodes."""

    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(scripted()) for _ in range(others + 1)]
        addresses = ",".join(str(node.address) for node in nodes)
        async with connect_here(addresses, cache_dir=None, timeout=timeout) as registry:
            connection = await registry._channel.connected()
            here = next(node for node in nodes if node.address == connection.address)
            yield registry, here, [node for node in nodes if node is not here]


def no_leader(peer: Peer, frame_id: int, body: bytes) -> None:
    peer.fault(frame_id, "unavailable", "no leader")


def resolved(peer: Peer, frame_id: int, body: bytes) -> None:
    peer.send(wire.RESOLVED, frame_id, wire.Resolved(3, 0, "follower", False, []))


async def test_a_read_that_one_node_cannot_answer_is_asked_elsewhere() -> None:
    async with scenario(others=1) as (registry, here, others):
        connection = registry._channel.connection
        here.responders[wire.RESOLVE] = no_leader
        others[0].responders[wire.RESOLVE] = resolved

        result = await registry.resolve("orders")

        assert (result.revision, result.source) == (3, "follower")
        assert registry._channel.connection is connection, "the session stays where it is"
        assert len(others[0].peers) == 1


async def test_after_elsewhere_it_is_the_own_nodes_turn_again() -> None:
    def recovers(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.RESOLVE] = resolved
        no_leader(peer, frame_id, body)

    async with scenario(others=1) as (registry, here, others):
        here.responders[wire.RESOLVE] = recovers
        others[0].responders[wire.RESOLVE] = no_leader

        assert (await registry.resolve("orders")).revision == 3


async def test_a_read_whose_node_dies_is_asked_at_the_next_one() -> None:
    def dies(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.is_silent = True  # and never answers anybody again
        peer.close()

    async with scenario(others=1) as (registry, here, others):
        here.responders[wire.RESOLVE] = dies
        others[0].responders[wire.RESOLVE] = resolved

        assert (await registry.resolve("orders")).revision == 3
        assert (await registry._channel.connected()).address == others[0].address


async def test_all_reads_that_a_lost_connection_owed_are_asked_again_however_many() -> None:
    many = 10 * int(TOKENS_MAX)

    async with scenario(others=1) as (registry, here, others):
        others[0].responders[wire.RESOLVE] = resolved
        tasks = [asyncio.create_task(registry.resolve("orders")) for _ in range(many)]
        for _ in range(many):
            await here.expect(wire.RESOLVE)

        here.is_silent = True  # and never answers anybody again
        here.peer.close()

        assert {response.revision for response in await asyncio.gather(*tasks)} == {3}


async def test_a_write_that_is_safe_to_repeat_is_repeated() -> None:
    def break_off(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.close()

    async with scenario() as (registry, here, _):
        here.responders[wire.WRITE] = break_off

        await registry.deregister("orders", "o1")

        assert len(here.peers) == 2


async def test_error_reports_the_failed_attempts() -> None:
    async with scenario(timeout=0.3) as (registry, here, _):
        here.responders[wire.RESOLVE] = no_leader

        with pytest.raises(Unavailable, match=r"no leader Tried \d+ times at 127\.0\.0\.1:\d+\.$"):
            await registry.resolve("orders")


async def test_a_request_that_is_never_answered_times_out() -> None:
    async with scenario(timeout=0.2) as (registry, _, _):
        with pytest.raises(TimedOut, match=r"did not respond within 0\.2 s"):
            await registry.status()


async def test_a_registry_that_asks_for_more_time_than_there_is_is_not_waited_for() -> None:
    def overloaded(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, "overloaded", "too many", retry_after=30)

    async with scenario() as (registry, here, _):
        here.responders[wire.LIST] = overloaded
        began = asyncio.get_running_loop().time()

        with pytest.raises(Overloaded) as caught:
            await registry.services()

        assert caught.value.retry_after == 30
        assert asyncio.get_running_loop().time() - began < 4


async def test_invalid_request_is_not_retried() -> None:
    def invalid(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, "invalid", "no", field="service")

    async with scenario() as (registry, here, _):
        here.responders[wire.RESOLVE] = invalid

        with pytest.raises(Invalid):
            await registry.resolve("orders")
        await here.expect(wire.RESOLVE)
        assert here.received.empty()
