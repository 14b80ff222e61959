"""Tests for log recovery, with one test for each cell of its decision table.

Each test writes three synced batches and then corrupts one. The last batch is beyond the watermark,
which means that no later write records it as durable. The earlier batches are below the watermark.
"""

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import FakeCore, frames, opened, payload, segments
from waypost._consensus.core.contract import Boot, Write
from waypost._consensus.core.entry import HEADER_BYTES
from waypost._consensus.storage.records import (
    BODY_START,
    SECTOR,
    BatchHeader,
    batch_at,
    decode_head,
)
from waypost._consensus.storage.recovery import chain_of
from waypost.errors import CorruptData

SIZES = ((600, 700), (500,), (900, 300, 400))  # The payload sizes of each batch.


class ThreeBatchLog:
    """A log of three batches on a disk whose process has died."""

    def __init__(self, *, hard_in_last: bool = False, segment_bytes: int = 1 << 20) -> None:
        self.disk = SimDisk()
        self.fake = FakeCore()
        wal, _ = opened(self.disk, segment_bytes=segment_bytes)
        for number, sizes in enumerate(SIZES):
            parts = (payload(size, number * 10 + i) for i, size in enumerate(sizes))
            is_last = number == len(SIZES) - 1
            wal.write([self.fake.append(*parts, hard=number == 0 or (is_last and hard_in_last))])
        self.wal = wal
        self.file = segments(self.disk)[0]

    def batches(self) -> list[BatchHeader]:
        data = self.disk.peek(self.file)
        head = decode_head(data)
        assert head is not None
        headers: list[BatchHeader] = []
        at = BODY_START
        while header := batch_at(data, at, head.segment):
            headers.append(header)
            at = header.end
        return headers

    def entry_at(self, batch: int, number: int) -> int:
        """Return the offset of a frame. The hard state, if any, follows the entries."""
        offset = self.batches()[batch].body
        for size in SIZES[batch][:number]:
            offset += HEADER_BYTES + (size + 7) // 8 * 8
        return offset

    def frames_before(self, batch: int) -> tuple[bytes, ...]:
        return self.fake.states[batch].frames

    def single_node_error(self) -> str:
        with pytest.raises(CorruptData) as caught:
            opened(self.disk)
        return caught.value.message

    def boot_as_member(self) -> Boot:
        return opened(self.disk, has_peers=True)[1]


def zero_bytes(log: ThreeBatchLog, offset: int, size: int = SECTOR) -> None:
    log.disk.damage(log.file, offset, bytes(size))


# Row 1: bad batch header.


def test_corrupt_batch_header_with_intact_frames_loses_nothing() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.batches()[1].offset + 20)

    wal, boot = opened(log.disk)

    assert frames(boot) == log.fake.states[-1].frames
    assert wal.warnings == (f"A batch header is corrupt ({log.file}, offset {BODY_START + 1536})",)


def test_lost_durable_batch_marks_its_entries_faulty() -> None:
    log = ThreeBatchLog()
    zero_bytes(log, log.batches()[1].offset, 2 * SECTOR)

    boot = log.boot_as_member()

    assert boot.faulty == (3,)
    assert len(boot.entries) == 6
    assert frames(boot)[3:] == log.fake.states[-1].frames[3:]


def test_lost_durable_batch_stops_a_single_node() -> None:
    log = ThreeBatchLog()
    zero_bytes(log, log.batches()[1].offset, 2 * SECTOR)

    message = log.single_node_error()
    assert message.startswith("A batch header is corrupt")
    assert "Acknowledged writes from entry 3 on" in message


def test_zeros_after_the_last_batch_end_the_log() -> None:
    log = ThreeBatchLog()

    wal, boot = opened(log.disk)

    assert frames(boot) == log.fake.states[-1].frames
    assert wal.warnings == ()


def test_last_batch_without_its_first_sector_is_discarded() -> None:
    log = ThreeBatchLog()
    zero_bytes(log, log.batches()[2].offset)

    wal, boot = opened(log.disk)

    assert frames(boot) == log.frames_before(2)
    assert "A torn batch was discarded" in wal.warnings[0]


