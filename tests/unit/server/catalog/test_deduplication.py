"""A repeated write takes effect only once, and the deduplication state is bounded."""

from bisect import insort

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.catalog.feed import check_invariants, instance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    Deregister,
    LogBatch,
    Origin,
    Outcome,
    PutIdentity,
    Refused,
    Register,
    RevokeIdentity,
    decode_batch,
    encode_batch,
    encode_part,
)
from waypost._base.protocol.native.wire import WRITES_PER_CLIENT
from waypost._server.catalog import deduplication
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.deduplication import EXPIRY_MS, Origins
from waypost._server.catalog.snapshot_format import digest, dump, load
from waypost._server.catalog.state import Catalog
from waypost.model._limits import MESSAGE_CHARS_MAX

CLIENTS = ("c-1", "c-2", "c-3")


def takeover(number: int) -> list[Command]:
    """Return a write that changes the catalog each time it is applied."""
    return [Deregister("orders", f"i-{number % 3}"), Register(instance(f"i-{number % 3}"))]


# Each write is a client and a sequence number, which is None for a write without an origin.
WRITES = st.tuples(st.sampled_from(CLIENTS), st.one_of(st.none(), st.integers(0, 60)))
ENTRIES = st.lists(st.lists(WRITES, max_size=6), max_size=40)


@pytest.mark.slow
@given(ENTRIES, st.data())
def test_duplicates_change_neither_state_nor_outcomes(
    entries: list[list[tuple[str, int | None]]], data: st.DataObject
) -> None:
    with_repeats, without = Catalog(), Catalog()
    first: dict[tuple[str, int], tuple[int, list[Outcome]]] = {}
    numbers: dict[str, list[int]] = {client: [] for client in CLIENTS}
    for index, entry in enumerate(entries, 1):
        parts = [takeover(index + place) for place in range(len(entry))]
        origins = [None if seq is None else Origin(client, seq) for client, seq in entry]
        once: list[int] = []
        for place, (client, seq) in enumerate(entry):
            if seq is None:
                once.append(place)
            elif (client, seq) not in first and (
                len(numbers[client]) < WRITES_PER_CLIENT or seq > numbers[client][0]
            ):
                once.append(place)
                first[client, seq] = (0, [])
                insort(numbers[client], seq)
                del numbers[client][:-WRITES_PER_CLIENT]
        retained_before = {client: list(seqs) for client, seqs in numbers.items()}

        applied = apply_entry(with_repeats, index, LogBatch(index, parts, origins))
        expected = apply_entry(
            without,
            index,
            LogBatch(index, [parts[place] for place in once], [origins[p] for p in once]),
        )

        assert applied.changed == expected.changed
        assert [applied.outcomes[place] for place in once] == expected.outcomes
        for place, outcomes in zip(once, expected.outcomes, strict=True):
            client, seq = entry[place]
            if seq is not None:
                first[client, seq] = (index, outcomes)
        for place, (client, seq) in enumerate(entry):
            if place in once:
                assert place not in applied.repeated
                continue
            assert seq is not None
            if seq in retained_before[client]:
                reported = (applied.repeated.get(place, index), applied.outcomes[place])
                assert reported == first[client, seq]
            elif place not in applied.repeated and first.get((client, seq), (0,))[0] != index:
                assert {refused(each) for each in applied.outcomes[place]} == {"too-old"}
                assert len(applied.outcomes[place]) == len(parts[place])
        assert digest(with_repeats) == digest(without)
        if data.draw(st.integers(0, 9)) == 0:
            with_repeats = load(dump(with_repeats))
    check_invariants(with_repeats)


def refused(outcome: Outcome) -> str:
    assert isinstance(outcome, Refused)
    return outcome.code


def test_duplicate_within_an_entry_is_applied_once() -> None:
    catalog = Catalog()
    part: list[Command] = [Register(instance())]
    origin = Origin("c-1", 4)

    applied = apply_entry(catalog, 1, LogBatch(1, [part, part], [origin, origin]))

    assert applied.outcomes == [[1], [1]]
    assert not applied.repeated, "the original has the same revision"
    assert len(applied.entry.unpacked(["orders"])) == 1


