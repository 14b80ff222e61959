"""Tests for batching and retrying writes, using a scripted node that drops responses."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.support.scripted_node import (
    Peer,
    ScriptedNode,
    attaches,
    connect_here,
    registers_all,
    scripted,
)
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Deregister, Refused
from waypost._base.protocol.native.wire import RESEND_MAX_S, WRITES_PER_CLIENT
from waypost._client.registry import Registry
from waypost.errors import Overloaded, ProtocolViolation, TimedOut, Unavailable, UnknownInstance

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def scenario(
    *, others: int = 0, timeout: float = 5.0
) -> AsyncIterator[tuple[Registry, ScriptedNode, list[ScriptedNode]]]:
    """Yield a client, the node that it is connected to, and the other nodes."""

    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(scripted()) for _ in range(others + 1)]
        for node in nodes:
            node.responders[wire.WRITE] = registers_all
            node.responders[wire.ATTACH] = node.responders[wire.DETACH] = attaches
        addresses = ",".join(str(node.address) for node in nodes)
        async with connect_here(addresses, cache_dir=None, timeout=timeout) as registry:
            connection = await registry._channel.connected()
            node = next(each for each in nodes if each.address == connection.address)
            yield registry, node, [each for each in nodes if each is not node]


def once(respond: Callable[[Peer, int], None]) -> Callable[[Peer, int, bytes], None]:
    """Return a responder that calls ``respond`` for the first write and accepts later ones."""

    def responder(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        respond(peer, frame_id)

    return responder


def always(code: str, message: str, **more: float) -> Callable[[Peer, int, bytes], None]:
    return lambda peer, frame_id, body: peer.fault(frame_id, code, message, **more)


async def test_concurrent_writes_share_a_frame_and_get_own_outcomes() -> None:
    def mixed(peer: Peer, frame_id: int, body: bytes) -> None:
        refused = Refused("unknown-instance", "not there")
        peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(9, [0, refused, 0]))

    async with scenario() as (registry, node, _):
        node.responders[wire.WRITE] = mixed

        done = await asyncio.gather(
            *(registry.deregister("orders", f"o{n}") for n in range(3)), return_exceptions=True
        )

        assert [type(each) for each in done] == [type(None), UnknownInstance, type(None)]
        _, body = await node.expect(wire.WRITE)
        assert provider_wire.decode_write(body) == [Deregister("orders", f"o{n}") for n in range(3)]


@pytest.mark.parametrize(
    "respond",
    [
        lambda peer, frame_id: peer.close(),
        lambda peer, frame_id: peer.fault(frame_id, "timed-out", "the leader was lost"),
        lambda peer, frame_id: peer.fault(frame_id, "unavailable", "no leader"),
        lambda peer, frame_id: peer.fault(frame_id, "overloaded", "busy", retry_after=0.01),
    ],
    ids=["lost", "timed out", "refused", "overloaded"],
)
async def test_unanswered_write_is_retried_unchanged(
    respond: Callable[[Peer, int], None],
) -> None:
    async with scenario() as (registry, node, _):
        node.responders[wire.WRITE] = once(respond)

        await registry.deregister("orders", "o1")

        assert await node.expect(wire.WRITE) == await node.expect(wire.WRITE)


async def test_write_keeps_its_origin_at_another_node() -> None:
    async with scenario(others=1) as (registry, node, others):
        node.responders[wire.WRITE] = lambda peer, frame_id, body: peer.close()
        first_hello = wire.decode_hello((await node.expect(wire.HELLO))[1])

        await registry.deregister("orders", "o1")

        second_hello = wire.decode_hello((await others[0].expect(wire.HELLO))[1])
        assert first_hello.client == second_hello.client != ""
        assert await node.expect(wire.WRITE) == await others[0].expect(wire.WRITE)


async def test_each_client_has_a_unique_name() -> None:
    async with scenario() as (_, node, _), connect_here(str(node.address), cache_dir=None) as other:
        await other._channel.connected()
        hellos = [wire.decode_hello((await node.expect(wire.HELLO))[1]) for _ in range(2)]

        assert hellos[0].client != hellos[1].client


async def test_write_moves_to_another_node_after_repeated_failures() -> None:
    async with scenario(others=1) as (registry, node, others):
        node.responders[wire.WRITE] = always("unavailable", "cut off")

        await registry.deregister("orders", "o1")

        assert (await registry._channel.connected()).address == others[0].address
        assert await node.expect(wire.WRITE) == await others[0].expect(wire.WRITE)


async def test_write_that_was_always_refused_raises_the_refusal() -> None:
    async with scenario(timeout=0.4) as (registry, node, _):
        node.responders[wire.WRITE] = always("unavailable", "no leader")
        # Attempts start at 0, 74, 198 and 422 ms, so none is in flight at the timeout.
        registry._core.writes.retry._random = lambda: 1 - 1e-9
        with pytest.raises(Unavailable, match=r"no leader Retried for 0\.4 s\.$") as caught:
            await registry.deregister("orders", "o1")
        assert type(caught.value) is Unavailable

        node.responders[wire.WRITE] = always("overloaded", "busy", retry_after=30)
        with pytest.raises(Overloaded) as overloaded:
            await registry.deregister("orders", "o1")
        assert overloaded.value.retry_after == 30


async def test_write_in_doubt_times_out_despite_later_refusals() -> None:
    async with scenario(timeout=0.4) as (registry, node, _):
        node.responders[wire.WRITE] = lambda peer, frame_id, body: (
            peer.node.responders.update({wire.WRITE: always("unavailable", "no leader")})
            or peer.close()
        )

        with pytest.raises(TimedOut, match="One of the attempts may still be applied"):
            await registry.deregister("orders", "o1")


async def test_abandoned_write_is_not_resent() -> None:
    async with scenario(timeout=0.2) as (registry, node, _):
        del node.responders[wire.WRITE]
        with pytest.raises(TimedOut):
            await registry.deregister("orders", "given-up")
        node.responders[wire.WRITE] = registers_all
        node.peer.close()

        await registry.deregister("orders", "wanted")

        sent = [provider_wire.decode_write((await node.expect(wire.WRITE))[1]) for _ in range(2)]
        assert sent == [[Deregister("orders", "given-up")], [Deregister("orders", "wanted")]]
        assert node.received.empty()


async def test_writes_in_flight_are_limited_to_the_dedup_window() -> None:
    async with scenario() as (registry, node, _):
        del node.responders[wire.WRITE]
        requests = []
        for n in range(WRITES_PER_CLIENT + 5):
            requests.append(asyncio.create_task(registry.deregister("orders", f"o{n}")))
            for _ in range(4):
                await asyncio.sleep(0)
        ids = [(await node.expect(wire.WRITE))[0] for _ in range(WRITES_PER_CLIENT)]
        connection = registry._channel.connection
        assert connection is not None
        await connection.fence()
        assert node.received.empty()

        node.responders[wire.WRITE] = registers_all
        for frame_id in ids:
            node.peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(1, [0]))
        await asyncio.gather(*requests)

        rest = provider_wire.decode_write((await node.expect(wire.WRITE))[1])
        assert len(rest) == 5, "the queued writes must share a frame"


async def test_wrong_number_of_outcomes_closes_the_connection() -> None:
    async with scenario() as (registry, node, _):
        connection = await registry._channel.connected()
        node.responders[wire.WRITE] = once(
            lambda peer, frame_id: peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(1, []))
        )

        with pytest.raises(ProtocolViolation):
            await registry.deregister("orders", "o1")

        assert "protocol" in await connection.closed


async def test_close_fails_pending_writes() -> None:
    async with scenario() as (registry, node, _):
        del node.responders[wire.WRITE]
        task = asyncio.create_task(registry.deregister("orders", "o1"))
        await node.expect(wire.WRITE)

        await registry.close()

        with pytest.raises(Unavailable, match="closed"):
            await task


async def test_write_stays_in_doubt_if_a_resend_races_its_timeout() -> None:
    async with scenario() as (registry, node, _):
        del node.responders[wire.WRITE]
        sender, loop = registry._core.writes, asyncio.get_running_loop()

        # Resend after the timeout has fired, but before the waiting task resumes.
        loop.call_later(0.2, loop.call_soon, sender._resend_refused)
        with pytest.raises(TimedOut, match="may still be applied"):
            await sender.write(Deregister("orders", "o1"), 0.2)


async def test_write_is_not_resent_once_the_registry_may_have_forgotten_it() -> None:
    async with scenario() as (registry, node, _):

        def lose_response_for_long(peer: Peer, frame_id: int) -> None:
            (batch,) = registry._core.writes._window.in_flight
            batch.sent_at -= RESEND_MAX_S + 1
            peer.fault(frame_id, TimedOut.code, "The leader did not respond.")

        node.responders[wire.WRITE] = once(lose_response_for_long)

        with pytest.raises(TimedOut, match=f"within {RESEND_MAX_S} s"):
            await registry.deregister("orders", "o1")