def test_corrupt_header_of_the_last_batch_is_suspect() -> None:
    log = ThreeBatchLog()
    offset = log.batches()[2].offset
    log.disk.flip(log.file, offset + 20)

    boot = log.boot_as_member()

    assert boot.suspect
    assert frames(boot) == log.frames_before(2)


def test_suspect_tail_error_names_file_offset_and_flag() -> None:
    log = ThreeBatchLog()
    offset = log.batches()[2].offset
    log.disk.flip(log.file, offset + 20)

    message = log.single_node_error()

    assert f"({log.file}, offset {offset})" in message
    assert "Acknowledged writes from entry 4 on may be lost" in message
    assert "--accept-data-loss" in message


# Row 2: bad payload, good header.


def test_corrupt_durable_payload_is_faulty_and_keeps_its_ballot() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(0, 1) + HEADER_BYTES + 5)

    boot = log.boot_as_member()

    assert boot.faulty == (2,)
    assert not boot.suspect
    assert boot.entries[1].ballot == log.fake.log[1].ballot
    assert frames(boot)[2:] == log.fake.states[-1].frames[2:]


def test_corrupt_durable_payload_stops_a_single_node() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(0, 1) + HEADER_BYTES + 5)

    message = log.single_node_error()
    assert message.startswith("A batch of 3 frames is corrupt")
    assert "Acknowledged writes from entry 2 on" in message


def test_torn_payload_discards_the_last_batch() -> None:
    log = ThreeBatchLog()
    zero_bytes(log, log.batches()[2].offset + 2 * SECTOR)

    wal, boot = opened(log.disk)

    assert frames(boot) == log.frames_before(2)
    assert "A torn batch was discarded" in wal.warnings[0]


def test_corrupt_payload_in_the_last_batch_is_suspect() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(2, 0) + HEADER_BYTES + 5)

    assert "A torn write cannot explain this damage" in log.single_node_error()
    assert log.boot_as_member().suspect


# Row 3: bad frame header.


def test_corrupt_durable_entry_header_marks_one_entry_faulty() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(0, 0) + 10)

    boot = log.boot_as_member()

    assert boot.faulty == (1,)
    assert boot.entries[0].frame == b""
    assert not boot.suspect  # The batch header shows that only an entry is missing.
    assert frames(boot)[1:] == log.fake.states[-1].frames[1:]


def test_corrupt_header_of_the_last_entry_in_a_batch_is_faulty() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(1, 0) + 10)

    boot = log.boot_as_member()

    assert boot.faulty == (3,)
    assert len(boot.entries) == 6


def test_torn_frame_header_discards_the_last_batch() -> None:
    log = ThreeBatchLog()
    offset = log.entry_at(2, 1)
    zero_bytes(log, offset - offset % SECTOR)

    _, boot = opened(log.disk)

    assert frames(boot) == log.frames_before(2)


def test_corrupt_frame_header_in_the_last_batch_is_suspect() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(2, 1) + 10)

    assert "A torn write cannot explain this damage" in log.single_node_error()


def test_misdirected_frame_is_faulty() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, has_peers=True)
    wal.write([fake.append(payload(200, 1), hard=True)])
    wal.write([fake.append(payload(200, 2), payload(200, 3))])
    wal.record_progress()
    (file,) = segments(disk)
    data = disk.peek(file)
    misdirected = data.index(fake.log[1].frame)
    disk.damage(file, misdirected, fake.log[0].frame)

    boot = opened(disk, has_peers=True)[1]

    assert boot.faulty == (2, 3)


# Row 4: unreadable hard state.


def test_corrupt_hard_state_is_superseded_by_a_newer_one() -> None:
    log = ThreeBatchLog(hard_in_last=True)
    hard_at = log.entry_at(0, 2)
    log.disk.flip(log.file, hard_at + HEADER_BYTES + 2)

    boot = log.boot_as_member()

    assert not boot.suspect
    assert boot.faulty == ()
    assert boot.hard.promised == log.fake.hard.promised


@pytest.mark.parametrize("where", [10, HEADER_BYTES + 2], ids=["header", "payload"])
def test_corrupt_newest_hard_state_makes_the_node_suspect(
    where: int,
) -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(0, 2) + where)

    assert "promises may be lost" in log.single_node_error()
    boot = log.boot_as_member()
    assert boot.suspect
    assert len(boot.entries) == 6


