"""Multi-Paxos over a log, following Sequence Paxos.

Sources: Haridi, Kroll and Carbone, "Lecture Notes on Leader-based Sequence Paxos", 2020, and
OmniPaxos, EuroSys 2023. Both build on Lamport, "Paxos Made Simple", 2001. The code shared with Raft
is in ``roles``, ``leader`` and ``follower``.

An acceptor stores a promised ballot, the log, and one accepted ballot for the whole log. The
paper's prepare (1a) is ``Prepare``, promise (1b) is ``Promise``, accept (2a) and decide are
``Append``, and accepted (2b) is ``Ack``. A promise includes the acceptor's log suffix if that log
is more recent than the candidate's.

A real prepare is preceded by a pre-vote, which is a ``Prepare`` with the flag ``pre``.

An acceptor acknowledges entries only after it has synchronized its log in the current ballot, and
so has all entries that the proposer took over when it was elected. At that point, all unverified
entries are trimmed. Otherwise, stale entries would count as accepted in the new ballot, and the
next proposer would prefer that longer log.
"""

from msgspec.structs import replace

from waypost._consensus.core.entry import Ballot, Index, Nid
from waypost._consensus.core.follower import Follower, merge
from waypost._consensus.core.messages import Ack, Append, Prepare, Promise
from waypost._consensus.core.replicated import ReplicatedCore
from waypost._consensus.core.roles import Campaign


