"""Elections and the transitions between follower, candidate and leader.

1. When a follower's election timer expires, the follower starts a pre-vote. It asks whether the
   peers would vote for it, which changes nothing on their side. Peers that still hear from a
   healthy leader decline, so a disconnected member cannot disrupt the cluster (Ongaro's thesis,
   section 9.6).
2. If a quorum agrees, the member becomes a candidate. It stores its own promise on disk, and then
   requests the promises of its peers.
3. If a quorum promises, the candidate becomes the leader. If its timer expires first, it starts
   another pre-vote, but remembers the election as overdue. Late promises can still win it.
4. A leader steps down when it meets a higher ballot, or after 1.5 election timeouts without a
   quorum (CheckQuorum, thesis, section 6.2). Until then, its appends report the lost quorum, so
   that a better connected member can take over early (as in OmniPaxos, EuroSys 2023).

``replicated`` adds the methods that the driver calls, and ``raft`` and ``paxos`` implement the
abstract methods.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable

import msgspec

from waypost._consensus.core.contract import Boot, Role
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns, encode
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.follower import Follower
from waypost._consensus.core.leader import Leader
from waypost._consensus.core.member_state import MemberState
from waypost._consensus.core.messages import (
    Append,
    Handoff,
    Prepare,
    Promise,
)
from waypost._consensus.core.repair import DiskRepair
from waypost._consensus.core.settings import Settings
from waypost.errors import repr_without


class Campaign(msgspec.Struct, eq=False):
    """One election or pre-vote, in which a candidate collects promises for ``ballot``.

    Only promises for that ballot are stored, one per voter, so duplicates and responses to earlier
    attempts are never counted.
    """

    ballot: Ballot

    # The candidate's commit index when the election started. In Paxos, voters attach their entries
    # after this index to their promises.
    commit: Index

    began: Ns
    is_pre: bool
    promises: dict[Nid, Promise] = {}

    # The election that timed out before this pre-vote. Late promises can still win it.
    overdue: Campaign | None = None

    __repr__ = repr_without("promises")  # The promises' log entries can hold secrets.

    def is_granted_by(self, promise: Promise) -> bool:
        """Return True if the response grants a vote, and belongs to this election."""
        return promise.ok and promise.ballot == self.ballot and promise.pre == self.is_pre

    def add_vote(self, src: Nid, promise: Promise) -> None:
        self.promises.setdefault(src, promise)


class ElectionTimer:
    """Decides when a member that does not lead starts its next election.

    Normally, the timer expires after a random delay of one to two election timeouts, and each
    message from the leader restarts it. The timeout adapts to the observed pauses (see
    ``election_timeout``). The timer expires sooner if the leader is known to be gone or cut off.
    While an idle leader rests, the followers take turns instead (see ``reset_for_rest``).

    Slow disks need extra care. An election takes two disk writes in a row, because first the
    candidate and then the voters store their promises. That can take much longer than the timeout,
    and a new election would then interrupt each attempt. A member therefore neither starts nor
    answers a pre-vote while its own promise is slow to reach the disk. Afterward, it waits about as
    long again, so that its peers can store their promises (see ``awaits_disks``).
    """

    __slots__ = ("_peers_write_until", "_state", "at")

    def __init__(self, state: MemberState) -> None:
        self._state = state

        # The time until which the peers are probably still writing their promises to disk.
        self._peers_write_until: Ns = 0

        # If no leader has been promised in this epoch, there is no need to wait for its heartbeat.
        election = state.settings.election
        is_new = state.journal.promised.round == 0
        wait = int(state.random() * election)
        self.at: Ns = state.now + (wait if is_new else election + wait)

    def reset(self) -> None:
        state = self._state
        limit = state.election_timeout.limit
        self.at = state.now + limit + int(state.random() * limit)

    def reset_for_rest(self, leader: Nid, rest: Ns) -> None:
        """Restart the timer after the leader has announced a rest.

        The members take turns instead of waiting for up to another timeout, so the rest does not
        delay a failover. What recent pauses have added to the timeout still counts up to twice.
        """
        state = self._state
        limit = state.election_timeout.limit
        margin = int(state.random() * (limit - state.settings.election))
        self.at = state.now + rest + limit + margin + self._wait_for_turn(leader)

    def postpone_after_pause(self) -> None:
        """Leave time to read the messages that arrived while this process was paused."""
        state = self._state
        half_timeout = state.settings.election // 2
        wait = half_timeout + int(state.random() * half_timeout)
        self.at = max(self.at, state.now + wait)

    def expire_soon(self) -> None:
        """Let the timer expire within ``Settings.stagger``, unless it is due even earlier."""
        state = self._state
        soon = state.now + int(state.random() * state.settings.stagger)
        self.at = min(self.at, soon)

    def expire_in_turn(self, ended_leader: Nid) -> None:
        """Schedule an early election, because the process of ``ended_leader`` has exited."""
        self.at = min(self.at, self._state.now + self._wait_for_turn(ended_leader))

    def _wait_for_turn(self, leader: Nid) -> Ns:
        """Return how long this follower waits before it runs for leader.

        To avoid split votes, the followers take turns in the order of their node ids.
        """
        state = self._state
        earlier_candidates = [nid for nid in state.peers if nid < state.me and nid != leader]
        turn = len(earlier_candidates) + state.random() / 2
        return int(turn * state.settings.stagger)

    # Slow disks

    @property
    def is_disk_stalled(self) -> bool:
        state = self._state
        return state.journal.waited(state.now) >= state.settings.election

    @property
    def awaits_disks(self) -> bool:
        """True while an election must wait for this member's disk, or probably for a peer's."""
        state = self._state
        return (
            self.is_disk_stalled
            or state.is_promise_write_slow
            or state.now < self._peers_write_until
        )

    def wait_for_peer_disks(self) -> None:
        """Wait as long for the peers' disks as this member has waited for its own disk."""
        state = self._state
        journal = state.journal
        # Take the shorter of two writes, because a single stall says nothing about other disks.
        self._peers_write_until = state.now + min(journal.waited(state.now), journal.last_latency)
        self.reset()


