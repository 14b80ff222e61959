"""Tests for session ownership of instances, and for session expiry."""

import contextlib

from tests.support.native_harness import NativeHarness
from tests.support.native_peer import refusal
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Attach, Register, RegisterChecked
from waypost._base.protocol.routing.offers import serving
from waypost.model import Instance
from waypost.model._limits import SESSION_CHARS_MAX, TTL_MS_MAX

ORDERS = Instance("orders", "o-1", "127.1.0.1", 1)


def usable(native: NativeHarness) -> list[str]:
    records = native.node.catalog.service("orders") or {}
    return sorted(r.instance.id for r in serving(records.values(), None) if not r.suspect)


async def test_invalid_ttl_or_grace_is_rejected(native: NativeHarness) -> None:
    peer = await native.connect()

    for ttl_ms, grace_ms, field in [
        (0, 0, "grace"),
        (499, 0, "ttl"),
        (TTL_MS_MAX + 1, 0, "ttl"),
        (1_000, 1_001, "grace"),
        (1_000, -1, "grace"),
    ]:
        frame_id = peer.request(wire.ATTACH, provider_wire.AttachSession("s", ttl_ms, grace_ms))
        assert (await peer.fault(frame_id)).field == field
    assert native.node.revision == 0


async def test_invalid_session_name_is_rejected(
    native: NativeHarness,
) -> None:
    peer = await native.connect()

    for session in ("", "s" * (SESSION_CHARS_MAX + 1), "lease:orders/o-1"):
        frame_id = peer.request(wire.ATTACH, provider_wire.AttachSession(session, 1_000, 0))
        assert (await peer.fault(frame_id)).field == "session"


