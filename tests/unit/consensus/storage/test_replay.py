"""When frames in the middle of the log are lost, replay never trusts an overwritten entry."""

import pytest

from simulator.simdisk import SimDisk
from tests.support.fake_core import FakeCore, frames, opened, payload, segments
from waypost._consensus.core.contract import (
    KIND_BATCH,
    Ballot,
    Boot,
    HardState,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import encode
from waypost._consensus.storage.records import BODY_START, SECTOR, batch_at, decode_head
from waypost._consensus.storage.wal import Wal
from waypost.errors import CorruptData


class MemberLog:
    """The log of a cluster member, in which a test can destroy durable batches."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self.fake = FakeCore()
        self.wal: Wal = opened(self.disk, segment_bytes=1 << 20, has_peers=True)[0]

    def write(self, *writes: Write) -> None:
        self.wal.write(writes)

    def lose(self, *numbers: int, file: str = "") -> None:
        """Fill whole batches with garbage."""
        file = file or segments(self.disk)[0]
        data = self.disk.peek(file)
        head = decode_head(data)
        assert head is not None
        at, number = BODY_START, 0
        while header := batch_at(data, at, head.segment):
            if number in numbers:
                self.disk.damage(file, at, b"\x5a" * (header.end - at))
            at, number = header.end, number + 1

    def boot(self, snap: SnapshotMeta | None = None) -> Boot:
        return opened(self.disk, snap or SnapshotMeta(0, Ballot(0, 0, 0), 0, 0), has_peers=True)[1]


def test_entries_replaced_by_a_lost_batch_are_faulty() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", b"3"))
    log.write(log.fake.commit(1))
    log.write(log.fake.replace(2, b"2'", b"3'"))
    log.write(log.fake.append(b"4'", sync=True))
    log.wal.record_progress()
    log.lose(2)

    boot = log.boot()

    assert boot.faulty == (2, 3)  # The disk has only the replaced versions.
    assert boot.entries[0].frame == log.fake.log[0].frame
    assert boot.entries[3].frame == log.fake.log[3].frame
    assert boot.suspect  # The lost batch had the newest hard state.


def test_later_hard_state_clears_suspect_but_not_faulty_entries() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", b"3"))
    log.write(log.fake.replace(2, b"2'", b"3'"))
    log.write(log.fake.append(b"4'", hard=True))
    log.wal.record_progress()
    log.lose(1)

    boot = log.boot()

    assert boot.faulty == (1, 2, 3)
    assert not boot.suspect
    assert boot.hard == log.fake.hard


def test_chain_shows_that_a_lost_batch_replaced_nothing() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2"))
    log.write(log.fake.commit(0))
    log.write(log.fake.append(b"3", hard=True))
    log.wal.record_progress()
    log.lose(1)

    boot = log.boot()

    assert boot.faulty == ()
    assert not boot.suspect
    assert frames(boot) == log.fake.states[-1].frames


def test_note_count_shows_that_only_entries_were_lost() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", hard=True))
    log.write(log.fake.append(b"3", b"4"))
    log.write(log.fake.append(b"5"))
    log.wal.record_progress()
    log.lose(1)

    boot = log.boot()

    assert boot.faulty == (3, 4)
    assert not boot.suspect


def test_note_count_reveals_a_lost_truncation() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    del log.fake.log[1:]
    log.fake.round += 1
    first = log.fake.append(b"2'", b"3'")
    log.write(Write(2, truncate=2, entries=first.entries))
    log.wal.record_progress()
    log.lose(1)

    assert log.boot().faulty == (1, 2, 3)


def test_next_segment_reveals_a_lost_truncation() -> None:
    log = MemberLog()
    log.wal = opened(log.disk, segment_bytes=4096, has_peers=True)[0]
    (file,) = segments(log.disk)
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    log.write(log.fake.replace(2, b"2'", b"3'"))
    log.write(log.fake.append(payload(5000, 1)))
    assert len(segments(log.disk)) == 2
    log.lose(1, file=file)

    boot = log.boot()

    assert boot.faulty == (1, 2, 3)
    assert boot.entries[3].frame == log.fake.log[3].frame
    assert not boot.suspect


def test_batch_in_the_next_segment_does_not_clear_faults() -> None:
    log = MemberLog()
    log.wal = opened(log.disk, segment_bytes=4096, has_peers=True)[0]
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    log.write(log.fake.replace(2, b"2'", b"3'"))
    while len(segments(log.disk)) == 1:
        log.write(log.fake.commit(0))
    log.lose(1, file=segments(log.disk)[0])

    assert log.boot().faulty == (1, 2, 3)


def test_faults_in_an_older_segment_survive_restarts() -> None:
    log = MemberLog()
    log.wal = opened(log.disk, segment_bytes=4096, has_peers=True)[0]
    log.write(log.fake.append(b"1", b"2", payload(1500, 1), hard=True))
    log.write(log.fake.append(payload(100, 2)))
    log.write(log.fake.replace(2, payload(1500, 3), payload(300, 4)))
    log.wal.record_progress()
    assert len(segments(log.disk)) == 2
    log.lose(0, file=segments(log.disk)[1])

    for _ in range(3):
        boot = log.boot()
        assert boot.faulty == (1, 2, 3)
        assert boot.suspect


def test_next_segment_head_shows_that_nothing_was_replaced() -> None:
    log = MemberLog()
    log.wal = opened(log.disk, segment_bytes=4096, has_peers=True)[0]
    (file,) = segments(log.disk)
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    log.write(log.fake.commit(0))
    log.write(log.fake.append(payload(5000, 1)))
    log.lose(1, file=file)

    assert frames(log.boot()) == log.fake.states[-1].frames


def test_losing_the_last_two_batches_makes_all_entries_faulty() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", hard=True))
    log.write(log.fake.replace(1, b"1'"))
    log.write(log.fake.append(b"2'"))
    log.wal.record_progress()
    log.lose(1, 2)

    boot = log.boot()

    assert boot.faulty == (1, 2)
    assert boot.suspect


def test_lost_truncation_is_inferred_from_the_next_header() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    log.write(log.fake.commit(1))
    log.write(log.fake.replace(2))
    log.wal.record_progress()
    log.lose(2)

    boot = log.boot()

    assert frames(boot) == log.fake.states[-1].frames


def test_log_follows_an_installed_snapshot_whose_mark_is_lost() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", hard=True))
    snap = SnapshotMeta(1000, Ballot(1, 7, 2), KIND_BATCH, 0x1234)
    log.write(Write(2, truncate=2, snap=snap))
    entry = encode(1001, Ballot(1, 7, 2), KIND_BATCH, b"x", snap.chain)
    log.write(Write(3, HardState(Ballot(1, 7, 2)), entries=(entry,)))
    log.wal.record_progress()
    log.lose(1)

    boot = log.boot(snap)

    assert frames(boot) == (entry.frame,)
    assert boot.faulty == ()
    with pytest.raises(CorruptData, match="Entries 1 to 1000 are in no snapshot"):
        log.boot()


def test_installed_snapshot_replaces_the_log() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    snap = SnapshotMeta(50, Ballot(1, 7, 2), KIND_BATCH, 0x1234)
    log.write(Write(2, truncate=2, snap=snap))
    entry = encode(51, Ballot(1, 7, 2), KIND_BATCH, b"x", snap.chain)
    log.write(Write(3, entries=(entry,)))

    for _ in range(2):
        boot = log.boot(snap)
        assert (boot.snap, frames(boot), boot.faulty) == (snap, (entry.frame,), ())


def test_snapshot_mark_inside_the_log_keeps_the_entries() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", b"3", hard=True))
    _, write = log.fake.snapshot(2)
    log.write(write)

    assert frames(log.boot()) == log.fake.states[-1].frames


@pytest.mark.parametrize("sector", range(3))
def test_garbled_sector_loses_only_its_entries(sector: int) -> None:
    log = MemberLog()
    sizes = (300, 400, 350, 250)
    log.write(log.fake.append(*(payload(n, n) for n in sizes), hard=True))
    log.write(log.fake.append(b"end", hard=True))
    log.wal.record_progress()
    (file,) = segments(log.disk)
    log.disk.damage(file, BODY_START + sector * SECTOR, payload(SECTOR, 7))

    boot = log.boot()

    assert len(boot.entries) == 5
    assert 0 < len(boot.faulty) < 4
    for index, entry in enumerate(boot.entries, 1):
        if index not in boot.faulty:
            assert entry.frame == log.fake.log[index - 1].frame


def test_broken_chain_marks_earlier_entries_faulty() -> None:
    log = MemberLog()
    log.write(log.fake.append(b"1", b"2", hard=True))
    foreign_entry = encode(3, Ballot(1, 1, 1), KIND_BATCH, b"3", 0xBAD)
    log.write(Write(2, entries=(foreign_entry,)))

    wal, boot = opened(log.disk, has_peers=True)

    assert boot.faulty == (1, 2)
    assert wal.warnings[0].startswith("Entry 3 does not follow the previous entry")


def test_truncation_before_the_first_index_empties_the_log() -> None:
    log = MemberLog()
    snap = SnapshotMeta(50, Ballot(1, 7, 2), KIND_BATCH, 0x1234)
    log.write(Write(1, snap=snap))
    log.write(Write(2, truncate=40))

    assert log.boot(snap).entries == ()
    with pytest.raises(CorruptData, match="are in no snapshot"):
        log.boot()
