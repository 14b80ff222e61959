"""On every engine and node, keys are durable and each lock has at most one holder."""

import asyncio
import contextlib
import time

import pytest

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster, ignoring_errors
from tests.system.contract.engines import DURABLE, REPLICATED, on
from waypost._base.protocol.health_checks import NodeEntry
from waypost._base.protocol.native.commands import (
    CheckKey,
    DropKey,
    OnNode,
    OnService,
    OpenLockSession,
    PutKey,
    ReadKey,
)
from waypost._server.catalog.tables.keys import Pair
from waypost._server.features.keys.lock_sessions import LockSessionOperations
from waypost._server.features.keys.operations import KeyOperations
from waypost.errors import Unavailable, UnknownLockSession, WaypostError
from waypost.model import Instance

TTL_MS = 1_000
RENEW_EVERY_S = TTL_MS / 4_000
"""The pace of renewals. A lock session lasts twice its TTL."""


def keys(cluster: Cluster, name: str) -> KeyOperations:
    return cluster.up[name].features.keys


def lock_sessions(cluster: Cluster, name: str) -> LockSessionOperations:
    return cluster.up[name].features.lock_sessions


async def find(cluster: Cluster, name: str, key: str) -> Pair | None:
    await cluster.up[name].node.barrier()
    return cluster.up[name].node.catalog.keys.find(key)


async def open_session(cluster: Cluster, name: str, ttl_ms: int = 0) -> str:
    _, holder = await lock_sessions(cluster, name).open(
        OpenLockSession("", "", "n", ttl_ms, "release", 0), ""
    )
    return holder


async def acquire(cluster: Cluster, name: str, key: str, holder: str) -> bool:
    return (await keys(cluster, name).put(PutKey(key, b"", acquire=holder)))[1]


async def test_key_written_at_one_node_is_visible_at_every_node(
    cluster: Cluster, service: str
) -> None:
    first, last = cluster.names[0], cluster.names[-1]

    revision, done = await keys(cluster, first).put(PutKey(f"{service}/a", b"1", cas=0))
    assert done

    for name in cluster.names:
        assert await find(cluster, name, f"{service}/a") == Pair(
            f"{service}/a", b"1", 0, 0, "", revision, revision
        )
    assert not (await keys(cluster, last).put(PutKey(f"{service}/a", b"2", cas=0)))[1]
    assert (await keys(cluster, last).put(PutKey(f"{service}/a", b"2", cas=revision)))[1]
    assert (await keys(cluster, first).drop(DropKey(f"{service}/", is_prefix=True)))[1]
    assert await find(cluster, last, f"{service}/a") is None


async def test_exactly_one_concurrent_session_acquires_a_lock(
    cluster: Cluster, service: str
) -> None:
    for _ in range(10):
        holders = [
            (name, await open_session(cluster, name)) for name in cluster.names for _ in range(3)
        ]

        got = await asyncio.gather(
            *(acquire(cluster, name, f"{service}/lock", holder) for name, holder in holders)
        )

        assert sum(got) == 1
        _, winner = holders[got.index(True)]
        found = await find(cluster, cluster.names[-1], f"{service}/lock")
        assert found is not None
        assert found.holder == winner
        for name, holder in holders:
            await lock_sessions(cluster, name).close(holder)


async def test_transaction_is_atomic(cluster: Cluster, service: str) -> None:
    operations = keys(cluster, cluster.names[-1])
    a, b = f"{service}/a", f"{service}/b"

    revision, done = await operations.transact([PutKey(a, b"1"), PutKey(b, b"1"), ReadKey(a)])
    _, failed = await operations.transact([PutKey(a, b"2"), CheckKey(b, revision=revision + 1)])

    assert [pair.value for pair in done.pairs] == [b"", b"", b"1"]
    assert [number for number, _ in failed.missed] == [1]
    for name in cluster.names:
        found = await find(cluster, name, a)
        assert found is not None
        assert (found.value, found.revision) == (b"1", revision)


