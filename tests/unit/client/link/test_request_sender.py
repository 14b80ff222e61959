"""Tests for retrying requests on the same node or on another node."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.support.scripted_node import Peer, ScriptedNode, connect_here, registers_all, scripted
from waypost._base.protocol.native import wire
from waypost._client.link.connection import UNDER_WAY_MAX
from waypost._client.link.request_sender import TOKENS_MAX
from waypost._client.registry import Registry
from waypost.errors import Invalid, Overloaded, TimedOut, Unavailable

pytestmark = pytest.mark.virtual_time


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
            node = next(each for each in nodes if each.address == connection.address)
            yield registry, node, [each for each in nodes if each is not node]


def no_leader(peer: Peer, frame_id: int, body: bytes) -> None:
    peer.fault(frame_id, "unavailable", "no leader")


def resolved(peer: Peer, frame_id: int, body: bytes) -> None:
    peer.send(wire.RESOLVED, frame_id, wire.Resolved(3, 0, "follower", False, []))


async def test_failed_read_is_retried_at_another_node() -> None:
    async with scenario(others=1) as (registry, node, others):
        connection = registry._channel.connection
        node.responders[wire.RESOLVE] = no_leader
        others[0].responders[wire.RESOLVE] = resolved

        result = await registry.resolve("orders")

        assert (result.revision, result.source) == (3, "follower")
        assert registry._channel.connection is connection, "the session must not move"
        assert len(others[0].peers) == 1


async def test_retries_alternate_between_own_and_other_node() -> None:
    def recovers(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.RESOLVE] = resolved
        no_leader(peer, frame_id, body)

    async with scenario(others=1) as (registry, node, others):
        node.responders[wire.RESOLVE] = recovers
        others[0].responders[wire.RESOLVE] = no_leader

        assert (await registry.resolve("orders")).revision == 3


async def test_read_is_retried_after_its_node_dies() -> None:
    def dies(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.is_silent = True
        peer.close()

    async with scenario(others=1) as (registry, node, others):
        node.responders[wire.RESOLVE] = dies
        others[0].responders[wire.RESOLVE] = resolved

        assert (await registry.resolve("orders")).revision == 3
        assert (await registry._channel.connected()).address == others[0].address


@pytest.mark.slow
async def test_retries_after_a_disconnect_ignore_the_budget() -> None:
    count = UNDER_WAY_MAX
    assert count > 2 * TOKENS_MAX

    async with scenario(others=1) as (registry, node, others):
        others[0].responders[wire.RESOLVE] = resolved
        tasks = [asyncio.create_task(registry.resolve("orders")) for _ in range(count)]
        for _ in range(count):
            await node.expect(wire.RESOLVE)

        node.is_silent = True
        node.peer.close()

        assert {response.revision for response in await asyncio.gather(*tasks)} == {3}


async def test_write_is_retried_after_a_disconnect() -> None:
    def break_off(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.close()

    async with scenario() as (registry, node, _):
        node.responders[wire.WRITE] = break_off

        await registry.deregister("orders", "o1")

        assert len(node.peers) == 2


async def test_error_reports_the_failed_attempts() -> None:
    async with scenario(timeout=0.3) as (registry, node, _):
        node.responders[wire.RESOLVE] = no_leader

        with pytest.raises(Unavailable, match=r"no leader Tried \d+ times at 127\.0\.0\.1:\d+\.$"):
            await registry.resolve("orders")


async def test_request_without_a_response_times_out() -> None:
    async with scenario(timeout=0.2) as (registry, _, _):
        with pytest.raises(TimedOut, match=r"did not respond within 0\.2 s"):
            await registry.status()


async def test_retry_after_beyond_the_timeout_fails_immediately() -> None:
    def overloaded(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, "overloaded", "too many", retry_after=30)

    async with scenario() as (registry, node, _):
        node.responders[wire.LIST] = overloaded
        began = time.monotonic()

        with pytest.raises(Overloaded) as caught:
            await registry.services()

        assert caught.value.retry_after == 30
        assert time.monotonic() - began < 0.001, "only one round trip may pass"


async def test_invalid_request_is_not_retried() -> None:
    def invalid(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, "invalid", "no", field="service")

    async with scenario() as (registry, node, _):
        node.responders[wire.RESOLVE] = invalid

        with pytest.raises(Invalid):
            await registry.resolve("orders")
        await node.expect(wire.RESOLVE)
        assert node.received.empty()
