"""Tests for the response to each kind of native request, including invalid ones."""

import asyncio

import msgspec
import pytest

from tests.support.native_harness import CLUSTER, NativeHarness, native_harness
from tests.support.native_peer import Peer, number, refusal
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import (
    Deregister,
    PutCheck,
    Refused,
    RegisterChecked,
    ReportCheck,
    SetHealth,
)
from waypost._base.protocol.native.commands import Register as Reg
from waypost._base.protocol.native.frames import encode_frame
from waypost.model import Instance, Query
from waypost.model._limits import (
    CLIENT_CHARS_MAX,
    COMMANDS_PER_WRITE_MAX,
    DRAIN_MS_MAX,
    ID_CHARS_MAX,
)

ORDERS = Instance("orders", "o-1", "10.0.0.1", 8080)

# The handshake


async def test_welcome_has_version_node_and_cluster(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)

    welcome = await peer.hello()

    assert welcome == wire.Welcome(
        1,
        "local",
        CLUSTER,
        0,
        wire.PING_MS,
        wire.DEADLINE_MS,
        (),
        "local",
        has_keys=True,
        knows_contact=True,
    )


async def test_first_frame_other_than_hello_closes_the_connection(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.RESOLVE, 7, wire.Resolve("orders"))

    assert (await peer.fault(0)).code == "protocol-violation"
    assert await peer.receives_eof()


async def test_write_before_hello_is_not_applied(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.WRITE, 7, [Reg(ORDERS)])

    assert (
        await peer.fault(0)
    ).message == "The first frame must be HELLO. Complete the handshake before sending requests."
    assert await peer.receives_eof()
    assert native.node.revision == 0


async def test_unsupported_version_closes_the_connection(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.HELLO, 1, wire.Hello(0))

    assert "This node supports versions 1 to 1" in (await peer.fault(0)).message
    assert await peer.receives_eof()


async def test_newer_client_gets_the_version_of_the_node(
    native: NativeHarness,
) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.HELLO, 1, [99, "waypost-next", "a field of version 99"])

    assert wire.decode_welcome(await peer.receive(wire.WELCOME, 1)).version == 1


async def test_malformed_hello_may_be_retried(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.HELLO, 1, ["one"])

    assert (await peer.fault(1)).code == "invalid"
    await peer.hello()


# Bodies


@pytest.mark.grants("admin")
async def test_unknown_frame_kind_gets_a_fault_and_keeps_connection(
    native: NativeHarness,
) -> None:
    peer = await native.connect()

    peer.send_frame(200, 7)

    fault = await peer.fault(7)
    assert (fault.code, fault.field) == ("invalid", "kind")
    assert "200 is not a request in protocol version 1. Upgrade the server" in fault.message
    assert not (await peer.resolve("orders")).known


@pytest.mark.grants("admin")
async def test_response_frame_sent_as_request_is_rejected(native: NativeHarness) -> None:
    peer = await native.connect()

    for kind in (wire.WELCOME, wire.OUTCOMES, wire.SNAPSHOT, wire.FAULT):
        peer.send_frame(kind, 7)
        assert (await peer.fault(7)).field == "kind"


MALFORMED = {
    "empty": b"",
    "truncated": b"\x92\xa6ord",
    "not an array": b"\xa6orders",
    "wrong type": b"\x91\x07",
    "not UTF-8": b"\x91\xa2\xff\xfe",
    "trailing byte": b"\x91\xa6orders\x00",
    "huge declared length": b"\xdd\xff\xff\xff\xff",
    "reserved byte": b"\xc1",
}


