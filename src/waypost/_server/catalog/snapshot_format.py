"""Serialize the whole catalog to a snapshot, and load it again.

A snapshot is a stream of frames, each ``length (u32 big-endian), checksum (u32 big-endian),
payload``. The checksum is the CRC-32 of the payload, seeded with the checksum of the
previous frame, so missing, repeated and reordered frames are detected as well as damaged ones. A
payload is a positional MessagePack array whose first element is the frame kind:

    0 Head      [0, "waypost catalog", FORMAT, cluster version, revision, now_ms, wall_ms, serial,
                 services, instances, sessions, clients, has keyspace, table rows, checks revision,
                 nodes revision, revision at which windows last expired]
    1 Sessions  [1, [[id, node, attachment, ttl_ms, grace_ms], ...]]
    2 Records   [2, service, revision, [record, ...]]
    3 Windows   [3, [[client, [seq, index, outcome or nil, ...]], ...]]
    4 Bulk      [4, [[client, seq, [outcome, ...]], ...]]
    5 Checked   [5, [[service, id, declared health, why, [check, ...], is evicted], ...]]
    6 Checks    [6, [[node, [check, ...]], ...]]
    7 Nodes     [7, [node, ...]]
    8 Revisions [8, [[service, checks revision], ...]]
    16 Keyspace [16, revision, forgotten, lock sessions revision, events fired, pairs, rows,
                 [event, ...]]
    17 Pairs    [17, [pair, ...]]
    18 Rows     [18, [lock session, ...], [[key, end of lock delay], ...],
                 [[tombstone, revision], ...]]
    19 Access   [19, revision, whether grants are enforced, identities, trust, owned resources]
    20 Identity [20, [identity, ...]]
    40 Logouts  [40, [[identity name, [[end of console session, nonce], ...]], ...]]
    41 Trusted  [41, [trust rule, ...]]
    21 Owned    [21, [[resource, quota usage], ...]]
    22 Block    [22, history block]
    23 Latest   [23, history floor revision, history floor time, [entry changes, ...]]
    9 Arrivals  [9, [[node, [revision, [service, ...]]], ...]]
    33 Layers   [33, [[[service, id], [operator's values, provider's values or nil]], ...]]
    34 Gone     [34, [[[service, id], time at which the overridden instance was removed], ...]]
    55 Hosts    [55, [[[drained host, namespace, service], [reason, time of last use]], ...]]
    35 Rules    [35, [[service, routing rule], ...]]
    36 Rerouted [36, floor revision, floor time, [change to a routing rule, ...]]
    37 Restored [37, [[cluster id, cluster time]]], if the registry was ever restored
    38 Declared [38, [[service, declaration], ...]]
    39 Namespaces [39, [[namespace, declaration], ...]]
    45 Sources  [45, [[[kind, name], source], ...]]
    47 Crashes  [47, [[service, [id, why, cluster time, owner]], ...]]
    48 Enforced [48, [[service that enforces mutual TLS, revision], ...]]
    49 Workers  [49, [[worker, declaration], ...]]
    50 Jobs     [50, [[job, declaration], ...]]
    51 Runs     [51, [[worker or job, [[id, host, version, session, exit code, failure,
                 cluster time, Unix time], ...]], ...]]
    52 Applications [52, [[source, [record, cluster time of its latest write]]]]

The frames appear in this order:

1. One Head, which contains the counts that the loader uses to verify completeness.
2. Access, Identity, Logouts, Trusted and Owned.
3. Keyspace, Rows (lock sessions first) and Pairs (sorted by key), if the keyspace was ever used.
4. Sessions, Windows and Bulk.
5. Records. A large service spans consecutive frames.
6. Checked, Checks, Nodes, Revisions, Arrivals, Layers, Gone, Hosts, Rules and Restored.
7. The history, which consists of Rerouted and Block frames and one Latest.

Sessions, clients, services, instances and checks are written in catalog order. That order
is part of the state, so a loaded catalog produces the same future snapshots as the original.

The list of each session's instances is not stored, because it can be rebuilt from the records.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from hashlib import blake2b
from itertools import accumulate, chain, islice
from typing import Any, Final, TypeVar
from zlib import crc32

import msgspec

from waypost._protocol.access.identities import Identity
from waypost._protocol.access.trust_rules import TrustRule
from waypost._protocol.health_checks import NodeEntry, NodeName
from waypost._protocol.native.commands import Outcome
from waypost._protocol.native.declarations import (
    DeclaredJob,
    DeclaredService,
    DeclaredWorker,
    EntryKey,
    EntrySource,
)
from waypost._protocol.native.wire import WRITES_PER_CLIENT
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.versions import NEWEST
from waypost._server.catalog.capture import Capture
from waypost._server.catalog.deduplication import FIELDS, PackedOutcomes, Window
from waypost._server.catalog.history import CHANGES_MAX, Block, EntryChanges, History
from waypost._server.catalog.rows import pack
from waypost._server.catalog.state import Catalog, Crash, StoredApplication
from waypost._server.catalog.tables.checks import CheckedInstance, States
from waypost._server.catalog.tables.declarations import Run
from waypost._server.catalog.tables.events import UserEvent
from waypost._server.catalog.tables.identities import ConsoleSession
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.tables.lock_sessions import LockSession
from waypost._server.catalog.tables.nodes import Arrivals
from waypost._server.catalog.tables.overrides import DrainedHost, HostKey, Layer
from waypost._server.catalog.tables.ownership import Resource, Share
from waypost._server.catalog.tables.routing import RuleChange, RuleHistory
from waypost._server.catalog.tables.services import ServiceEntry, ServiceTable
from waypost._server.catalog.tables.sessions import HELD_ROOM_MIN, Session
from waypost._server.catalog.tables.trust import Trust
from waypost.errors import CorruptData, unsupported_format
from waypost.model import (
    Attachment,
    Health,
    InstanceId,
    InstanceKey,
    Record,
    Revision,
    ServiceName,
    SessionId,
)

MAGIC: Final = "waypost catalog"
FORMAT: Final = 11
"""The version of the snapshot format. Lower numbers belong to builds that were never released."""
CHUNK_BYTES: Final = 128 * 1024
"""The target size of a snapshot chunk.

