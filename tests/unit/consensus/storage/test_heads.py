"""Tests for segment headers, which can be read from either of their two copies."""

import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL, Ballot, HardState, SnapshotMeta
from waypost._consensus.storage.records import (
    BODY_START,
    SECTOR,
    VERSION,
    SegmentHead,
    decode_head,
    encode_head,
    head_version,
)

U32 = st.integers(0, 2**32 - 1)
U64 = st.integers(0, 2**64 - 1)
BALLOTS = st.builds(Ballot, U64, U64, U32)
HARDS = st.builds(HardState, BALLOTS, BALLOTS, U64, st.booleans())
SNAPS = st.builds(SnapshotMeta, U64, BALLOTS, st.sampled_from([KIND_BATCH, KIND_SEAL]), U32)
HEADS = st.builds(SegmentHead, U64, U32, U64, U64, U64, U32, HARDS, SNAPS, U64, U64, U64, U64)

HEAD = SegmentHead(
    cluster=1,
    node=2,
    number=3,
    segment=4,
    first=5,
    chain=6,
    hard=HardState(Ballot(1, 2, 3), Ballot(1, 1, 3), 4, True),
    snap=SnapshotMeta(3, Ballot(1, 1, 1), KIND_SEAL, 77),
    previous=8,
    previous_end=9,
    durable_end=10,
    size=4096,
)


@pytest.mark.slow
@given(HEADS)
def test_head_is_read_from_either_copy(head: SegmentHead) -> None:
    data = encode_head(head)

    assert len(data) == BODY_START
    assert decode_head(data) == head
    assert decode_head(bytes(SECTOR) + data[SECTOR:]) == head
    assert decode_head(data[:SECTOR] + bytes(SECTOR)) == head
    assert decode_head(bytes(BODY_START)) is None


@given(st.integers(0, SECTOR * 8 - 1))
def test_any_flipped_bit_is_detected(bit: int) -> None:
    copy = bytearray(encode_head(HEAD)[:SECTOR])
    copy[bit // 8] ^= 1 << bit % 8

    assert decode_head(bytes(copy) * 2) is None
    assert decode_head(bytes(copy) + encode_head(HEAD)[SECTOR:]) == HEAD


def test_newer_format_is_identified_but_not_decoded() -> None:
    data = bytearray(encode_head(HEAD))
    for start in (0, SECTOR):
        data[start + 8] = VERSION + 1
        crc = zlib.crc32(data[start : start + SECTOR - 4])
        data[start + SECTOR - 4 : start + SECTOR] = crc.to_bytes(4, "little")

    assert head_version(bytes(data)) == VERSION + 1
    assert decode_head(bytes(data)) is None


@given(st.binary(max_size=2 * BODY_START))
def test_arbitrary_bytes_raise_no_exception(data: bytes) -> None:
    decode_head(data)
    head_version(data)