@pytest.mark.parametrize("body", MALFORMED.values(), ids=MALFORMED)
@pytest.mark.parametrize(
    "kind",
    [wire.WRITE, wire.ATTACH, wire.DETACH, wire.RESOLVE, wire.WATCH, wire.DRAIN, wire.VERIFY],
)
async def test_malformed_body_gets_a_fault_and_keeps_connection(
    native: NativeHarness, kind: int, body: bytes
) -> None:
    peer = await native.connect()

    peer.raw(encode_frame(kind, 7, body))

    received, _, response = await peer.frame()
    assert received == wire.FAULT
    fault = wire.decode_fault(response)
    assert fault.code == "invalid"
    assert fault.field
    assert "design/protocol.md" in fault.message or fault.field != "body"
    await peer.fence()
    assert native.node.revision == 0


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (wire.WRITE, [[*msgspec.to_builtins(Reg(ORDERS)), "DEEP"]]),
        (wire.RESOLVE, [*msgspec.to_builtins(wire.Resolve("orders")), "DEEP"]),
        (wire.HELLO, [*msgspec.to_builtins(wire.Hello(1)), "DEEP"]),
    ],
)
async def test_deeply_nested_body_is_rejected(
    native: NativeHarness, kind: int, body: object
) -> None:
    peer = await native.connect()
    deep = wire.encode(body).replace(wire.encode("DEEP"), b"\x91" * 1_000_000)

    peer.raw(encode_frame(kind, 7, deep))

    fault = await peer.fault(7)
    assert fault.field == "body"
    assert "recursion" in fault.message or "Stack overflow" in fault.message  # Since Python 3.14.
    await peer.register("orders", "o-1")


@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_unknown_fields_do_not_reach_the_log(native: NativeHarness) -> None:
    peer = await native.connect()
    deep = b"\x91" * 500 + b"\xc0"
    fields = b"\xa6orders\xa3o-1\xa810.0.0.1\xcd\x1f\x90\xc0\xa0\xa0\x90\x80\x80\x00\xa0\xa0"
    instance = b"\x9e" + fields + deep
    peer.raw(encode_frame(wire.WRITE, 7, b"\x91\x95\x01" + instance + b"\xa0\xa7passing\xa0"))

    outcomes = provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, 7))

    assert number(outcomes.outcomes[0]) == 1
    assert native.record("orders", "o-1").instance.host == "10.0.0.1"
    assert len(native.gate.payloads) == 1
    assert len(native.gate.payloads[0]) < 100


async def test_omitted_defaults_and_integer_weight_are_accepted(
    native: NativeHarness,
) -> None:
    peer = await native.connect()

    frame_id = peer.request(wire.WRITE, [[1, ["orders", "o-1", "10.0.0.1", 8080, 3]]])

    await peer.receive(wire.OUTCOMES, frame_id)
    instance = native.record("orders", "o-1").instance
    assert (instance.weight, type(instance.weight), instance.tags) == (3.0, float, ())


# Writes


async def test_check_is_put_and_reported_in_a_write(native: NativeHarness) -> None:
    peer = await native.connect()
    check = Check("http", kind="http", target="http://10.0.0.1:8080/health")

    frame_id = peer.request(
        wire.WRITE,
        [
            Reg(ORDERS),
            PutCheck("orders", "o-1", "", check),
            ReportCheck("orders", "o-1", "", "http", "warning", "slow"),
            ReportCheck("orders", "o-1", "", "tcp", "warning"),
        ],
    )

    outcomes = provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, frame_id)).outcomes
    assert outcomes[1:3] == [0, 0]
    assert isinstance(outcomes[3], Refused)
    assert native.record("orders", "o-1").health == "warning"

    wrong = PutCheck("orders", "o-1", "", msgspec.structs.replace(check, target="file:///etc"))
    frame_id = peer.request(wire.WRITE, [wrong])
    fault = wire.decode_fault(await peer.receive(wire.FAULT, frame_id))
    assert (fault.code, fault.field) == ("invalid", "check.target")


