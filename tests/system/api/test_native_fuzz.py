"""Hostile input neither raises in the event loop nor disturbs other clients.

Each case runs several hostile connections against one node while a normal client resolves and
writes. Afterward, the node must retain no state for those connections. The input is random bytes,
valid exchanges with a few mutations, or well-formed bodies of the wrong type. Random cases are
seeded, and a failure reports its seed.
"""

import asyncio
import gc
import random
import struct
import tracemalloc
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.frame_kinds import FRAME_KINDS, REQUEST_KINDS
from tests.support.native_harness import NativeHarness, native_harness
from tests.support.native_peer import RESPONSES, WITHOUT_RESPONSE, Peer
from tests.support.waiting import wait_until
from tests.unit.server.api.containers import sizes
from waypost._base.protocol.native import admin_wire, agent_wire, provider_wire, wire
from waypost._base.protocol.native.commands import Attach, Deregister, Register, SetHealth
from waypost._base.protocol.native.frames import encode_frame
from waypost._server.api.native.framed_connection import LINGER_S
from waypost._server.catalog.history import EntryChanges
from waypost._server.features.traffic.gateway_reports import INDEX_MS
from waypost.model import Instance, Query

KINDS = sorted(FRAME_KINDS.values())

# Hostile input


def random_frames(rng: random.Random) -> list[bytes]:
    """Return a valid sequence of frames that includes most kinds of request."""
    service = rng.choice(["orders", "fuzz", "team-a/fuzz"])
    session = f"fuzz-{rng.randrange(4)}"
    instance = Instance(service, f"f-{rng.randrange(8)}", "127.0.0.1", rng.randrange(1, 65_536))
    bodies: list[tuple[int, Any]] = [
        (wire.ATTACH, provider_wire.AttachSession(session, rng.choice([500, 9_000]), 0)),
        (wire.WRITE, [Register(instance, session), Register(instance)]),
        (wire.WATCH, wire.Watch(rng.choice(["", service]), rng.randrange(-1, 50))),
        (wire.SEEN, rng.randrange(100)),
        (wire.RESOLVE, wire.Resolve(service, Query(tags=("x",)))),
        (wire.RESOLVE, wire.Resolve(service, consistency="linearizable", max_stale_ms=0)),
        (wire.WRITE, [SetHealth(service, instance.id, "critical", "because")]),
        (wire.LIST, None),
        (wire.LOAD, (service, instance.id, 1, 0, 0.1)),
        (wire.ATTEMPTS, {"attempts": [{"service": service, "status": 503, "address": "a:1"}]}),
        (wire.TRAFFIC, ("fuzz", 5_000, {service: [(instance.id, "", (3, 1, {7: 2}))]})),
        (
            wire.INSPECT,
            wire.Inspect(rng.choice(["history", "service", "rollouts"]), service),
        ),
        (wire.READY, (service, "2")),
        (wire.ROLLOUT, (service, rng.choice(["start", "status", "abort", "promote"]), "2")),
        (wire.CONFIGURE, (rng.choice(["diff", "apply", "export"]), (71, "git", {service: {}}))),
        (wire.STATUS, None),
        (wire.CERTIFICATE, None),
        (wire.LOGIN, "e30.e30."),
        (wire.CLUSTER, admin_wire.ClusterRequest("status")),
        (wire.ACCESS, admin_wire.AccessRequest("list")),
        (wire.VERIFY, provider_wire.Verify(service, instance.id)),
        (wire.DRAIN, provider_wire.Drain(service, instance.id, rng.randrange(20))),
        (wire.WRITE, [Deregister(service, instance.id)]),
        (
            wire.AGENT_RESULTS,
            agent_wire.AgentResults(agent_wire.AgentReport("m1", "127.1.0.1"), []),
        ),
        (wire.AGENT_ENTRIES, "m1"),
        (wire.AGENT_ACCOUNT, agent_wire.AgentAccount("m1", rng.randbytes(32))),
        (wire.AGENT_DNS, agent_wire.AgentQuery("m1", rng.randbytes(20), False)),
        (wire.PING, None),
        (wire.PONG, None),
        (wire.UNWATCH, None),
        (wire.DETACH, session),
    ]
    if rng.random() < 0.5:
        rng.shuffle(bodies)
    frames = [encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1, "fuzz")))]
    for kind, body in bodies:
        frame_id = rng.choice([0, 3, 7, rng.randrange(1 << 32)])
        frames.append(encode_frame(kind, frame_id, b"" if body is None else wire.encode(body)))
    return frames


def random_bytes(rng: random.Random) -> bytes:
    hello = encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1)))
    return (hello if rng.random() < 0.7 else b"") + rng.randbytes(rng.randrange(2_000))


