"""Turn a catalog into the frames of a snapshot.

The frames appear in this order:

1. One ``Head``, which contains the counts that the loader uses to verify completeness.
2. The identities, trust rules and resource owners.
3. The key-value store and its lock sessions, if it was ever used.
4. The sessions, and the recent writes of each client.
5. The instance records. A large service spans consecutive frames.
6. The checks, the nodes, the ``PLAIN_TABLES`` and the last restore.
7. The history of the routing rules, and then that of the instances.

Sessions, clients, services, instances and checks are written in catalog order. That order is part
of the state, so a loaded catalog produces the same future snapshots as the original.

Most rows are encoded before their frame is built, so that the size of a frame can be limited. The
frame's list of rows is then replaced by a ``msgspec.Raw`` that has the same encoding.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import accumulate, chain, islice
from typing import Any, Final

import msgspec

from waypost._base.protocol.health_checks import NodeEntry, NodeName
from waypost._server.catalog.deduplication import PackedOutcomes, Window
from waypost._server.catalog.history import History
from waypost._server.catalog.snapshots import frames
from waypost._server.catalog.snapshots.frames import (
    LARGE_ROWS_PER_FRAME,
    MAGIC,
    PLAIN_TABLES,
    ROWS_PER_FRAME,
    Frame,
)
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.checks import CheckedInstance, States
from waypost._server.catalog.tables.copy_on_write import Capture
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.tables.routing import RuleHistory
from waypost._server.catalog.tables.services import ServiceEntry
from waypost._server.catalog.tables.sessions import Session
from waypost.model import InstanceKey, ServiceName

# A new frame starts once the rows reach this size. Small frames are quick to encode.
_BYTES_PER_FRAME: Final = 64 * 1024

# The MessagePack header of an array, indexed by its length. 0xc0 is the encoding of None.
_ARRAY_HEADERS: Final = tuple(
    msgspec.msgpack.encode([None] * count).removesuffix(b"\xc0" * count)
    for count in range(ROWS_PER_FRAME + 1)
)

_encoder = msgspec.msgpack.Encoder()


def capture_frames(
    catalog: Catalog,
    services: Capture[ServiceName, ServiceEntry],
    sessions: Capture[int, list[Session]],
    *,
    format_version: int,
    with_history: bool,
) -> Iterable[Frame]:
    """Return a lazy iterable of the frames that make up a snapshot of the current state.

    The caller has already captured the services and sessions. All other tables are copied here, so
    that later changes do not affect the frames. A helper that receives the catalog or a history
    copies it when called, and must therefore not become a generator. The helpers that are
    generators receive only copies.
    """
    checks = catalog.checks
    nodes = catalog.nodes
    keys = catalog.keys
    origins = catalog.origins
    lock_sessions = catalog.lock_sessions
    events = catalog.events
    has_keyspace = bool(keys.revision or lock_sessions.revision or events.count)

    checked = checks.instances.copy()
    node_checks = checks.nodes.copy()
    entries = nodes.entries.copy()
    restores = [(catalog.restored_as, catalog.restored_ms)] if catalog.restored_as else []
    # The loader compares this total with the rows that it has read from these tables.
    table_rows = len(checked) + len(node_checks) + len(entries) + len(restores)

    plain_tables: list[Iterable[Frame]] = []
    for frame_type, table in PLAIN_TABLES.items():
        rows = table.table_of(catalog).copy()
        table_rows += len(rows)
        plain_tables.append(map(frame_type, _encode_batches(rows.items(), table.rows_per_frame)))

    head = frames.Head(
        magic=MAGIC,
        format=format_version,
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
        expiry_revision=origins.previous_expiry_revision,
    )

    return chain(
        [head],
        _access_frames(catalog),
        _keyspace_frames(catalog) if has_keyspace else (),
        _session_frames(sessions),
        _recent_write_frames(origins.windows(), origins.bulk()),
        _service_frames(services),
        _check_frames(checked, node_checks, entries),
        *plain_tables,
        map(frames.Restored, _encode_batches(restores)),
        _rule_history_frames(catalog.rule_history) if with_history else (),
        _history_frames(catalog.history) if with_history else (),
    )


def _rule_history_frames(history: RuleHistory) -> Iterable[Frame]:
    floor = history.floor
    floor_ms = history.floor_ms
    return (
        frames.Rerouted(floor, floor_ms, changes)
        for changes in _encode_batches(list(history.changes))
    )


def _history_frames(history: History) -> Iterable[Frame]:
    latest = frames.LatestChanges(history.floor, history.floor_ms, history.latest.copy())
    return [*map(frames.HistoryBlock, history.blocks), latest]


def _access_frames(catalog: Catalog) -> Iterable[Frame]:
    table = catalog.identities
    identities = list(table.by_name.values())
    owned = catalog.owners.owned.copy()
    head = frames.Access(
        revision=table.revision,
        is_enforced=table.is_enforced,
        identities=len(identities),
        trust=catalog.trust,
        owned=len(owned),
    )
    return chain(
        [head],
        map(frames.Identities, _encode_batches(identities)),
        map(frames.Logouts, _encode_batches(table.logouts.copy().items())),
        map(frames.Trusted, _encode_batches(list(table.rules.values()))),
        map(frames.Owned, _encode_batches(owned.items())),
    )


def _keyspace_frames(catalog: Catalog) -> Iterable[Frame]:
    keys = catalog.keys
    events = catalog.events
    lock_sessions = catalog.lock_sessions.all()
    delays = catalog.lock_sessions.delays(catalog.now_ms)
    tombstones = keys.tombstones()
    head = frames.Keyspace(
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
            frames.KeyspaceRows(lock_sessions=rows, delays=[], tombstones=[])
            for rows in _encode_batches(lock_sessions)
        ),
        (
            frames.KeyspaceRows(lock_sessions=[], delays=rows, tombstones=[])
            for rows in _encode_batches(delays)
        ),
        (
            frames.KeyspaceRows(lock_sessions=[], delays=[], tombstones=rows)
            for rows in _encode_batches(tombstones)
        ),
        map(frames.Pairs, _split_by_size(chain.from_iterable(keys.chunks()), _pair_sizes)),
    )


def _session_frames(shards: Iterable[list[Session]]) -> Iterator[Frame]:
    for shard in shards:
        # A tuple has the same encoding as a ``frames.SessionRow``, and is faster to build.
        rows = (
            (session.id, session.node, session.attachment, session.ttl_ms, session.grace_ms)
            for session in shard
        )
        yield from map(frames.Sessions, _encode_batches(rows))


def _recent_write_frames(
    windows: Iterable[tuple[str, Window]], bulk: Iterable[tuple[tuple[str, int], PackedOutcomes]]
) -> Iterator[Frame]:
    """Yield each client's recent writes, and then the ``bulk`` outcomes that are not one number."""
    yield from map(
        frames.Windows, _encode_batches((client, list(window)) for client, window in windows)
    )
    writes = ((client, seq, msgspec.Raw(packed)) for (client, seq), (_, packed) in bulk)
    yield from map(frames.Bulk, _encode_batches(writes))


