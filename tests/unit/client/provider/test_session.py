"""Tests that the session restores its registrations after scripted node failures."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest

import waypost
from tests.support.scripted_node import (
    Peer,
    ScriptedNode,
    attaches,
    attaches_holding,
    connect_here,
    registers_all,
    scripted,
)
from tests.support.waiting import wait_until
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Deregister, Refused, Register
from waypost._client.registry import Registry
from waypost.errors import Invalid, Overloaded, TimedOut

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def scenario(
    *, nodes: int = 1, timeout: float = 5.0
) -> AsyncIterator[tuple[Registry, list[ScriptedNode]]]:
    async with AsyncExitStack() as stack:
        started = [await stack.enter_async_context(scripted()) for _ in range(nodes)]
        for node in started:
            node.responders[wire.ATTACH] = attaches
            node.responders[wire.DETACH] = attaches
            node.responders[wire.WRITE] = registers_all
        addresses = ",".join(str(node.address) for node in started)
        async with connect_here(addresses, cache_dir=None, timeout=timeout) as registry:
            yield registry, started


async def next_write(node: ScriptedNode) -> list[Any]:
    return list(provider_wire.decode_write((await node.expect(wire.WRITE))[1]))


def refuse(*outcomes: Refused) -> Callable[[Peer, int, bytes], None]:
    def respond(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(1, list(outcomes)))

    return respond


async def test_session_is_attached_before_the_first_registration() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=1, ttl=4, grace=1)

        await nodes[0].expect(wire.HELLO)
        kind, _, body = await nodes[0].received.get()
        assert kind == wire.ATTACH
        attach = provider_wire.decode_attach(body)
        assert (attach.ttl_ms, attach.grace_ms) == (4000, 1000)
        assert len(attach.session) == 22
        (register,) = await next_write(nodes[0])
        assert register.session == attach.session


async def test_watch_only_client_attaches_no_session() -> None:
    async with scenario() as (registry, nodes):
        registry.watch("orders")
        await registry._channel.connected()
        await nodes[0].expect(wire.HELLO)

        assert (await nodes[0].received.get())[0] == wire.WATCH


async def test_concurrent_registrations_share_one_write() -> None:
    async with scenario() as (registry, nodes):
        await asyncio.gather(*(registry.register("orders", port=p) for p in range(1, 51)))

        assert len(await next_write(nodes[0])) == 50


async def test_reconnect_resends_all_registrations_in_one_write() -> None:
    async with scenario() as (registry, nodes):
        registrations = [await registry.register("orders", port=p) for p in (1, 2, 3)]
        session = provider_wire.decode_attach((await nodes[0].expect(wire.ATTACH))[1]).session
        for _ in registrations:
            await next_write(nodes[0])

        nodes[0].peer.close()

        assert (
            provider_wire.decode_attach((await nodes[0].expect(wire.ATTACH))[1]).session == session
        )
        resent = await next_write(nodes[0])
        assert [command.instance for command in resent] == [one.instance for one in registrations]
        assert {command.instance.incarnation for command in resent} == {7}


async def test_reconnect_skips_instances_that_the_session_holds() -> None:
    async with scenario() as (registry, nodes):
        registrations = [await registry.register("orders", port=p, id=f"o{p}") for p in (1, 2)]
        for _ in registrations:
            await next_write(nodes[0])
        nodes[0].responders[wire.ATTACH] = attaches_holding(
            ("orders", "o1", 7), ("orders", "o2", 7)
        )

        nodes[0].peer.close()
        await nodes[0].expect(wire.ATTACH)
        await registrations[0].set_health("warning")

        (register,) = await next_write(nodes[0])
        assert (register.instance.id, register.health) == ("o1", "warning")
        assert [one.state for one in registrations] == ["registered", "registered"]


@pytest.mark.parametrize("lost", [[], [("orders", "o2", 6)]], ids=["gone", "other incarnation"])
async def test_reconnect_resends_only_the_lost_instances(
    lost: list[tuple[str, str, int]],
) -> None:
    async with scenario() as (registry, nodes):
        for port in (1, 2):
            await registry.register("orders", port=port, id=f"o{port}")
            await next_write(nodes[0])
        nodes[0].responders[wire.ATTACH] = attaches_holding(("orders", "o1", 7), *lost)

        nodes[0].peer.close()

        (register,) = await next_write(nodes[0])
        assert (register.instance.id, register.instance.incarnation) == ("o2", 7)


async def test_new_cluster_id_resends_permanent_instances_too() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=1, id="kept")
        await registry.register("orders", port=2, id="permanent", ttl=0)
        for _ in range(2):
            await next_write(nodes[0])
        nodes[0].responders[wire.ATTACH] = attaches_holding()

        nodes[0].cluster = "c2"
        nodes[0].peer.close()

        assert [c.instance.id for c in await next_write(nodes[0])] == ["kept", "permanent"]


async def test_interrupted_write_is_resent_unchanged_to_another_node() -> None:
    def disconnect(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.close()

    async with scenario(nodes=2) as (registry, nodes):
        connection = await registry._channel.connected()
        current = next(node for node in nodes if node.address == connection.address)
        other = next(node for node in nodes if node is not current)
        current.responders[wire.WRITE] = disconnect

        registration = await registry.register("orders", port=1)

        assert registration.state == "registered"
        assert await current.expect(wire.WRITE) == await other.expect(wire.WRITE)


async def test_timed_out_write_is_resent_unchanged() -> None:
    def timed_out(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.fault(frame_id, "timed-out", "the leader was lost")

    async with scenario() as (registry, nodes):
        nodes[0].responders[wire.WRITE] = timed_out

        await registry.register("orders", port=1)

        assert await nodes[0].expect(wire.WRITE) == await nodes[0].expect(wire.WRITE)


async def test_response_from_an_expired_session_triggers_a_new_write() -> None:
    """The registration is applied, its response is lost, and then the lease expires."""

    def disconnect(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = repeats
        peer.close()

    def repeats(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.send(wire.OUTCOMES, frame_id, provider_wire.Outcomes(3, [7]))

    async with scenario() as (registry, nodes):
        nodes[0].responders[wire.WRITE] = disconnect
        nodes[0].responders[wire.ATTACH] = attaches_holding()
        nodes[0].revision = 9

        registration = await registry.register("orders", port=1)

        assert registration.state == "registered"
        first, resent, renewed = [await nodes[0].expect(wire.WRITE) for _ in range(3)]
        assert first == resent
        (register,) = provider_wire.decode_write(renewed[1])
        assert isinstance(register, Register)
        assert register.instance.incarnation == 7


async def test_session_is_reattached_after_a_moved_notice() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=1)
        session = provider_wire.decode_attach((await nodes[0].expect(wire.ATTACH))[1]).session

        nodes[0].peer.send(wire.MOVED, 0, session)

        assert (
            provider_wire.decode_attach((await nodes[0].expect(wire.ATTACH))[1]).session == session
        )


async def test_interrupted_write_is_resent_after_a_reconnect() -> None:
    def disconnect(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.close()

    async with scenario() as (registry, nodes):
        nodes[0].responders[wire.WRITE] = disconnect

        registration = await registry.register("orders", port=1)

        assert registration.state == "registered"
        assert len(nodes[0].peers) == 2


async def test_session_is_reattached_after_unknown_session() -> None:
    async with scenario() as (registry, nodes):
        registration = await registry.register("orders", port=1)
        await nodes[0].expect(wire.WRITE)
        nodes[0].responders[wire.WRITE] = refuse(Refused("unknown-session", "it ended"))

        await registration.set_health("warning")

        await nodes[0].expect(wire.WRITE)
        await nodes[0].expect(wire.ATTACH)
        (register,) = await next_write(nodes[0])
        assert register.health == "warning"


async def test_superseded_registration_is_dropped_on_reconnect() -> None:
    async with scenario() as (registry, nodes):
        first = await registry.register("orders", port=1, id="chosen")
        second = await registry.register("orders", port=2)

        def supersede(peer: Peer, frame_id: int, body: bytes) -> None:
            peer.node.responders[wire.WRITE] = registers_all
            outcomes = provider_wire.Outcomes(
                9, [Refused("superseded", "a newer incarnation exists"), 8]
            )
            peer.send(wire.OUTCOMES, frame_id, outcomes)

        nodes[0].responders[wire.WRITE] = supersede
        nodes[0].peer.close()
        error = await first.ended()

        assert isinstance(error, waypost.Superseded)
        assert first.state == "superseded"
        assert second.state == "registered"
        while not nodes[0].received.empty():
            nodes[0].received.get_nowait()
        nodes[0].peer.close()
        assert [command.instance.port for command in await next_write(nodes[0])] == [2]


async def test_registration_is_retried_while_there_is_no_leader() -> None:
    def fail_once(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.fault(frame_id, "unavailable", "no leader")

    async with scenario() as (registry, nodes):
        nodes[0].responders[wire.WRITE] = fail_once

        registration = await registry.register("orders", port=1)

        assert registration.state == "registered"


async def test_persistent_refusal_reports_its_cause() -> None:
    def overloaded(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, "overloaded", "too many", retry_after=0.05)

    async with scenario(timeout=0.3) as (registry, nodes):
        nodes[0].responders[wire.WRITE] = overloaded

        with pytest.raises(Overloaded, match="too many Retried for"):
            await registry.register("orders", port=1, wait=0)


async def test_timed_out_registration_is_deregistered_later() -> None:
    async with scenario(timeout=0.2) as (registry, nodes):
        del nodes[0].responders[wire.WRITE]  # The node never responds to the write.

        with pytest.raises(TimedOut):
            await registry.register("orders", port=1, id="one", wait=0)
        nodes[0].responders[wire.WRITE] = registers_all
        nodes[0].peer.close()

        assert await nodes[0].expect(wire.WRITE) == await nodes[0].expect(wire.WRITE)
        assert await next_write(nodes[0]) == [Deregister("orders", "one", 7)]


async def test_client_fails_over_from_a_node_that_cannot_write() -> None:
    def no_leader(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.fault(frame_id, "unavailable", "cut off from the majority")

    async with scenario(nodes=2) as (registry, nodes):
        connection = await registry._channel.connected()
        current = next(node for node in nodes if node.address == connection.address)
        other = next(node for node in nodes if node is not current)
        current.responders[wire.WRITE] = no_leader

        registration = await registry.register("orders", port=1)

        assert registration.state == "registered"
        assert len(await next_write(other)) == 1


async def test_session_moves_away_from_a_stopping_node() -> None:
    async with scenario(nodes=2) as (registry, nodes):
        await registry.register("orders", port=1)
        current, other = sorted(nodes, key=lambda node: not node.peers)
        session = provider_wire.decode_attach((await current.expect(wire.ATTACH))[1]).session

        current.peer.send(wire.GOING, 0)

        assert provider_wire.decode_attach((await other.expect(wire.ATTACH))[1]).session == session
        (register,) = await next_write(other)
        assert isinstance(register, Register)
        assert register.instance.incarnation == 7


async def test_close_detaches_the_session() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=1)
        session = provider_wire.decode_attach((await nodes[0].expect(wire.ATTACH))[1]).session

        await registry.close()

        assert wire.decode_text((await nodes[0].expect(wire.DETACH))[1]) == session


async def test_deregistration_during_an_outage_is_sent_on_reconnect() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=2, id="stays")
        async with registry.register("orders", port=1, id="goes"):
            nodes[0].responders.pop(wire.HELLO)
            nodes[0].peer.close()
            await wait_until(lambda: registry._channel.connection is None, "the connection is lost")

        nodes[0].responders[wire.HELLO] = ScriptedNode.welcome
        for _ in range(2):
            await next_write(nodes[0])  # Skip the original registrations.
        assert await next_write(nodes[0]) == [Deregister("orders", "goes", 7)]
        (register,) = await next_write(nodes[0])
        assert register.instance.id == "stays"


async def test_shorter_ttl_or_grace_reattaches_the_session() -> None:
    async with scenario() as (registry, nodes):
        leases = []
        for ttl, grace in ((10, 2), (20, 3), (5, 2), (0, 0), (7, 0)):
            await registry.register("orders", port=1, ttl=ttl, grace=grace)
        while not nodes[0].received.empty():
            kind, _, body = nodes[0].received.get_nowait()
            if kind == wire.ATTACH:
                attach = provider_wire.decode_attach(body)
                leases.append((attach.ttl_ms, attach.grace_ms))

        assert leases == [(10_000, 2000), (5000, 2000), (5000, 0)]


async def test_permanent_instance_needs_no_session() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=1, ttl=0)

        await nodes[0].expect(wire.HELLO)
        kind, _, body = await nodes[0].received.get()
        assert kind == wire.WRITE
        assert provider_wire.decode_write(body)[0].session == ""  # type: ignore[union-attr]


async def test_invalid_registration_does_not_fail_its_batch() -> None:
    def refuses_port_2(peer: Peer, frame_id: int, body: bytes) -> None:
        commands = provider_wire.decode_write(body)
        if any(isinstance(c, Register) and c.instance.port == 2 for c in commands):
            peer.fault(frame_id, "invalid", "port 2 is not allowed", field="port")
        else:
            registers_all(peer, frame_id, body)

    async with scenario() as (registry, nodes):
        nodes[0].responders[wire.WRITE] = refuses_port_2

        registered = await asyncio.gather(
            *(registry.register("orders", port=p) for p in (1, 2, 3, 4)), return_exceptions=True
        )

        assert [type(one) for one in registered] == [
            waypost.Registration,
            Invalid,
            waypost.Registration,
            waypost.Registration,
        ]
        assert not registry._session._sender._sends_singly, "batching must resume"


async def test_session_is_reattached_after_an_invalid_session_fault() -> None:
    def wrong_session(peer: Peer, frame_id: int, body: bytes) -> None:
        peer.node.responders[wire.WRITE] = registers_all
        peer.fault(frame_id, "invalid", "not attached to this connection", field="session")

    async with scenario() as (registry, nodes):
        await registry.register("orders", port=2)
        nodes[0].responders[wire.WRITE] = wrong_session

        registration = await registry.register("orders", port=1)

        assert registration.state == "registered"
        for _ in range(2):
            await nodes[0].expect(wire.ATTACH)


async def test_instance_is_critical_while_its_event_loop_is_blocked() -> None:
    async with scenario() as (registry, nodes):
        await registry.register("orders", port=1, id="served")
        await registry.register("orders", port=2, id="permanent", ttl=0)
        for _ in range(2):
            await next_write(nodes[0])

        registry._session.report_blocked_loop(True)
        (register,) = await next_write(nodes[0])
        assert (register.instance.id, register.health) == ("served", "critical")
        assert register.why == "the provider's event loop is blocked"

        registry._session.report_blocked_loop(False)
        (register,) = await next_write(nodes[0])
        assert (register.health, register.why) == ("passing", "")