class Roles(ABC):
    """Manages a member's current role and the transitions between roles.

    The member leads while ``_leader`` is set, and is a candidate while ``_campaign`` is set.
    They are never both set. With neither, the member is a follower. ``_follower`` exists in every
    role, and its ``leader`` is 0 while the member follows no one.

    All roles share ``_state``. Its ``journal`` stores the highest promised ballot on disk. A member
    does not campaign while its disk is stalled, or while it is damaged by a loss of data that
    ``_repair`` must first restore from the peers.
    """

    def __init__(
        self,
        me: Nid,
        epoch: Epoch,
        boot: Boot,
        *,
        now: Ns,
        may_lead_first: bool,
        settings: Settings,
        random: Callable[[], float],
    ) -> None:
        state = MemberState(me, epoch, boot, now=now, settings=settings, random=random)
        self._state = state
        self._leader: Leader | None = None
        self._campaign: Campaign | None = None
        self._follower = Follower(state, state.journal.promised, leader=0)
        self._repair = DiskRepair(state)
        self._election_timer = ElectionTimer(state)
        self._reported_commit: Index = 0  # The commit index in the last `Ready`.

        # True if the next output for the driver must include the status.
        self._status_is_due = True

        # The node designated as the first leader may skip the election only if the epoch has no
        # entries yet. If there are entries, the epoch has already had a leader.
        is_designated = state.journal.promised == Ballot(epoch.number, round=1, node=me)
        is_epoch_empty = state.log.last < epoch.first
        if may_lead_first and is_designated and is_epoch_empty and not self._is_damaged:
            self._lead_first()

    # Hooks that Raft and Multi-Paxos implement differently

    @abstractmethod
    def _admits(self, ballot: Ballot) -> bool:
        """Return True if this member has not promised a ballot higher than ``ballot``."""

    @abstractmethod
    def _credentials(self) -> tuple[Ballot, Index]:
        """Return the (ballot, last index) pair that determines which of two logs is more recent."""

    @abstractmethod
    def _on_prepare(self, src: Nid, message: Prepare) -> None:
        """Handle a candidate's request for a promise."""

    @abstractmethod
    def _on_append(self, src: Nid, message: Append) -> None:
        """Handle entries or a heartbeat from a leader."""

    @abstractmethod
    def _try_to_lead(self, campaign: Campaign) -> None:
        """Become the leader after a quorum has promised, if the protocol's conditions are met."""

    @abstractmethod
    def _lead_first(self) -> None:
        """Become the epoch's first leader without an election."""

    @abstractmethod
    def _renewed_promise(self, forgotten: Ballot) -> Ballot:
        """Return the ballot to promise when the disk may have lost the record of earlier promises.

        ``forgotten`` is the highest ballot that this node may have promised.
        """

    # The current role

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
        leader = self._leader
        at = self._election_timer.at if leader is None else leader.next_heartbeat
        return min(
            at, self._state.proposals.deadline, self._repair.at, self._follower.pending_reads.until
        )

    def _set_time(self, now: Ns) -> None:
        """Advance the clock, and postpone the timeouts if the process was paused."""
        state = self._state
        assert now >= state.now, f"Time went backward from {state.now} to {now}."

        # A long gap between two inputs is normal for an idle member. It shows a pause only if a
        # timer should also have expired long ago.
        half_timeout = state.settings.election // 2
        is_long_gap = now - state.now > half_timeout
        was_paused = is_long_gap and now - self.deadline > half_timeout
        state.now = now

        if was_paused:
            # Messages from the peers may still be waiting to be read.
            if self._leader is not None:
                self._leader.resume_after_pause()
            else:
                self._election_timer.postpone_after_pause()

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """Handle the exit of node ``nid``. If it was the leader, schedule an early election."""
        self._set_time(now)
        follower = self._follower
        if self._leader is not None or follower.leader != nid:
            return

        follower.leader_can_commit = False
        self._election_timer.expire_in_turn(ended_leader=nid)

    # Campaigning

    @property
    def _is_damaged(self) -> bool:
        """True if the disk may have lost data, or if a damaged entry is not fully repaired."""
        state = self._state
        return state.journal.suspect or bool(state.log.faulty) or state.has_unwritten_repairs

    @property
    def _may_campaign(self) -> bool:
        return not self._is_damaged and not self._election_timer.is_disk_stalled

    def _has_healthy_leader_besides(self, src: Nid) -> bool:
        """Return True if a node other than ``src`` is the leader and appears to be healthy."""
        state = self._state
        if self._leader is not None:
            return self._leader.is_connected
        follower = self._follower
        return (
            follower.leader not in (0, src)
            and state.now - follower.last_contact < state.election_timeout.limit + follower.rest
            and follower.leader_can_commit
        )

    def _try_election(self) -> None:
        """Start a pre-vote after the election timer has expired."""
        self._election_timer.reset()
        if self._may_campaign and not self._election_timer.awaits_disks:
            self._follower.lose_leader()
            self._start_campaign(is_pre=True)

    def _start_campaign(self, *, is_pre: bool, force: bool = False) -> None:
        """Start a pre-vote or an election in a new ballot.

        ``force`` marks a leadership transfer, which voters accept even if they have a healthy
        leader.
        """
        state = self._state
        journal = state.journal
        highest_round = max(state.seen.round, journal.promised.round)
        ballot = Ballot(state.epoch, highest_round + 1, state.me)
        earlier = self._campaign
        self._campaign = Campaign(ballot, state.commit, state.now, is_pre=is_pre)
        if is_pre and earlier is not None:
            # The pre-vote remembers the last real election as ``overdue``, because promises that
            # arrive late can still win that election.
            self._campaign.overdue = earlier.overdue if earlier.is_pre else earlier
        self._status_is_due = True

        accepted, last = self._credentials()
        message = Prepare(
            ballot, pre=is_pre, accepted=accepted, last=last, commit=state.commit, force=force
        )
        if is_pre:
            for nid in state.peers:
                state.send(nid, message)
        else:
            # Write this node's own vote to disk before requesting votes from the peers. Otherwise,
            # the node could reuse the same ballot after a crash.
            self._election_timer.reset()
            self._follower.lose_leader()
            journal.promise(ballot)
            state.note_ballot(ballot)
            for nid in state.peers:
                journal.hold(nid, message)  # The journal sends it once the vote is durable.

        self._count_promises()

    def _on_promise(self, src: Nid, message: Promise) -> None:
        """Count a promise toward the current campaign, or toward the election that timed out."""
        if not message.ok:
            self._state.note_ballot(message.ballot)
        campaign = self._campaign
        if campaign is None:
            return

        if campaign.is_granted_by(message):
            campaign.add_vote(src, message)
            self._count_promises()
            return

        overdue = self._overdue_election(campaign)
        if overdue is not None and overdue.is_granted_by(message):
            # The earlier election is still getting votes, so resume it instead of the pre-vote.
            self._campaign = overdue
            self._status_is_due = True
            overdue.add_vote(src, message)
            self._count_promises()
            return

        peer_has_higher_round = not message.ok and message.ballot.round > campaign.ballot.round
        if peer_has_higher_round and not campaign.is_pre:
            self._campaign = None
            self._status_is_due = True

    def _overdue_election(self, campaign: Campaign) -> Campaign | None:
        """Return the election that timed out before ``campaign``, if it can still be won.

        It cannot be won once this member has promised a later ballot.
        """
        overdue = campaign.overdue
        if overdue is not None and overdue.ballot == self._state.journal.promised:
            return overdue
        return None

    def _count_promises(self) -> None:
        """Go from pre-vote to election, or from election to leading, if a quorum has promised."""
        campaign = self._campaign
        state = self._state
        assert campaign is not None
        # In a real election, this member's own vote counts only once it is on disk.
        own_vote = 1 if campaign.is_pre or state.journal.hard_state_is_durable else 0
        if len(campaign.promises) + own_vote < state.quorum:
            return

        if campaign.is_pre:
            # If this member has voted for another candidate since the pre-vote began, it waits for
            # the result of that election.
            has_voted_meanwhile = state.journal.promised.round >= campaign.ballot.round
            if not has_voted_meanwhile:
                self._start_campaign(is_pre=False)
        else:
            # On slow links, the first acks will take about as long as the promises did.
            state.election_timeout.note_pause(state.now - campaign.began, state.now)
            self._try_to_lead(campaign)

    def _on_handoff(self, src: Nid, message: Handoff) -> None:
        """Start an election immediately, because leadership is being transferred to this node."""
        follower = self._follower
        state = self._state
        is_from_leader = follower.leader == src and follower.ballot == message.ballot
        if is_from_leader and self._leader is None and state.has_space and self._may_campaign:
            self._start_campaign(is_pre=False, force=True)

    # Leading

    def _lead(
        self, ballot: Ballot, *, inherited_last: Index, read_barrier: Index, counts_from: Index
    ) -> None:
        """Become the leader in ``ballot``.

        Args:
            ballot: The ballot to lead in.
            inherited_last: The last index of the log that the new leader takes over.
            read_barrier: The index that must be committed before the leader serves reads.
            counts_from: The lowest index that the leader may commit by counting acks.
        """
        self._campaign = None
        self._follower.lose_leader()
        self._leader = Leader(
            self._state,
            ballot,
            inherited_last=inherited_last,
            read_barrier=read_barrier,
            counts_from=counts_from,
        )
        self._status_is_due = True

    def _append_entry(self, kind: int, payload: bytes = b"") -> Index:
        """Append a new entry in the leader's ballot and return its index."""
        assert self._leader is not None
        log = self._state.log
        entry = encode(log.last + 1, self._leader.ballot, kind, payload, log.chain)
        log.append(entry)
        return entry.index

    def _learn_commit(self, index: Index) -> None:
        """Advance the commit index to ``index``, and report the results of finished proposals."""
        state = self._state
        if index <= state.commit:
            return
        assert index <= state.log.last, (
            f"Commit index {index} is beyond the last entry {state.log.last}."
        )

        # ``state.sealed`` is the index of the committed Seal entry, which ends the epoch, or 0.
        was_sealed = state.sealed
        state.commit = index
        proposals = state.proposals
        sealed = state.sealed
        leader = state.me if self._leader is not None else self._follower.leader

        last_in_epoch = min(index, sealed) if sealed else index
        proposals.committed(last_in_epoch)
        proposals.settle(state.log, last_in_epoch, leader)
        if sealed and not was_sealed:
            # The proposals after the Seal will never be applied.
            proposals.lose_beyond(sealed, leader)
            self._status_is_due = True

    # Following

    def _follow(self, ballot: Ballot, leader: Nid) -> Follower:
        """Become a follower of ``leader`` in ``ballot``.

        The caller must have checked that this node has not promised a higher ballot.
        """
        if self._leader is not None:
            self._step_down(soon=False)

        follower = self._follower
        is_new_leader = follower.ballot != ballot or follower.leader != leader
        if self._campaign is not None or is_new_leader:
            self._campaign = None
            self._status_is_due = True
            if follower.ballot == ballot:
                follower.leader = leader
            else:
                follower.lose_leader()
                follower = Follower(self._state, ballot, leader)
                self._follower = follower

        self._election_timer.reset()
        return follower

    def _note_leader_contact(self, follower: Follower, message: Append) -> None:
        """Process a heartbeat, and schedule an early election if the leader has lost its quorum."""
        follower.on_append(message)
        if message.rest:
            self._election_timer.reset_for_rest(follower.leader, message.rest)
        if not follower.leader_can_commit:
            self._election_timer.expire_soon()

    def _reject(self, follower: Follower, message: Append) -> None:
        """Reject an append that does not match the log, and start a recovery if data was lost.

        A disk that was restored from an old image looks intact. The only evidence of the loss is
        that the leader has acknowledgments for entries that the log lacks. Such a disk may also
        have lost promises, so fetching the entries again is not enough.
        """
        state = self._state
        # The log either ends before ``message.prev`` or has a different entry there. In both cases,
        # one of the leader's entries is missing. This member has acknowledged up to ``acked``.
        missing_index = min(message.prev, state.log.last + 1)
        has_lost_entries = missing_index <= message.acked
        if has_lost_entries and not self._is_damaged:
            state.journal.mark_suspect()
            self._repair = DiskRepair(state)
            self._status_is_due = True
        follower.reject(message.prev, message.prev_ballot)

    def _step_down(self, *, soon: bool) -> None:
        """Step down as leader.

        If ``soon`` is True, schedule a new election within one heartbeat interval.
        """
        leader = self._leader
        state = self._state
        assert leader is not None

        leader.fail_reads()
        self._leader = None
        self._status_is_due = True
        # A later leader may still commit the pending proposals, so wait a while for their outcome.
        state.proposals.orphan(leader.ballot, state.now + 2 * state.settings.election)

        self._follower = Follower(state, leader.ballot, leader=0)
        self._election_timer.reset()
        if soon:
            self._election_timer.expire_soon()

    def _defer_to(self, ballot: Ballot) -> None:
        """Stop leading or campaigning, because another candidate has a higher ballot."""
        if self._leader is not None and ballot > self._leader.ballot:
            self._step_down(soon=False)
        if self._campaign is not None and not self._campaign.is_pre:
            self._campaign = None
            self._status_is_due = True
        self._follower.lose_leader()