def test_torn_hard_state_discards_the_last_batch() -> None:
    log = ThreeBatchLog(hard_in_last=True)
    zero_bytes(log, log.entry_at(2, 3))

    _, boot = opened(log.disk)

    assert frames(boot) == log.frames_before(2)
    assert boot.hard == log.fake.states[2].hard


def test_corrupt_hard_state_in_the_last_batch_is_suspect() -> None:
    log = ThreeBatchLog(hard_in_last=True)
    log.disk.flip(log.file, log.entry_at(2, 3) + 10)

    assert log.boot_as_member().suspect


@pytest.mark.parametrize("where", [10, HEADER_BYTES + 2], ids=["header", "payload"])
def test_hard_state_is_recovered_from_the_next_segment_head(where: int) -> None:
    log = ThreeBatchLog(segment_bytes=4096)
    assert len(segments(log.disk)) > 1
    log.disk.flip(log.file, log.entry_at(0, 2) + where)

    boot = log.boot_as_member()

    assert not boot.suspect
    assert boot.hard == log.fake.hard


# Row 5: segment missing.


def test_missing_segment_stops_any_node() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(12):
        wal.write([fake.append(payload(900, number))])
    disk.unlink(segments(disk)[1])

    for has_peers in (False, True):
        with pytest.raises(CorruptData, match="are in no snapshot and no segment"):
            opened(disk, has_peers=has_peers)


def test_missing_segment_below_the_snapshot_is_ignored() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(12):
        wal.write([fake.append(payload(900, number))])
    snap, write = fake.snapshot(8)
    wal.write([write])
    disk.unlink(segments(disk)[0])
    disk.unlink(segments(disk)[0])

    _, boot = opened(disk, snap)

    assert frames(boot) == fake.states[-1].frames[8:]


# The watermark itself.


def test_later_batch_advances_the_watermark() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(1, 0) + HEADER_BYTES + 5)

    assert "is corrupt" in log.single_node_error()


def test_idle_mark_advances_the_watermark() -> None:
    log = ThreeBatchLog()
    log.wal.record_progress()
    log.disk.flip(log.file, log.entry_at(2, 0) + HEADER_BYTES + 5)

    boot = log.boot_as_member()

    assert boot.faulty == (4,)
    assert not boot.suspect


def test_unsynced_batch_does_not_advance_the_watermark() -> None:
    log = ThreeBatchLog()
    log.wal.write([log.fake.append(payload(500, 99), sync=False)])
    log.wal.write([log.fake.append(payload(500, 98), sync=False)])
    third, fourth = log.batches()[3:]
    assert third.durable_end == third.offset
    assert fourth.durable_end == third.offset


def test_restart_advances_the_watermark() -> None:
    log = ThreeBatchLog()
    opened(log.disk)
    log.file = segments(log.disk)[0]
    log.disk.flip(log.file, log.batches()[0].body + HEADER_BYTES + 5)

    assert "is corrupt" in log.single_node_error()


def test_sealed_segment_is_below_the_watermark() -> None:
    log = ThreeBatchLog(segment_bytes=4096)
    last = log.batches()[-1]
    log.disk.flip(log.file, last.body + HEADER_BYTES + 5)

    boot = log.boot_as_member()

    assert len(boot.faulty) == 1
    assert not boot.suspect


def test_sealed_segment_survives_a_corrupt_last_batch_header() -> None:
    log = ThreeBatchLog(segment_bytes=4096)
    log.disk.flip(log.file, log.batches()[-1].offset + 20)

    _, boot = opened(log.disk)

    assert frames(boot) == log.fake.states[-1].frames


# Damage from a power loss is never suspect.


