"""Log entry frames round-trip, and corrupt frames are rejected."""

import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._consensus.core.entry import (
    HEADER_BYTES,
    KIND_BATCH,
    LOCAL_KINDS,
    NO_BALLOT,
    PAYLOAD_BYTES_MAX,
    Ballot,
    Entry,
    encode,
    header_at,
    pack,
    parse,
    payload_is_whole,
)
from waypost.errors import CorruptData, Invalid

U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
BALLOTS = st.builds(Ballot, U64, U64, U32)
ENTRIES = st.builds(
    encode, U64, BALLOTS, st.integers(0, LOCAL_KINDS - 1), st.binary(max_size=300), U32
)
BALLOT = Ballot(1, 2, 3)


def tuple_of(ballot: Ballot) -> tuple[int, int, int]:
    return (ballot.epoch, ballot.round, ballot.node)


@pytest.mark.slow
@given(U64, BALLOTS, st.integers(0, LOCAL_KINDS - 1), st.binary(max_size=300), U32)
def test_entry_round_trips(
    index: int, ballot: Ballot, kind: int, payload: bytes, prev: int
) -> None:
    entry = encode(index, ballot, kind, payload, prev)

    assert parse(entry.frame) == entry == Entry(index, ballot, kind, entry.frame)
    assert bytes(entry.payload) == payload
    assert len(entry.frame) % 8 == 0
    header = header_at(entry.frame)
    assert header is not None
    assert (header.prev, header.length, header.crc) == (prev, len(payload), entry.chain)


def test_frame_has_the_documented_layout() -> None:
    payload = b"hello"

    frame = encode(7, Ballot(5, 6, 4), 1, payload, 0xDEADBEEF).frame

    fields = (5, 1, 0, 0, 7, 5, 6, 4, 0xDEADBEEF)
    tail = struct.pack("<IIBBHQQQII", zlib.crc32(payload + bytes(3)), *fields)
    assert frame == struct.pack("<I", zlib.crc32(tail)) + tail + payload + bytes(3)


@pytest.mark.slow
@given(ENTRIES, st.data())
def test_any_flipped_bit_is_detected(entry: Entry, data: st.DataObject) -> None:
    bit = data.draw(st.integers(0, len(entry.frame) * 8 - 1))
    frame = bytearray(entry.frame)
    frame[bit // 8] ^= 1 << bit % 8

    with pytest.raises(CorruptData):
        parse(bytes(frame))


@given(st.binary(max_size=200) | st.builds(lambda e, b: e.frame[:60] + b, ENTRIES, st.binary()))
def test_arbitrary_bytes_parse_or_raise_corrupt_data(data: bytes) -> None:
    try:
        entry = parse(data)
    except CorruptData:
        return
    assert entry.frame == data


@given(ENTRIES, st.integers(1, 400))
def test_truncated_frame_is_rejected(entry: Entry, cut: int) -> None:
    with pytest.raises(CorruptData):
        parse(entry.frame[:-cut])


def test_header_is_readable_despite_a_corrupt_payload() -> None:
    frame = bytearray(encode(9, BALLOT, KIND_BATCH, b"payload", 1).frame)
    frame[HEADER_BYTES] ^= 1

    header = header_at(bytes(frame))

    assert header is not None
    assert (header.index, header.ballot) == (9, BALLOT)
    assert not payload_is_whole(header, bytes(frame))


def test_chain_checksum_depends_on_earlier_entries() -> None:
    def log(*payloads: bytes) -> int:
        chain = 0
        for index, payload in enumerate(payloads, 1):
            chain = encode(index, BALLOT, KIND_BATCH, payload, chain).chain
        return chain

    assert log(b"a", b"b", b"c") == log(b"a", b"b", b"c")
    assert log(b"a", b"b", b"c") != log(b"x", b"b", b"c")


def test_local_record_is_not_parsed_as_an_entry() -> None:
    with pytest.raises(CorruptData, match="has an unsupported kind or flags"):
        parse(pack(LOCAL_KINDS, 1, NO_BALLOT))


def test_oversized_payload_is_rejected() -> None:
    with pytest.raises(Invalid, match=str(PAYLOAD_BYTES_MAX)):
        encode(1, BALLOT, KIND_BATCH, bytes(PAYLOAD_BYTES_MAX + 1), 0)


def test_payload_is_not_copied() -> None:
    entry = encode(1, BALLOT, KIND_BATCH, bytes(1000), 0)

    assert entry.payload.obj is entry.frame


def test_ballots_are_ordered_by_epoch_then_round_then_node() -> None:
    mixed = [Ballot(2, 1, 1), Ballot(1, 1, 2), Ballot(1, 2, 1), Ballot(1, 1, 1)]

    assert [tuple_of(ballot) for ballot in sorted(mixed)] == sorted(map(tuple_of, mixed))


def test_entry_with_nonzero_reserved_bytes_is_rejected() -> None:
    frame = bytearray(encode(1, BALLOT, KIND_BATCH, b"", 0).frame)
    frame[14] = 1
    frame[:4] = zlib.crc32(frame[4:48]).to_bytes(4, "little")

    assert header_at(bytes(frame)) is None
    with pytest.raises(CorruptData):
        parse(bytes(frame))
