"""The follower role: merge and acknowledge the leader's appends, and forward reads to the leader.

``verified`` is the index up to which an append in the current ballot has shown the log to match the
leader's log. The commit index never passes it, and an ack's ``match`` reports only the part that is
on disk (guarantees G6 and G7 in ``contract``).

An ack is sent only when it carries new information, which for most appends is as soon as they are
durable. If an ack is lost, the next heartbeat triggers another. The methods only mark an ack as
due, and ``flush`` sends it. A due ack waits until the verified entries are on disk, unless it is
urgent, like the response to a heartbeat or the rejection of an append.

An ack normally counts toward the leader's quorum, and thereby promises not to follow an older
leader. That promise must first be on disk, as part of the hard state.
"""

from waypost._consensus.core.contract import RequestId
from waypost._consensus.core.election_timeout import TIMEOUT_FACTOR_MAX
from waypost._consensus.core.entry import NO_BALLOT, Ballot, Index, Nid, Ns, parse
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import Ack, Append, Read, ReadAt
from waypost._consensus.core.reads import FollowerReads


def merge(state: MemberState, prev: Index, frames: tuple[bytes, ...]) -> Index:
    """Merge the frames that follow index ``prev`` and return the index of the last frame.

    "If an existing entry conflicts with a new one (same index but different terms), delete the
    existing entry and all that follow it. Append any new entries not already in the log" (Raft,
    figure 2, steps 3 and 4 of AppendEntries). Entries are never removed merely because the other
    log is shorter, since messages may be delayed or duplicated.

    The logs must match up to ``prev``. If the frames do not continue the log, this raises
    ``CorruptData`` or ``ProtocolViolation`` and leaves the log unchanged.
    """
    log = state.log
    last = prev + len(frames)
    first_new = prev + 1  # The frames that the log already has are skipped.
    if prev < log.last:
        first_new = _first_difference(state, prev + 1, frames)
    if first_new > last:
        return last

    entries = [parse(frame) for frame in frames[first_new - prev - 1 :]]
    assert first_new > state.commit, f"Committed entry {first_new} must not be replaced."
    replaced = first_new <= log.last
    log.put(entries)

    if replaced:
        state.journal.rewrite(first_new)
        state.write_repairs()
    return last


def _first_difference(state: MemberState, first: Index, frames: tuple[bytes, ...]) -> Index:
    """Return the index of the first frame that is missing from the local log or conflicts with it.

    ``first`` is the index of ``frames[0]``. If the log has every frame, the result is the index
    after the last frame. As a side effect, damaged local entries are replaced with the matching
    frames.
    """
    log = state.log
    # Skip committed entries, up to the first damaged one. They always match, and compaction may
    # already have removed them from the local log. See openraft issue 511.
    after_last = first + len(frames)
    last_skipped = min(state.commit, log.first_fault - 1)
    for index in range(max(first, last_skipped + 1), after_last):
        if index > log.last:
            return index

        frame = frames[index - first]
        if log.at(index).frame == frame:
            continue
        if index not in log.faulty:
            return index

        # The local entry is damaged. Repair it, unless the frame cannot be a copy of that entry.
        entry = parse(frame)
        if entry.index != index or not log.could_have_checksum(index, entry.chain):
            return index
        log.replace(entry)
        state.note_repaired(index)
        state.write_repairs()
    return after_last


