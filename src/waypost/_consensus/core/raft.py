"""The Raft consensus protocol.

This module implements figure 2 of Ongaro and Ousterhout, "In Search of an Understandable Consensus
Algorithm (Extended Version)", 2014. The code shared with Multi-Paxos is in ``roles``, ``leader``
and ``follower``.

The paper's term is ``ballot.round``, and (currentTerm, votedFor) is ``promised``, where node 0
means no vote. RequestVote is ``Prepare``, and AppendEntries is ``Append``. The thesis adds two
flags to a ``Prepare``: ``pre`` marks a PreVote, and ``force`` an election in a leadership transfer.

A member votes at most once per term. A leader commits entries from earlier terms only by committing
a later entry from its own term.
"""

from waypost._consensus.core.entry import KIND_NOOP, Ballot, Index, Nid
from waypost._consensus.core.follower import merge
from waypost._consensus.core.log import is_unknown
from waypost._consensus.core.messages import Ack, Append, Prepare, Promise
from waypost._consensus.core.replicated import ReplicatedCore
from waypost._consensus.core.roles import Campaign


class RaftCore(ReplicatedCore):
    def _admits(self, ballot: Ballot) -> bool:
        """Return True if the term of ``ballot`` is at least the current term."""
        return ballot.round >= self._state.journal.promised.round

    # RequestVote RPC, receiver implementation

    def _on_prepare(self, src: Nid, message: Prepare) -> None:
        journal = self._state.journal
        ballot = message.ballot
        current_term = journal.promised.round
        voted_for = journal.promised.node

        # 1. Reply false if term < currentTerm. Also deny the vote while the current leader is alive
        #    (section 6 of the Raft paper).
        keeps_leader = not message.force and self._has_healthy_leader_besides(src)
        may_vote = self._admits(ballot) and not keeps_leader
        # 2. If votedFor is null or candidateId, and candidate's log is at least as up-to-date as
        #    receiver's log, grant vote.
        is_free = ballot.round > current_term or voted_for in (0, src)
        grants = may_vote and is_free and self._is_up_to_date(message)

        if message.pre:
            self._state.send(src, self._vote(ballot, pre=True, grants=grants))
            return

        # "If RPC request or response contains term T > currentTerm: set currentTerm = T, convert to
        # follower" (Rules for Servers, All Servers).
        if may_vote and ballot.round > current_term:
            self._defer_to(ballot)
            term_without_vote = Ballot(ballot.epoch, ballot.round, node=0)
            journal.promise(ballot if grants else term_without_vote)

        if not grants:
            self._state.send(src, self._vote(ballot, pre=False, grants=False))
            return

        journal.promise(ballot)  # This has no effect if the vote was recorded with the new term.
        self._election_timer.reset()
        # The journal sends the vote only once the promise is on disk.
        journal.hold(src, self._vote(ballot, pre=False, grants=True))

    def _vote(self, ballot: Ballot, *, pre: bool, grants: bool) -> Promise:
        """Build the response to a ``Prepare``. A denial carries this node's promised ballot."""
        ballot_sent = ballot if grants else self._state.journal.promised
        last_ballot, last = self._credentials()
        return Promise(ballot_sent, pre=pre, ok=grants, accepted=last_ballot, last=last)

    def _credentials(self) -> tuple[Ballot, Index]:
        """Return the paper's lastLogTerm (as a ballot) and lastLogIndex."""
        return self._state.log.last_ballot, self._state.log.last

    def _is_up_to_date(self, candidate: Prepare) -> bool:
        """Return True if the candidate's log is at least as up to date as the local log.

        From section 5.4.1 of the Raft paper: "If the logs have last entries with different terms,
        then the log with the later term is more up-to-date. If the logs end with the same term,
        then whichever log is longer is more up-to-date.".
        """
        log = self._state.log
        if log.last > log.base and is_unknown(log.at(log.last)):
            return False  # Deny the vote, because the last local entry is unreadable.
        return (candidate.accepted, candidate.last) >= self._credentials()

    # AppendEntries RPC, receiver implementation

    def _on_append(self, src: Nid, message: Append) -> None:
        state = self._state
        # 1. Reply false if term < currentTerm.
        if not self._admits(message.ballot):
            state.send(src, Ack(state.journal.promised, ok=False, match=0, held=0, round=0))
            return

        if message.ballot.round > state.journal.promised.round:
            state.journal.promise(message.ballot)
        follower = self._follow(message.ballot, src)
        follower.is_synchronised = True
        self._note_leader_contact(follower, message)

        # 2. Reply false if log doesn't contain an entry at prevLogIndex whose term matches
        #    prevLogTerm. Committed entries always match, even if they have been compacted.
        if message.prev > state.commit and not state.log.holds(message.prev, message.prev_ballot):
            self._reject(follower, message)
            return

        # 3. If an existing entry conflicts with a new one, delete the existing entry and all that
        #    follow it.  4. Append any new entries not already in the log.
        follower.note_match(merge(state, message.prev, message.frames))

        # 5. If leaderCommit > commitIndex, set commitIndex = min(leaderCommit, index of last new
        #    entry).
        self._learn_commit(min(message.commit, follower.verified))

    # Rules for Servers: Candidates, Leaders

    def _try_to_lead(self, campaign: Campaign) -> None:
        """Become the leader and append a no-op entry (section 8 of the Raft paper).

        A leader may only commit entries of its own term by counting replicas (section 5.4.2).
        Committing the no-op also commits all earlier entries.
        """
        last = self._state.log.last
        noop_index = last + 1
        # Reads wait for the no-op, which is also the first entry that acks can commit.
        self._lead(
            campaign.ballot, inherited_last=last, read_barrier=noop_index, counts_from=noop_index
        )
        self._append_entry(KIND_NOOP)

    def _lead_first(self) -> None:
        """Lead without an election. All entries so far were committed by earlier epochs."""
        last = self._state.log.last
        self._lead(
            self._state.journal.promised,
            inherited_last=last,
            read_barrier=last,
            counts_from=last + 1,
        )

    def _renewed_promise(self, forgotten: Ballot) -> Ballot:
        """Return the ballot to promise when the disk may have lost the record of a vote.

        ``forgotten`` is the highest ballot that this node may have promised. If the node may
        already have voted in the latest term, the returned ballot records a vote for the node
        itself. This prevents a second vote in that term.
        """
        promised = self._state.journal.promised
        if forgotten.round > promised.round or promised.node == 0:
            return Ballot(forgotten.epoch, max(forgotten.round, promised.round), self._state.me)
        return promised
