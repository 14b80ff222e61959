"""Expire the sessions of failed nodes, and replace old log entries with snapshots.

Only the node that holds the etcd key ``P/expirer`` does this work, and its expiry transactions
succeed only while it holds that key. When another node takes over, every session on a failed node
gets its full lease time again. Native locks cannot wait that long, so every node sets their
deadlines (see ``design/locks.md``).

Invariants:

- The snapshot that the key ``snaphead`` refers to is complete and was verified by reading it back.
- An entry is only deleted once a snapshot covers it.
- If two nodes write a snapshot concurrently, only one of them succeeds.

This module never compacts etcd's own history. That history is shared with other users of etcd, so
compaction is left to the operator (``--auto-compaction-retention``). Until then, deleted keys
remain visible to readers of an older revision.
"""

import asyncio
import logging
from collections.abc import Iterable
from itertools import batched
from typing import Final

import msgspec

from waypost._base.protocol.native.commands import Command, encode_batch, encode_part
from waypost._consensus.core.external import ExternalCore
from waypost._server.catalog.tables.sessions import Session
from waypost._server.engine.etcd.layout import Keys, SnapshotHead, decoded, end_of
from waypost._server.engine.etcd.log import EtcdLog
from waypost._server.engine.etcd.log_reader import Position
from waypost._server.engine.etcd.log_setup import delete_upload, upload
from waypost._server.engine.etcd.node_leases import PRESENT_NS, Guard, NodeLeases
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import Compacted, EtcdClient
from waypost._server.registry.node import Node
from waypost._server.registry.sessions.lost_nodes import LostNodes, NodeSessions
from waypost.errors import TimedOut, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

# The minimum size of the new log entries at which a snapshot is taken. A smaller log can be
# replayed quickly, so a snapshot would not be worth the cost.
LOG_BYTES_MIN: Final = 16 << 20

# The minimum number of new log entries at which a snapshot is taken. If entries are small, the size
# threshold alone would let too many keys accumulate in etcd.
LOG_ENTRIES_MIN: Final = 20_000

# The estimated cost of replaying one log entry, in bytes of snapshot data. The snapshot size
# divided by this is the number of entries that triggers the next snapshot. Large snapshots are
# therefore written less often.
_BYTES_PER_ENTRY: Final = 1024

# The maximum number of keys to delete in one transaction. By default, etcd allows at most 128
# operations per transaction.
_DELETES: Final = 100

# The interval between checks for failed nodes and due snapshots. It is much shorter than a node's
# lease (`LEASE_S`), so it adds little delay to failure detection.
_INTERVAL_S: Final = 1.0

# The interval between checks for native locks on failed nodes, which adds to a successor's wait.
_LOCKS_INTERVAL_S: Final = 0.25

# The delay before a failed snapshot is retried. Each attempt uses up space in etcd.
_RETRY_NS: Final = 60_000_000_000

# The maximum number of session expirations per log entry. This keeps each entry far below etcd's
# request size limit.
_EXPIRES_PER_BATCH: Final = 256