async def test_transaction_is_atomic_across_nodes_services_and_keys(
    cluster: Cluster, service: str
) -> None:
    operations, ids = keys(cluster, cluster.names[-1]), ("i",)
    node, key = f"node-of-{service}", f"{service}/key"
    operation = OnService("set", node, ids, Instance(service, "i", "127.1.0.1", 80, node=node))

    _, failed = await operations.transact([PutKey(key, b""), operation])
    revision, done = await operations.transact(
        [OnNode("set", NodeEntry(node)), operation, PutKey(key, b"")]
    )

    assert [(number, miss.kind) for number, miss in failed.missed] == [(1, "no-node")]
    assert done.missed == []
    for name in cluster.names:
        found = await find(cluster, name, key)
        catalog = cluster.up[name].node.catalog
        assert found is not None
        assert found.revision == catalog.nodes.entries[node].revision == revision
        assert catalog.nodes.on(node) == [(service, "i")]


async def test_lock_session_lives_while_renewed_at_any_node(cluster: Cluster, service: str) -> None:
    holder = await open_session(cluster, cluster.names[0], TTL_MS // 2)
    assert await acquire(cluster, cluster.names[-1], f"{service}/lock", holder)

    for turn in range(8):
        await asyncio.sleep(RENEW_EVERY_S)
        name = cluster.names[turn % len(cluster.names)]
        renewed = time.monotonic()
        await lock_sessions(cluster, name).renew(holder)
    found = await find(cluster, cluster.names[0], f"{service}/lock")
    assert found is not None
    assert found.holder == holder

    node = cluster.up[cluster.names[0]].node
    await wait_until(lambda: node.catalog.lock_sessions.find(holder) is None)
    assert time.monotonic() - renewed >= TTL_MS / 1_000 - 0.05, "a lock session lasts twice its TTL"
    found = await find(cluster, cluster.names[-1], f"{service}/lock")
    assert found is not None
    assert found.holder == ""
    for name in cluster.names:
        with pytest.raises(UnknownLockSession):
            await lock_sessions(cluster, name).renew(holder)


async def test_renewal_at_any_node_reaches_the_sessions_owner(
    cluster: Cluster, service: str
) -> None:
    holder = await open_session(cluster, cluster.names[0], 60_000)
    session = f"holder:{holder}"

    for name in 2 * cluster.names:
        before = cluster.up[name].node.clock()
        await lock_sessions(cluster, name).renew(holder)
        for each in cluster.names:
            await cluster.up[each].node.barrier()
        retained = cluster.up[name].node.catalog.sessions.find(session)
        assert retained is not None
        held = cluster.up[retained.node].node.tracked_session(session)
        assert held is not None
        assert held.last_contact_ns >= before
    await lock_sessions(cluster, cluster.names[0]).close(holder)


async def test_renewal_at_any_node_writes_nothing(cluster: Cluster, service: str) -> None:
    holder = await open_session(cluster, cluster.names[0], 60_000)
    node = cluster.up[cluster.names[0]].node
    attachment = node.catalog.sessions.find(f"holder:{holder}")

    for name in cluster.names:
        await cluster.up[name].node.barrier()
        await lock_sessions(cluster, name).renew(holder)

    await node.barrier()
    assert node.catalog.sessions.find(f"holder:{holder}") == attachment
    await lock_sessions(cluster, cluster.names[0]).close(holder)


@on(REPLICATED)
async def test_cut_off_node_neither_renews_nor_expires_a_lock_session(
    faulty: Cluster, service: str
) -> None:
    name = faulty.names[0]
    holder = await open_session(faulty, name, 2 * TTL_MS)
    assert await acquire(faulty, name, f"{service}/lock", holder)
    await faulty.cut_off(name)
    operations, ended = lock_sessions(faulty, name), time.monotonic() + 5 * TTL_MS / 1_000

    async def is_refused() -> bool:
        try:
            await operations.renew(holder)
        except Unavailable:
            return True
        return False

    await wait_until(ignoring_errors(is_refused))
    while time.monotonic() < ended:
        assert await is_refused()
        await asyncio.sleep(RENEW_EVERY_S)
    assert faulty.up[name].node.catalog.lock_sessions.find(holder) is not None

    await faulty.heal()

    async def is_renewed() -> bool:
        await lock_sessions(faulty, name).renew(holder)
        return True

    await wait_until(ignoring_errors(is_renewed))
    await lock_sessions(faulty, name).close(holder)


@on(REPLICATED)
async def test_lock_session_of_a_lost_node_expires_unless_renewed(
    faulty: Cluster, service: str
) -> None:
    lost = faulty.leader_or_any()
    other = faulty.after(lost)
    retained, left = [await open_session(faulty, lost, TTL_MS) for _ in range(2)]
    for key, holder in ((f"{service}/kept", retained), (f"{service}/left", left)):
        assert await acquire(faulty, lost, key, holder)
    last_contact = time.monotonic()
    await faulty.kill(lost)

    async def renew_until_other_expires() -> bool:
        await lock_sessions(faulty, other).renew(retained)
        return faulty.up[other].node.catalog.lock_sessions.find(left) is None

    await wait_until(ignoring_errors(renew_until_other_expires))

    assert time.monotonic() - last_contact >= 2 * TTL_MS / 1_000 - 0.05
    found = await find(faulty, other, f"{service}/left")
    assert found is not None
    assert found.holder == ""
    found = await find(faulty, other, f"{service}/kept")
    assert found is not None
    assert found.holder == retained
    await lock_sessions(faulty, other).close(retained)


@on(DURABLE)
async def test_keys_survive_a_crash_and_lock_sessions_get_a_full_lease(
    faulty: Cluster, service: str
) -> None:
    name = faulty.names[0]
    holder = await open_session(faulty, name, TTL_MS)
    assert await acquire(faulty, name, f"{service}/lock", holder)
    await keys(faulty, name).put(PutKey(f"{service}/gone", b""))
    await keys(faulty, name).drop(DropKey(f"{service}/gone"))
    await asyncio.sleep(TTL_MS / 1_000)  # Use up half of the lease.
    catalog = faulty.up[name].node.catalog
    before = list(catalog.keys.under(service))
    indexes = [catalog.keys.revision_under(prefix) for prefix in (service, f"{service}/g", "none")]

    await faulty.kill(*faulty.names)
    began = time.monotonic()
    await faulty.start()

    for each in faulty.names:
        await faulty.up[each].node.barrier()
        after = faulty.up[each].node.catalog.keys
        if time.monotonic() - began < 2 * TTL_MS / 1_000:
            assert list(after.under(service)) == before
        for prefix, index in zip((service, f"{service}/g", "none"), indexes, strict=True):
            assert after.revision_under(prefix) >= index
    node = faulty.up[name].node
    await wait_until(lambda: node.catalog.lock_sessions.find(holder) is None)
    assert time.monotonic() - began >= 2 * TTL_MS / 1_000 - 0.05


@on(REPLICATED)
async def test_prefix_index_never_decreases_while_nodes_restart(
    faulty: Cluster, service: str
) -> None:
    seen: dict[str, int] = {}
    prefixes = (service, f"{service}/a", f"{service}/b/", "nothing/there")

    def check_indexes() -> None:
        """Check the indexes as a client would that moves between the nodes."""
        for each in faulty.up.values():
            catalog = each.node.catalog
            for prefix in prefixes:
                index = catalog.keys.revision_under(prefix)
                if each.node.revision >= seen.get(prefix, 0):
                    assert index >= seen.get(prefix, 0), (each.node.name, prefix)
                    seen[prefix] = index

    async def change(number: int) -> bool:
        name = next(iter(faulty.up))
        key = f"{service}/{'ab'[number % 2]}/{number % 3}"
        if number % 5 == 4:
            await keys(faulty, name).drop(DropKey(key))
        elif number % 11 == 10:
            await keys(faulty, name).drop(DropKey(f"{service}/b", is_prefix=True))
        else:
            await keys(faulty, name).put(PutKey(key, b"%d" % number))
        check_indexes()
        return True

    for turn in range(2):
        for number in range(30):
            await change(turn * 60 + number)
        lost = faulty.leader_or_any()
        await faulty.kill(lost)
        for number in range(30, 60):
            with contextlib.suppress(WaypostError):
                await change(turn * 60 + number)
        await faulty.start(lost)
        await faulty.heal()
        check_indexes()
    assert all(seen.values())
