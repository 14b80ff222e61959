"""A member that does not lead: it follows a leader, if it knows one.

``verified`` is the index up to which the log equals the leader's, as an append of this very ballot
has proved.  The commit index never passes it (G6), and an ack names only what is durable of it
(G7).

An ack is sent when it says something new.  So there is one for most appends, as soon as they are
durable.  If it is lost, the next heartbeat leads to another one.
"""

from waypost._consensus.core.contract import Token
from waypost._consensus.core.entry import NO_BALLOT, Ballot, Index, Nid, Ns
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import Ack, Append, Read, ReadAt
from waypost._consensus.core.reads import FollowerReads


class Follower:
    """A member in one ballot, with or without a leader."""

    __slots__ = (
        "_acked",
        "_hint",
        "_is_ack_due",
        "_is_ack_urgent",
        "_is_probed",
        "_round",
        "_state",
        "ballot",
        "heard",
        "is_synchronised",
        "leader",
        "leader_is_connected",
        "pending_reads",
        "verified",
    )

    def __init__(self, state: MemberState, ballot: Ballot, leader: Nid) -> None:
        self._state = state
        self.ballot = ballot
        self.leader = leader
        self.heard: Ns = state.now
        """When the leader's last append arrived."""
        self.leader_is_connected = True
        self.is_synchronised = False
        """Whether an ack may name a match: always in Raft; for Paxos see ``PaxosCore``."""
        # A leader has everything that is committed, so the logs are equal up to there.
        self.verified: Index = state.commit
        self.pending_reads = FollowerReads(int(state.draw() * (1 << 52)))
        self._round = 0
        self._acked: Index = 0
        self._is_ack_due = False
        self._is_ack_urgent = False  # whether to send the ack before everything is durable
        self._is_probed = False  # the leader looks for the last common entry and waits for each ack
        self._hint: Index | None = None

    def hear(self, message: Append) -> None:
        """Handle an append of the leader, apart from its entries."""
        state = self._state
        state.election_timeout.note_pause(state.now - self.heard, state.now)
        self.heard = state.now
        if message.round >= self._round:
            if message.round > self._round:
                self._round = message.round
                self._is_ack_due = self._is_ack_urgent = True
            self.leader_is_connected = message.connected
        if message.frames:
            self._is_ack_due = True
        if message.echo and (moment := state.own_moment(message.echo) - message.age) > 0:
            state.freshness.offer(moment, message.commit)

    def accept(self, end: Index) -> None:
        """Note that the log equals the leader's up to ``end``."""
        self._hint = None
        if end > self.verified or self._is_probed:
            self._is_ack_due = True
        self._is_probed = False
        self.verified = max(self.verified, end)

    def reject(self, prev: Index, ballot: Ballot) -> None:
        """Note that there is no entry (prev, ballot) here, so that the leader goes back."""
        state = self._state
        self._hint = max(state.log.hint(prev, ballot), min(state.commit, prev))
        self._is_probed = self._is_ack_due = self._is_ack_urgent = True

    @property
    def match(self) -> Index:
        """The index that may be acknowledged."""
        return min(self.verified, self._state.durable) if self.is_synchronised else 0

    def persisted(self) -> None:
        """Acknowledge what has become durable."""
        if self.leader and self.match > self._acked:
            self._is_ack_due = self._is_ack_urgent = True

    def read(self, token: Token) -> None:
        """Ask the leader to confirm a read; fail it if there is no leader."""
        state = self._state
        if self.leader and len(self.pending_reads) < state.settings.reads_max:
            self.pending_reads.read(token)
        else:
            state.reads_failed.append(token)

    def on_read_at(self, message: ReadAt) -> None:
        """Handle the leader's answer about reads."""
        tokens = self.pending_reads.take_answered(message.number)
        if message.ok:
            self._state.reads += [(token, message.index) for token in tokens]
        else:
            self._state.reads_failed += tokens

    def lose_leader(self) -> None:
        """Stop following the leader, which is silent or no longer leads."""
        self.leader = 0
        self._is_ack_due = self._is_ack_urgent = False
        self._state.reads_failed += self.pending_reads.give_up()

    def flush(self) -> None:
        """Send what is due."""
        if not self.leader:
            return
        state = self._state
        # The ack claims the promise of its ballot, and what Paxos has accepted in it (G1).
        if (
            self._is_ack_due
            and state.journal.hard_is_durable
            and (self._is_ack_urgent or state.durable >= self.verified)
        ):
            self._is_ack_due = self._is_ack_urgent = False
            state.send(self.leader, self._ack())
        if number := self.pending_reads.next(state.now + state.settings.election):
            state.send(self.leader, Read(self.ballot, number))

    def _ack(self) -> Ack:
        state = self._state
        hint, self._hint = self._hint, None
        # A disk that may have lost a promise cannot confirm anything.
        is_voter = not state.journal.suspect
        self._acked = match = self.match if is_voter else 0
        return Ack(
            self.ballot,
            hint is None,
            match,
            self.verified,
            self._round if is_voter else 0,
            hint or 0,
            self._ballot_at(hint) if hint else NO_BALLOT,
            state.echo_of(state.now),
        )

    def _ballot_at(self, hint: Index) -> Ballot:
        log = self._state.log
        return log.ballot_at(hint) if log.base <= hint else log.base_ballot
