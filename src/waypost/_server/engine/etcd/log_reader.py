"""Read the log at a single etcd revision, at startup or after the watch has missed entries.

Invariants:

- The result either continues exactly from the caller's position or starts with a snapshot.
- The number of entries matches the version of the head key. Otherwise ``CorruptData`` is raised.
"""

import asyncio
import hashlib
from collections.abc import Sequence
from itertools import batched
from typing import Final

import msgspec

from waypost._server.engine.etcd.layout import (
    EMPTY_LOG_VERSION,
    Init,
    Keys,
    LogEntry,
    SnapshotHead,
    decode_entry,
    decoded,
)
from waypost._server.engine.etcd.restores import loss_error
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import Compacted, EtcdClient
from waypost.errors import CorruptData, TimedOut, Unavailable

# The maximum number of log entries to read per etcd request. Even if all entries have the maximum
# size, a response is then at most about 45 MB.
_PAGE: Final = 32

NO_LOCAL_COPY: Final = 0  # The `local_version` of a node that lacks the log's initial state.

# The maximum number of attempts to read the log. A read is retried only if etcd compacts its
# history during the read. Reaching this limit therefore means that etcd is compacting almost
# continuously.
_ATTEMPTS: Final = 20


class Position(msgspec.Struct, frozen=True, gc=False):
    version: int  # The version of the head key.
    revision: int  # The revision of etcd.


# The position before the first entry.
LOG_START: Final = Position(version=EMPTY_LOG_VERSION, revision=0)


class LogContents(msgspec.Struct, frozen=True):
    init: Init

    # The snapshot that precedes `entries`. If None, the entries start at the reader's previous
    # position or at the beginning of the log.
    snapshot: SnapshotHead | None

    # The encoded registry state to restore before `entries` are applied. The list is empty if no
    # state needs to be restored.
    chunks: list[bytes]

    entries: list[LogEntry]
    position: Position  # The log position after the last entry in this result.


async def read(
    client: EtcdClient, keys: Keys, after: Position | None, *, local_version: int = NO_LOCAL_COPY
) -> LogContents | None:
    """Read the log after position ``after``, or the whole log if ``after`` is None.

    There are three kinds of readers:

    - A running node resumes at ``after``. It gets the later entries, or the newest snapshot and its
      successors if that snapshot is past ``after``.
    - A starting node without a local copy gets the chunks of the newest stored state, and all
      entries after that state.
    - A starting node with a local copy passes the head version of its last entry as
      ``local_version``. It gets the same entries, but chunks only if its copy is too old.

    Returns:
        The missing part of the log, or None if the log does not exist.

    Raises:
        CorruptData: The log is damaged, or is not the log that the reader saw before.
    """
    for _ in range(_ATTEMPTS):
        try:
            return await _read(client, keys, after, local_version)
        except Compacted:
            await asyncio.sleep(0.05)  # Start over, because etcd compacted the revision being read.
    raise TimedOut(
        "The etcd history is compacted faster than the log can be read. Compact etcd less often."
    )


async def read_chunks(
    client: EtcdClient, prefix: bytes, ulid: str, count: int, digest: str, *, revision: int = 0
) -> list[bytes]:
    """Read the chunks of a stored registry state, and verify them against ``digest``."""
    chunks: list[bytes] = []
    state = hashlib.sha256()
    for k in range(count):
        request = rpc.range_request(chunk_key(prefix, ulid, k), revision=revision)
        stored = (await client.range(request)).one
        state.update(stored.value)
        chunks.append(stored.value)

    if state.hexdigest() != digest:
        raise CorruptData(
            f"The state under {prefix.decode()}{ulid} in etcd does not match its digest. Another "
            "program changed or deleted keys under this prefix. Restore etcd from a backup."
        )
    return chunks


def chunk_key(prefix: bytes, ulid: str, k: int) -> bytes:
    return b"%s%s/%06d" % (prefix, ulid.encode(), k)