def mutated(rng: random.Random) -> bytes:
    """Return valid frames, of which a few are corrupted, truncated, repeated or reordered."""
    frames = random_frames(rng)
    for _ in range(rng.randrange(1, 4)):
        at = rng.randrange(len(frames))
        frame = bytearray(frames[at])
        match rng.randrange(7):
            case 0:
                frame[rng.randrange(len(frame))] = rng.randrange(256)
            case 1:
                del frame[rng.randrange(9, len(frame) + 1) :]
            case 2:
                frame[4] = rng.choice(KINDS)
            case 3:
                struct.pack_into(">I", frame, 0, max(0, len(frame) - 4 + rng.randrange(-9, 9)))
            case 4:
                frames.insert(at, bytes(frame))
            case 5:
                frame[9:] = rng.randbytes(rng.randrange(64))
                struct.pack_into(">I", frame, 0, len(frame) - 4)
            case _:
                frames.insert(rng.randrange(len(frames)), frames.pop(at))
                continue
        frames[at] = bytes(frame)
    return b"".join(frames)


def value(rng: random.Random, depth: int = 0) -> Any:
    """Return a random MessagePack value, with a bias toward boundary values."""
    scalars: list[Callable[[], Any]] = [
        lambda: None,
        lambda: rng.random() < 0.5,
        lambda: rng.choice([0, 1, -1, 127, 2**31, 2**63 - 1, -(2**63), 2**64 - 1]),
        lambda: rng.choice([0.0, -0.0, 1e308, float("inf"), float("nan")]),
        lambda: rng.choice(["", "orders", "fuzz", "x" * 1_000, "\0", "ä/ö", "resolvable", "any"]),
        lambda: rng.randbytes(rng.randrange(20)),
    ]
    if depth < 4 and rng.random() < 0.4:
        if rng.random() < 0.8:
            return [value(rng, depth + 1) for _ in range(rng.randrange(14))]
        return {rng.choice(["a", "b", ""]): value(rng, depth + 1) for _ in range(3)}
    return rng.choice(scalars)()


def with_random_field(rng: random.Random, body: Any) -> Any:
    """Return a valid body in which one field is replaced by a random value."""
    plain = msgspec.to_builtins(body)
    at = plain
    while isinstance(at, list) and at:
        index = rng.randrange(len(at))
        if not isinstance(at[index], list) or not at[index] or rng.random() < 0.3:
            at[index] = value(rng)
            return plain
        at = at[index]
    return value(rng)


def odd_bodies(rng: random.Random) -> bytes:
    """Return well-formed frames of any kind, with bodies of any shape."""
    instance = Instance("fuzz", "f-1", "127.0.0.1", 80, 1.0, "z", "v", ("t",), {"k": "v"})
    templates: dict[int, Any] = {
        wire.HELLO: wire.Hello(1, "fuzz"),
        wire.WRITE: [Register(instance), Attach("s", "local", 1_000, 0)],
        wire.ATTACH: provider_wire.AttachSession("s", 1_000, 0),
        wire.DETACH: "s",
        wire.RESOLVE: wire.Resolve("fuzz"),
        wire.WATCH: wire.Watch("fuzz"),
        wire.SEEN: 1,
        wire.DRAIN: provider_wire.Drain("fuzz", "f-1", 10),
        wire.VERIFY: provider_wire.Verify("fuzz", "f-1"),
    }
    frames = [encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1)))]
    for _ in range(20):
        kind = rng.choice(REQUEST_KINDS) if rng.random() < 0.9 else rng.randrange(256)
        body = value(rng)
        if kind in templates and rng.random() < 0.7:
            body = with_random_field(rng, templates[kind])
        frames.append(encode_frame(kind, rng.choice([0, 7, 2**32 - 1]), wire.encode(body)))
    return b"".join(frames)


# Hostile clients


async def run_hostile_client(
    native: NativeHarness, seed: float, make_input: Callable[[random.Random], bytes]
) -> None:
    """Send input in random chunks, possibly read the responses, and close or reset."""
    rng = random.Random(seed)
    data = make_input(rng)
    peer = await native.connect(hello=False, receive_bytes=rng.choice([0, 4_096]))
    at = 0
    while at < len(data):
        step = rng.choice([1, 2, 9, 100, len(data)])
        peer.raw(data[at : at + step])
        at += step
        if rng.random() < 0.2:
            await asyncio.sleep(0)
    if rng.random() < 0.5:
        await listen(peer)
    if rng.random() < 0.5:
        peer.close()
    else:
        peer.abort()


async def listen(peer: Peer) -> None:
    """Read the frames that arrive within a short time, and check that they are valid."""
    try:
        async with asyncio.timeout(0.005):
            while True:
                kind, _, body = await peer.frame()
                assert kind in KINDS
                if kind == wire.FAULT:
                    assert wire.decode_fault(body).message
    except TimeoutError, EOFError, ConnectionError:
        pass


async def assert_served(native: NativeHarness, good: Peer, n: int) -> None:
    """Check that the well-behaved client can still write and read."""
    good.responds_to_pings = True
    await good.register("good", f"g-{n % 10}", version=str(n))
    resolved = await good.resolve("good")
    assert {r.instance.id: r.instance.version for r in resolved.records}[f"g-{n % 10}"] == str(n)