async def test_registration_with_checks_is_atomic(native: NativeHarness) -> None:
    peer = await native.connect()
    check = Check("tcp", kind="tcp", target="127.0.0.1:1")
    for wrong, field in (
        (RegisterChecked(Reg(ORDERS), (check, check)), "check.id"),
        (RegisterChecked(Reg(ORDERS), (Check("tcp", kind="tcp", target="x"),)), "check.target"),
        (RegisterChecked(Reg(ORDERS, "elsewhere"), (check,)), "session"),
        (RegisterChecked(Reg(msgspec.structs.replace(ORDERS, port=0)), (check,)), "port"),
    ):
        fault = wire.decode_fault(await peer.receive(wire.FAULT, peer.request(wire.WRITE, [wrong])))
        assert (fault.code, fault.field) == ("invalid", field)

    (incarnation,) = (await peer.write(RegisterChecked(Reg(ORDERS), (check,)))).outcomes

    assert incarnation == native.record("orders", "o-1").instance.incarnation
    assert native.record("orders", "o-1").why.startswith("check 'tcp' ")
    frame_id = peer.request(wire.CHECKS, "orders")
    checked = provider_wire.decode_checked(await peer.receive(wire.CHECKED, frame_id))
    retained = msgspec.structs.replace(check, registered_from="127.0.0.1")
    assert [(state.id, state.check) for state in checked.checks] == [("o-1", retained)]
    assert checked.count == 1


async def test_outcomes_are_in_command_order(native: NativeHarness) -> None:
    peer = await native.connect()

    outcomes = await peer.write(
        Reg(ORDERS), Deregister("orders", "o-2"), SetHealth("orders", "o-1", "warning", "slow")
    )

    first, second, third = outcomes.outcomes
    assert first == outcomes.revision == 1
    assert getattr(second, "code", "") == "unknown-instance"
    assert third == 0
    assert native.record("orders", "o-1").health == "warning"


INVALID_WRITES: dict[str, tuple[object, str]] = {
    "no commands": ([], "commands"),
    "too many commands": ([Reg(ORDERS)] * (COMMANDS_PER_WRITE_MAX + 1), "commands"),
    "invalid service": ([Reg(ORDERS), Reg(Instance("or\nders", "x", "h", 1))], "service"),
    "empty id": ([Reg(ORDERS), Reg(Instance("orders", "", "h", 1))], "id"),
    "port out of range": ([Reg(ORDERS), Reg(Instance("orders", "x", "h", 0))], "port"),
    "unknown health": ([Reg(ORDERS), [3, "orders", "o-1", "splendid"]], "body"),
    "long reason": ([Reg(ORDERS), SetHealth("orders", "o-1", "critical", "w" * 513)], "why"),
    "foreign session": ([Reg(ORDERS), Reg(ORDERS, "theirs")], "session"),
    "internal command": ([Reg(ORDERS), [4, "s", "local", 1000, 0]], "body"),
    "deregister long id": ([Deregister("orders", "i" * (ID_CHARS_MAX + 1))], "id"),
    "deregister invalid service": ([Deregister(" ", "i")], "service"),
    "NaN weight": ([Reg(Instance("orders", "x", "h", 1, float("nan")))], "weight"),
}


@pytest.mark.parametrize(("commands", "field"), INVALID_WRITES.values(), ids=INVALID_WRITES)
async def test_write_with_an_invalid_command_changes_nothing(
    native: NativeHarness, commands: object, field: str
) -> None:
    peer = await native.connect()

    peer.send_frame(wire.WRITE, 7, commands)

    fault = await peer.fault(7)
    assert (fault.code, fault.field) == ("invalid", field)
    assert ". " in fault.message, "the problem must be followed by a fix"
    await native.idle()
    assert native.node.revision == 0
    assert await peer.register("orders", "o-1") == 1


async def test_largest_write_is_one_revision(native: NativeHarness) -> None:
    peer = await native.connect()
    instances = [
        Instance("orders", f"o-{n}", "10.0.0.1", 8080) for n in range(COMMANDS_PER_WRITE_MAX)
    ]

    outcomes = await peer.write(*map(Reg, instances))

    assert len(outcomes.outcomes) == COMMANDS_PER_WRITE_MAX
    assert outcomes.revision == 1
    assert native.node.catalog.services.instance_count == COMMANDS_PER_WRITE_MAX