async def _read(
    client: EtcdClient, keys: Keys, after: Position | None, local_version: int
) -> LogContents | None:
    """Make one attempt at ``read``. All keys are read at the revision of the first response."""
    response = await client.snapshot_of(
        [rpc.get(key) for key in (keys.init, keys.head, keys.snaphead, keys.seal)]
    )
    revision = response.header.revision
    init_kv, head_kv, snapshot_kv, seal_kv = (result.one for result in response.ranges)

    if not init_kv.exists:
        if after is not None:
            raise loss_error(keys)
        return None
    init = decoded(init_kv.value, Init, keys.init)

    reader_position = after or LOG_START
    _require_intact(keys, head_kv, seal_kv, seen=max(local_version, reader_position.version))

    snapshot = _snapshot_to_start_from(keys, snapshot_kv, after)
    if snapshot is None:
        start = reader_position
    else:
        start = Position(snapshot.version, snapshot.mod_revision)
    end = Position(head_kv.version, revision)

    chunks: list[bytes] = []
    has_no_state = after is None and local_version == NO_LOCAL_COPY
    if snapshot is not None and local_version < snapshot.version:
        chunks = await read_chunks(
            client, keys.snap, snapshot.ulid, snapshot.chunks, snapshot.digest, revision=revision
        )
    elif snapshot is None and has_no_state:  # The node needs the initial state.
        chunks = await read_chunks(
            client, keys.chunk, init.ulid, init.chunks, init.digest, revision=revision
        )

    entries = await _read_entries(client, keys, start, end)
    return LogContents(init, snapshot, chunks, entries, end)


def _require_intact(keys: Keys, head: rpc.KeyValue, seal: rpc.KeyValue, *, seen: int) -> None:
    """Raise an error if the log was deleted, or ends before the head version ``seen``."""
    if seal.exists and not head.exists:
        raise Unavailable(
            f"The cluster has switched from the etcd log under {keys.prefix} to a new log. Try "
            "another node."
        )
    if not head.exists or head.version < seen:
        raise CorruptData(
            f"The etcd key {keys.prefix}/head is at version {head.version}, but this node has "
            f"already seen version {seen}. The key was deleted, or etcd was restored from a "
            "backup."
        )


def _snapshot_to_start_from(
    keys: Keys, snapshot_kv: rpc.KeyValue, after: Position | None
) -> SnapshotHead | None:
    """Return the newest snapshot, or None if there is none or a resuming reader has reached it."""
    if not snapshot_kv.exists:
        return None
    snapshot = decoded(snapshot_kv.value, SnapshotHead, keys.snaphead)
    if after is not None and after.version >= snapshot.version:
        return None
    return snapshot


async def _read_entries(
    client: EtcdClient, keys: Keys, start: Position, end: Position
) -> list[LogEntry]:
    """Read the entries after ``start`` and up to ``end``, and return them in log order."""
    expected = end.version - start.version
    stored = await _read_entry_keys(client, keys, start, end) if expected > 0 else []
    if len(stored) != expected:
        raise CorruptData(
            f"Expected {expected} entries under {keys.prefix}/log in etcd, but "
            f"found {len(stored)}. Another program changed or deleted keys under this prefix. "
            "Restore etcd from a backup."
        )

    stored.sort(key=lambda kv: kv.mod_revision)  # This is the order in which they were written.
    first_version = start.version + 1
    return [decode_entry(keys, kv, version) for version, kv in enumerate(stored, first_version)]


async def _read_entry_keys(
    client: EtcdClient, keys: Keys, start: Position, end: Position
) -> list[rpc.KeyValue]:
    """Read the log keys that were written between two positions, one page at a time."""

    async def written_in(key: bytes, key_end: bytes, *, keys_only: bool) -> Sequence[rpc.KeyValue]:
        request = rpc.range_request(
            key,
            key_end,
            revision=end.revision,
            min_mod_revision=start.revision + 1,
            keys_only=keys_only,
        )
        return (await client.range(request)).kvs

    # Bound each page by its last key. With a limit instead, etcd would load the whole rest of the
    # range for every page before it filters by revision, which takes quadratic time.
    listed = await written_in(keys.log, keys.log_end, keys_only=True)
    stored: list[rpc.KeyValue] = []
    for page in batched(listed, _PAGE):
        stored += await written_in(page[0].key, page[-1].key + b"\0", keys_only=False)
    return stored
