"""Tests for batching and retrying writes, using a scripted node that drops responses."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from tests.unit.client.scripted import (
    Peer,
    ScriptedNode,
    attaches,
    connect_here,
    registers_all,
    scripted,
)
from waypost._client.registry import Registry
from waypost._protocol import wire
from waypost._protocol.commands import Deregister, Refused
from waypost._protocol.wire import RESEND_MAX_S, WRITES_PER_CLIENT
from waypost.errors import Overloaded, ProtocolViolation, TimedOut, Unavailable, UnknownInstance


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
            here = next(node for node in nodes if node.address == connection.address)
            yield registry, here, [node for node in nodes if node is not here]


def once(respond: Callable[[Peer, int], None]) -> Callable[[Peer, int, bytes], None]:
    """Answer so the first time, and then as a node does that refuses nothing."""

    def responder(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        respond(peer, frame_id)

    return responder


def always(code: str, message: str, **more: float) -> Callable[[Peer, int, bytes], None]:
    return lambda peer, frame_id, body: peer.fault(frame_id, code, message, **more)


async def test_writes_of_one_turn_travel_in_one_frame_and_are_answered_by_position() -> None:
    def mixed(peer: Peer, frame_id: int, body: bytes) -> None:
        refused = Refused("unknown-instance", "not there")
        peer.send(wire.OUTCOMES, frame_id, wire.Outcomes(9, [0, refused, 0]))

    async with scenario() as (registry, here, _):
        here.responders[wire.WRITE] = mixed

        done = await asyncio.gather(
            *(registry.deregister("orders", f"o{n}") for n in range(3)), return_exceptions=True
        )

        assert [type(each) for each in done] == [type(None), UnknownInstance, type(None)]
        _, body = await here.expect(wire.WRITE)
        assert wire.decode_write(body) == [Deregister("orders", f"o{n}") for n in range(3)]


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
    async with scenario() as (registry, here, _):
        here.responders[wire.WRITE] = once(respond)

        await registry.deregister("orders", "o1")

        assert await here.expect(wire.WRITE) == await here.expect(wire.WRITE)


async def test_a_write_is_said_again_at_another_node_under_the_same_name_and_id() -> None:
    async with scenario(others=1) as (registry, here, others):
        here.responders[wire.WRITE] = lambda peer, frame_id, body: peer.close()
        here_hello = wire.decode_hello((await here.expect(wire.HELLO))[1])

        await registry.deregister("orders", "o1")

        there_hello = wire.decode_hello((await others[0].expect(wire.HELLO))[1])
        assert here_hello.client == there_hello.client != ""
        assert await here.expect(wire.WRITE) == await others[0].expect(wire.WRITE)


async def test_each_client_has_a_name_of_its_own() -> None:
    async with scenario() as (_, here, _), connect_here(str(here.address), cache_dir=None) as other:
        await other._channel.connected()
        hellos = [wire.decode_hello((await here.expect(wire.HELLO))[1]) for _ in range(2)]

        assert hellos[0].client != hellos[1].client


async def test_a_node_that_goes_on_failing_is_left_and_the_write_goes_along() -> None:
    async with scenario(others=1) as (registry, here, others):
        here.responders[wire.WRITE] = always("unavailable", "cut off")

        await registry.deregister("orders", "o1")

        assert (await registry._channel.connected()).address == others[0].address
        assert await here.expect(wire.WRITE) == await others[0].expect(wire.WRITE)


async def test_a_write_that_was_certainly_refused_is_raised_as_that() -> None:
    async with scenario(timeout=0.4) as (registry, here, _):
        here.responders[wire.WRITE] = always("unavailable", "no leader")
        # It is said after 0, 74 and 198 ms, and would be after 422: at 400 none is under way.
        registry._writes.retry._random = lambda: 1 - 1e-9
        with pytest.raises(Unavailable, match=r"no leader Tried \d+ times") as caught:
            await registry.deregister("orders", "o1")
        assert type(caught.value) is Unavailable

        here.responders[wire.WRITE] = always("overloaded", "busy", retry_after=30)
        with pytest.raises(Overloaded) as overloaded:
            await registry.deregister("orders", "o1")
        assert overloaded.value.retry_after == 30


async def test_a_write_that_may_have_been_carried_out_times_out_whatever_is_said_later() -> None:
    async with scenario(timeout=0.4) as (registry, here, _):
        here.responders[wire.WRITE] = lambda peer, frame_id, body: (
            peer.node.responders.update({wire.WRITE: always("unavailable", "no leader")})
            or peer.close()
        )

        with pytest.raises(TimedOut, match="may still be applied"):
            await registry.deregister("orders", "o1")


async def test_a_write_that_nobody_waits_for_is_not_said_again() -> None:
    async with scenario(timeout=0.2) as (registry, here, _):
        del here.responders[wire.WRITE]
        with pytest.raises(TimedOut):
            await registry.deregister("orders", "given-up")
        here.responders[wire.WRITE] = registers_all
        here.peer.close()

        await registry.deregister("orders", "wanted")

        sent = [wire.decode_write((await here.expect(wire.WRITE))[1]) for _ in range(2)]
        assert sent == [[Deregister("orders", "given-up")], [Deregister("orders", "wanted")]]
        assert here.received.empty()


async def test_no_more_writes_are_under_way_than_the_registry_remembers() -> None:
    async with scenario() as (registry, here, _):
        del here.responders[wire.WRITE]
        requests = []
        for n in range(WRITES_PER_CLIENT + 5):
            requests.append(asyncio.create_task(registry.deregister("orders", f"o{n}")))
            for _ in range(4):
                await asyncio.sleep(0)
        ids = [(await here.expect(wire.WRITE))[0] for _ in range(WRITES_PER_CLIENT)]
        connection = registry._channel.connection
        assert connection is not None
        await connection.fence()
        assert here.received.empty()

        here.responders[wire.WRITE] = registers_all
        for frame_id in ids:
            here.peer.send(wire.OUTCOMES, frame_id, wire.Outcomes(1, [0]))
        await asyncio.gather(*requests)

        rest = wire.decode_write((await here.expect(wire.WRITE))[1])
        assert len(rest) == 5, "what waited travels together"


async def test_outcomes_that_do_not_fit_their_write_end_the_connection() -> None:
    async with scenario() as (registry, here, _):
        connection = await registry._channel.connected()
        here.responders[wire.WRITE] = once(
            lambda peer, frame_id: peer.send(wire.OUTCOMES, frame_id, wire.Outcomes(1, []))
        )

        with pytest.raises(ProtocolViolation):
            await registry.deregister("orders", "o1")

        assert "protocol" in await connection.closed


async def test_a_client_that_is_closed_leaves_no_write_waiting() -> None:
    async with scenario() as (registry, here, _):
        del here.responders[wire.WRITE]
        task = asyncio.create_task(registry.deregister("orders", "o1"))
        await here.expect(wire.WRITE)

        await registry.close()

        with pytest.raises(Unavailable, match="closed"):
            await task


async def test_a_write_is_not_forgotten_between_the_end_of_its_time_and_the_verdict() -> None:
    for _ in range(5):
        async with scenario() as (registry, here, _):
            here.responders[wire.WRITE] = lambda peer, frame_id, body: None
            writing = registry._writes
            loop = asyncio.get_running_loop()
            at = loop.time() + 0.2

            def refused_ones_are_due(loop=loop, writing=writing) -> None:
                # In the turn in which the time is up, before the one who waited runs again.
                loop.call_soon(writing._resend_refused)

            loop.call_at(at, refused_ones_are_due)
            with pytest.raises(TimedOut, match="may still be applied"):
                await writing.write(Deregister("orders", "o1"), at - loop.time())


async def test_write_is_not_resent_once_the_registry_may_have_forgotten_it() -> None:
    async with scenario() as (registry, here, _):

        def lose_response_for_long(peer: Peer, frame_id: int) -> None:
            (batch,) = registry._writes._window.in_flight
            batch.sent_at -= RESEND_MAX_S + 1
            peer.fault(frame_id, TimedOut.code, "The leader did not respond.")

        here.responders[wire.WRITE] = once(lose_response_for_long)

        with pytest.raises(TimedOut, match=f"within {RESEND_MAX_S} s"):
            await registry.deregister("orders", "o1")
