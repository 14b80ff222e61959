"""Tests for the journal, which batches disk writes and holds messages until they are safe."""

from waypost._consensus.core.contract import NO_SNAPSHOT, Ballot, HardState
from waypost._consensus.core.entry import KIND_BATCH, encode
from waypost._consensus.core.journal import Journal
from waypost._consensus.core.log import Log
from waypost._consensus.core.messages import Handoff


def put(log: Log, payload: bytes = b"x") -> None:
    log.append(encode(log.last + 1, Ballot(1, 1, 1), KIND_BATCH, payload, log.chain))


def started() -> tuple[Log, Journal]:
    log = Log(1, NO_SNAPSHOT, (), ())
    return log, Journal(log, HardState())


def test_pending_changes_are_batched_into_one_write() -> None:
    log, journal = started()
    put(log)
    put(log)
    journal.promise(Ballot(1, 1, 1))

    write = journal.take(0, 0)

    assert write is not None
    assert (write.seq, len(write.entries)) == (1, 2)
    assert write.hard == HardState(Ballot(1, 1, 1))
    assert journal.take(0, 0) is None


def test_entries_truncated_during_a_write_are_not_durable() -> None:
    log, journal = started()
    put(log, b"old")
    put(log, b"old")
    journal.take(0, 0)
    log.truncate(2)
    journal.rewrite(2)
    put(log, b"new")
    write = journal.take(0, 0)
    assert write is not None
    assert write.truncate == 2

    journal.persisted(0, 1)
    assert journal.durable == 1

    journal.persisted(0, 2)
    assert journal.durable == 2


def test_truncating_unwritten_entries_needs_no_disk_write() -> None:
    log, journal = started()
    put(log)
    log.truncate(1)
    journal.rewrite(1)

    assert journal.take(0, 0) is None


def test_message_is_held_until_earlier_changes_are_durable() -> None:
    log, journal = started()
    put(log)
    journal.hold(2, Handoff(Ballot(1, 1, 1)))
    journal.take(0, 0)
    assert journal.released() == []

    journal.persisted(0, 1)

    assert journal.released() == [(2, Handoff(Ballot(1, 1, 1)))]
    journal.hold(3, Handoff(Ballot(1, 1, 1)))
    assert [dst for dst, _ in journal.released()] == [3], "no write is pending"


def test_commit_index_alone_causes_no_write() -> None:
    log, journal = started()
    put(log)
    journal.take(0, 0)

    assert journal.take(0, 1) is None


def test_latency_covers_the_last_and_the_oldest_pending_write() -> None:
    log, journal = started()
    put(log)
    journal.take(5, 0)
    put(log)
    journal.take(9, 0)

    assert (journal.waited(20), journal.latency(20)) == (15, 15)
    journal.persisted(20, 1)
    assert (journal.waited(21), journal.latency(21)) == (12, 15)
    journal.persisted(22, 2)
    assert (journal.waited(99), journal.latency(99)) == (0, 13)
