"""Tests for session ownership of instances, and for session expiry."""

import contextlib

from tests.support.native_peer import refusal
from tests.unit.server.api.native.world import World, until
from waypost._protocol import wire
from waypost._protocol.commands import Attach, Register, RegisterChecked
from waypost._protocol.health_checks import Check
from waypost.model import Instance, resolvable
from waypost.model._limits import SESSION_CHARS_MAX, TTL_MS_MAX

ORDERS = Instance("orders", "o-1", "10.0.0.1", 8080)


def usable(world: World) -> list[str]:
    records = world.node.catalog.service("orders") or {}
    return sorted(r.instance.id for r in resolvable(records.values()) if not r.suspect)


async def test_a_session_must_have_a_lease_and_a_grace_within_it(world: World) -> None:
    peer = await world.connect()

    for ttl_ms, grace_ms, field in [
        (0, 0, "grace"),
        (499, 0, "ttl"),
        (TTL_MS_MAX + 1, 0, "ttl"),
        (1_000, 1_001, "grace"),
        (1_000, -1, "grace"),
    ]:
        frame_id = peer.request(wire.ATTACH, wire.AttachSession("s", ttl_ms, grace_ms))
        assert (await peer.fault(frame_id)).field == field
    assert world.node.revision == 0


async def test_a_session_has_a_name_that_is_neither_empty_nor_long_nor_a_lease_s(
    world: World,
) -> None:
    peer = await world.connect()

    for session in ("", "s" * (SESSION_CHARS_MAX + 1), "lease:orders/o-1"):
        frame_id = peer.request(wire.ATTACH, wire.AttachSession(session, 1_000, 0))
        assert (await peer.fault(frame_id)).field == "session"


async def test_a_connection_holds_one_session(world: World) -> None:
    peer = await world.connect()
    await peer.attach("mine")

    frame_id = peer.request(wire.ATTACH, wire.AttachSession("another", 1_000, 0))

    assert (await peer.fault(frame_id)).field == "session"


async def test_a_second_session_is_refused_while_the_first_is_being_attached(
    world: World,
) -> None:
    peer = await world.connect()

    peer.send_frame(wire.ATTACH, 7, wire.AttachSession("mine", 1_000, 0))
    peer.send_frame(wire.ATTACH, 8, wire.AttachSession("another", 1_000, 0))

    assert (await peer.fault(8)).field == "session"
    await peer.receive(wire.OUTCOMES, 7)


async def test_a_session_attached_again_on_its_connection_has_the_new_lease(world: World) -> None:
    peer = await world.connect()
    first = await peer.attach("s", ttl_ms=3_000)
    await peer.register("orders", "o-1", "s")

    assert await peer.attach("s", ttl_ms=9_000) > first

    await world.advance(8)
    assert usable(world) == ["o-1"]
    await world.advance(1)
    assert usable(world) == []


async def test_registering_in_the_session_of_another_connection_is_rejected(world: World) -> None:
    owner, other_client = await world.connect(), await world.connect()
    await owner.attach("mine")

    request = other_client.request(wire.WRITE, [Register(ORDERS, "mine")])

    fault = await other_client.fault(request)
    assert (fault.code, fault.field) == ("invalid", "session")
    assert world.find("orders", "o-1") is None


async def test_detaching_the_session_of_another_connection_is_rejected(world: World) -> None:
    owner, other_client = await world.connect(), await world.connect()
    await owner.attach("mine")
    await owner.register("orders", "o-1", "mine")

    request = other_client.request(wire.DETACH, "mine")

    assert (await other_client.fault(request)).field == "session"
    assert usable(world) == ["o-1"]


async def test_instance_without_a_session_outlives_its_connection(world: World) -> None:
    peer = await world.connect()
    await peer.register("orders", "o-1")

    peer.close()
    await until(lambda: not world.server.connections)
    await world.advance(3_600)

    assert usable(world) == ["o-1"]