async def test_pipelined_requests_are_applied_in_order(
    native: NativeHarness,
) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.HELLO, 1, wire.Hello(1))
    peer.send_frame(wire.ATTACH, 2, provider_wire.AttachSession("s", 9_000, 0))
    peer.send_frame(wire.WRITE, 3, [Reg(ORDERS, "s")])
    peer.send_frame(wire.WRITE, 4, [SetHealth("orders", "o-1", "critical")])
    peer.send_frame(wire.WRITE, 5, [Deregister("orders", "o-1")])

    await peer.receive(wire.WELCOME, 1)
    for request in (2, 3, 4, 5):
        response = provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, request))
        number(response.outcomes[0])
    assert native.find("orders", "o-1") is None


async def test_frame_id_may_be_reused_concurrently(native: NativeHarness) -> None:
    peer = await native.connect()

    peer.send_frame(wire.WRITE, 7, [Reg(ORDERS)])
    peer.send_frame(wire.ATTACH, 7, provider_wire.AttachSession("s", 9_000, 0))
    peer.send_frame(wire.WRITE, 7, [Reg(ORDERS, "s")])
    peer.send_frame(wire.DETACH, 7, "s")

    refused = await peer.fault(7)  # DETACH arrived before ATTACH had completed.
    assert "Only the session that is attached" in refused.message
    responses = [
        provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, 7)) for _ in range(3)
    ]
    assert [number(a.outcomes[0]) for a in responses] == [1, 2, 3]
    # The lease can expire only if the node has recorded the attachment from the right response.
    await native.advance(9)
    assert native.record("orders", "o-1").suspect


async def test_drain_survives_registration_but_not_set_health(native: NativeHarness) -> None:
    peer = await native.connect()
    incarnation = await peer.register("orders", "o-1")
    await peer.write(SetHealth("orders", "o-1", "draining"))

    await peer.register("orders", "o-1", incarnation=incarnation)
    assert native.record("orders", "o-1").health == "draining"

    await peer.write(SetHealth("orders", "o-1", "passing"))
    assert native.record("orders", "o-1").health == "passing"


# Reads


async def test_resolve_returns_usable_instances_and_freshness(
    native: NativeHarness,
) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")
    await peer.register("orders", "o-2", weight=0)

    resolved = await peer.resolve("orders")

    assert (resolved.revision, resolved.age_ms, resolved.source) == (2, 0, "leader")
    assert [r.instance.id for r in resolved.records] == ["o-1"]


async def test_resolve_distinguishes_unknown_from_empty_service(
    native: NativeHarness,
) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1", weight=0)

    drained, unknown = await peer.resolve("orders"), await peer.resolve("invoices")

    assert (drained.known, drained.records) == (True, [])
    assert (unknown.known, unknown.records) == (False, [])


async def test_resolve_applies_all_filters(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "a", zone="x", tags=("blue", "new"), meta={"team": "red"})
    await peer.register("orders", "b", zone="x", tags=("blue",), meta={"team": "red"})
    await peer.register("orders", "c", zone="y", tags=("blue", "new"))

    query = Query(tags=("blue", "new"), zone="x", meta={"team": "red"})
    frame_id = peer.request(wire.RESOLVE, wire.Resolve("orders", query))

    response = wire.decode_resolved(await peer.receive(wire.RESOLVED, frame_id))
    assert [r.instance.id for r in response.records] == ["a"]


async def test_resolve_below_min_revision_is_too_stale(native: NativeHarness) -> None:
    peer = await native.connect()

    frame_id = peer.request(wire.RESOLVE, wire.Resolve("orders", min_revision=5))

    fault = await peer.fault(frame_id)
    assert fault.code == "too-stale"
    assert "revision 0, but the client has already seen 5" in fault.message


async def test_linearizable_resolve_sees_acknowledged_writes(native: NativeHarness) -> None:
    writer, reader = await native.connect(), await native.connect()
    for n in range(20):
        await writer.register("orders", f"o-{n}")
        request = wire.Resolve("orders", consistency="linearizable", max_stale_ms=0)
        requested = reader.request(wire.RESOLVE, request)
        response = wire.decode_resolved(await reader.receive(wire.RESOLVED, requested))

        assert len(response.records) == n + 1


