"""Writing state snapshots to etcd and deleting the log entries that they cover.

Invariants:

- The snapshot that the key ``snaphead`` refers to is complete and was verified by reading it back.
- An entry is only deleted once a snapshot covers it.
- If two nodes write a snapshot concurrently, only one of them succeeds.

This module never compacts etcd's own history. That history is shared with other users of etcd, so
compaction is left to the operator (``--auto-compaction-retention``). Until then, deleted keys
remain visible to readers of an older revision.
"""

import logging
from collections.abc import Iterable
from typing import Final

import msgspec

from waypost._server.engine.etcd.layout import Keys, SnapshotHead, decoded
from waypost._server.engine.etcd.log_reader import Position
from waypost._server.engine.etcd.log_setup import in_chunks, upload
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost.errors import TimedOut

log = logging.getLogger("waypost.consensus.etcd")

LOG_BYTES_MIN: Final = 16 << 20
"""The minimum size of the new log entries at which a snapshot is taken.

A smaller log can be replayed quickly, so a snapshot would not be worth the cost.
"""
LOG_ENTRIES_MIN: Final = 20_000
"""The minimum number of new log entries at which a snapshot is taken.

If entries are small, the size threshold alone would let too many keys accumulate in etcd.
"""
_BYTES_PER_ENTRY: Final = 1024
"""The estimated cost of replaying one log entry, expressed in bytes of snapshot data.

The snapshot size is divided by this value to get the number of entries that triggers the next
snapshot. Large snapshots are therefore written less often.
"""
_DELETES: Final = 100
"""The maximum number of keys to delete in one transaction.

By default, etcd allows at most 128 operations per transaction.
"""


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
    before = (await client.range(rpc.range_request(keys.snaphead))).one
    if before.create_revision and decoded(before.value, SnapshotHead, keys.snaphead).index >= index:
        return None

    state = await upload(client, keys.snap, in_chunks(slices))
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

    published = (await client.range(rpc.range_request(keys.snaphead))).one
    if published.value != value:
        # The snapshot was not published, so delete its chunks.
        own_prefix = keys.snap + state.ulid.encode() + b"/"
        await client.delete(own_prefix, _end_of(own_prefix))
        return None

    await _delete_covered(client, keys, head)
    return head


async def _delete_covered(client: EtcdClient, keys: Keys, head: SnapshotHead) -> None:
    """Delete all other snapshots, the initial state and the entries that ``head`` covers."""
    kept = keys.snap + head.ulid.encode()
    await client.delete(keys.snap, kept)  # The snapshots that sort before the kept one
    await client.delete(_end_of(kept + b"/"), _end_of(keys.snap))  # Those that sort after it
    await client.delete(keys.chunk, _end_of(keys.chunk))  # The initial state

    request = rpc.range_request(
        keys.log, keys.log_end, keys_only=True, max_mod_revision=head.mod_revision
    )
    covered = [kv.key for kv in (await client.range(request)).kvs]
    for start in range(0, len(covered), _DELETES):
        deletes = [rpc.delete(key) for key in covered[start : start + _DELETES]]
        await client.txn([], deletes)


def _end_of(prefix: bytes) -> bytes:
    """Return the exclusive end of the range of keys under a prefix that ends with a slash."""
    return prefix[:-1] + b"0"  # "0" follows "/" in ASCII.