async def test_a_clean_detach_deregisters_at_once(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s")
    await peer.register("orders", "o-1", "s")

    frame_id = peer.request(wire.DETACH, "s")

    await peer.receive(wire.OUTCOMES, frame_id)
    assert world.find("orders", "o-1") is None
    assert len(world.node.sessions) == 0


async def test_a_connection_may_attach_another_session_after_a_detach(world: World) -> None:
    peer = await world.connect()
    await peer.attach("first")
    await peer.receive(wire.OUTCOMES, peer.request(wire.DETACH, "first"))

    await peer.attach("second")

    await peer.register("orders", "o-1", "second")


async def test_a_broken_connection_is_suspect_at_once_and_gone_after_its_grace(
    world: World,
) -> None:
    peer, other = await world.connect(), await world.connect()
    await peer.attach("s", grace_ms=2_000)
    await peer.register("orders", "o-1", "s")
    await other.register("orders", "o-2")

    peer.abort()
    await until(lambda: world.record("orders", "o-1").suspect)
    assert [r.instance.id for r in (await other.resolve("orders")).records] == ["o-2"]

    await world.advance(1.9)
    assert world.record("orders", "o-1").suspect
    await world.advance(0.1)
    assert world.find("orders", "o-1") is None


async def test_the_last_instance_of_a_service_is_resolved_while_it_is_suspect(
    world: World,
) -> None:
    peer, other = await world.connect(), await world.connect()
    await peer.attach("s", grace_ms=2_000)
    await peer.register("orders", "o-1", "s")

    peer.abort()
    await until(lambda: world.record("orders", "o-1").suspect)

    records = (await other.resolve("orders")).records
    assert [(r.instance.id, r.suspect, r.why) for r in records] == [
        ("o-1", True, "connection lost")
    ]


async def test_without_a_grace_a_broken_connection_is_gone_at_once(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s", grace_ms=0)
    await peer.register("orders", "o-1", "s")

    peer.abort()

    await until(lambda: world.find("orders", "o-1") is None)
    assert world.now_ns == 0


async def test_a_session_that_attaches_within_its_grace_was_never_gone(world: World) -> None:
    peer, again = await world.connect(), await world.connect()
    await peer.attach("s", grace_ms=2_000)
    incarnation = await peer.register("orders", "o-1", "s")
    peer.abort()
    await until(lambda: world.record("orders", "o-1").suspect)
    await world.advance(1.9)

    await again.attach("s", grace_ms=2_000)
    await world.advance(1)

    record = world.record("orders", "o-1")
    assert (record.suspect, record.why, record.instance.incarnation) == (False, "", incarnation)


async def test_an_attach_tells_what_the_session_holds(world: World) -> None:
    old, new = await world.connect(), await world.connect()
    await old.attach("s")
    incarnation = await old.register("orders", "o-1", "s")
    await old.register("orders", "o-2")

    request = new.request(wire.ATTACH, wire.AttachSession("s", 9_000, 2_000))
    attached = wire.decode_attached(await new.receive(wire.OUTCOMES, request))

    assert attached.holds == [wire.Holding("orders", "o-1", incarnation)]
    assert attached.revision == world.node.revision


async def test_a_session_moves_to_the_connection_that_attached_it_last(world: World) -> None:
    old, new = await world.connect(), await world.connect()
    await old.attach("s")
    await old.register("orders", "o-1", "s")

    await new.attach("s")

    assert wire.decode_text(await old.receive(wire.MOVED, 0)) == "s"
    request = old.request(wire.WRITE, [Register(ORDERS, "s")])
    assert (await old.fault(request)).field == "session"
    request = old.request(wire.DETACH, "s")
    assert (await old.fault(request)).field == "session"
    old.abort()
    await until(lambda: world.node.clients.connections == 1)
    await world.idle()
    assert not world.record("orders", "o-1").suspect


async def test_client_is_notified_of_a_moved_session_after_a_bulk_registration(
    world: World,
) -> None:
    peer = await world.connect()
    batch = [Register(Instance("bulk", f"b-{number}", "10.0.0.9", 80)) for number in range(50)]
    await peer.receive(wire.OUTCOMES, peer.request(wire.WRITE, batch))
    await peer.attach("s")

    await world.features.registry.write([Attach("s", "another-node", 9_000, 2_000)])
    await world.advance(1)

    assert wire.decode_text(await peer.receive(wire.MOVED, 0)) == "s"
    assert world.node.sessions.find("s") is None


async def test_superseded_session_is_notified_and_cannot_change_the_instance(
    world: World,
) -> None:
    old, new = await world.connect(), await world.connect()
    await old.attach("older")
    first = await old.register("orders", "o-1", "older")
    await new.attach("newer")
    second = await new.register("orders", "o-1", "newer")

    received = wire.decode_holding(await old.receive(wire.SUPERSEDED, 0))
    assert received == wire.Holding("orders", "o-1", second)

    request = old.request(wire.DRAIN, wire.Drain("orders", "o-1", 0, first))
    assert (await old.fault(request)).code == "superseded"
    old.abort()
    await until(lambda: world.node.clients.connections == 1)
    await world.advance(8)
    record = world.record("orders", "o-1")
    assert (record.health, record.suspect, record.session) == ("passing", False, "newer")


async def test_takeover_from_another_address_drops_the_old_checks(
    world: World,
) -> None:
    old, new = await world.connect(), await world.connect()
    await old.attach("older")
    await new.attach("newer")
    check = Check("page", kind="http", target="http://10.0.0.1:8080/")
    await old.write(RegisterChecked(Register(ORDERS, "older"), (check,)))
    assert world.record("orders", "o-1").health == "critical"

    await new.write(Register(Instance("orders", "o-1", "10.0.0.1", 8081), "newer"))

    assert world.record("orders", "o-1").health == "passing"
    assert world.node.catalog.checks.own(("orders", "o-1")) == ()


async def test_a_connection_that_breaks_while_it_attaches_leaves_nothing_behind(
    world: World,
) -> None:
    peer = await world.connect()
    world.gate.hold()

    peer.send_frame(wire.ATTACH, 7, wire.AttachSession("s", 9_000, 2_000))
    peer.send_frame(wire.WRITE, 8, [Register(ORDERS, "s")])
    await peer.fence()
    peer.close()
    await until(lambda: not world.server.connections)
    world.gate.release()
    await until(lambda: world.find("orders", "o-1") is not None)

    await world.advance(1.9)
    assert world.record("orders", "o-1").suspect
    await world.advance(0.1)
    assert world.find("orders", "o-1") is None
    assert len(world.node.catalog.sessions) == len(world.node.sessions) == 0


async def test_a_silent_session_is_pinged_and_expires_after_its_lease(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s", ttl_ms=9_000)
    await peer.register("orders", "o-1", "s")

    await world.advance(3)
    await peer.receive(wire.PING, 0)
    await world.advance(3)
    await peer.receive(wire.PING, 0)
    await world.advance(2.9)
    assert usable(world) == ["o-1"]
    await world.advance(0.1)

    assert world.find("orders", "o-1") is None


async def test_a_silent_session_is_judged_by_its_lease_alone(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s", ttl_ms=60_000)
    await peer.register("orders", "o-1", "s")

    for _ in range(59):
        await world.advance(1, look=True)

    assert usable(world) == ["o-1"]
    assert len(world.server.connections) == 1


async def test_any_frame_renews_a_session(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s", ttl_ms=9_000)
    await peer.register("orders", "o-1", "s")

    for _ in range(5):
        await world.advance(8)
        await peer.fence()

    await world.advance(8)
    assert usable(world) == ["o-1"]


async def test_a_client_that_answers_pings_keeps_its_session_without_a_timer(
    world: World,
) -> None:
    peer = await world.connect()
    await peer.attach("s", ttl_ms=9_000)
    await peer.register("orders", "o-1", "s")

    for _ in range(10):
        await world.advance(3, look=True)
        last_contact = world.connection.last_contact_ns
        kind, ping_id, _ = await peer.frame()
        assert kind == wire.PING
        peer.send_frame(wire.PONG, ping_id)
        await until(
            lambda last_contact=last_contact: world.connection.last_contact_ns > last_contact
        )  # type: ignore[misc]
        while (await peer.fence()) != []:
            pass

    assert usable(world) == ["o-1"]


async def test_silent_client_is_notified_of_session_expiry_and_disconnected(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s", ttl_ms=9_000)

    await world.advance(3)
    await world.advance(6)

    assert (await peer.frame())[0] == wire.PING
    assert (await peer.fault(0)).code == "unknown-session"
    assert await peer.receives_eof()


async def test_a_registration_for_a_session_that_ended_is_refused(world: World) -> None:
    peer = await world.connect()
    await peer.attach("s")

    peer.send_frame(wire.DETACH, 7, "s")
    peer.send_frame(wire.WRITE, 8, [Register(ORDERS, "s")])

    await peer.receive(wire.OUTCOMES, 7)
    refused = refusal(wire.decode_outcomes(await peer.receive(wire.OUTCOMES, 8)))
    assert refused.code == "unknown-session"


async def test_a_silent_connection_without_a_session_is_pinged_and_then_closed(
    world: World,
) -> None:
    silent, without_handshake = await world.connect(), await world.connect(hello=False)

    await world.advance(2.6, look=True)
    await silent.receive(wire.PING, 0)
    await world.advance(5, look=True)

    for peer in (silent, without_handshake):
        with contextlib.suppress(ConnectionResetError):
            assert await peer.receives_eof()


async def test_a_connection_that_answers_is_never_closed_for_silence(world: World) -> None:
    peer = await world.connect()

    for _ in range(10):
        await world.advance(4, look=True)
        assert (await peer.frame())[0] == wire.PING
        peer.send_frame(wire.PONG, 0)
        await peer.fence()

    assert len(world.server.connections) == 1