def test_duplicate_gets_the_original_refusal() -> None:
    catalog = Catalog()
    part: list[Command] = [Deregister("orders", "i-1")]
    refusal = apply_entry(catalog, 1, LogBatch(1, [part], [Origin("c-1", 1)])).outcomes
    apply_entry(catalog, 2, LogBatch(1, [[Register(instance())]]))

    again = apply_entry(catalog, 3, LogBatch(1, [part], [Origin("c-1", 1)]))

    assert again.outcomes == refusal
    assert again.repeated == {0: 1}
    assert catalog.services.instance_count == 1


def test_out_of_order_write_is_new() -> None:
    catalog = Catalog()
    for index, seq in enumerate((5, 9, 7), 1):
        applied = apply_entry(catalog, index, LogBatch(1, [takeover(index)], [Origin("c-1", seq)]))
        assert not applied.repeated
    ((_, window),) = catalog.origins.windows()
    assert list(window)[::3] == [5, 7, 9]


def test_batch_without_origins_omits_the_field() -> None:
    part = encode_part([Register(instance())])

    assert encode_batch(5, [part]) == b"\x92\x05\x91" + part
    assert decode_batch(b"\x92\x05\x91" + part).origins == ()


def test_origins_round_trip() -> None:
    parts = [encode_part([Register(instance())])] * 2

    batch = decode_batch(encode_batch(5, parts, [None, Origin("c-1", 2**32 - 1)]))

    assert batch.origins == [None, Origin("c-1", 2**32 - 1)]
    assert len(batch.parts) == 2


# Bounds


def write(
    origins: Origins, client: str, seq: int, index: int, count: int = 1
) -> tuple[int, list[Outcome]] | None:
    """Apply a write. Return the revision and outcomes of a duplicate, or None if it is new."""
    part: list[Command] = [Deregister("orders", "i-1")] * count
    batch = LogBatch(1, [part], [Origin(client, seq)])
    ((outcomes,), repeated) = origins.apply(index, batch, lambda part, _: [index] * len(part))
    return None if outcomes == [index] * count else (repeated.get(0, 0), outcomes)


def test_least_recent_clients_are_evicted_first() -> None:
    origins = Origins(clients_max=100)
    for number in range(100):
        assert write(origins, f"c-{number}", 1, 1) is None
    assert write(origins, "c-0", 2, 2) is None
    assert write(origins, "c-1", 1, 2) == (1, [1])

    assert write(origins, "c-new", 1, 3) is None

    assert [client for client, _ in origins.windows()][-2:] == ["c-0", "c-new"]
    assert len(origins) == 100
    assert write(origins, "c-1", 1, 4) is None, "an evicted client counts as new"


def test_multi_command_outcomes_are_bounded() -> None:
    origins = Origins(bulk_max=1_000)
    write(origins, "small", 1, 1)
    for number in range(1, 300):
        assert write(origins, "c-1", number, number, 10) is None
        assert write(origins, "c-2", number, number, 2) is None

    assert 900 < sum(count + 8 for _, (count, _) in origins.bulk()) <= 1_000
    assert write(origins, "small", 1, 900) == (1, [1])
    assert write(origins, "c-1", 299, 900, 10) == (299, [299] * 10)
    assert write(origins, "c-1", 280, 900, 10) is not None


def test_duplicate_without_saved_outcomes_is_too_old() -> None:
    origins = Origins(bulk_max=100)
    write(origins, "c-1", 1, 1, 50)
    write(origins, "c-2", 1, 2, 50)

    reported = write(origins, "c-1", 1, 3, 50)

    assert reported is not None
    assert [refused(outcome) for outcome in reported[1]] == ["too-old"] * 50


def test_evicted_client_may_reuse_sequence_numbers() -> None:
    origins = Origins(clients_max=1)
    for index in range(1, 6):
        assert write(origins, f"c-{index % 2}", 7, index, 3) is None

    assert [key for key, _ in origins.bulk()] == [("c-0", 7), ("c-1", 7)]
    assert origins._bulk._count == 2 * (3 + 8)


def test_snapshot_is_isolated_from_later_windows() -> None:
    catalog = Catalog()
    apply_entry(catalog, 1, LogBatch(1, [takeover(1)], [Origin("c-1", 1)]))
    expected = b"".join(dump(catalog))

    snapshot = dump(catalog, chunk_bytes=1)
    for index in range(2, 40):
        apply_entry(catalog, index, LogBatch(1, [takeover(index)], [Origin("c-1", index)]))

    assert b"".join(snapshot) == expected
    check_invariants(catalog)