async def test_connection_holds_at_most_one_session(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("mine")

    frame_id = peer.request(wire.ATTACH, provider_wire.AttachSession("another", 1_000, 0))

    assert (await peer.fault(frame_id)).field == "session"


async def test_second_attach_is_rejected_while_the_first_is_pending(
    native: NativeHarness,
) -> None:
    peer = await native.connect()

    peer.send_frame(wire.ATTACH, 7, provider_wire.AttachSession("mine", 1_000, 0))
    peer.send_frame(wire.ATTACH, 8, provider_wire.AttachSession("another", 1_000, 0))

    assert (await peer.fault(8)).field == "session"
    await peer.receive(wire.OUTCOMES, 7)


async def test_reattaching_replaces_the_lease(native: NativeHarness) -> None:
    peer = await native.connect()
    first = await peer.attach("s", ttl_ms=3_000)
    await peer.register("orders", "o-1", "s")

    assert await peer.attach("s", ttl_ms=9_000) > first

    await native.advance(8)
    assert usable(native) == ["o-1"]
    await native.advance(1)
    assert usable(native) == []


async def test_registering_in_a_foreign_session_is_rejected(native: NativeHarness) -> None:
    owner, other_client = await native.connect(), await native.connect()
    await owner.attach("mine")

    request = other_client.request(wire.WRITE, [Register(ORDERS, "mine")])

    fault = await other_client.fault(request)
    assert (fault.code, fault.field) == ("invalid", "session")
    assert native.find("orders", "o-1") is None


async def test_detaching_a_foreign_session_is_rejected(native: NativeHarness) -> None:
    owner, other_client = await native.connect(), await native.connect()
    await owner.attach("mine")
    await owner.register("orders", "o-1", "mine")

    request = other_client.request(wire.DETACH, "mine")

    assert (await other_client.fault(request)).field == "session"
    assert usable(native) == ["o-1"]


async def test_instance_without_a_session_outlives_its_connection(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")

    peer.close()
    await wait_until(lambda: not native.server.connections, "the connection is closed")
    await native.advance(3_600)

    assert usable(native) == ["o-1"]


async def test_detach_deregisters_immediately(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s")
    await peer.register("orders", "o-1", "s")

    frame_id = peer.request(wire.DETACH, "s")

    await peer.receive(wire.OUTCOMES, frame_id)
    assert native.find("orders", "o-1") is None
    assert len(native.node.sessions) == 0


async def test_connection_can_attach_again_after_detach(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("first")
    await peer.receive(wire.OUTCOMES, peer.request(wire.DETACH, "first"))

    await peer.attach("second")

    await peer.register("orders", "o-1", "second")


async def test_broken_connection_is_suspect_until_its_grace_ends(
    native: NativeHarness,
) -> None:
    peer, other = await native.connect(), await native.connect()
    await peer.attach("s", grace_ms=2_000)
    await peer.register("orders", "o-1", "s")
    await other.register("orders", "o-2")

    peer.abort()
    await wait_until(lambda: native.record("orders", "o-1").suspect, "the instance is suspect")
    assert [r.instance.id for r in (await other.resolve("orders")).records] == ["o-2"]

    await native.advance(1.9)
    assert native.record("orders", "o-1").suspect
    await native.advance(0.1)
    assert native.find("orders", "o-1") is None


async def test_last_instance_is_resolved_while_suspect(
    native: NativeHarness,
) -> None:
    peer, other = await native.connect(), await native.connect()
    await peer.attach("s", grace_ms=2_000)
    await peer.register("orders", "o-1", "s")

    peer.abort()
    await wait_until(lambda: native.record("orders", "o-1").suspect, "the instance is suspect")

    records = (await other.resolve("orders")).records
    assert [(r.instance.id, r.suspect) for r in records] == [("o-1", True)]


async def test_broken_connection_without_grace_deregisters(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", grace_ms=0)
    await peer.register("orders", "o-1", "s")

    peer.abort()

    await wait_until(lambda: native.find("orders", "o-1") is None, "the instance is removed")
    assert native.now_ns == 0


async def test_reattaching_within_grace_keeps_the_instance(native: NativeHarness) -> None:
    peer, again = await native.connect(), await native.connect()
    await peer.attach("s", grace_ms=2_000)
    incarnation = await peer.register("orders", "o-1", "s")
    peer.abort()
    await wait_until(lambda: native.record("orders", "o-1").suspect, "the instance is suspect")
    await native.advance(1.9)

    await again.attach("s", grace_ms=2_000)
    await native.advance(1)

    record = native.record("orders", "o-1")
    assert (record.suspect, record.why, record.instance.incarnation) == (False, "", incarnation)


async def test_attach_returns_the_instances_of_the_session(native: NativeHarness) -> None:
    old, new = await native.connect(), await native.connect()
    await old.attach("s")
    incarnation = await old.register("orders", "o-1", "s")
    await old.register("orders", "o-2")

    request = new.request(wire.ATTACH, provider_wire.AttachSession("s", 9_000, 2_000))
    attached = provider_wire.decode_attached(await new.receive(wire.OUTCOMES, request))

    assert attached.holds == [wire.Holding("orders", "o-1", incarnation)]
    assert attached.revision == native.node.revision


async def test_session_moves_to_the_last_connection_that_attaches(native: NativeHarness) -> None:
    old, new = await native.connect(), await native.connect()
    await old.attach("s")
    await old.register("orders", "o-1", "s")

    await new.attach("s")

    assert wire.decode_text(await old.receive(wire.MOVED, 0)) == "s"
    request = old.request(wire.WRITE, [Register(ORDERS, "s")])
    assert (await old.fault(request)).field == "session"
    request = old.request(wire.DETACH, "s")
    assert (await old.fault(request)).field == "session"
    old.abort()
    await wait_until(lambda: native.node.clients.connections == 1, "the old connection is closed")
    await native.idle()
    assert not native.record("orders", "o-1").suspect


async def test_moved_session_is_reported_after_a_bulk_registration(
    native: NativeHarness,
) -> None:
    peer = await native.connect()
    batch = [Register(Instance("bulk", f"b-{number}", "10.0.0.9", 80)) for number in range(50)]
    await peer.receive(wire.OUTCOMES, peer.request(wire.WRITE, batch))
    await peer.attach("s")

    await native.features.registry.write([Attach("by:client:s", "another-node", 9_000, 2_000)])
    await native.advance(1)

    assert wire.decode_text(await peer.receive(wire.MOVED, 0)) == "s"
    assert native.node.sessions.find("by:client:s") is None


async def test_superseded_session_is_notified_and_cannot_write(
    native: NativeHarness,
) -> None:
    old, new = await native.connect(), await native.connect()
    await old.attach("older")
    first = await old.register("orders", "o-1", "older")
    await new.attach("newer")
    second = await new.register("orders", "o-1", "newer")

    received = wire.decode_holding(await old.receive(wire.SUPERSEDED, 0))
    assert received == wire.Holding("orders", "o-1", second)

    request = old.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", 0, first))
    assert (await old.fault(request)).code == "superseded"
    old.abort()
    await wait_until(lambda: native.node.clients.connections == 1, "the old connection is closed")
    await native.advance(8)
    record = native.record("orders", "o-1")
    assert (record.health, record.suspect, record.session) == ("passing", False, "by:client:newer")


async def test_takeover_from_another_address_drops_the_old_checks(
    native: NativeHarness,
) -> None:
    old, new = await native.connect(), await native.connect()
    await old.attach("older")
    await new.attach("newer")
    check = Check("page", kind="http", target="http://10.0.0.1:8080/")
    await old.write(RegisterChecked(Register(ORDERS, "older"), (check,)))
    assert native.record("orders", "o-1").health != "passing"

    await new.write(Register(Instance("orders", "o-1", "10.0.0.1", 8081), "newer"))

    assert native.record("orders", "o-1").health == "passing"
    assert native.node.catalog.checks.own(("orders", "o-1")) == ()


async def test_disconnect_during_attach_leaves_no_session(
    native: NativeHarness,
) -> None:
    peer = await native.connect()
    native.gate.hold()

    peer.send_frame(wire.ATTACH, 7, provider_wire.AttachSession("s", 9_000, 2_000))
    peer.send_frame(wire.WRITE, 8, [Register(ORDERS, "s")])
    await peer.fence()
    peer.close()
    await wait_until(lambda: not native.server.connections, "the connection is closed")
    native.gate.release()
    await wait_until(lambda: native.find("orders", "o-1") is not None, "the instance is registered")

    await native.advance(1.9)
    assert native.record("orders", "o-1").suspect
    await native.advance(0.1)
    assert native.find("orders", "o-1") is None
    assert len(native.node.catalog.sessions) == len(native.node.sessions) == 0


async def test_silent_session_is_pinged_and_then_suspect(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", ttl_ms=9_000)
    await peer.register("orders", "o-1", "s")

    await native.advance(3)
    await peer.receive(wire.PING, 0)
    await native.advance(3)
    await peer.receive(wire.PING, 0)
    await native.advance(2.9)
    assert not native.record("orders", "o-1").suspect
    await native.advance(0.1)

    assert native.record("orders", "o-1").suspect


async def test_unanswered_ping_is_not_repeated_at_once(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", ttl_ms=9_000)

    for seconds in (3, 1, 1):
        await native.advance(seconds, check_idle=True)

    peer.send_frame(wire.PING, 7)
    assert [(await peer.frame())[0] for _ in range(2)] == [wire.PING, wire.PONG]


async def test_idle_check_spares_a_connection_with_a_lease(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", ttl_ms=60_000)
    await peer.register("orders", "o-1", "s")

    for _ in range(59):
        await native.advance(1, check_idle=True)

    assert usable(native) == ["o-1"]
    assert len(native.server.connections) == 1


async def test_any_frame_renews_the_session(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", ttl_ms=9_000)
    await peer.register("orders", "o-1", "s")

    for _ in range(5):
        await native.advance(8)
        await peer.fence()

    await native.advance(8)
    assert usable(native) == ["o-1"]


async def test_responding_to_pings_keeps_the_session(
    native: NativeHarness,
) -> None:
    peer = await native.connect()
    await peer.attach("s", ttl_ms=9_000)
    await peer.register("orders", "o-1", "s")

    for _ in range(10):
        await native.advance(3, check_idle=True)
        last_contact = native.connection.last_contact_ns
        kind, ping_id, _ = await peer.frame()
        assert kind == wire.PING
        peer.send_frame(wire.PONG, ping_id)
        await wait_until(
            lambda last_contact=last_contact: native.connection.last_contact_ns > last_contact,
            "the server has read the PONG",
        )
        while (await peer.fence()) != []:
            pass

    assert usable(native) == ["o-1"]


async def test_expired_session_gets_a_fault_and_is_disconnected(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s", ttl_ms=9_000)

    await native.advance(3)
    await native.advance(6)

    assert (await peer.frame())[0] == wire.PING
    assert (await peer.fault(0)).code == "unknown-session"
    assert await peer.receives_eof()


async def test_registration_in_an_ended_session_is_refused(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s")

    peer.send_frame(wire.DETACH, 7, "s")
    peer.send_frame(wire.WRITE, 8, [Register(ORDERS, "s")])

    await peer.receive(wire.OUTCOMES, 7)
    refused = refusal(provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, 8)))
    assert refused.code == "unknown-session"


async def test_idle_connection_without_session_is_pinged_and_closed(
    native: NativeHarness,
) -> None:
    silent, without_handshake = await native.connect(), await native.connect(hello=False)

    await native.advance(2.6, check_idle=True)
    await silent.receive(wire.PING, 0)
    await native.advance(5, check_idle=True)

    for peer in (silent, without_handshake):
        with contextlib.suppress(ConnectionResetError):
            assert await peer.receives_eof()


async def test_connection_that_responds_to_pings_stays_open(native: NativeHarness) -> None:
    peer = await native.connect()

    for _ in range(10):
        await native.advance(4, check_idle=True)
        assert (await peer.frame())[0] == wire.PING
        peer.send_frame(wire.PONG, 0)
        await peer.fence()

    assert len(native.server.connections) == 1