async def assert_no_leftovers(native: NativeHarness, good: Peer) -> None:
    """Check that the node retains nothing for the hostile clients after their leases end."""
    await wait_until(
        lambda: len(native.server.connections) == 1, "only the well-behaved client is connected"
    )
    await wait_until(lambda: len(native.node.observers.watches) == 0, "all watches are closed")
    for _ in range(10):
        await native.advance(1)
        await good.fence()
    assert len(native.node.sessions) == 0
    assert len(native.node.catalog.sessions) == 0
    assert native.node.replica.waiting_commands == 0
    assert native.node.replica.waiting_bytes == 0
    await assert_served(native, good, 0)
    assert native.fatal_errors == []


INPUTS: dict[str, Callable[[random.Random], bytes]] = {
    "random bytes": random_bytes,
    "mutated frames": mutated,
    "odd bodies": odd_bodies,
}


@pytest.mark.parametrize(
    "loop_factory", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
@pytest.mark.parametrize("make_input", INPUTS.values(), ids=INPUTS)
@pytest.mark.parametrize("seed", range(2))
async def test_hostile_clients_do_not_disturb_other_clients(
    seed: int, make_input: Callable[[random.Random], bytes]
) -> None:
    rng = random.Random(seed)
    async with native_harness() as native:
        good = await native.connect()
        for n in range(40):
            hostile = [run_hostile_client(native, rng.random(), make_input) for _ in range(3)]
            await asyncio.gather(assert_served(native, good, n), *hostile)
            await native.advance(rng.choice([0.1, 1, 4]), check_idle=True)
            await good.fence()
        await assert_no_leftovers(native, good)


bodies = st.binary(max_size=40) | st.recursive(
    st.none() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text(max_size=10),
    lambda inner: st.lists(inner, max_size=12),
    max_leaves=20,
).map(msgspec.msgpack.encode)


@settings(max_examples=60)
@given(
    st.lists(st.tuples(st.sampled_from([*REQUEST_KINDS, wire.WELCOME, 255]), bodies), max_size=12)
)
async def test_every_request_gets_one_response_of_its_kind(
    data: list[tuple[int, bytes]],
) -> None:
    async with native_harness() as native:
        peer = await native.connect()
        for n, (kind, body) in enumerate(data, start=1_000):
            peer.raw(encode_frame(kind, n, body))
            received: list[int] = []
            if kind not in WITHOUT_RESPONSE:
                while not received:
                    received_kind, received_id, _ = await peer.frame()
                    if (received_kind, received_id) == (wire.FAULT, 0):
                        assert kind == wire.HELLO
                        assert await peer.receives_eof()
                        return
                    if received_id == n:
                        received.append(received_kind)
            received += [kind for kind, frame_id, _ in await peer.fence() if frame_id == n]
            allowed = RESPONSES.get(kind, set()) | {wire.FAULT}
            assert len(received) <= 1 if kind in WITHOUT_RESPONSE else len(received) == 1
            assert set(received) <= allowed


async def retained_after_90_clients(native: NativeHarness, good: Peer) -> Counter[str]:
    """Send a fixed input. Count the items of each table, and the objects of each class."""
    rng = random.Random(3)
    for n in range(30):
        hostile = [run_hostile_client(native, rng.random(), each) for each in INPUTS.values()]
        await asyncio.gather(assert_served(native, good, n), *hostile)
        await native.advance(1, check_idle=True)
        await good.fence()
    await assert_no_leftovers(native, good)
    del native.peers[1:]
    # If a client leaves while an address index is built, the index holds history until it expires.
    for _ in range(INDEX_MS // 1_000):
        await native.advance(1)
        await good.fence()
    await asyncio.sleep(LINGER_S)  # A timer holds each transport that was hung up.
    gc.collect()
    # The history keeps every write up to its limit. Plain containers count toward their tables.
    ignored = EntryChanges, dict, list, tuple
    objects = Counter(str(type(each)) for each in gc.get_objects() if type(each) not in ignored)
    return objects + sizes(native)


@pytest.mark.virtual_time
async def test_hostile_clients_leave_no_memory_behind() -> None:
    async with native_harness() as native:
        good = await native.connect()
        rounds = [await retained_after_90_clients(native, good)]  # This fills the caches.
        tracemalloc.start()
        try:
            for _ in range(2):
                rounds.append(await retained_after_90_clients(native, good))
                rounds[-1]["bytes"] = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    # A leak grows in every round, unlike a table that is resized or the work of another thread.
    growth = (rounds[1] - rounds[0]) & (rounds[2] - rounds[1])
    assert growth.pop("bytes", 0) < 250_000  # The history and the counts take half of this.
    assert {name: count for name, count in growth.items() if count >= 30} == {}