class PaxosCore(ReplicatedCore):
    """A Multi-Paxos member, which acts as proposer, acceptor and learner."""

    def _admits(self, ballot: Ballot) -> bool:
        return ballot >= self._state.journal.promised

    # Phase 1, acceptor

    def _on_prepare(self, src: Nid, message: Prepare) -> None:
        """Handle a prepare request (phase 1a).

        From Paxos Made Simple, section 2.2: "If an acceptor receives a prepare request with number
        n greater than that of any prepare request to which it has already responded, then it
        responds with a promise not to accept any more proposals numbered less than n and with the
        highest-numbered proposal (if any) that it has accepted.".
        """
        # Refuse an outdated ballot. Also refuse to replace a leader that is still alive, unless the
        # election is part of a leadership transfer (``force``).
        keeps_leader = not message.force and self._has_healthy_leader_besides(src)
        if not self._admits(message.ballot) or keeps_leader:
            self._refuse_prepare(src, message)
        elif message.pre:
            self._answer_pre_vote(src, message)
        else:
            self._grant_promise(src, message)

    def _refuse_prepare(self, src: Nid, message: Prepare) -> None:
        """Send a refusal, which tells the candidate the ballot that this node has promised."""
        state = self._state
        accepted, last = self._credentials()
        refusal = Promise(
            state.journal.promised, message.pre, ok=False, accepted=accepted, last=last
        )
        state.send(src, refusal)

    def _answer_pre_vote(self, src: Nid, message: Prepare) -> None:
        """Agree to a pre-vote, unless this node has newer entries that it cannot send.

        In that case, this node can win the election instead.
        """
        promise = self._promise(message)
        is_useful = not promise.withheld
        pre_vote = Promise(
            message.ballot, pre=True, ok=is_useful, accepted=promise.accepted, last=promise.last
        )
        self._state.send(src, pre_vote)

    def _grant_promise(self, src: Nid, message: Prepare) -> None:
        """Promise the candidate's ballot, and respond once that promise is on disk."""
        state = self._state
        ballot = message.ballot
        promise = self._promise(message)
        if ballot > state.journal.promised:
            self._defer_to(ballot)
            # Postpone this node's own election only if the promise is usable. The candidate ignores
            # a promise that omits the voter's newer entries.
            if not promise.withheld:
                self._election_timer.reset()
        state.journal.promise(ballot)
        state.journal.hold(src, promise)  # The journal sends it after the write.

    def _promise(self, message: Prepare) -> Promise:
        """Build the promise (1b), including the log suffix if the local log is more recent.

        If that suffix is compacted, damaged or too large to send, the promise is marked
        ``withheld``.
        """
        log = self._state.log
        accepted, last = self._credentials()
        promise = Promise(message.ballot, message.pre, ok=True, accepted=accepted, last=last)
        first = message.commit + 1
        # The candidate needs no entries if its log is as recent, or if it has committed them all.
        if (accepted, last) <= (message.accepted, message.last) or last < first:
            return promise

        is_compacted = first <= log.base  # Memory holds only the entries after ``log.base``.
        is_damaged = bool(log.faulty) and log.faulty[-1] >= first
        if not is_compacted and not is_damaged:
            frames, _ = log.frames(first, self._state.settings.suffix_bytes_max)
            has_all_entries = first + len(frames) > last
            if has_all_entries:
                return replace(promise, first=first, suffix=frames)
        return replace(promise, withheld=True)

    def _credentials(self) -> tuple[Ballot, Index]:
        """Return how recent the local log is. Of two logs, the greater pair is the more recent."""
        return self._state.journal.accepted, self._state.log.last

    # Phase 1, proposer

    def _try_to_lead(self, campaign: Campaign) -> None:
        """Adopt the most recent log among the promises, and lead if enough of them are usable.

        The longest log with the highest accepted ballot corresponds to "the value v of the
        highest-numbered proposal among the responses" in Paxos Made Simple. If too few promises are
        usable, the campaign stays open for further promises.
        """
        state = self._state
        promises = campaign.promises.values()
        best = self._credentials()
        best_promise = None
        for promise in promises:
            if not promise.withheld and (promise.accepted, promise.last) > best:
                best = (promise.accepted, promise.last)
                best_promise = promise

        # Only a ``withheld`` promise can be more recent than ``best``. Its voter has newer entries
        # but did not send them. If it were counted, the new leader could lack committed entries.
        counted = [promise for promise in promises if (promise.accepted, promise.last) <= best]
        if len(counted) + 1 < state.quorum:  # The candidate counts as one vote.
            return

        if best_promise is not None:
            self._adopt(campaign.commit, best_promise)
        state.journal.accept(campaign.ballot)
        self._lead_with_current_log(campaign.ballot)

    def _lead_with_current_log(self, ballot: Ballot) -> None:
        """Become the leader, and propose the whole local log in ``ballot``.

        Followers accept that whole log in the new ballot, so their acks can commit any index. An
        earlier leader may have committed any of its entries, so reads wait for the last one.
        """
        last = self._state.log.last
        self._lead(ballot, inherited_last=last, read_barrier=last, counts_from=0)

    def _adopt(self, commit: Index, promise: Promise) -> None:
        """Replace the uncommitted part of the log with the suffix from ``promise``."""
        end = merge(self._state, commit, promise.suffix)
        assert end == promise.last, f"The suffix ends at {end}, but its log ends at {promise.last}."
        self._trim(end)

    def _lead_first(self) -> None:
        """Become the epoch's first leader, which needs no election."""
        state = self._state
        state.journal.accept(state.journal.promised)
        self._lead_with_current_log(state.journal.promised)

    # Phase 2, acceptor

    def _on_append(self, src: Nid, message: Append) -> None:
        """Handle an accept request (phase 2a).

        From Paxos Made Simple, section 2.2: "If an acceptor receives an accept request for a
        proposal numbered n, it accepts the proposal unless it has already responded to a prepare
        request having a number greater than n.".
        """
        state = self._state
        if not self._admits(message.ballot):
            state.send(src, Ack(state.journal.promised, ok=False, match=0, held=0, round=0))
            return

        state.journal.promise(message.ballot)
        follower = self._follow(message.ballot, src)
        follower.is_synchronised = state.journal.accepted == message.ballot
        self._note_leader_contact(follower, message)

        # The log must have the entry that precedes the new ones. Committed entries always match,
        # even if they have been compacted.
        if message.prev > state.commit and not state.log.holds(message.prev, message.prev_ballot):
            self._reject(follower, message)
            return

        last_merged = merge(state, message.prev, message.frames)
        follower.note_match(last_merged)  # This advances ``follower.verified``.
        inherited_last = message.base  # The end of the log that the leader took over.
        if not follower.is_synchronised and follower.verified >= inherited_last:
            self._synchronise(follower)

        # Entries up to follower.verified are known to match the leader's log, so they can be marked
        # as committed even while this node is still catching up.
        self._learn_commit(min(message.commit, follower.verified))

    def _synchronise(self, follower: Follower) -> None:
        """Accept the leader's ballot, and remove all entries that may differ from the leader's log.

        Both changes are stored in one atomic write. Otherwise, a crash could leave stale entries
        that appear to have been accepted in the new ballot.
        """
        self._trim(follower.verified)
        self._state.journal.accept(follower.ballot)
        follower.is_synchronised = True

    def _trim(self, last: Index) -> None:
        """Remove the entries after ``last`` from memory and from the disk."""
        state = self._state
        assert last >= state.commit, (
            f"Cannot trim to {last}, below the commit index {state.commit}."
        )
        if state.log.last > last:
            state.log.truncate(last + 1)
            state.journal.rewrite(last + 1)
            state.write_repairs()

    def _renewed_promise(self, forgotten: Ballot) -> Ballot:
        """Return the ballot to promise after the disk may have lost earlier promises.

        ``forgotten`` is the highest ballot that this node may have promised before the loss. A
        Paxos node may safely repeat that promise.
        """
        return forgotten
