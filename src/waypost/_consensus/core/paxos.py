"""Multi-Paxos with a log, as described for Sequence Paxos.

Sources: Haridi, Kroll and Carbone, "Lecture Notes on Leader-based Sequence Paxos", 2020; OmniPaxos,
EuroSys 2023; both after Lamport, "Paxos Made Simple", 2001.  ``roles``, ``leader`` and ``follower``
contain what Multi-Paxos shares with Raft.

An acceptor has one promised ballot, one accepted ballot *for its whole log*, and the log.  The
paper's terms are here: prepare (1a) is ``Prepare``; promise (1b) is ``Promise`` and contains the
suffix of a better log; accept (2a) and decide are ``Append``; accepted (2b) is ``Ack``.

An acceptor acknowledges entries only in a ballot in which its log was synchronised, that is, up to
``base``, the end of the log that the proposer took over.  At that moment, everything after it is
trimmed from the log.  Without the trim, old entries would count as accepted in the new ballot, and
the next proposer would prefer that longer log.
"""

from waypost._consensus.core.campaign import Campaign
from waypost._consensus.core.entry import Ballot, Index, Nid
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.merge import merge
from waypost._consensus.core.messages import Ack, Append, Prepare, Promise
from waypost._consensus.core.replicated import ReplicatedCore


class PaxosCore(ReplicatedCore):
    """A member that uses Multi-Paxos: proposer, acceptor and learner in one."""

    def _admits(self, ballot: Ballot) -> bool:
        return ballot >= self._state.journal.promised

    # Phase 1, acceptor

    def _on_prepare(self, src: Nid, message: Prepare) -> None:
        """ "If an acceptor receives a prepare request with number n greater than that of any
        prepare request to which it has already responded, then it responds with a promise not to
        accept any more proposals numbered less than n and with the highest-numbered proposal (if
        any) that it has accepted" (Paxos Made Simple, section 2.2).
        """
        state = self._state
        ballot = message.ballot
        if not self._admits(ballot) or (not message.force and self._is_loyal_against(src)):
            refusal = Promise(state.journal.promised, message.pre, False, *self._credentials())
            state.send(src, refusal)
            return
        promise = self._promise(message)
        if message.pre:
            # If this log is better but cannot be sent, refuse: this member can lead itself.
            is_useful = not promise.withheld
            state.send(src, Promise(ballot, True, is_useful, promise.accepted, promise.last))
            return
        if ballot > state.journal.promised:
            self._defer_to(ballot)
            if not promise.withheld:  # otherwise the candidate may fail, and this member must try
                self._reset_election_timer()
        state.journal.promise(ballot)
        state.journal.hold(src, promise)

    def _promise(self, message: Prepare) -> Promise:
        """Return the answer (1b), with the suffix after the commit if this log is better."""
        log = self._state.log
        accepted, last = self._credentials()
        first = message.commit + 1
        if (accepted, last) <= (message.accepted, message.last) or last < first:
            return Promise(message.ballot, message.pre, True, accepted, last)
        if first <= log.base or (log.faulty and log.faulty[-1] >= first):
            return Promise(message.ballot, message.pre, True, accepted, last, withheld=True)
        frames, _ = log.frames(first, self._state.settings.suffix_bytes_max)
        if first + len(frames) <= last:
            return Promise(message.ballot, message.pre, True, accepted, last, withheld=True)
        return Promise(message.ballot, message.pre, True, accepted, last, first, frames)

    def _credentials(self) -> tuple[Ballot, Index]:
        return self._state.journal.accepted, self._state.log.last

    # Phase 1, proposer

    def _elected(self, campaign: Campaign) -> None:
        """ "The value v of the highest-numbered proposal among the responses": here, the longest
        log with the highest accepted ballot.  The new leader proposes nothing before it has adopted
        that.
        """
        state = self._state
        promises = campaign.promises.values()
        best, giver = self._credentials(), None
        for promise in promises:
            if not promise.withheld and (promise.accepted, promise.last) > best:
                best, giver = (promise.accepted, promise.last), promise
        # A promise that withholds a better log must not be counted.
        counted = [each for each in promises if (each.accepted, each.last) <= best]
        if len(counted) + 1 < state.quorum:
            return
        if giver is not None:
            self._adopt(campaign.commit, giver)
        state.journal.accept(campaign.ballot)
        base = state.log.last
        self._lead(campaign.ballot, barrier=base, base=base, counts_from=0)

    def _adopt(self, commit: Index, promise: Promise) -> None:
        """Make the log equal to the one that the promise describes."""
        end = merge(self._state, commit, promise.suffix)
        assert end == promise.last, f"a suffix to {end} of a log that ends at {promise.last}"
        self._trim(end)

    def _lead_first(self) -> None:
        state = self._state
        state.journal.accept(state.journal.promised)
        last = state.log.last
        self._lead(state.journal.promised, barrier=last, base=last, counts_from=0)

    # Phase 2, acceptor

    def _on_append(self, src: Nid, message: Append) -> None:
        """ "If an acceptor receives an accept request for a proposal numbered n, it accepts the
        proposal unless it has already responded to a prepare request having a number greater than
        n."
        """
        state = self._state
        if not self._admits(message.ballot):
            state.send(src, Ack(state.journal.promised, ok=False, match=0, held=0, round=0))
            return
        state.journal.promise(message.ballot)
        follower = self._follow(message.ballot, src)
        follower.is_synchronised = state.journal.accepted == message.ballot
        self._heard(follower, message)
        if message.prev > state.commit and not state.log.holds(message.prev, message.prev_ballot):
            follower.reject(message.prev, message.prev_ballot)
            return
        follower.accept(merge(state, message.prev, message.frames))
        if not follower.is_synchronised and follower.verified >= message.base:
            self._synchronise(follower)
        # Decide: the verified part equals the proposer's log, whether it is synchronised or not.
        self._learn_commit(min(message.commit, follower.verified))

    def _synchronise(self, follower: Follower) -> None:
        """Accept the log in the follower's ballot, up to where it is the proposer's.

        The trim and the new accepted ballot are one write.  With the ballot but without the trim,
        entries would count as accepted in a ballot in which nobody proposed them.
        """
        self._trim(follower.verified)
        self._state.journal.accept(follower.ballot)
        follower.is_synchronised = True

    def _trim(self, last: Index) -> None:
        state = self._state
        assert last >= state.commit, f"{state.commit} is committed and another log ends at {last}"
        if state.log.last > last:
            state.log.truncate(last + 1)
            state.journal.rewrite(last + 1)
            state.write_repairs()

    def _renewed_promise(self, forgotten: Ballot) -> Ballot:
        """Promise the highest ballot that this acceptor may have promised before."""
        return forgotten