class Follower:
    """The state of a follower during one ballot. ``leader`` is 0 if no leader is known."""

    __slots__ = (
        "_acked",
        "_has_rejected",
        "_hint",
        "_is_ack_due",
        "_is_ack_urgent",
        "_round",
        "_state",
        "ballot",
        "is_synchronised",
        "last_contact",
        "leader",
        "leader_can_commit",
        "pending_reads",
        "rest",
        "verified",
    )

    def __init__(self, state: MemberState, ballot: Ballot, leader: Nid) -> None:
        self._state = state
        self.ballot = ballot
        self.leader = leader
        self.last_contact: Ns = state.now  # When the leader's last `Append` arrived.
        self.rest: Ns = 0  # The rest that the leader announced in its last `Append`.

        # True until the leader reports that it lacks a quorum, or has probably exited.
        self.leader_can_commit = True

        # Whether this follower may acknowledge entries. A Raft follower may as soon as it has a
        # leader. A Paxos follower must first receive all entries that were in the leader's log at
        # the time of the election.
        self.is_synchronised = False

        # The leader has every committed entry. The two logs therefore match at least up to this
        # node's commit index.
        self.verified: Index = state.commit
        # Request numbers start at a random value, so responses from before a restart are ignored.
        self.pending_reads = FollowerReads(int(state.random() * (1 << 52)))

        self._round = 0  # The leader's latest heartbeat round.
        self._acked: Index = 0  # The match index in the last ack.
        self._is_ack_due = False
        self._is_ack_urgent = False  # If True, the ack does not wait for disk writes.
        self._has_rejected = False  # True from a rejected append until the next matching one.

        # The index from which the leader should retry, or None if no rejection is pending.
        self._hint: Index | None = None

    def on_append(self, message: Append) -> None:
        """Process the heartbeat fields of an ``Append`` message.

        The caller is responsible for appending the entries in the message.
        """
        state = self._state
        state.election_timeout.note_pause(state.now - self.last_contact - self.rest, state.now)
        self.last_contact = state.now
        self.rest = message.rest

        if message.round >= self._round:
            if message.round > self._round:
                self._round = message.round
                self._is_ack_due = True
                self._is_ack_urgent = True
            self.leader_can_commit = message.connected

        if message.frames:
            self._is_ack_due = True

        # Work out how fresh the leader's commit index is, although the two nodes share no clock:
        # 1. This node sent an ack with its own time, which the leader returns as ``echo``.
        # 2. The leader sent this message later. By then, ``age`` had passed since the start of the
        #    last heartbeat round that a quorum confirmed.
        # On this node's clock, that round therefore began no earlier than ``echo - age``.
        if message.echo:
            confirmed_at = state.time_of_echo(message.echo) - message.age
            if confirmed_at > 0:
                state.freshness.offer(confirmed_at, message.commit)

    def note_match(self, end: Index) -> None:
        """Record that the log matches the leader's log up to ``end``."""
        self._hint = None
        # After a rejection, the leader sends only probes until an ack reports a match. That ack is
        # therefore needed even if no further entries have been verified.
        if end > self.verified or self._has_rejected:
            self._is_ack_due = True
        self._has_rejected = False
        self.verified = max(self.verified, end)

    def reject(self, prev: Index, prev_ballot: Ballot) -> None:
        """Reject an append, because the log lacks the leader's entry at ``prev``.

        ``prev_ballot`` is the ballot of that entry. The rejection includes an earlier index from
        which the leader can retry.
        """
        state = self._state
        possible_match = state.log.hint(prev, prev_ballot)
        # Committed entries always match, so the leader never has to go back beyond them.
        certain_match = min(state.commit, prev)
        self._hint = max(possible_match, certain_match)
        self._has_rejected = True
        self._is_ack_due = True
        self._is_ack_urgent = True

    @property
    def match(self) -> Index:
        """The highest log index that this follower may acknowledge to the leader."""
        return min(self.verified, self._state.durable) if self.is_synchronised else 0

    def persisted(self) -> None:
        """Schedule an ack if more entries have become durable."""
        if self.leader and self.match > self._acked:
            self._is_ack_due = True
            self._is_ack_urgent = True

    def read(self, request_id: RequestId) -> None:
        """Queue a read for the leader to confirm.

        The read fails immediately if no leader is known or too many reads are pending.
        """
        state = self._state
        if self.leader and len(self.pending_reads) < state.settings.reads_max:
            self.pending_reads.read(request_id)
        else:
            state.reads_failed.append(request_id)

    def on_read_at(self, message: ReadAt) -> None:
        request_ids = self.pending_reads.take_confirmed(message.number)
        if message.ok:
            self._state.reads += [(request_id, message.index) for request_id in request_ids]
        else:
            self._state.reads_failed += request_ids

    def lose_leader(self) -> None:
        self.leader = 0
        self._is_ack_due = False
        self._is_ack_urgent = False
        self._state.reads_failed += self.pending_reads.give_up()

    def flush(self) -> None:
        """Send the pending ack and read index request, if any."""
        if not self.leader:
            return

        state = self._state
        if self._is_ack_due:
            journal = state.journal
            if journal.hard_state_is_durable:
                may_ack = True
            else:
                # The promise is not on disk yet. If the disk is slow, send an ack that only shows
                # that this node is reachable, so that the leader does not step down. A node whose
                # disk may have lost data (``suspect``) must not support the leader even that much.
                may_ack = state.is_promise_write_slow and not journal.suspect

            if may_ack and (self._is_ack_urgent or state.durable >= self.verified):
                self._is_ack_due = False
                self._is_ack_urgent = False
                state.send(self.leader, self._ack())

        # Request a read index if one is needed (``number`` is 0 otherwise). The deadline is long,
        # because the response takes two round trips, which can exceed an election timeout.
        number = self.pending_reads.next(state.now + TIMEOUT_FACTOR_MAX * state.settings.election)
        if number:
            state.send(self.leader, Read(self.ballot, number))

    def _ack(self) -> Ack:
        """Build the next ack, which is a rejection if ``reject`` has left a hint."""
        state = self._state
        hint = self._hint
        self._hint = None

        # A node must not count toward a quorum if its disk may have lost data (``suspect``) or its
        # promise is not on disk yet. It then reports zero for its match index and heartbeat round.
        journal = state.journal
        is_promise_pending = not journal.hard_state_is_durable
        is_voter = not journal.suspect and not is_promise_pending
        self._acked = self.match if is_voter else 0

        return Ack(
            ballot=self.ballot,
            ok=hint is None,
            match=self._acked,
            held=self.verified,
            round=self._round if is_voter else 0,
            hint=hint or 0,
            hint_ballot=self._ballot_at(hint) if hint else NO_BALLOT,
            sent=state.echo_of(state.now),
            disk=journal.latency(state.now),
            promising=is_promise_pending,
        )

    def _ballot_at(self, hint: Index) -> Ballot:
        log = self._state.log
        return log.ballot_at(hint) if log.base <= hint else log.base_ballot