async def test_service_list_has_instance_counts(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")
    await peer.register("orders", "o-2", weight=0)
    await peer.register("invoices", "i-1")

    frame_id = peer.request(wire.LIST)

    services = wire.decode_services(await peer.receive(wire.SERVICES, frame_id))
    assert [(s.service, s.instances, s.pickable, s.revision) for s in services.services] == [
        ("invoices", 1, 1, 3),
        ("orders", 2, 1, 2),
    ]


async def test_status_counts_instances_sessions_and_clients(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.attach("s")
    await peer.register("orders", "o-1", "s")
    peer.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await peer.receive(wire.SNAPSHOT, 7)

    frame_id = peer.request(wire.STATUS)

    status = wire.decode_status(await peer.receive(wire.STATE, frame_id))
    assert (status.instances, status.sessions, status.connections, status.watchers) == (1, 1, 1, 1)
    assert (status.cluster, status.durable, status.writable) == (CLUSTER, False, True)


async def test_pong_has_the_id_of_the_ping(native: NativeHarness) -> None:
    peer = await native.connect()

    peer.send_frame(wire.PING, 4_294_967_295)

    assert await peer.receive(wire.PONG, 4_294_967_295) == b""


# Slow requests


async def test_listening_instance_is_reachable(native: NativeHarness) -> None:
    peer = await native.connect()
    listener = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    await peer.write(Reg(Instance("orders", "o-1", "127.0.0.1", port)))

    frame_id = peer.request(wire.VERIFY, provider_wire.Verify("orders", "o-1"))

    verified = provider_wire.decode_verified(await peer.receive(wire.VERIFIED, frame_id))
    assert verified == provider_wire.Verified(True, "", "127.0.0.1")
    listener.close()


async def test_unreachable_instance_is_reported_with_a_fix(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.write(Reg(Instance("orders", "o-1", "127.0.0.1", 1)))

    frame_id = peer.request(wire.VERIFY, provider_wire.Verify("orders", "o-1"))

    verified = provider_wire.decode_verified(await peer.receive(wire.VERIFIED, frame_id))
    assert not verified.reachable
    assert "Cannot connect to 127.0.0.1:1 " in verified.why
    assert "the provider is listening" in verified.why


@pytest.mark.parametrize("host", ["a..b", "x" * 200, "2001:db8::1%nowhere", "%%%", "-"])
@pytest.mark.blocked_hosts("2001:db8::1%nowhere", "%%%", "-")
async def test_malformed_host_is_reported_as_unreachable(native: NativeHarness, host: str) -> None:
    peer = await native.connect()
    await peer.write(Reg(Instance("orders", "o-1", host, 9)))

    frame_id = peer.request(wire.VERIFY, provider_wire.Verify("orders", "o-1"))

    assert not provider_wire.decode_verified(await peer.receive(wire.VERIFIED, frame_id)).reachable


async def test_unknown_instance_cannot_be_verified_or_drained(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")

    for service, instance_id, code in [
        ("orders", "o-2", "unknown-instance"),
        ("invoices", "o-1", "unknown-service"),
    ]:
        frame_id = peer.request(wire.VERIFY, provider_wire.Verify(service, instance_id))
        assert (await peer.fault(frame_id)).code == code
        frame_id = peer.request(wire.DRAIN, provider_wire.Drain(service, instance_id))
        assert (await peer.fault(frame_id)).code == code


async def test_drain_deadline_out_of_range_is_rejected(native: NativeHarness) -> None:
    peer = await native.connect()
    await peer.register("orders", "o-1")

    for deadline_ms in (-1, DRAIN_MS_MAX + 1):
        frame_id = peer.request(wire.DRAIN, provider_wire.Drain("orders", "o-1", deadline_ms))
        assert (await peer.fault(frame_id)).field == "deadline"
    assert native.record("orders", "o-1").health == "passing"


async def test_slow_requests_per_connection_are_limited(native: NativeHarness) -> None:
    peer, watcher = await native.connect(), await native.connect()
    await peer.register("orders", "o-1")
    watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await watcher.receive(wire.SNAPSHOT, 7)

    for n in range(300):
        peer.send_frame(wire.DRAIN, 1_000 + n, provider_wire.Drain("orders", "o-1", 60_000))

    refused = [await peer.frame() for _ in range(300 - 256)]
    assert {wire.decode_fault(body).code for _, _, body in refused} == {"overloaded"}
    await peer.resolve("orders")


async def test_disconnect_cancels_pending_drains(native: NativeHarness) -> None:
    peer, other = await native.connect(), await native.connect()
    await other.register("orders", "o-1")
    other.send_frame(wire.WATCH, 7, wire.Watch("orders"))
    await other.receive(wire.SNAPSHOT, 7)
    before = asyncio.all_tasks()

    for n in range(10):
        peer.send_frame(wire.DRAIN, 100 + n, provider_wire.Drain("orders", "o-1", 60_000))
    await wait_until(lambda: len(asyncio.all_tasks() - before) >= 10, "all drains are waiting")
    peer.abort()

    await wait_until(lambda: asyncio.all_tasks() <= before, "all drains are canceled")


async def test_superseded_registration_changes_nothing() -> None:
    async with native_harness() as native:
        peer: Peer = await native.connect()
        first = await peer.register("orders", "o-1")
        taken = await peer.register("orders", "o-1", incarnation=first + 5)

        again = Reg(Instance("orders", "o-1", "10.0.0.9", 8080, incarnation=first))
        refused = refusal(await peer.write(again))

        assert refused.code == "superseded"
        assert native.record("orders", "o-1").instance.incarnation == taken
        assert native.record("orders", "o-1").instance.host == "127.1.0.1"


async def test_write_retried_on_another_connection_is_applied_once(
    native: NativeHarness,
) -> None:
    one, two = await native.connect(hello=False), await native.connect(hello=False)
    for peer in (one, two):
        await peer.hello(client="c1")
    register = [Reg(ORDERS), Deregister("orders", "o-9")]
    one.send_frame(wire.WRITE, 7, register)
    first = await one.receive(wire.OUTCOMES, 7)
    await one.register("others", "x")

    two.send_frame(wire.WRITE, 7, register)

    assert await two.receive(wire.OUTCOMES, 7) == first
    assert native.record("orders", "o-1").revision == provider_wire.decode_outcomes(first).revision


async def test_writes_of_other_clients_are_not_deduplicated(native: NativeHarness) -> None:
    one, two = await native.connect(hello=False), await native.connect()
    await one.hello(client="c1")

    revisions = []
    for peer in (one, two, two):
        peer.send_frame(wire.WRITE, 7, [Reg(ORDERS)])
        outcomes = provider_wire.decode_outcomes(await peer.receive(wire.OUTCOMES, 7))
        revisions.append(outcomes.revision)

    assert revisions == [1, 2, 3]


async def test_write_of_a_named_client_needs_a_frame_id(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)
    await peer.hello(client="c1")

    peer.send_frame(wire.WRITE, 0, [Reg(ORDERS)])

    assert (await peer.fault(0)).field == "id"
    assert native.node.revision == 0


async def test_oversized_client_name_is_a_protocol_violation(native: NativeHarness) -> None:
    peer = await native.connect(hello=False)

    peer.send_frame(wire.HELLO, 1, wire.Hello(1, "", "x" * (CLIENT_CHARS_MAX + 1)))

    assert (await peer.fault(0)).code == "protocol-violation"


async def test_welcome_lists_members_and_leader(native: NativeHarness) -> None:
    native.node.native_addresses = ("10.0.0.1:8300", "10.0.0.2:8300")
    peer = await native.connect(hello=False)

    welcome = await peer.hello()

    assert welcome.members == ("10.0.0.1:8300", "10.0.0.2:8300")
    assert welcome.leader == "local"