def is_due(snapshot: SnapshotHead | None, entries: int, size: int) -> bool:
    """Return True if replaying the new log entries would take longer than loading a snapshot."""
    snapshot_bytes = 0 if snapshot is None else snapshot.bytes
    size_limit = max(LOG_BYTES_MIN, snapshot_bytes)
    entries_limit = max(LOG_ENTRIES_MIN, snapshot_bytes // _BYTES_PER_ENTRY)
    return size >= size_limit or entries >= entries_limit


async def write_snapshot(
    client: EtcdClient,
    keys: Keys,
    index: int,
    at: Position,
    slices: Iterable[bytes],
    *,
    chain: int = 0,
) -> SnapshotHead | None:
    """Write a snapshot, then delete the previous snapshot and the entries that the new one covers.

    ``index``, ``at`` and ``chain`` are the index, position and header checksum (0 if unknown) of
    the last entry in the snapshot.

    Returns:
        The new snapshot's metadata, or None if the snapshot is outdated or could not be published.
    """
    before = await client.get(keys.snaphead)
    if before.exists and decoded(before.value, SnapshotHead, keys.snaphead).index >= index:
        return None

    state = await upload(client, keys.snap, slices)
    head = SnapshotHead(
        index, at.version, at.revision, state.ulid, state.chunks, state.digest, state.bytes, chain
    )
    value = msgspec.json.encode(head)
    try:
        await client.txn(
            [rpc.modified_at(keys.snaphead, before.mod_revision), rpc.exists(keys.init)],
            [rpc.put(keys.snaphead, value)],
        )
    except TimedOut as error:
        log.info("%s", error)  # The read below shows whether the write succeeded.

    is_published = (await client.get(keys.snaphead)).value == value
    if not is_published:
        await delete_upload(client, keys.snap, state.ulid)
        return None

    await _delete_covered(client, keys, head)
    return head


async def _delete_covered(client: EtcdClient, keys: Keys, head: SnapshotHead) -> None:
    """Delete all other snapshots, the initial state and the entries that ``head`` covers."""
    kept = keys.snap + head.ulid.encode()
    await client.delete(keys.snap, kept)  # The snapshots that sort before the kept one
    await client.delete(end_of(kept + b"/"), end_of(keys.snap))  # Those that sort after it
    await client.delete(keys.chunk, end_of(keys.chunk))  # The initial state

    request = rpc.range_request(
        keys.log, keys.log_end, keys_only=True, max_mod_revision=head.mod_revision
    )
    covered = [kv.key for kv in (await client.range(request)).kvs]
    for batch in batched(covered, _DELETES):
        await client.txn([], [rpc.delete(key) for key in batch])


class Expirer:
    def __init__(
        self,
        node: Node,
        engine: MemberEngine,
        core: ExternalCore,
        etcd_log: EtcdLog,
        node_leases: NodeLeases,
    ) -> None:
        self._node = node
        self._clock = node.clock
        self._log = etcd_log
        self._node_leases = node_leases
        self._engine = engine
        self._core = core
        self.snapshot_failure = ""  # Why this node's latest snapshot failed, or "" if it succeeded.
        self._retry_at_ns = 0

        sessions = NodeSessions(
            self._node_names, self._sessions_of, self._count_of, self._last_contact_ns
        )

        # The expirations from `_lost_nodes`, until they are proposed.
        self._due: list[Command] = []

        self._lost_nodes = LostNodes(
            node.name, sessions, self._due.append, node.liveness.report_for_lost_node
        )

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_checking_locks())
            tasks.create_task(self._keep_expiring())

    async def _keep_checking_locks(self) -> None:
        began_ns = self._clock()  # Until then, locks may have been confirmed in an earlier epoch.
        while True:
            await asyncio.sleep(_LOCKS_INTERVAL_S)
            missing = set(self._node.catalog.sessions.nodes) - self._node_leases.alive.keys()
            leases = self._node.liveness.lost_locks.without_deadline(missing)
            if not leases:
                continue

            # The watch may lag behind the log, so only a read after the listing proves a loss.
            try:
                present = await self._node_leases.read_present()
            except WaypostError, Compacted:
                continue  # The node reports an outage of etcd by itself.

            since_ns = max(self._clock() - PRESENT_NS, began_ns)
            for lease in leases:
                if lease.session.node not in present:
                    lease.count_from(since_ns)

    async def _keep_expiring(self) -> None:
        # The guard proves that this node holds the expirer key. It is None while it does not.
        guard: Guard | None = None
        while True:
            await asyncio.sleep(_INTERVAL_S)
            if guard != self._node_leases.guard:
                guard = self._node_leases.guard
                self._lost_nodes.begin(self._clock())
            if guard is None:
                self.snapshot_failure = ""  # Another node is responsible for snapshots now.
                continue
            self._expire_lost(guard)
            await self._snapshot_if_due()

    async def _snapshot_if_due(self) -> None:
        etcd_log = self._log
        is_retry_due = bool(self.snapshot_failure) and self._clock() >= self._retry_at_ns
        has_grown = is_due(
            etcd_log.snapshot, etcd_log.entries_since_snapshot, etcd_log.bytes_since_snapshot
        )
        if is_retry_due or has_grown:
            try:
                await self.snapshot()
                self.snapshot_failure = ""
            except WaypostError as error:
                self.snapshot_failure = error.message
                self._retry_at_ns = self._clock() + _RETRY_NS

    def _expire_lost(self, guard: Guard) -> None:
        self._lost_nodes.tick(self._clock())
        # An operator can keep a faulty kind of command out of the log with --shut-out.
        due = [command for command in self._due if not self._node.writes.is_shut_out([command])]
        self._due.clear()

        for start in range(0, len(due), _EXPIRES_PER_BATCH):
            part = encode_part(due[start : start + _EXPIRES_PER_BATCH])
            payload = encode_batch(self._node.writes.cluster_ms(self._clock()), [part])
            self._log.append(payload, request_id=0, guard=guard)

    def _sessions_of(self, name: str) -> list[Session]:
        return list(self._node.catalog.sessions.of_node(name))

    def _count_of(self, name: str) -> int:
        return self._node.catalog.sessions.count_of_node(name)

    def _node_names(self) -> set[str]:
        return {session.node for session in self._node.catalog.sessions}

    def _last_contact_ns(self, name: str) -> int:
        if name in self._node_leases.alive:
            return self._clock()
        return self._node_leases.lost_ns.get(name, 0)

    async def snapshot(self) -> None:
        """Write a snapshot of the current state, and delete the log entries that it covers."""
        etcd_log = self._log
        index = etcd_log.index  # The last delivered entry, as the registry numbers it.
        etcd_position = etcd_log.position  # The same entry, as etcd's version and revision.
        if index != self._engine.applied or etcd_log.is_sealed:
            return  # Skip the snapshot while the state is loading or after the epoch has ended.

        etcd_log.entries_since_snapshot = 0
        etcd_log.bytes_since_snapshot = 0
        chain = self._core.chain  # The header checksum of that entry.
        _, chunks = self._node.dump()
        head = await write_snapshot(
            etcd_log.client, etcd_log.keys, index, etcd_position, chunks, chain=chain
        )
        if head is not None:
            etcd_log.snapshot = head