A chunk of this size takes at most two milliseconds to encode.
"""
_CHUNK_BYTES_MAX: Final = 4 << 20
"""The size at which a chunk is split, even in the middle of a frame.

Snapshot files and peer messages limit the size of a chunk, and a single row, such as the saved
outcome of a transaction, can exceed those limits.
"""
_ROWS_PER_FRAME: Final = 256
"""The maximum number of rows per frame. Small frames are quick to encode and decode."""
_CHECKED_PER_FRAME: Final = 64
"""The maximum number of instances or nodes per frame of checks, whose rows are slower to decode."""
_PROGRAMS_PER_FRAME: Final = 4
"""The maximum number of workers or jobs per frame of runs. Each may have over a hundred."""
_BYTES_PER_FRAME: Final = 64 * 1024
"""The size of the rows after which a new frame is started. Small frames are quick to encode."""
FRAME_BYTES_MAX: Final = 256 * 1024 * 1024
"""The maximum size of a frame.

A frame holds at most one large row, and no row reaches half of this size. A larger
frame therefore indicates corruption.
"""
_HEADER_BYTES: Final = 8
"""The size of a frame header, which has a 4-byte length and a 4-byte checksum."""
_ARRAY_HEADERS: Final = tuple(
    msgspec.msgpack.encode([None] * count).removesuffix(b"\xc0" * count)
    for count in range(_ROWS_PER_FRAME + 1)
)
"""The MessagePack header of an array, indexed by its length. ``0xc0`` is the encoding of None."""
_Row = TypeVar("_Row")


class _Format(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """The start of the first frame, which is the same in every format."""

    magic: str
    format: int


class _SnapshotHead(_Format, frozen=True, array_like=True, tag=0, gc=False):
    cluster_version: int
    revision: Revision
    now_ms: int
    wall_ms: int
    serial: int
    services: int
    instances: int
    sessions: int
    clients: int
    has_keyspace: bool
    table_rows: int
    checks_revision: Revision
    nodes_revision: Revision
    expiry_revision: Revision


class _SessionRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: SessionId
    node: str
    attachment: Attachment
    ttl_ms: int
    grace_ms: int


class _Sessions(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    sessions: list[_SessionRow]


class _Records(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    service: ServiceName
    revision: Revision
    records: list[Record]


class _Windows(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    windows: list[tuple[str, list[int | None]]]


class _Bulk(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    writes: list[tuple[str, int, list[Outcome]]]


class _Checked(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    rows: list[tuple[ServiceName, InstanceId, Health, str, States, bool]]


class _NodeChecks(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    rows: list[tuple[NodeName, States]]


class _Nodes(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    rows: list[NodeEntry]


class _CheckRevisions(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    rows: list[tuple[ServiceName, Revision]]


class _Arrivals(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    rows: list[tuple[NodeName, Arrivals]]


class _Layers(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    rows: list[tuple[InstanceKey, Layer]]


class _Gone(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    rows: list[tuple[InstanceKey, int]]


class _Hosts(msgspec.Struct, frozen=True, array_like=True, tag=55, gc=False):
    rows: list[tuple[HostKey, DrainedHost]]


class _Rules(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False):
    rows: list[tuple[ServiceName, RoutingRule]]


class _Declared(msgspec.Struct, frozen=True, array_like=True, tag=38, gc=False):
    rows: list[tuple[ServiceName, DeclaredService]]


class _Sources(msgspec.Struct, frozen=True, array_like=True, tag=45, gc=False):
    rows: list[tuple[EntryKey, EntrySource]]


class _Workers(msgspec.Struct, frozen=True, array_like=True, tag=49, gc=False):
    rows: list[tuple[ServiceName, DeclaredWorker]]


class _Jobs(msgspec.Struct, frozen=True, array_like=True, tag=50, gc=False):
    rows: list[tuple[ServiceName, DeclaredJob]]


class _Runs(msgspec.Struct, frozen=True, array_like=True, tag=51, gc=False):
    rows: list[tuple[ServiceName, tuple[Run, ...]]]


class _Applications(msgspec.Struct, frozen=True, array_like=True, tag=52, gc=False):
    rows: list[tuple[str, StoredApplication]]


class _Crashes(msgspec.Struct, frozen=True, array_like=True, tag=47, gc=False):
    rows: list[tuple[ServiceName, Crash]]


class _Enforced(msgspec.Struct, frozen=True, array_like=True, tag=48, gc=False):
    rows: list[tuple[ServiceName, Revision]]


class _Restored(msgspec.Struct, frozen=True, array_like=True, tag=37, gc=False):
    rows: list[tuple[str, int]]


class _Rerouted(msgspec.Struct, frozen=True, array_like=True, tag=36, gc=False):
    floor: Revision
    floor_ms: int
    changes: list[RuleChange]


class _Keyspace(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """The header of the key-value section, with its revisions, row counts and events."""

    revision: Revision
    forgotten: Revision
    lock_sessions_revision: Revision
    events_fired: int
    pairs: int
    rows: int
    events: list[UserEvent]


class _Pairs(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    pairs: list[Pair]


class _KeyspaceRows(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    lock_sessions: list[LockSession]
    delays: list[tuple[str, int]]
    tombstones: list[tuple[str, Revision]]


class _Access(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    revision: Revision
    is_enforced: bool
    identities: int
    trust: Trust
    owned: int


class _Owned(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    rows: list[tuple[Resource, Share]]


class _Identities(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    identities: list[Identity]


class _Logouts(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    rows: list[tuple[str, tuple[ConsoleSession, ...]]]


class _Trusted(msgspec.Struct, frozen=True, array_like=True, tag=41, gc=False):
    rules: list[TrustRule]


class _HistoryBlock(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    block: Block


class _LatestChanges(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    floor: Revision
    floor_ms: int
    entries: list[EntryChanges]


_TableFrame = (
    _Checked
    | _NodeChecks
    | _Nodes
    | _CheckRevisions
    | _Arrivals
    | _Layers
    | _Gone
    | _Hosts
    | _Rules
    | _Declared
    | _Sources
    | _Workers
    | _Jobs
    | _Runs
    | _Applications
    | _Crashes
    | _Enforced
    | _Restored
)
_PLAIN_TABLES: Final[dict[type[_TableFrame], tuple[Callable[[Catalog], dict[Any, Any]], int]]] = {
    _CheckRevisions: (lambda catalog: catalog.checks.revisions, _CHECKED_PER_FRAME),
    _Arrivals: (lambda catalog: catalog.nodes.arrivals, _ROWS_PER_FRAME),
    _Layers: (lambda catalog: catalog.overrides.layers, _CHECKED_PER_FRAME),
    _Gone: (lambda catalog: catalog.overrides.gone, _ROWS_PER_FRAME),
    _Hosts: (lambda catalog: catalog.overrides.hosts, _CHECKED_PER_FRAME),
    _Rules: (lambda catalog: catalog.routing_rules, _CHECKED_PER_FRAME),
    _Declared: (lambda catalog: catalog.declarations.services, _CHECKED_PER_FRAME),
    _Sources: (lambda catalog: catalog.declarations.sources, _ROWS_PER_FRAME),
    _Crashes: (lambda catalog: catalog.crashes, _ROWS_PER_FRAME),
    _Enforced: (lambda catalog: catalog.enforced, _ROWS_PER_FRAME),
    _Workers: (lambda catalog: catalog.declarations.workers, _ROWS_PER_FRAME),
    _Jobs: (lambda catalog: catalog.declarations.jobs, _ROWS_PER_FRAME),
    _Runs: (lambda catalog: catalog.declarations.runs, _PROGRAMS_PER_FRAME),
    _Applications: (lambda catalog: catalog.applications, 1),  # A record can exceed a chunk.
}
"""The tables that are plain dicts without a derived index, in the order of a snapshot.