def _service_frames(services: Iterable[ServiceEntry]) -> Iterator[Frame]:
    for service in services:
        rows = service.rows.values()
        # Most services fit in one frame, and splitting would cost more than encoding them.
        fits = 0 < len(rows) <= ROWS_PER_FRAME and sum(map(len, rows)) <= _BYTES_PER_FRAME
        batches = (rows,) if fits else _split_by_size(rows, _record_sizes)
        for batch in batches:
            yield frames.Records(service.name, service.revision, _join_as_array(batch))


def _check_frames(
    instances: dict[InstanceKey, CheckedInstance],
    node_checks: dict[NodeName, States],
    nodes: dict[NodeName, NodeEntry],
) -> Iterator[Frame]:
    checked = (
        (*key, entry.declared, entry.why, entry.checks, entry.is_evicted)
        for key, entry in instances.items()
    )
    yield from map(frames.Checked, _encode_batches(checked, LARGE_ROWS_PER_FRAME))
    yield from map(frames.NodeChecks, _encode_batches(node_checks.items(), LARGE_ROWS_PER_FRAME))
    yield from map(frames.Nodes, _encode_batches(nodes.values(), LARGE_ROWS_PER_FRAME))


def _encode_batches(rows: Iterable[object], count: int = ROWS_PER_FRAME) -> Iterator[Any]:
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
        yield _join_as_array(batch)


def _join_as_array(rows: Collection[bytes]) -> Any:
    """Join encoded rows into a MessagePack array, which is faster than wrapping each in ``Raw``."""
    return msgspec.Raw(_ARRAY_HEADERS[len(rows)] + b"".join(rows))


def _split_by_size[Row](
    rows: Iterable[Row], sizes_of: Callable[[list[Row]], Iterable[int]]
) -> Iterator[list[Row]]:
    """Group rows into lists that each fill one frame. ``sizes_of`` measures the rows of a list."""
    remaining = iter(rows)
    while batch := list(islice(remaining, ROWS_PER_FRAME)):
        while sum(sizes_of(batch)) > _BYTES_PER_FRAME:
            # End the frame with the row that reaches the limit.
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
