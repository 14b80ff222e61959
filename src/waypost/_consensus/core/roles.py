"""Elections: how a member changes between following, campaigning and leading.

A member follows, asks for promises (in the state ``pre``, only whether they would be given), or
leads.  It never has both a ``_leader`` and a ``_campaign``.  A leader or a candidate has durably
promised its own ballot before any other member hears of it.

PreVote (Ongaro's thesis, section 9.6) prevents a member that nobody misses from disturbing the
others.  Voters are loyal to a leader that they have heard within T.  A leader that hears no
majority says so, and then a member that does may start an election at once (the quorum-connected
criterion of OmniPaxos, EuroSys 2023).  A leader without a majority steps down after 1.5 T
(CheckQuorum, thesis, section 6.2).  T grows with the pauses that are usual here
(``election_timeout``).  Members do not wait for it if the process of the leader has ended.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable

from waypost._consensus.core.campaign import Campaign
from waypost._consensus.core.contract import Boot, Role
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns, encode
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.leader import Leader
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import (
    Ack,
    Append,
    Handoff,
    LogHello,
    LogHelloAck,
    Prepare,
    Promise,
    Read,
    ReadAt,
    Repair,
)
from waypost._consensus.core.repair import DiskRepair
from waypost._consensus.core.settings import Settings


class Roles(ABC):
    """The role of one member, and its changes."""

    def __init__(
        self,
        me: Nid,
        epoch: Epoch,
        boot: Boot,
        *,
        now: Ns,
        may_lead_first: bool,
        settings: Settings,
        draw: Callable[[], float],
    ) -> None:
        self._state = state = MemberState(me, epoch, boot, now=now, settings=settings, draw=draw)
        self._leader: Leader | None = None
        self._campaign: Campaign | None = None
        self._follower = Follower(state, state.journal.promised, 0)
        self._repair = DiskRepair(state)
        self._last_visible: Index = 0
        self._status_is_due = True
        election = settings.election
        is_new = state.journal.promised.round == 0
        wait = int(draw() * election)
        self._election_at: Ns = now + (wait if is_new else election + wait)
        is_first = state.journal.promised == Ballot(epoch.number, 1, me)
        # If the log, or a snapshot, has entries of this epoch, it has had a leader already.
        if may_lead_first and is_first and state.log.last < epoch.first and not self._is_damaged:
            self._lead_first()

    # What Raft and Multi-Paxos do differently

    @abstractmethod
    def _admits(self, ballot: Ballot) -> bool:
        """Whether this member has promised nothing higher than ``ballot``."""

    @abstractmethod
    def _credentials(self) -> tuple[Ballot, Index]:
        """Return what decides which of two logs is better."""

    @abstractmethod
    def _on_prepare(self, src: Nid, message: Prepare) -> None:
        """Handle a candidate's request for a promise."""

    @abstractmethod
    def _on_append(self, src: Nid, message: Append) -> None:
        """Handle entries or a heartbeat from a leader."""

    @abstractmethod
    def _elected(self, campaign: Campaign) -> None:
        """Become the leader if everything needed is here: a majority has promised."""

    @abstractmethod
    def _lead_first(self) -> None:
        """Lead the first ballot of an epoch, in which nothing can have been accepted yet."""

    @abstractmethod
    def _renewed_promise(self, forgotten: Ballot) -> Ballot:
        """Return what to promise if promises up to ``forgotten`` may have been lost."""

    @property
    def _role(self) -> Role:
        if self._leader is not None:
            return "leader"
        if self._campaign is not None:
            return "pre" if self._campaign.is_pre else "candidate"
        return "recovering" if self._state.journal.suspect else "follower"

    @property
    def _ballot(self) -> Ballot:
        if self._leader is not None:
            return self._leader.ballot
        if self._campaign is not None:
            return self._campaign.ballot
        return max(self._follower.ballot, self._state.journal.promised)

    # Timers

    @property
    def deadline(self) -> Ns:
        """The latest time at which to call ``tick``."""
        leader = self._leader
        at = self._election_at if leader is None else leader.next_heartbeat
        return min(
            at, self._state.answers.deadline, self._repair.at, self._follower.pending_reads.until
        )

    def _set_time(self, now: Ns) -> None:
        state = self._state
        half = state.settings.election // 2
        if now - state.now > half and now - self.deadline > half:
            # There was no call for so long that the process must have been paused.  Messages that
            # wait unread may show that the leader is alive.
            state.now = now
            if self._leader is not None:
                self._leader.resume()
            else:
                wait = half + int(state.draw() * half)
                self._election_at = max(self._election_at, now + wait)
        assert now >= state.now, f"time went back from {state.now} to {now}"
        state.now = now

    def _reset_election_timer(self) -> None:
        """Set a random time for an election, in case no leader is heard from until then."""
        state = self._state
        limit = state.election_timeout.limit
        self._election_at = state.now + limit + int(state.draw() * limit)

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """The process of ``nid`` has ended.  If it led, start an election without the usual wait.

        The members do so one after the other, in the order of their ids, so that votes are not
        split.
        """
        self._set_time(now)
        state, follower = self._state, self._follower
        if self._leader is not None or follower.leader != nid:
            return
        follower.leader_is_connected = False
        rank = sum(other < state.me for other in state.peers if other != nid)
        soon = state.now + int((rank + state.draw() / 2) * state.settings.heartbeat)
        self._election_at = min(self._election_at, soon)

    # Campaigning

    @property
    def _is_damaged(self) -> bool:
        state = self._state
        return state.journal.suspect or bool(state.log.faulty) or state.repaired_from > 0

    @property
    def _may_campaign(self) -> bool:
        state = self._state
        oldest = state.journal.oldest
        is_stalled = oldest is not None and state.now - oldest >= state.settings.election
        return not self._is_damaged and not is_stalled

    def _is_loyal_against(self, src: Nid) -> bool:
        """Whether this voter has a living leader that a vote for ``src`` would disturb."""
        state = self._state
        if self._leader is not None:
            return self._leader.is_connected
        follower = self._follower
        return (
            follower.leader not in (0, src)
            and state.now - follower.heard < state.election_timeout.limit
            and follower.leader_is_connected
        )

    def _try_election(self) -> None:
        """Ask whether this member would be elected, because there seems to be no leader."""
        self._reset_election_timer()
        if self._campaign is not None:
            self._campaign = None
            self._status_is_due = True
        if self._may_campaign:
            self._follower.lose_leader()
            self._start_campaign(is_pre=True)

    def _start_campaign(self, *, is_pre: bool, force: bool = False) -> None:
        state = self._state
        journal = state.journal
        ballot = Ballot(state.epoch, max(state.seen.round, journal.promised.round) + 1, state.me)
        self._campaign = Campaign(ballot, state.commit, is_pre=is_pre)
        self._status_is_due = True
        accepted, last = self._credentials()
        message = Prepare(ballot, is_pre, accepted, last, state.commit, force)
        if is_pre:
            for nid in state.peers:
                state.send(nid, message)
        else:
            # It promises its own ballot first, so that it cannot use this ballot again after a
            # crash.
            self._reset_election_timer()
            self._follower.lose_leader()
            journal.promise(ballot)
            state.note_ballot(ballot)
            for nid in state.peers:
                journal.hold(nid, message)
        self._count_promises()

    def _on_promise(self, src: Nid, message: Promise) -> None:
        if not message.ok:
            self._state.note_ballot(message.ballot)
        campaign = self._campaign
        if campaign is None:
            return
        if campaign.take(src, message):
            self._count_promises()
        elif (
            not message.ok and not campaign.is_pre and message.ballot.round > campaign.ballot.round
        ):
            self._campaign = None
            self._status_is_due = True

    def _count_promises(self) -> None:
        campaign, state = self._campaign, self._state
        assert campaign is not None
        own = 1 if campaign.is_pre or state.journal.hard_is_durable else 0
        if len(campaign.promises) + own < state.quorum:
            return
        if campaign.is_pre:
            self._start_campaign(is_pre=False)
        else:
            self._elected(campaign)

    def _on_handoff(self, src: Nid, message: Handoff) -> None:
        """Start an election at once, because the leader wants this member to lead."""
        follower, state = self._follower, self._state
        is_ours = follower.leader == src and follower.ballot == message.ballot
        if is_ours and self._leader is None and state.has_space and self._may_campaign:
            self._start_campaign(is_pre=False, force=True)

    # Leading

    def _lead(self, ballot: Ballot, *, barrier: Index, base: Index, counts_from: Index) -> None:
        self._campaign = None
        self._follower.lose_leader()
        self._leader = Leader(
            self._state, ballot, barrier=barrier, base=base, counts_from=counts_from
        )
        self._status_is_due = True

    def _put(self, kind: int, payload: bytes = b"") -> Index:
        """Append an entry of this leader."""
        assert self._leader is not None
        log = self._state.log
        entry = encode(log.last + 1, self._leader.ballot, kind, payload, log.chain)
        log.append(entry)
        return entry.index

    def _on_ack(self, src: Nid, message: Ack) -> None:
        leader = self._leader
        if leader is None:
            return
        if message.ballot == leader.ballot:
            if leader.on_ack(src, message):
                self._learn_commit(leader.committed)
            leader.serve()
        elif not message.ok and message.ballot > leader.ballot:
            # A member that has promised a higher ballot to another one cannot follow a lower one
            # again.  Only a still higher ballot includes it (etcd#8501).
            self._state.note_ballot(message.ballot)
            self._step_down(soon=True)

    def _count(self) -> None:
        """Commit and answer what the acks and this disk allow."""
        leader = self._leader
        assert leader is not None
        self._learn_commit(leader.committed)
        leader.serve()

    def _learn_commit(self, index: Index) -> None:
        """Note that everything up to ``index`` is committed, and answer the proposals."""
        state = self._state
        if index <= state.commit:
            return
        assert index <= state.log.last, f"{index} is committed and the log ends at {state.log.last}"
        was_sealed = state.sealed
        state.commit = index
        answers, sealed = state.answers, state.sealed
        leader = state.me if self._leader is not None else self._follower.leader
        answers.committed(min(index, sealed or index))
        answers.settle(state.log, min(index, sealed or index), leader)
        if sealed and not was_sealed:
            answers.lose_beyond(sealed, leader)
            self._status_is_due = True

    def _on_read(self, src: Nid, message: Read) -> None:
        leader = self._leader
        if leader is not None and message.ballot == leader.ballot:
            leader.read(src, message.number)
        else:
            self._state.send(src, ReadAt(message.ballot, message.number, ok=False, index=0))

    def _on_hello(self, src: Nid, message: LogHello) -> None:
        leader, state = self._leader, self._state
        if leader is not None:
            leader.forget(src, message)
        else:
            promised = state.journal.promised
            state.send(src, LogHelloAck(promised, message.nonce, leads=False, last=0))

    def _on_repair(self, src: Nid, message: Repair) -> None:
        self._repair.on_repair(src, message)
        if self._leader is not None:
            self._leader.resend_from(src, message.indexes[0])

    # Following

    def _follow(self, ballot: Ballot, leader: Nid) -> Follower:
        """Follow ``leader`` in ``ballot``.  Nothing higher is promised here."""
        if self._leader is not None:
            self._step_down(soon=False)
        follower = self._follower
        if self._campaign is not None or (follower.ballot, follower.leader) != (ballot, leader):
            self._campaign = None
            self._status_is_due = True
            if follower.ballot == ballot:
                follower.leader = leader
            else:
                follower.lose_leader()
                self._follower = follower = Follower(self._state, ballot, leader)
        self._reset_election_timer()
        return follower

    def _heard(self, follower: Follower, message: Append) -> None:
        """Note what every append says, apart from its entries."""
        follower.hear(message)
        state = self._state
        if not follower.leader_is_connected:
            soon = state.now + int(state.draw() * state.settings.heartbeat)
            self._election_at = min(self._election_at, soon)

    def _step_down(self, *, soon: bool) -> None:
        """Stop leading.  With ``soon``, start an election with a higher ballot at once."""
        leader, state = self._leader, self._state
        assert leader is not None
        leader.fail_reads()
        self._leader = None
        self._status_is_due = True
        state.answers.orphan(leader.ballot, state.now + 2 * state.settings.election)
        self._follower = Follower(state, leader.ballot, 0)
        self._reset_election_timer()
        if soon:
            self._election_at = state.now + int(state.draw() * state.settings.heartbeat)

    def _defer_to(self, ballot: Ballot) -> None:
        """Become a mere voter in the higher ballot of another candidate."""
        if self._leader is not None and ballot > self._leader.ballot:
            self._step_down(soon=False)
        if self._campaign is not None and not self._campaign.is_pre:
            self._campaign = None
            self._status_is_due = True
        self._follower.lose_leader()
