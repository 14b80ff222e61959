"""Reading the log at a single etcd revision, at startup or after the watch has missed entries.

``layout`` describes the keys. Each entry writes the head key once, so the *version* of that key
counts the entries. An empty log has version 1. A missing key has a ``create_revision`` of 0.

Invariants:

- The result either continues exactly from the caller's position or starts with a snapshot.
- The number of entries matches the version of the head key. Otherwise ``CorruptData`` is raised.
"""

import asyncio
import hashlib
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
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import Compacted, EtcdClient
from waypost.errors import CorruptData, TimedOut, Unavailable

_PAGE: Final = 32
"""The maximum number of log entries to read per etcd request.

Even if all entries have the maximum size, a response is then at most about 45 MB.
"""
NO_LOCAL_COPY: Final = 0
"""The ``local_version`` of a node that lacks the state from which the log starts."""
_ATTEMPTS: Final = 20
"""The maximum number of attempts to read the log.

A read is retried only if etcd compacts its history during the read. Reaching this limit therefore
means that etcd is compacting almost continuously.
"""


class Position(msgspec.Struct, frozen=True, gc=False):
    """A position in the etcd log, consisting of the head key's version and an etcd revision."""

    version: int
    revision: int


LOG_START: Final = Position(version=EMPTY_LOG_VERSION, revision=0)
"""The position before the first entry."""


class LogContents(msgspec.Struct, frozen=True):
    """The snapshot and log entries that ``read`` fetched from etcd."""

    init: Init
    snapshot: SnapshotHead | None
    """The metadata of the snapshot that precedes ``entries``, if any.

    If this is None, the entries start at the reader's previous position or at the beginning of the
    log.
    """
    chunks: list[bytes]
    """The encoded registry state to restore before ``entries`` are applied.

    The list is empty if no state needs to be restored.
    """
    entries: list[LogEntry]
    position: Position
    """The log position after the last entry in this result."""


async def read(
    client: EtcdClient, keys: Keys, after: Position | None, *, local_version: int = NO_LOCAL_COPY
) -> LogContents | None:
    """Read the log after position ``after``, or the whole log if ``after`` is None.

    A node with a local copy of the log has no etcd revision to resume from. It passes the version
    of the head key that corresponds to its last entry as ``local_version``. The result then
    contains all entries that are still in etcd, and a snapshot only if the local copy is too old.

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
    """Return the etcd key of chunk number ``k`` in the upload identified by ``ulid``."""
    return b"%s%s/%06d" % (prefix, ulid.encode(), k)


async def _read(
    client: EtcdClient, keys: Keys, after: Position | None, local_version: int
) -> LogContents | None:
    response = await client.snapshot_of(
        [rpc.get(key) for key in (keys.init, keys.head, keys.snaphead, keys.seal)]
    )
    revision = response.header.revision
    init_kv, head, snap_kv, seal = (result.one for result in response.ranges)

    if not init_kv.create_revision:
        if after is not None:
            raise loss_error(keys)
        return None
    init = decoded(init_kv.value, Init, keys.init)

    if seal.create_revision and not head.create_revision:
        raise Unavailable(
            f"The cluster has switched from the etcd log under {keys.prefix} to a new log. Try "
            "another node."
        )
    seen = max(local_version, after.version if after else EMPTY_LOG_VERSION)
    if not head.create_revision or head.version < seen:
        raise CorruptData(
            f"The etcd key {keys.prefix}/head is at version {head.version}, but this node has "
            f"already seen version {seen}. The key was deleted, or etcd was restored from a "
            "backup."
        )

    snapshot = None
    if snap_kv.create_revision:
        newest = decoded(snap_kv.value, SnapshotHead, keys.snaphead)
        if after is None or newest.version > after.version:
            snapshot = newest

    chunks: list[bytes] = []
    if snapshot is not None:
        start = Position(snapshot.version, snapshot.mod_revision)
        if local_version < snapshot.version:  # The local copy, if any, ends before the snapshot.
            chunks = await read_chunks(
                client,
                keys.snap,
                snapshot.ulid,
                snapshot.chunks,
                snapshot.digest,
                revision=revision,
            )
    elif after is not None:
        start = after
    else:
        start = LOG_START
        if local_version == NO_LOCAL_COPY:  # The node needs the state that precedes the log.
            chunks = await read_chunks(
                client, keys.chunk, init.ulid, init.chunks, init.digest, revision=revision
            )

    entries = await _entries(client, keys, start, head.version, revision)
    return LogContents(init, snapshot, chunks, entries, Position(head.version, revision))


async def _entries(
    client: EtcdClient, keys: Keys, start: Position, version: int, revision: int
) -> list[LogEntry]:
    """Read the entries after position ``start``, and return them in log order."""
    stored: list[rpc.KeyValue] = []
    key = keys.log
    while version > start.version:
        page = await client.range(
            rpc.range_request(
                key,
                keys.log_end,
                limit=_PAGE,
                revision=revision,
                min_mod_revision=start.revision + 1,
            )
        )
        stored += page.kvs
        if not page.more or not page.kvs:
            break
        key = page.kvs[-1].key + b"\0"  # The smallest key after this page.

    if len(stored) != version - start.version:
        raise CorruptData(
            f"Expected {version - start.version} entries under {keys.prefix}/log in etcd, but "
            f"found {len(stored)}. Another program changed or deleted keys under this prefix. "
            "Restore etcd from a backup."
        )

    stored.sort(key=lambda kv: kv.mod_revision)
    first_version = start.version + 1
    return [
        decode_entry(keys, kv, entry_version)
        for entry_version, kv in enumerate(stored, first_version)
    ]