def test_large_outcomes_get_their_own_frames() -> None:
    catalog = Catalog()
    part: list[Command] = [Deregister("orders", "i-1")] * 4_096
    for index in range(1, 6):
        apply_entry(catalog, index, LogBatch(1, [part], [Origin(f"c-{index}", 1)]))

    assert len(list(dump(catalog, chunk_bytes=1))) == 4 + 5  # Head, Access, Windows, Latest


def write_at(catalog: Catalog, now_ms: int, client: str, seq: int = 1) -> bool:
    """Apply a write of two commands, and return True if it was recognized as a duplicate."""
    batch = LogBatch(now_ms, [takeover(seq)], [Origin(client, seq)])
    return bool(apply_entry(catalog, catalog.revision + 1, batch).repeated)


def test_idle_clients_expire_even_across_a_snapshot() -> None:
    catalog = Catalog()
    write_at(catalog, EXPIRY_MS - 1, "gone")
    write_at(catalog, EXPIRY_MS - 1, "active")
    write_at(catalog, EXPIRY_MS, "active", 2)
    catalog = load(dump(catalog))
    assert write_at(catalog, 2 * EXPIRY_MS - 1, "gone")

    assert write_at(catalog, 2 * EXPIRY_MS, "active", 2)

    assert [client for client, _ in catalog.origins.windows()] == ["active"]
    assert [write for write, _ in catalog.origins.bulk()] == [("active", 2)]


def test_retry_after_a_long_outage_of_the_cluster_is_deduplicated() -> None:
    catalog = Catalog()
    write_at(catalog, EXPIRY_MS, "c-1")

    assert write_at(catalog, 100 * EXPIRY_MS, "c-1")


def send(catalog: Catalog, client: str, seq: int, *commands: Command) -> list[Outcome]:
    batch = LogBatch(1, [list(commands)], [Origin(client, seq)])
    return apply_entry(catalog, catalog.revision + 1, batch).outcomes[0]


def test_refusals_do_not_evict_those_of_another_identity(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(deduplication, "BULK_BYTES_MAX", 50_000)
    catalog = Catalog()
    first = send(catalog, "ann/c", 1, Deregister("orders", "i-1"))
    for number in range(500):
        (outcome,) = send(catalog, f"pay/{number // 16}", number, Deregister("x" * 4_000, "i-1"))
        assert isinstance(outcome, Refused)
        assert len(outcome.message) <= MESSAGE_CHARS_MAX

    assert len(b"".join(dump(catalog))) < 60_000
    assert send(catalog, "ann/c", 1, Deregister("orders", "i-1")) == first


def test_many_clients_do_not_evict_those_of_another_identity() -> None:
    origins = Origins(clients_max=100)
    write(origins, "ann/c", 1, 1)
    for number in range(500):
        write(origins, f"pay/{number}", 1, 2)

    assert len(origins) == 100
    assert write(origins, "ann/c", 1, 3) == (1, [1])


@pytest.mark.slow
def test_many_subjects_do_not_evict_the_clients_of_another_tenant() -> None:
    origins = Origins(clients_max=100)
    write(origins, "ann/c", 1, 1)
    for number in range(500):
        write(origins, f"s{number}@guest/c", 1, 2)

    assert write(origins, "ann/c", 1, 3) == (1, [1])


def test_saved_outcomes_are_removed_with_their_identity() -> None:
    catalog = Catalog()
    send(catalog, "ann/c", 1, PutIdentity("pay", Grants(), b"hash"))
    pay = ActFor("pay", catalog.identities.by_name["pay"].generation)
    send(catalog, "pay/c", 1, pay, Deregister("orders", "i-1"))

    send(catalog, "ann/c", 2, RevokeIdentity("pay"))

    assert not list(catalog.origins.bulk())
    for period in (1, 2):
        write_at(catalog, period * EXPIRY_MS, "ann/c", 2 + period)
    assert [client for client, _ in catalog.origins.windows()] == ["ann/c"]


def test_retry_has_no_effect_on_a_recreated_identity() -> None:
    catalog = Catalog()
    allow = PutIdentity("pay", Grants(register=("orders",)), b"hash")

    def register() -> None:
        pay = ActFor("pay", catalog.identities.by_name["pay"].generation)
        send(catalog, "pay/c", 1, pay, Register(instance("i-1")))

    send(catalog, "ann/c", 1, allow)
    register()
    assert catalog.service("orders")
    send(catalog, "ann/c", 2, RevokeIdentity("pay"))
    send(catalog, "ann/c", 3, allow)

    register()

    assert not catalog.service("orders")
