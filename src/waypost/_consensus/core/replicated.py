"""The ``Core`` interface (see ``contract``), implemented once for both Raft and Multi-Paxos.

The driver passes inputs such as messages, proposals and the time to the core, and then collects the
resulting work from ``ready``. This module passes each input to the member's current role. The base
class ``Roles`` owns the roles and runs the elections.

The subclasses in ``raft`` and ``paxos`` decide when to grant a promise (a vote), how a new leader
treats the voters' logs, and when an append synchronizes a follower (compare Howard and Mortier,
"Paxos vs Raft: Have we reached consensus on distributed consensus?", 2020).
"""

from collections.abc import Sequence

from waypost._consensus.core.contract import Message, Ready, RequestId, Seq, SnapshotMeta, Status
from waypost._consensus.core.entry import KIND_BATCH, KIND_SEAL, Entry, Index, Nid, Ns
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
    Repaired,
)
from waypost._consensus.core.roles import Roles
from waypost.errors import Invalid


class ReplicatedCore(Roles):
    """The base class of the Raft and Multi-Paxos cores.

    ``_leader`` is set while this member leads, and ``_campaign`` while it is a candidate.
    ``_follower`` always exists. ``_state`` holds the log and the output that all roles share.
    """

    # Status

    @property
    def status(self) -> Status:
        state = self._state
        leader = self._leader
        return Status(
            role=self._role,
            ballot=self._ballot,
            leader=state.me if leader else self._follower.leader,
            last=state.log.last,
            durable=state.durable,
            commit=state.visible,
            sealed=state.sealed,
            fresh=state.freshness.at,
            matches=leader.matches if leader else (),
        )

    # Timers and messages

    def tick(self, now: Ns) -> None:
        self._set_time(now)
        state = self._state
        if self._leader is not None:
            may_keep_leading = self._leader.tick()
            if may_keep_leading:
                self._commit_and_serve_reads()
            else:
                self._step_down(soon=False)
        elif now >= self._election_timer.at:
            self._try_election()

        if now >= self._follower.pending_reads.until:
            state.reads_failed += self._follower.pending_reads.give_up()
        if now >= state.proposals.deadline:
            state.proposals.give_up(self._follower.leader)
        self._repair.tick()

    def receive(self, now: Ns, src: Nid, message: Message) -> None:
        """Handle a message from a peer. Ignore messages from other epochs or non-members."""
        self._set_time(now)
        state = self._state
        if message.ballot.epoch != state.epoch or src not in state.peers:
            return

        match message:
            case Append():
                # An outdated append is normally rejected, but must sometimes be ignored instead.
                if self._admits(message.ballot) or not self._is_storing_own_vote:
                    self._on_append(src, message)
            case Ack():
                self._on_ack(src, message)
            case Prepare():
                self._screen_prepare(src, message)
            case Promise():
                self._on_promise(src, message)
            case Read():
                self._on_read(src, message)
            case ReadAt():
                if message.ballot == self._follower.ballot:
                    self._follower.on_read_at(message)
            case Handoff():
                self._on_handoff(src, message)
            case LogHello():
                self._on_hello(src, message)
            case LogHelloAck():
                self._repair.on_hello_ack(src, message)
            case Repair():
                self._on_repair(src, message)
            case Repaired():
                self._repair.on_repaired(message)

    @property
    def _is_storing_own_vote(self) -> bool:
        """True while this candidate's requests for votes are waiting for its disk.

        During that time, the candidate ignores the old leader's appends. A rejection would make
        that leader step down and start an election of its own. It could win before this candidate's
        requests are sent, which would undo a leadership transfer.
        """
        return self._role == "candidate" and not self._state.journal.hard_state_is_durable

    def _screen_prepare(self, src: Nid, message: Prepare) -> None:
        """Pass a request for a vote to the protocol, unless this member must not answer it."""
        state = self._state
        if not message.pre:
            state.note_ballot(message.ballot)

        if state.journal.suspect:
            return  # The disk may have lost the record of a vote for a different candidate.
        if message.pre and self._election_timer.awaits_disks:
            return  # A pre-vote must not interrupt an election that is still waiting for a disk.
        self._on_prepare(src, message)

    def _on_ack(self, src: Nid, message: Ack) -> None:
        """Record a follower's progress, or step down if it has promised a higher ballot."""
        leader = self._leader
        if leader is None:
            return
        if message.ballot == leader.ballot:
            if leader.on_ack(src, message):
                self._learn_commit(leader.committed)
            leader.serve_reads()
        elif not message.ok and message.ballot > leader.ballot:
            # The peer has promised a higher ballot, so it will reject all messages from this
            # leader. Step down and start an election with an even higher ballot, which the peer can
            # accept. See etcd issue 8501.
            self._state.note_ballot(message.ballot)
            self._step_down(soon=True)

    def _commit_and_serve_reads(self) -> None:
        leader = self._leader
        assert leader is not None
        self._learn_commit(leader.committed)
        leader.serve_reads()

    def _on_read(self, src: Nid, message: Read) -> None:
        """Handle a follower's request for a read index, which only its leader can answer."""
        leader = self._leader
        if leader is not None and message.ballot == leader.ballot:
            leader.read(src, message.number)
        else:
            self._state.send(src, ReadAt(message.ballot, message.number, ok=False, index=0))

    def _on_hello(self, src: Nid, message: LogHello) -> None:
        """Answer a peer that may have lost data and asks for the state of this member."""
        leader = self._leader
        state = self._state
        if leader is not None:
            leader.on_hello(src, message)
        else:
            promised = state.journal.promised
            state.send(src, LogHelloAck(promised, message.nonce, leads=False, last=0))

    def _on_repair(self, src: Nid, message: Repair) -> None:
        """Send a peer copies of its damaged entries. A leader also resends its log from there."""
        self._repair.on_repair(src, message)
        if self._leader is not None:
            self._leader.resend_from(src, message.indexes[0])

    # Requests and notifications from the driver

    def propose(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Append a batch to the log.

        The batch is rejected if this node is not the leader, is transferring leadership, has a full
        disk or has too much uncommitted data. It is also rejected if the log already contains the
        Seal entry that ends the epoch.
        """
        self._append(now, KIND_BATCH, payload, request_id)

    def seal(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        self._append(now, KIND_SEAL, payload, request_id)

    def _append(self, now: Ns, kind: int, payload: bytes, request_id: RequestId) -> None:
        self._set_time(now)
        state = self._state
        leader = self._leader
        proposals = state.proposals
        size = len(payload)
        is_backlog_full = (
            proposals.uncommitted_bytes > 0
            and proposals.uncommitted_bytes + size > state.settings.uncommitted_bytes_max
        )
        is_disk_full = not (state.has_space or state.has_reserve)

        # Each refusal names the node on which the caller should retry.
        if leader is None:
            proposals.refuse(request_id, self._follower.leader)
        elif leader.transfer.target:  # Leadership is being transferred to the target.
            proposals.refuse(request_id, leader.transfer.target)
        elif state.log.seal or is_disk_full or is_backlog_full:
            proposals.refuse(request_id, state.me)
        else:
            index = self._append_entry(kind, payload)
            proposals.expect(index, request_id, size)

    def read(self, now: Ns, request_id: RequestId) -> None:
        """Request the index at which a linearizable read can be served.

        A leader first confirms its leadership with a quorum. A follower forwards the request to the
        leader.
        """
        self._set_time(now)
        if self._state.sealed:
            self._state.reads_failed.append(request_id)
        elif self._leader is not None:
            # The requester 0 stands for this node itself.
            self._leader.read(requester=0, request_id=request_id)
        else:
            self._follower.read(request_id)

    def transfer(self, now: Ns, to: Nid) -> None:
        """Transfer leadership to node ``to``, if this node is the leader.

        New proposals are rejected while the transfer is in progress.
        """
        self._set_time(now)
        state = self._state
        if to != state.me and to not in state.peers:
            raise Invalid(
                f"Node {to} is not a member of epoch {state.epoch}. Choose one of "
                f"{', '.join(map(str, (state.me, *state.peers)))}.",
                field="transfer",
            )

        if self._leader is not None and to != state.me:
            self._leader.transfer.start(to)

    def persisted(self, now: Ns, seq: Seq) -> None:
        """Record that all writes up to ``seq`` are durable, and resume the work waiting on them."""
        self._set_time(now)
        state = self._state
        if state.is_promise_write_slow:
            self._election_timer.wait_for_peer_disks()
        state.journal.persisted(now, seq)

        if self._leader is not None:
            self._commit_and_serve_reads()
        elif self._campaign is not None:
            self._count_promises()
        else:
            self._follower.persisted()

    def applied(self, now: Ns, index: Index) -> None:
        self._set_time(now)
        state = self._state
        assert state.applied <= index <= state.visible, (
            f"Applied index {index} is outside {state.applied} to {state.visible}."
        )
        state.applied = index
        state.freshness.applied(index)

    def entries(self, first: Index, last: Index) -> Sequence[Entry]:
        return self._state.log.between(first, last)

    def snap(self, index: Index) -> SnapshotMeta:
        return self._state.snapshot_meta_at(index)

    def compact(self, snap: SnapshotMeta) -> None:
        self._state.compact(snap)

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta) -> None:
        """Install a snapshot received from a peer.

        The sender does not have to be the leader, because a snapshot covers only committed entries.
        """
        self._set_time(now)
        assert src != self._state.me, "A node must not receive a snapshot from itself."
        if self._leader is None and self._state.install(snap):
            self._campaign = None  # Abandon any election, because the log has changed.
            self._status_is_due = True
            self._follower.note_match(snap.index)
            self._follower.persisted()
            self._learn_commit(snap.index)

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, ok: bool) -> None:
        self._set_time(now)
        if self._leader is not None:
            self._leader.snapshot_sent(to, index, ok=ok)

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        """Record whether the disk has free space.

        A leader with a full disk rejects proposals and tries to transfer leadership to another
        member. If ``has_reserve`` is True, proposals are still accepted, because they fit in log
        space that is already allocated.
        """
        if self._leader is not None and ok != self._state.has_space:
            self._leader.transfer.reset_full_disk_retry()
        self._state.has_space = ok
        self._state.has_reserve = has_reserve

    # Recovery

    def _recover(self) -> None:
        """Advance the recovery of a node whose disk may have lost data.

        The node first promises the highest ballot that its peers have reported. It resumes voting
        once it has caught up with the leader.
        """
        state = self._state
        repair = self._repair
        follower = self._follower
        highest_promise = repair.highest_promise
        if highest_promise is None:
            return

        promise = self._renewed_promise(highest_promise)
        if promise > state.journal.promised:
            state.journal.promise(promise)

        if self._admits(follower.ballot) and repair.has_caught_up(follower):
            state.journal.clear_suspect()
            self._status_is_due = True

    # Output

    def ready(self) -> Ready | None:
        state = self._state
        if state.journal.suspect:
            self._recover()
        if self._leader is not None:
            self._leader.flush()
        else:
            self._follower.flush()

        # The journal releases the messages whose disk writes have finished.
        state.outbox += state.journal.released()
        write = state.journal.take(state.now, state.commit)
        visible = state.visible  # The part of the committed log that may be applied.
        has_work = (
            write is not None
            or state.outbox
            or visible != self._reported_commit
            or self._status_is_due
            or state.proposals.done
            or state.reads
            or state.reads_failed
            or state.send_snapshot
            or state.restore is not None
        )
        if not has_work:
            return None

        ready = Ready(
            commit=visible,
            send=tuple(state.outbox),
            write=write,
            done=tuple(state.proposals.done),
            reads=tuple(state.reads),
            reads_failed=tuple(state.reads_failed),
            send_snapshot=tuple(state.send_snapshot),
            restore=state.restore,
            status=self.status if self._status_is_due else None,
        )

        state.clear_output()
        self._reported_commit = visible
        self._status_is_due = False
        return ready
