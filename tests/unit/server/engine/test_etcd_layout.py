"""The keys and values that store a log in etcd."""

import re

import pytest

from waypost._server.engine.etcd.layout import (
    Current,
    Keys,
    LogEntry,
    decoded,
    encode_entry,
    entries_in,
    new_ulid,
)
from waypost._server.etcd_client.rpc import Event, KeyValue
from waypost.errors import CorruptData

KEYS = Keys("/waypost/epoch")


def put(key: bytes, value: bytes, revision: int, version: int = 1) -> Event:
    return Event(False, KeyValue(key, 1, revision, version, value))


def append(ulid: bytes, value: bytes, revision: int, version: int) -> list[Event]:
    """Return the watch events of the transaction that appends one entry."""
    return [put(KEYS.head, ulid, revision, version), put(KEYS.entry(ulid), value, revision)]


def test_log_range_excludes_all_other_large_or_leased_keys() -> None:
    inside = [KEYS.head, KEYS.init, KEYS.entry(new_ulid())]
    outside = [KEYS.chunk, KEYS.snap, KEYS.snaphead, KEYS.living("a"), KEYS.owner("a")]

    assert [key for key in inside + outside if KEYS.head <= key < KEYS.log_end] == inside


def test_ulids_are_unique_and_use_crockford_digits() -> None:
    ulids = {new_ulid() for _ in range(100)}

    assert len(ulids) == 100
    assert all(re.fullmatch(rb"[0-7][0-9A-HJKMNP-TV-Z]{25}", ulid) for ulid in ulids)


def test_entries_follow_the_head_and_not_their_keys() -> None:
    events = [
        put(KEYS.head, b"", revision=4),  # Creating the log writes the head without an entry.
        *append(b"B", encode_entry(1, b"first"), revision=5, version=2),
        Event(True, KeyValue(KEYS.entry(b"compacted"), mod_revision=6)),
        *append(b"A", encode_entry(2, b""), revision=9, version=3),
    ]

    assert list(entries_in(KEYS, events)) == [
        LogEntry(version=2, mod_revision=5, ulid=b"B", kind=1, payload=b"first"),
        LogEntry(version=3, mod_revision=9, ulid=b"A", kind=2, payload=b""),
    ]


@pytest.mark.parametrize(
    ("events", "message"),
    [
        ([put(KEYS.head, b"A", 5, 2)], "without a log entry"),
        ([put(KEYS.head, b"A", 5, 2), put(KEYS.entry(b"B"), b"x", 5)], "without a log entry"),
        (append(b"A", b"", 5, 2), "is empty"),
    ],
    ids=["no entry", "other entry", "empty entry"],
)
def test_write_by_another_program_is_corruption(events: list[Event], message: str) -> None:
    with pytest.raises(CorruptData, match=message):
        list(entries_in(KEYS, events))


def test_malformed_value_names_its_key() -> None:
    with pytest.raises(CorruptData, match="etcd key /waypost/current"):
        decoded(b'{"format": "two"}', Current, b"/waypost/current")