@pytest.mark.slow
def test_torn_sector_in_the_last_batch_is_never_suspect() -> None:
    count = (ThreeBatchLog().batches()[2].end - ThreeBatchLog().batches()[2].offset) // SECTOR
    assert count >= 4
    for sector in range(count):
        for cut in (8, 48, 56, 64, 256, 504):
            for part_lost in ("front", "back", "all"):
                log = ThreeBatchLog()
                offset = log.batches()[2].offset + sector * SECTOR
                if part_lost == "front":
                    zero_bytes(log, offset, cut)
                elif part_lost == "back":
                    zero_bytes(log, offset + cut, SECTOR - cut)
                else:
                    zero_bytes(log, offset)

                _, boot = opened(log.disk)

                # A tear in the filler loses nothing. Any other tear loses only this batch.
                assert frames(boot) in (log.frames_before(2), log.frames_before(3))


@pytest.mark.slow
def test_flipped_bit_in_the_last_batch_is_suspect_or_harmless() -> None:
    count = ThreeBatchLog().batches()[2].end - ThreeBatchLog().batches()[2].offset
    for byte in range(0, count, 7):
        log = ThreeBatchLog()
        offset = log.batches()[2].offset + byte
        log.disk.flip(log.file, offset, 0x10)

        boot = log.boot_as_member()

        if not boot.suspect:
            assert frames(boot) == log.frames_before(3)


@pytest.mark.slow
def test_flipped_durable_bit_is_faulty_or_harmless() -> None:
    for byte in range(0, 1500, 11):
        log = ThreeBatchLog()
        log.disk.flip(log.file, log.batches()[0].offset + byte, 0x10)

        boot = log.boot_as_member()

        assert len(boot.entries) == 6
        for index, entry in enumerate(boot.entries, 1):
            assert (index in boot.faulty) != (entry.frame == log.fake.log[index - 1].frame)


def test_accept_data_loss_keeps_entries_before_the_damage() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(1, 0) + HEADER_BYTES + 5)

    wal, boot = opened(log.disk, accept_data_loss=True)

    assert frames(boot) == log.fake.states[-1].frames[:2]
    assert not boot.suspect
    assert boot.faulty == ()
    log.fake.restart(boot)
    wal.write([log.fake.append(b"next")])
    assert frames(opened(log.disk)[1]) == log.fake.states[-1].frames


def test_accept_data_loss_truncates_a_suspect_tail() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(2, 0) + HEADER_BYTES + 5)

    _, boot = opened(log.disk, accept_data_loss=True)

    assert frames(boot) == log.frames_before(2)
    assert frames(opened(log.disk)[1]) == log.frames_before(2)


def test_faulty_and_suspect_marks_survive_restarts() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(0, 0) + 10)
    log.disk.flip(log.file, log.entry_at(0, 1) + HEADER_BYTES + 5)
    log.disk.flip(log.file, log.entry_at(2, 0) + HEADER_BYTES + 5)

    first = log.boot_as_member()
    second = log.boot_as_member()

    assert first == second
    assert (first.faulty, first.suspect) == ((1, 2), True)


def test_rewriting_faulty_entries_repairs_the_log() -> None:
    log = ThreeBatchLog()
    log.disk.flip(log.file, log.entry_at(0, 0) + 10)
    log.disk.flip(log.file, log.entry_at(0, 1) + HEADER_BYTES + 5)
    wal, boot = opened(log.disk, has_peers=True)
    assert boot.faulty == (1, 2)

    # Repair the higher index first. The entry that is still unreadable remains faulty.
    wal.write([Write(1, truncate=2, entries=(*log.fake.log[1:2], *boot.entries[2:]))])
    half = log.boot_as_member()
    assert half.faulty == (1,)
    wal, boot = opened(log.disk, has_peers=True)
    wal.write([Write(1, truncate=1, entries=(log.fake.log[0], *boot.entries[1:]))])

    assert frames(opened(log.disk)[1]) == log.fake.states[-1].frames


def test_segment_chain_is_followed_back_from_the_newest() -> None:
    disk, fake = SimDisk(), FakeCore()
    wal, _ = opened(disk, segment_bytes=4096)
    for number in range(9):
        wal.write([fake.append(payload(900, number))])
    heads = {}
    for name in segments(disk):
        head = decode_head(disk.peek(name))
        assert head is not None
        heads[name] = head

    assert chain_of(heads) == segments(disk)
    middle = segments(disk)[1]
    del heads[middle]
    assert chain_of(heads) == segments(disk)[2:]
