"""Writing and loading snapshots of the catalog, and detecting damage."""

from collections.abc import Callable, Iterator
from zlib import crc32

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from tests.unit.server.catalog.workload import batches
from waypost._base.protocol.health_checks import Check, CheckState, NodeEntry
from waypost._base.protocol.native.commands import (
    Attach,
    Expire,
    LogBatch,
    Origin,
    PutCheck,
    PutNode,
    Refused,
    Register,
    SetHealth,
    Suspect,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import CHUNK_BYTES, FORMAT, digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.keys import Pair
from waypost._server.catalog.tables.trust import Trust
from waypost.errors import CorruptData
from waypost.model import Record

pytestmark = pytest.mark.slow


def busy_catalog(count: int, seed: int = 7) -> Catalog:
    catalog = Catalog()
    for index, batch in enumerate(batches(seed, count), 1):
        apply_entry(catalog, index, batch)
    return catalog


def state(catalog: Catalog) -> object:
    """Return the catalog's contents, read from its tables instead of a snapshot."""
    return (
        catalog.revision,
        catalog.now_ms,
        catalog.serial,
        catalog.services.instance_count,
        set(catalog.services.suspects),
        [
            (name, each.revision, list(each.items()))
            for name, each in catalog.services.by_name.items()
        ],
        [(s.id, s.node, s.attachment, s.ttl_ms, s.grace_ms) for s in catalog.sessions],
        [catalog.held(session) for session in catalog.sessions],
        list(catalog.origins.windows()),
        list(catalog.origins.bulk()),
        keyspace_state(catalog),
        list(catalog.checks.instances.items()),
        list(catalog.checks.nodes.items()),
        list(catalog.checks.revisions.items()),
        list(catalog.nodes.entries.items()),
        (catalog.checks.count, catalog.checks.revision, catalog.nodes.revision),
    )


def keyspace_state(catalog: Catalog) -> object:
    keys, lock_sessions = catalog.keys, catalog.lock_sessions
    return (
        keys.revision,
        keys.forgotten,
        keys.size,
        list(keys.under("")),
        keys.tombstones(),
        [(each, keys.held_by(each.id)) for each in lock_sessions.all()],
        lock_sessions.revision,
        lock_sessions.delays(catalog.now_ms),
        list(catalog.events.latest),
        catalog.events.count,
    )


@pytest.mark.parametrize("count", [0, 1, 30, 300])
def test_snapshot_round_trips(count: int) -> None:
    catalog = busy_catalog(count)

    loaded = load(dump(catalog))

    assert state(loaded) == state(catalog)
    assert digest(loaded) == digest(catalog)
    check_invariants(loaded)


def test_workload_fills_the_snapshots_tables() -> None:
    catalog = busy_catalog(300)

    assert catalog.services.suspects
    assert len(catalog.sessions) > 0
    assert len(catalog.origins) > 3
    assert len(catalog.origins._bulk.writes) > 3
    assert any(len(window) == 16 * 3 for _, window in catalog.origins.windows())
    assert len(catalog.keys) > 3
    assert catalog.keys.tombstones()
    assert any(pair.holder for pair in catalog.keys.under(""))
    assert any(pair.lock_index for pair in catalog.keys.under(""))
    assert catalog.lock_sessions.delays(catalog.now_ms)
    assert any(each.ttl_ms for each in catalog.lock_sessions.all())
    assert any(each.key for each in catalog.lock_sessions.all())
    assert catalog.events.latest
    assert len(catalog.checks.instances) > 5
    assert len(catalog.checks.nodes) > 0
    assert len(catalog.nodes.entries) > 0
    assert any(record.suspect and record.session for record in all_records(catalog))
    assert any(not record.session and not record.suspect for record in all_records(catalog))


def all_records(catalog: Catalog) -> Iterator[Record]:
    for name in catalog.service_names():
        yield from (catalog.service(name) or {}).values()


def test_loaded_catalog_continues_like_the_original() -> None:
    live = Catalog()
    loaded = Catalog()
    for index, batch in enumerate(batches(seed=8, count=300), 1):
        assert apply_entry(live, index, batch) == apply_entry(loaded, index, batch)
        if index % 7 == 0:
            loaded = load(dump(loaded))

    assert list(dump(loaded)) == list(dump(live))
    assert state(loaded) == state(live)


def test_load_applies_the_history_limit() -> None:
    loaded = load(dump(Catalog()), changes_max=2)
    feed = Feed(loaded)

    for number in range(5):
        feed.one(Register(instance(f"i-{number}")))

    assert len(loaded.history) == 2


@given(
    seed=st.integers(0, 3),
    before=st.integers(0, 60),
    between=st.lists(st.integers(0, 6), max_size=12),
    second=st.booleans(),
)
def test_snapshot_is_isolated_from_concurrent_entries(
    seed: int, before: int, between: list[int], second: bool
) -> None:
    entries = iter(batches(seed, before + sum(between)))
    catalog = Catalog()
    for _ in range(before):
        apply_entry(catalog, catalog.revision + 1, next(entries))
    expected = b"".join(dump(catalog))

    snapshot = dump(catalog, chunk_bytes=1)
    later: Iterator[bytes] = iter(())
    later_expected = b""
    written: list[bytes] = []
    for number, count in enumerate(between):
        for _ in range(count):
            apply_entry(catalog, catalog.revision + 1, next(entries))
        written.append(next(snapshot, b""))
        if second and number == 2:
            later_expected = b"".join(dump(catalog))
            later = dump(catalog, chunk_bytes=1)

    assert b"".join([*written, *snapshot]) == expected
    assert b"".join(later) == later_expected
    check_invariants(catalog)


def test_snapshot_is_captured_before_the_first_read() -> None:
    feed = Feed()
    feed.one(Register(instance("i-1")))

    snapshot = dump(feed.catalog)
    feed.one(Register(instance("i-2")))

    loaded = load(snapshot)
    assert loaded.revision == 1
    assert list(loaded.service("orders") or ()) == ["i-1"]


def test_recreated_service_keeps_its_captured_state() -> None:
    feed = Feed()
    attachment = feed.attach()
    feed.one(Register(instance("i-1"), "s-1"))

    snapshot = dump(feed.catalog)
    feed.one(Expire("s-1", attachment))
    feed.attach("s-2")
    feed.one(Register(instance("i-9"), "s-2"))

    loaded = load(snapshot)
    assert list(loaded.service("orders") or ()) == ["i-1"]
    assert [session.id for session in loaded.sessions] == ["s-1"]


@pytest.mark.parametrize("steps", [0, 1, 2])
@pytest.mark.parametrize("drop", [True, False])
def test_abandoned_snapshot_releases_its_capture(steps: int, drop: bool) -> None:
    catalog = busy_catalog(20)

    snapshot = dump(catalog, chunk_bytes=1)
    for _ in range(steps):
        next(snapshot)
    assert len(catalog.services.captures) == 1
    if drop:
        del snapshot
    else:
        snapshot.close()  # type: ignore[attr-defined]

    assert not catalog.services.captures


def large_feed(services: int, each: int) -> Feed:
    feed = Feed()
    for service in range(services):
        commands = [
            Register(
                instance(
                    f"i-{number:06d}",
                    f"service-{service}",
                    zone="zone-a",
                    tags=("x", "y"),
                    meta={"team": "payments", "rack": "r-17"},
                )
            )
            for number in range(each)
        ]
        feed.apply(*commands)
    return feed


@pytest.mark.parametrize(("services", "each"), [(1, 10_000), (2_000, 5)])
def test_chunk_size_is_bounded(services: int, each: int) -> None:
    feed = large_feed(services, each)

    chunks = list(dump(feed.catalog))

    assert len(chunks) > 5
    assert all(CHUNK_BYTES <= len(chunk) < 2 * CHUNK_BYTES for chunk in chunks[:-1])
    assert load(chunks).services.instance_count == services * each


def test_only_modified_services_are_copied() -> None:
    feed = large_feed(50, 20)
    snapshot = dump(feed.catalog, chunk_bytes=1)
    (capture,) = feed.catalog.services.captures

    next(snapshot)
    assert not capture._copies
    feed.one(SetHealth("service-49", "i-000000", "critical"))
    feed.one(SetHealth("service-49", "i-000001", "critical"))

    assert list(capture._copies) == ["service-49"]
    assert list(snapshot)
    assert not capture._copies


def test_large_service_spans_several_frames() -> None:
    feed = large_feed(1, 600)

    frames = [msgspec.msgpack.decode(chunk[8:]) for chunk in dump(feed.catalog, chunk_bytes=1)]

    assert [len(frame[3]) for frame in frames if frame[0] == 2] == [256, 256, 88]
    assert state(load(dump(feed.catalog))) == state(feed.catalog)


def test_chunk_boundaries_do_not_matter() -> None:
    catalog = busy_catalog(60)
    whole = b"".join(dump(catalog))

    for size in (1, 3, 7, 100, len(whole)):
        chunks = [whole[start : start + size] for start in range(0, len(whole), size)]
        assert digest(load(chunks)) == digest(catalog)
    assert digest(load([whole[:10], b"", whole[10:]])) == digest(catalog)


# Damage


def test_flipped_bit_is_detected() -> None:
    whole = b"".join(dump(busy_catalog(4)))

    for position in range(len(whole)):
        damaged = bytearray(whole)
        damaged[position] ^= 1 << position % 8
        with pytest.raises(CorruptData):
            load([bytes(damaged)])


def test_truncation_is_detected() -> None:
    whole = b"".join(dump(busy_catalog(4)))

    for length in range(len(whole)):
        with pytest.raises(CorruptData):
            load([whole[:length]])


def test_missing_repeated_or_moved_frames_are_detected() -> None:
    frames = list(dump(busy_catalog(40), chunk_bytes=1))
    assert len(frames) > 5
    last = len(frames) - 1

    for wrong in (
        frames[1:],
        frames[:3] + frames[4:],
        [*frames, frames[last]],
        [frames[0], *frames],
        [*frames[:2], frames[3], frames[2], *frames[4:]],
    ):
        with pytest.raises(CorruptData):
            load(wrong)


def framed(*payloads: object) -> list[bytes]:
    """Frame arbitrary payloads with valid checksums."""
    frames: list[bytes] = []
    checksum = 0
    for payload in payloads:
        data = msgspec.msgpack.encode(payload)
        checksum = crc32(data, checksum)
        frames.append(len(data).to_bytes(4, "big") + checksum.to_bytes(4, "big") + data)
    return frames


RECORD = Record(instance(incarnation=1), "passing", 1, "", False, "", 1)
HEAD = [0, "waypost catalog", 11, 1, 9, 1_000, 0, 9, 1, 1, 0, 0, False, 0, 0, 0, 0]
KEYED = [*HEAD[:12], True, 0, 0, 0, 0]
CHECKED = [*HEAD[:13], 1, 9, 0, 0]
ACCESS = [19, 0, False, 0, Trust(), 0]
RECORDS = [2, "orders", 1, [RECORD]]
ROW = [5, [["orders", "i-1", "passing", "", [], False]]]
LOST = [5, [["orders", "i-2", "passing", "", [], False]]]
KEYSPACE = [16, 8, 0, 3, 1, 1, 0, []]
HOLDER = ["h-1", "mine", "n", 0, "release", 15_000, ["serfHealth"], [], 3]
EVENT = ["e-1", "deploy", b"now", "", "", "", 1, 2]
STATE = CheckState("orders", "i-1", "", Check("http", kind="manual"), "passing", "", 1, 8)
NODE_STATE = CheckState("", "", "m-1", Check("disk", kind="manual"), "warning", "95 %", 1, 8)
HELD = Record(instance(incarnation=1), "passing", 1, "", False, "s-1", 1)


def test_format_matches_its_description() -> None:
    head = [0, "waypost catalog", 11, 1, 9, 1_000, 2_000, 9, 1, 1, 1, 1, True, 4, 8, 7, 2]
    keyspace = [16, 8, 0, 3, 1, 1, 3, [EVENT]]
    rows = [[18, [HOLDER], [], []], [18, [], [["k", 9_000]], []], [18, [], [], [["gone/", 5]]]]
    pairs = [17, [["k", b"v", 7, 1, "h-1", 4, 6]]]
    sessions = [1, [["s-1", "n-1", 3, 10_000, 2_000]]]
    windows = [3, [["c-1", [7, 4, None, 8, 5, None, 9, 6, 4]]]]
    bulk = [4, [["c-0", 3, []], ["c-1", 7, [["invalid", "port: 0"]]], ["c-1", 8, [3, 4]]]]
    records = [2, "orders", 4, [HELD]]
    checked = [5, [["orders", "i-1", "passing", "", [STATE], False]]]
    node_checks = [6, [["m-1", [NODE_STATE]]]]
    nodes = [7, [["m-1", "10.0.0.7", "", {}, {}, 7]]]
    revisions = [8, [["orders", 8]]]
    written = [head, ACCESS, keyspace, *rows, pairs, sessions, windows, bulk, records]
    written += [checked, node_checks, nodes, revisions, [23, 9, 1_000, []]]

    loaded = load(framed(*written))

    assert loaded.checks.own(("orders", "i-1")) == (STATE,)
    assert loaded.checks.of_node("m-1") == (NODE_STATE,)
    assert loaded.nodes.entries == {"m-1": NodeEntry("m-1", "10.0.0.7", revision=7)}
    assert (loaded.checks.revision, loaded.nodes.revision) == (8, 7)
    assert loaded.checks.revisions == {"orders": 8}
    assert (loaded.revision, loaded.now_ms, loaded.serial) == (9, 1_000, 9)
    assert (loaded.version, loaded.wall_ms, loaded.origins.previous_expiry_revision) == (
        1,
        2_000,
        2,
    )
    assert loaded.service("orders") == {"i-1": HELD}
    assert loaded.service_revision("orders") == 4
    assert list(loaded.keys.under("")) == [Pair("k", b"v", 7, 1, "h-1", 4, 6)]
    assert loaded.keys.revision == 8
    assert loaded.keys.tombstones() == [("gone/", 5)]
    assert loaded.lock_sessions.is_held_back("k", 8_999)
    again = apply_entry(
        loaded, 10, LogBatch(0, [[]] * 3, [Origin("c-1", seq) for seq in (9, 8, 7)])
    )
    assert again.repeated == {0: 6, 1: 5, 2: 4}
    assert again.outcomes == [[4], [3, 4], [Refused("invalid", "port: 0")]]
    loaded = load(framed(*written))
    assert list(dump(loaded)) == [b"".join(framed(*written))]


@pytest.mark.parametrize(
    ("payloads", "message"),
    [
        ([], "empty"),
        ([[1, []]], "header is missing"),
        ([RECORDS, HEAD], "header is missing"),
        ([HEAD, HEAD], "second"),
        ([[0, "x", *HEAD[2:]]], "starts with 'x'"),
        ([HEAD, RECORDS], "identities are missing"),
        ([HEAD, [*ACCESS[:-1], 1], RECORDS], "owners are missing"),
        ([HEAD, ACCESS, RECORDS], "end of its history"),
        ([HEAD, [2, "orders", 1, []]], "its header declares"),
        ([HEAD, [2, "orders", 1, [HELD]]], "session 's-1'"),
        ([HEAD, [2, "orders", 1, [[1, 2]]]], "cannot be decoded"),
        ([HEAD, [7]], "cannot be decoded"),
        (
            [CHECKED, RECORDS],
            "0 table rows, but its header declares 1",
        ),
        (
            [HEAD, RECORDS, ROW],
            "1 table rows, but its header declares 0",
        ),
        ([CHECKED, RECORDS, LOST], "missing"),
        ([HEAD, [3, [["c-1", []]]]], "0 fields"),
        ([HEAD, [3, [["c-1", [1, 1]]]]], "2 fields"),
        ([HEAD, [3, [["c-1", [1, 1, 1]]]]], "its header declares"),
        ([HEAD, "nonsense"], "cannot be decoded"),
        ([KEYED, RECORDS], "contradict"),
        ([HEAD, KEYSPACE, RECORDS], "contradict"),
        (
            [KEYED, KEYSPACE, RECORDS],
            "counts of keys and keyspace rows are",
        ),
        ([KEYED, KEYSPACE, KEYSPACE], "second keyspace"),
        ([KEYED, [17, []]], "precedes the keyspace header"),
        ([KEYED, [18, [], [], []]], "precedes the keyspace header"),
        ([KEYED, KEYSPACE, [17, [["k", b"v", 7, 1, "h-1", 4, 6]]]], "missing lock session 'h-1'"),
    ],
)
def test_invalid_snapshot_with_a_valid_checksum_is_rejected(
    payloads: list[object], message: str
) -> None:
    with pytest.raises(CorruptData, match=message):
        load(framed(*payloads))


@pytest.mark.parametrize(
    ("number", "message"),
    [(4, "unreleased build"), (FORMAT - 1, "unreleased build"), (FORMAT + 1, "Upgrade Waypost")],
)
def test_other_format_is_rejected(number: int, message: str) -> None:
    with pytest.raises(CorruptData, match=message):
        load(framed([0, "waypost catalog", number, "the rest may differ"]))


def test_frame_larger_than_a_chunk_is_split() -> None:
    catalog = Catalog()
    catalog.origins.restore_bulk("c-1", 1, [bytes(5 << 20)])

    chunks = list(dump(catalog))

    assert max(map(len, chunks)) == 4 << 20
    assert digest(load(chunks)) == digest(catalog)


def test_oversized_frame_is_rejected_from_its_header() -> None:
    def endless() -> Iterator[bytes]:
        yield b"\xff\xff\xff\xff\x00\x00\x00\x00"
        raise AssertionError("The loader must not read the body.")

    with pytest.raises(CorruptData, match="declares 4294967295 bytes"):
        load(endless())


# Digests


@pytest.mark.parametrize(
    "change",
    [
        lambda feed: feed.one(SetHealth("orders", "i-1", "passing", "x")),
        lambda feed: feed.one(Attach("s-2", "n-1", 1, 1)),
        lambda feed: feed.one(Suspect("s-1", 1)),
        lambda feed: feed.one(PutCheck("orders", "i-1", "", Check("c", kind="manual"))),
        lambda feed: feed.one(PutCheck("", "", "m-1", Check("c", kind="manual"))),
        lambda feed: feed.one(PutNode(NodeEntry("m-1"))),
        lambda feed: feed.apply(),
        lambda feed: apply_entry(feed.catalog, feed.catalog.revision + 1, LogBatch(10**6, [])),
        lambda feed: apply_entry(
            feed.catalog, feed.catalog.revision + 1, LogBatch(0, [[]], [Origin("c-1", 1)])
        ),
    ],
)
def test_digest_changes_with_the_state(change: Callable[[Feed], object]) -> None:
    feed = Feed()
    feed.attach()
    feed.one(Register(instance(), "s-1"))
    before = digest(feed.catalog)

    change(feed)

    assert digest(feed.catalog) != before
    assert len(before) == 16