Each frame type maps to a function that returns the table, and to the number of rows per frame.
"""

_KeyspaceFrame = _Keyspace | _Pairs | _KeyspaceRows
_AccessFrame = _Access | _Identities | _Logouts | _Trusted | _Owned
_Payload = (
    _SnapshotHead
    | _Sessions
    | _Records
    | _Windows
    | _Bulk
    | _TableFrame
    | _KeyspaceFrame
    | _AccessFrame
    | _HistoryBlock
    | _LatestChanges
    | _Rerouted
)
_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Payload)
_format_decoder = msgspec.msgpack.Decoder(_Format)


def dump(catalog: Catalog, *, chunk_bytes: int = CHUNK_BYTES) -> Iterator[bytes]:
    """Serialize the catalog's current state as an iterator of chunks.

    The catalog may be modified during the iteration without affecting the result. A caller that
    stops early should close or discard the iterator.
    """
    chunks = _dump(catalog, chunk_bytes, with_history=True)
    # Advance the generator to its first yield. This captures the catalog's state now, and ensures
    # that closing the generator runs its ``finally`` block.
    next(chunks)
    return chunks


def digest(catalog: Catalog) -> bytes:
    """Return a 16-byte hash of the catalog's state, for comparing replicas.

    The hash excludes the change history, which does not affect the outcome of any command.
    """
    state = blake2b(digest_size=16)
    for chunk in _dump(catalog, CHUNK_BYTES, with_history=False):
        state.update(chunk)
    return state.digest()


def load(chunks: Iterable[bytes], *, changes_max: int = CHANGES_MAX) -> Catalog:
    """Rebuild a catalog from the output of ``dump``. The chunk boundaries do not matter.

    Raises:
        CorruptData: The data is incomplete or damaged, or has another format.
    """
    loader = _Loader(changes_max)
    for payload in _payloads(chunks):
        loader.take(payload)
    return loader.finish()


def _dump(catalog: Catalog, chunk_bytes: int, *, with_history: bool) -> Iterator[bytes]:
    """Yield b"" once the state has been captured, and then the chunks of the snapshot."""
    services, sessions = catalog.capture()
    try:
        payloads = _captured(catalog, services, sessions, with_history)
        yield b""

        frames: list[bytes] = []
        size = 0
        checksum = 0
        for payload in payloads:
            data = _encoder.encode(payload)
            checksum = crc32(data, checksum)
            frames += (len(data).to_bytes(4, "big"), checksum.to_bytes(4, "big"), data)
            size += len(data) + _HEADER_BYTES

            if size >= chunk_bytes:
                chunk = b"".join(frames)
                for start in range(0, size, _CHUNK_BYTES_MAX):
                    yield chunk[start : start + _CHUNK_BYTES_MAX]
                frames.clear()
                size = 0

        if frames:
            yield b"".join(frames)
    finally:
        catalog.release(services, sessions)


def _captured(
    catalog: Catalog,
    services: Capture[ServiceName, ServiceEntry],
    sessions: Capture[int, list[Session]],
    with_history: bool,
) -> Iterable[_Payload]:
    """Return a lazy iterable of the frames that make up a snapshot of the current state.

    The caller has already captured the services and sessions. All other tables are copied here, so
    that later changes do not affect the frames.
    """
    checks = catalog.checks
    nodes = catalog.nodes
    keys = catalog.keys
    origins = catalog.origins
    lock_sessions = catalog.lock_sessions
    events = catalog.events
    has_keyspace = bool(keys.revision or lock_sessions.revision or events.count)

    checked = checks.instances.copy()
    of_nodes = checks.nodes.copy()
    entries = nodes.entries.copy()
    restores = [(catalog.restored_as, catalog.restored_ms)] if catalog.restored_as else []
    table_rows = len(checked) + len(of_nodes) + len(entries) + len(restores)

    plain_tables: list[Iterable[_Payload]] = []
    for frame, (table_of, rows_per_frame) in _PLAIN_TABLES.items():
        table = table_of(catalog).copy()
        table_rows += len(table)
        plain_tables.append(map(frame, _batches(table.items(), rows_per_frame)))

    head = _SnapshotHead(
        magic=MAGIC,
        format=FORMAT,
        cluster_version=catalog.version,
        revision=catalog.revision,
        now_ms=catalog.now_ms,
        wall_ms=catalog.wall_ms,
        serial=catalog.serial,
        services=len(catalog.services),
        instances=catalog.services.instance_count,
        sessions=len(catalog.sessions),
        clients=len(origins),
        has_keyspace=has_keyspace,
        table_rows=table_rows,
        checks_revision=checks.revision,
        nodes_revision=nodes.revision,
        expiry_revision=origins.mark,
    )

    return chain(
        [head],
        _access_frames(catalog),
        _keyspace_frames(catalog) if has_keyspace else (),
        _session_frames(sessions),
        _origin_frames(origins.windows(), origins.bulk()),
        _service_frames(services),
        _check_frames(checked, of_nodes, entries),
        *plain_tables,
        map(_Restored, _batches(restores)),
        _rerouted_frames(catalog.rule_history) if with_history else (),
        _history_frames(catalog.history) if with_history else (),
    )


def _rerouted_frames(history: RuleHistory) -> Iterable[_Payload]:
    floor = history.floor
    floor_ms = history.floor_ms
    return (_Rerouted(floor, floor_ms, changes) for changes in _batches(list(history.changes)))


def _history_frames(history: History) -> Iterable[_Payload]:
    latest = _LatestChanges(history.floor, history.floor_ms, history.latest.copy())
    return [*map(_HistoryBlock, history.blocks), latest]


def _access_frames(catalog: Catalog) -> Iterable[_Payload]:
    table = catalog.identities
    identities = list(table.by_name.values())
    owned = catalog.owners.owned.copy()
    head = _Access(
        revision=table.revision,
        is_enforced=table.is_enforced,
        identities=len(identities),
        trust=catalog.trust,
        owned=len(owned),
    )
    return chain(
        [head],
        map(_Identities, _batches(identities)),
        map(_Logouts, _batches(table.logouts.copy().items())),
        map(_Trusted, _batches(list(table.rules.values()))),
        map(_Owned, _batches(owned.items())),
    )


def _keyspace_frames(catalog: Catalog) -> Iterable[_Payload]:
    keys = catalog.keys
    events = catalog.events
    lock_sessions = catalog.lock_sessions.all()
    delays = catalog.lock_sessions.delays(catalog.now_ms)
    tombstones = keys.tombstones()
    head = _Keyspace(
        revision=keys.revision,
        forgotten=keys.forgotten,
        lock_sessions_revision=catalog.lock_sessions.revision,
        events_fired=events.count,
        pairs=len(keys),
        rows=len(lock_sessions) + len(delays) + len(tombstones),
        events=list(events.latest),
    )

    return chain(
        [head],
        (
            _KeyspaceRows(lock_sessions=rows, delays=[], tombstones=[])
            for rows in _batches(lock_sessions)
        ),
        (_KeyspaceRows(lock_sessions=[], delays=rows, tombstones=[]) for rows in _batches(delays)),
        (
            _KeyspaceRows(lock_sessions=[], delays=[], tombstones=rows)
            for rows in _batches(tombstones)
        ),
        map(_Pairs, _split(chain.from_iterable(keys.chunks()), _pair_sizes)),
    )


def _session_frames(shards: Iterable[list[Session]]) -> Iterator[_Payload]:
    for shard in shards:
        # A tuple has the same encoding as a ``_SessionRow``, and is faster to build.
        rows = (
            (session.id, session.node, session.attachment, session.ttl_ms, session.grace_ms)
            for session in shard
        )
        yield from map(_Sessions, _batches(rows))


def _origin_frames(
    windows: Iterable[tuple[str, Window]], bulk: Iterable[tuple[tuple[str, int], PackedOutcomes]]
) -> Iterator[_Payload]:
    yield from map(_Windows, _batches((client, list(window)) for client, window in windows))
    writes = ((client, seq, msgspec.Raw(packed)) for (client, seq), (_, packed) in bulk)
    yield from map(_Bulk, _batches(writes))


def _service_frames(services: Iterable[ServiceEntry]) -> Iterator[_Payload]:
    for service in services:
        rows = service.rows.values()
        # Most services fit in one frame, and splitting would cost more than encoding them.
        fits = 0 < len(rows) <= _ROWS_PER_FRAME and sum(map(len, rows)) <= _BYTES_PER_FRAME
        batches = (rows,) if fits else _split(rows, _record_sizes)
        for batch in batches:
            yield _Records(service.name, service.revision, _array(batch))


def _check_frames(
    instances: dict[InstanceKey, CheckedInstance],
    node_checks: dict[NodeName, States],
    nodes: dict[NodeName, NodeEntry],
) -> Iterator[_Payload]:
    checked = (
        (*key, entry.declared, entry.why, entry.checks, entry.is_evicted)
        for key, entry in instances.items()
    )
    yield from map(_Checked, _batches(checked, _CHECKED_PER_FRAME))
    yield from map(_NodeChecks, _batches(node_checks.items(), _CHECKED_PER_FRAME))
    yield from map(_Nodes, _batches(nodes.values(), _CHECKED_PER_FRAME))


def _batches(rows: Iterable[object], count: int = _ROWS_PER_FRAME) -> Iterator[Any]:
    """Encode rows as the arrays of frames, limiting both the rows and the bytes of each array.

    Rows are encoded one at a time, because their size is unknown and a single one can be large.
    """
    encoded = map(_encoder.encode, rows)
    while True:
        batch: list[bytes] = []
        size = 0
        for row in islice(encoded, count):
            batch.append(row)
            size += len(row)
            if size >= _BYTES_PER_FRAME:
                break
        if not batch:
            return
        yield _array(batch)


def _array(rows: Collection[bytes]) -> Any:
    """Join encoded rows into a MessagePack array, which is faster than wrapping each in ``Raw``."""
    return msgspec.Raw(_ARRAY_HEADERS[len(rows)] + b"".join(rows))


def _split(
    rows: Iterable[_Row], sizes_of: Callable[[list[_Row]], Iterable[int]]
) -> Iterator[list[_Row]]:
    """Group rows into frames with the limits of ``_batches``, using ``sizes_of`` to measure."""
    left = iter(rows)
    while batch := list(islice(left, _ROWS_PER_FRAME)):
        while sum(sizes_of(batch)) > _BYTES_PER_FRAME:
            running_sizes = list(accumulate(sizes_of(batch)))
            end = bisect_left(running_sizes, _BYTES_PER_FRAME) + 1
            yield batch[:end]
            del batch[:end]
        if batch:
            yield batch


def _record_sizes(records: list[bytes]) -> Iterable[int]:
    return map(len, records)


def _pair_sizes(pairs: list[Pair]) -> Iterable[int]:
    return [len(pair.key) + len(pair.value) for pair in pairs]


def _payloads(chunks: Iterable[bytes]) -> Iterator[_Payload]:
    """Split a stream of chunks into frames, verify their checksums, and decode them."""
    checksum = 0
    number = 0
    rest = bytearray()  # The start of a frame whose end has not arrived yet.
    needed = 0  # The total size of that frame, or 0 if it is unknown.
    for chunk in chunks:
        # Collect the chunks of a large frame first, so that each byte is copied only a few times.
        if len(rest) + len(chunk) < needed:
            rest += chunk
            continue

        data = memoryview(rest + chunk if rest else chunk)
        start = 0
        needed = 0
        while len(data) - start >= _HEADER_BYTES:
            size = int.from_bytes(data[start : start + 4], "big")
            if size > FRAME_BYTES_MAX:
                raise _damaged(
                    f"frame {number} declares {size} bytes, but the limit is {FRAME_BYTES_MAX}"
                )

            end = start + _HEADER_BYTES + size
            if end > len(data):
                needed = end - start
                break

            payload = data[start + _HEADER_BYTES : end]
            checksum = crc32(payload, checksum)
            if checksum != int.from_bytes(data[start + 4 : start + 8], "big"):
                raise _damaged(f"the checksum of frame {number} does not match")

            yield _decode_frame(number, payload)
            start = end
            number += 1

        rest = bytearray(data[start:])
    if rest:
        raise _damaged(f"it is truncated in frame {number}")


def _decode_frame(number: int, payload: memoryview) -> _Payload:
    try:
        if number == 0:
            _require_format(payload)
        decoded: _Payload = _decoder.decode(payload)
    except msgspec.DecodeError as error:
        raise _damaged(f"frame {number} cannot be decoded ({error})") from error
    return decoded


def _require_format(first_frame: memoryview) -> None:
    try:
        head = _format_decoder.decode(first_frame)
    except msgspec.ValidationError:
        raise _damaged("its header is missing") from None
    if head.magic != MAGIC:
        raise _damaged(f"it starts with {head.magic!r} instead of {MAGIC!r}")
    if head.format != FORMAT:
        raise unsupported_format("The snapshot", head.format, FORMAT)


class _Loader:
    """Rebuilds a catalog from snapshot frames.

    ``_head``, ``_keyspace`` and ``_access`` keep the frames that declare counts. ``finish``
    compares those counts with what has arrived, such as ``_table_rows`` and ``_keyspace_rows``.
    """

    def __init__(self, changes_max: int) -> None:
        self._catalog = Catalog(History(changes_max=changes_max))
        self._has_history = False
        self._services: dict[ServiceName, ServiceEntry] = {}
        self._head: _SnapshotHead | None = None
        self._keyspace: _Keyspace | None = None
        self._keyspace_rows = 0
        self._access: _Access | None = None
        self._table_rows = 0
        self._silent: dict[InstanceKey, None] = {}
        """The suspect instances, which become ``ServiceTable.silent``."""

    def take(self, payload: _Payload) -> None:
        """Add the contents of one frame to the catalog."""
        catalog = self._catalog
        match payload:
            case _SnapshotHead():
                self._take_head(payload)
            case _Sessions():
                self._take_sessions(payload)
            case _Records():
                self._take_records(payload)
            case _Windows():
                self._take_windows(payload)
            case _Bulk():
                for client, seq, outcomes in payload.writes:
                    catalog.origins.restore_bulk(client, seq, outcomes)
            case _Keyspace() | _Pairs() | _KeyspaceRows():
                self._take_keyspace(payload)
            case _Access():
                self._access = payload
            case _Identities():
                for identity in payload.identities:
                    catalog.identities.put(identity)
            case _Logouts():
                catalog.identities.logouts.update(payload.rows)
            case _Trusted():
                catalog.identities.rules.update((rule.name, rule) for rule in payload.rules)
            case _Owned():
                for resource, share in payload.rows:
                    catalog.owners.put(resource, share)
            case _Rerouted():
                self._take_rerouted(payload)
            case _HistoryBlock():
                catalog.history.add_block(payload.block)
            case _LatestChanges():
                catalog.history.begin_after(payload.floor, payload.floor_ms)
                for entry in payload.entries:
                    catalog.history.add(entry, entry.services())
                self._has_history = True
            case _:
                self._take_table(payload)
                self._table_rows += len(payload.rows)

    def finish(self) -> Catalog:
        """Verify that the snapshot was complete, and return the catalog."""
        head = self._head
        catalog = self._catalog
        if head is None:
            raise _damaged("it is empty")

        catalog.services = services = ServiceTable(self._services)
        counts = (
            len(self._services),
            services.instance_count,
            len(catalog.sessions),
            len(catalog.origins),
        )
        declared = (head.services, head.instances, head.sessions, head.clients)
        if counts != declared:
            raise _damaged(
                f"the counts of services, instances, sessions and clients are {counts}, but its "
                f"header declares {declared}"
            )
        if self._table_rows != head.table_rows:
            raise _damaged(
                f"it has {self._table_rows} table rows, but its header declares {head.table_rows}"
            )

        services.silent = self._silent
        self._check_keyspace(is_declared=head.has_keyspace)
        self._check_access()
        if not self._has_history:
            raise _damaged("the end of its history is missing")
        return catalog

    def _take_head(self, head: _SnapshotHead) -> None:
        if self._head is not None:
            raise _damaged("it contains a second header")
        if head.cluster_version > NEWEST:
            raise CorruptData(
                f"The snapshot has cluster version {head.cluster_version}, but this build supports "
                f"versions up to {NEWEST}. Upgrade Waypost."
            )

        self._head = head
        catalog = self._catalog
        catalog.version = head.cluster_version
        catalog.revision = head.revision
        catalog.now_ms = head.now_ms
        catalog.wall_ms = head.wall_ms
        catalog.serial = head.serial
        catalog.origins.mark = head.expiry_revision
        catalog.checks.revision = head.checks_revision
        catalog.nodes.revision = head.nodes_revision

    def _take_rerouted(self, payload: _Rerouted) -> None:
        history = self._catalog.rule_history
        history.floor = payload.floor
        history.floor_ms = payload.floor_ms
        for change in payload.changes:
            history.add(change)

    def _take_sessions(self, payload: _Sessions) -> None:
        sessions = self._catalog.sessions
        shared = sessions.shared
        for row in payload.sessions:
            node = shared(row.node)
            ttl_ms = shared(row.ttl_ms)
            grace_ms = shared(row.grace_ms)
            sessions.put(Session(row.id, node, row.attachment, ttl_ms, grace_ms, [], HELD_ROOM_MIN))

    def _take_windows(self, payload: _Windows) -> None:
        for client, fields in payload.windows:
            if not fields or len(fields) % FIELDS or len(fields) > FIELDS * WRITES_PER_CLIENT:
                raise _damaged(
                    f"the write window of client {client!r} has an invalid length of "
                    f"{len(fields)} fields"
                )
            self._catalog.origins.restore_window(client, fields)

    def _take_records(self, payload: _Records) -> None:
        service = self._services.get(payload.service)
        if service is None:
            service = self._services[payload.service] = ServiceEntry(payload.service)
            service.revision = payload.revision

        name = service.name
        find = self._catalog.sessions.find
        for record in payload.records:
            session_id = record.session
            instance_id = record.instance.id
            if session_id:
                session = find(session_id)
                if session is None:
                    raise _damaged(
                        f"an instance of {name!r} refers to the missing session {session_id!r}"
                    )
                session.held.extend((name, instance_id))
            if record.suspect:
                self._silent[name, instance_id] = None
            service.rows[instance_id] = pack(record)
            if record.instance.node:
                self._catalog.nodes.moved((name, instance_id), "", record.instance.node)

    def _take_table(self, payload: _TableFrame) -> None:
        checks = self._catalog.checks
        nodes = self._catalog.nodes
        match payload:
            case _Checked():
                for service, instance_id, declared, why, states, is_evicted in payload.rows:
                    if instance_id not in self._services.get(service, ()):
                        raise _damaged(
                            f"it has checks for the missing instance {instance_id!r} of {service!r}"
                        )
                    node = self._services[service][instance_id].instance.node
                    checked = CheckedInstance(declared, why, states, node, is_evicted)
                    checks.store((service, instance_id), checked)
            case _NodeChecks():
                for node, states in payload.rows:
                    checks.put_of_node(node, states)
            case _Nodes():
                for entry in payload.rows:
                    nodes.set_entry(entry.name, entry)
            case _Restored():
                for row in payload.rows:
                    self._catalog.restored_as, self._catalog.restored_ms = row
            case _:
                table_of, _ = _PLAIN_TABLES[type(payload)]
                table_of(self._catalog).update(payload.rows)

    def _take_keyspace(self, payload: _KeyspaceFrame) -> None:
        keys = self._catalog.keys
        lock_sessions = self._catalog.lock_sessions
        if isinstance(payload, _Keyspace):
            if self._keyspace is not None:
                raise _damaged("it contains a second keyspace")
            self._keyspace = payload
            events = self._catalog.events
            keys.revision = payload.revision
            keys.forgotten = payload.forgotten
            lock_sessions.revision = payload.lock_sessions_revision
            events.count = payload.events_fired
            events.latest.extend(payload.events)
        elif self._keyspace is None:
            raise _damaged("key data precedes the keyspace header")
        elif isinstance(payload, _KeyspaceRows):
            for lock_session in payload.lock_sessions:
                lock_sessions.put(lock_session)
            lock_sessions.restore_delays(payload.delays)
            keys.restore_tombstones(payload.tombstones)
            self._keyspace_rows += (
                len(payload.lock_sessions) + len(payload.delays) + len(payload.tombstones)
            )
        else:
            for pair in payload.pairs:
                if pair.holder and lock_sessions.find(pair.holder) is None:
                    raise _damaged(
                        f"key {pair.key!r} is held by the missing lock session {pair.holder!r}"
                    )
                keys.restore_pair(pair)

    def _check_keyspace(self, *, is_declared: bool) -> None:
        keyspace = self._keyspace
        if is_declared != (keyspace is not None):
            raise _damaged("its header and its keyspace contradict each other")
        counts = len(self._catalog.keys), self._keyspace_rows
        if keyspace is not None and counts != (keyspace.pairs, keyspace.rows):
            raise _damaged(
                f"the counts of keys and keyspace rows are {counts}, but the keyspace header "
                f"declares {(keyspace.pairs, keyspace.rows)}"
            )

    def _check_access(self) -> None:
        table = self._catalog.identities
        access = self._access
        if access is None or access.identities != len(table.by_name):
            raise _damaged("some of its identities are missing")
        if access.owned != len(self._catalog.owners.owned):
            raise _damaged("some of its owners are missing")

        self._catalog.trust = access.trust
        table.revision = access.revision
        table.is_enforced = access.is_enforced
        table.recount()


def _damaged(what: str) -> CorruptData:
    return CorruptData(
        f"The snapshot is corrupt: {what}. Load an older snapshot, or copy one from another node."
    )
