"""One node's interface to the replicated log, across all epochs.

The driver passes each input to ``Member``, then collects the resulting work with ``ready`` and
executes it. ``Member`` only routes the inputs to its parts. Its ``LocalLog`` has a ``core`` on a
voting member, and None instead on a learner.

The module is independent of the consensus protocol, because ``make_core`` creates the cores. Time
and randomness are passed in. Sources: Lamport, Malkhi and Zhou, "Stoppable Paxos" (2008);
OmniPaxos (EuroSys 2023); Delos (OSDI 2020).
"""

from collections.abc import Callable, Mapping

from waypost._consensus.core.contract import (
    FOREVER,
    Boot,
    Done,
    Index,
    Nid,
    Ns,
    RequestId,
    Seq,
    SnapshotMeta,
)
from waypost._consensus.core.epoch import Epoch, Peer, Proposed, encode_proposed
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.catch_up import CatchUp, CatchUpSender
from waypost._consensus.epochs.handover import EpochExchange, Handover
from waypost._consensus.epochs.local_log import KnownEpochs, LocalLog, MakeCore
from waypost._consensus.epochs.peer_messages import (
    EpochKnown,
    EpochRequest,
    Fetch,
    Fetched,
    IndexAt,
    InEpoch,
    PeerMessage,
    ReadIndexRequest,
)
from waypost._consensus.epochs.pending_requests import PendingRequests, ReadIndexRequests
from waypost._consensus.epochs.seal_conditions import (
    LivePeers,
    require_ready_majority,
    require_released,
    validate_next_epoch,
)
from waypost._consensus.epochs.step import MemberStatus, Outbox, Step
from waypost.errors import ProtocolViolation

__all__ = ["MakeCore", "Member", "MemberStatus", "Step"]


def status_of(log: LocalLog, catch_up: CatchUp, sender: CatchUpSender) -> MemberStatus:
    """Return the node's status, including the progress of the learners that fetch from it."""
    known = log.known
    core = log.core
    learner_log = log.learner_log
    learners = tuple((nid, learner.commit) for nid, learner in sender.learners.items())

    if core is not None:
        core_status = core.status
        role = core_status.role
        ballot = core_status.ballot
        leader = core_status.leader
        last = core_status.last
        durable = core_status.durable
        fresh = core_status.fresh
        matches = core_status.matches + learners
    else:
        assert learner_log is not None
        role = "learner"
        ballot = log.hard.promised
        leader = catch_up.leader
        last = learner_log.last
        durable = log.durable
        fresh = catch_up.fresh
        matches = learners

    has_started_newest = known.started is not None and known.coming is None
    return MemberStatus(
        role=role,
        ballot=ballot,
        leader=leader,
        epoch=known.newest or _no_epoch(known.lineage),
        started=has_started_newest,
        released=known.is_released,
        last=last,
        durable=durable,
        commit=log.commit,
        applied=log.applied,
        fresh=fresh,
        matches=matches,
        peers=known.peers,
    )


def _no_epoch(lineage: int) -> Epoch:
    """Return the placeholder that a node reports until it knows an epoch."""
    return Epoch(lineage, number=0, engine="", members={}, first=1)


class Member:
    """A node that takes part in the replicated log, as a voter or as a learner.

    The code that drives this object must follow the rules in ``core.contract``. The methods that a
    ``Core`` has too are described there.
    """

    def __init__(
        self,
        me: Nid,
        boot: Boot,
        *,
        lineage: int,
        applied: Index,
        now: Ns,
        make_core: MakeCore,
        random: Callable[[], float],
        settings: Settings,
    ) -> None:
        """Create a member from the state recovered from disk.

        ``applied`` is the last index that the state machine has applied, which is either
        ``boot.snap.index`` or 0. Every message from a peer must have this ``lineage``.
        """
        assert me > 0, "A node id must be positive."
        self._me = me
        self._lineage = lineage
        self._now = now
        self._outbox = Outbox()
        self._requests = PendingRequests(me, lineage, self._outbox)
        self._known = KnownEpochs(me, lineage, started=boot.epoch, coming=boot.left)
        self._log = LocalLog(
            self._known,
            boot,
            applied=applied,
            make_core=make_core,
            outbox=self._outbox,
            requests=self._requests,
        )

        self._handover = Handover(me, self._log, self._outbox, self._requests)
        self._exchange = EpochExchange(self._known, self._handover, self._outbox)
        self._catch_up = CatchUp(self._log, self._handover, self._outbox, settings.election, random)
        self._catch_up_sender = CatchUpSender(
            self._log, self._outbox, settings.heartbeat, settings.election
        )
        self._read_index = ReadIndexRequests(
            lineage, settings.election, random, self._outbox, self._requests
        )

        # The state at the last call of ``_react_to_log_changes``
        self._last_epoch_number = 0
        self._had_core = False

        # True once a step has reported this node's removal, which is reported only once.
        self._is_retired = False

        self._live_peers = LivePeers(living_for=2 * settings.election)

        self._handover.boot(now, boot)
        self._react_to_log_changes()

    # Status

    @property
    def deadline(self) -> Ns:
        core = self._log.core
        return min(
            FOREVER if core is None else core.deadline,
            self._handover.seal_wait.deadline,
            self._catch_up.deadline,
            self._catch_up_sender.deadline,
            self._exchange.announcement.deadline,
            self._read_index.deadline,
        )

    @property
    def status(self) -> MemberStatus:
        return status_of(self._log, self._catch_up, self._catch_up_sender)

    @property
    def members(self) -> dict[Nid, Peer]:
        """The members of the newest epoch. This is cheaper than ``status.epoch.members``."""
        newest = self._known.newest
        return {} if newest is None else newest.members

    @property
    def fresh(self) -> Ns:
        """The latest time at which the state was up to date. Cheaper than ``status.fresh``."""
        core = self._log.core
        return self._catch_up.fresh if core is None else core.status.fresh

    @property
    def _leader(self) -> Nid:
        """The current or expected leader, or 0 if unknown."""
        if self._log.core is not None:
            return self._log.core.status.leader
        if self._catch_up.leader:
            return self._catch_up.leader
        newest = self._known.newest
        return 0 if newest is None else newest.first_leader

    # Requests from the driver

    def begin_epoch(self, now: Ns, epoch: Epoch) -> None:
        """Switch to ``epoch``, which is a new cluster's first epoch or was sent by a peer."""
        self._set_time(now)
        self._handover.learn(epoch)
        self._react_to_log_changes()

    def peer_connected(self, now: Ns, nid: Nid) -> None:
        """Report a new connection to node ``nid``, so that both nodes compare their epochs."""
        self._set_time(now)
        self._exchange.greet(nid)

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        self._set_time(now)
        if self._log.core is not None:
            self._log.core.peer_ended(now, nid)

    def append(self, now: Ns, payload: bytes, request_id: RequestId) -> None:
        """Propose a batch. The result is reported in ``Step.done``.

        During an epoch change, the batch is held back and proposed in the next epoch.
        """
        self._set_time(now)
        core = self._log.core
        # A learner refuses the batch and names the leader. With a core, the hint is unused.
        hint = self._leader if core is None else 0
        self._requests.append(core, now, payload, request_id, hint)

    def read(self, now: Ns, request_id: RequestId) -> None:
        self._set_time(now)
        core = self._log.core
        if core is not None:
            self._requests.read(core, now, request_id)
        else:
            leader = self._leader
            # A learner cannot ask itself, so it then treats the leader as unknown (0).
            self._read_index.request(now, leader if leader != self._me else 0, request_id)

    def change(
        self,
        now: Ns,
        engine: str,
        members: Mapping[Nid, Peer],
        first_leader: Nid,
        settings: Mapping[str, str],
        request_id: RequestId,
    ) -> None:
        """End the current epoch and start a new epoch with the given engine and members.

        The result is reported in ``Step.done``. Raise ``Invalid`` if the configuration is invalid,
        and ``Unavailable`` if the cluster is not ready for the change yet.
        """
        self._set_time(now)
        core = self._log.core
        epoch = self._known.started
        if core is None or epoch is None or core.status.role != "leader":
            self._outbox.done.append(Done(request_id, "refused", hint=self._leader))
            return

        status = core.status
        validate_next_epoch(epoch, engine, members, first_leader)
        require_released(self._known, is_sealing=self._requests.is_sealing or status.sealed > 0)
        require_ready_majority(
            epoch,
            members,
            me=self._me,
            last=status.last,
            matches=dict(status.matches),
            learners=self._catch_up_sender.learners,
            living=self._live_peers.at(now),
        )

        proposed = Proposed(
            number=epoch.number + 1,
            engine=engine,
            members=dict(sorted(members.items())),
            first_leader=first_leader,
            settings=dict(settings),
        )
        self._requests.seal(core, now, encode_proposed(proposed), request_id)

    def transfer(self, now: Ns, to: Nid) -> None:
        self._set_time(now)
        if self._log.core is not None:
            self._log.core.transfer(now, to)

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        self._log.set_disk_space(ok, has_reserve=has_reserve)

    # Notifications from the driver

    def persisted(self, now: Ns, seq: Seq) -> None:
        self._set_time(now)
        self._outbox.persisted(seq)
        self._log.persisted(seq)

    def applied(self, now: Ns, index: Index) -> None:
        self._set_time(now)
        log = self._log
        assert log.applied <= index <= log.delivered, (
            f"Applied index {index} is outside {log.applied} to {log.delivered}."
        )
        log.applied = index
        if log.core is not None:
            log.core.applied(now, index)
        else:
            self._catch_up.applied(index)

    def snap(self, index: Index) -> SnapshotMeta:
        return self._log.snapshot_meta_at(index)

    def compact(self, snap: SnapshotMeta) -> None:
        self._log.compact(snap)

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta, epoch: Epoch) -> None:
        self._set_time(now)
        self._handover.install(src, snap, epoch)
        self._react_to_log_changes()

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, *, ok: bool) -> None:
        self._set_time(now)
        # The transfer was requested either for a learner or by the core.
        if not self._catch_up_sender.snapshot_sent(to, ok=ok):
            self._log.snapshot_sent(to, index, ok=ok)

    def external_log_changed(self, now: Ns) -> None:
        """Advance the clock after the external log adapter has updated the core directly."""
        self._set_time(now)

    def tick(self, now: Ns) -> None:
        self._set_time(now)
        core = self._log.core
        if core is not None and now >= core.deadline:
            core.tick(now)
        if now >= self._handover.seal_wait.deadline:
            # The node has waited in vain for an external log, such as etcd, to deliver the Seal.
            self._handover.give_up_on_seal()
            self._react_to_log_changes()

        if now >= self._catch_up.deadline:
            self._catch_up.tick(now)
        if now >= self._exchange.announcement.deadline:
            self._exchange.repeat_announcement(now)
        if now >= self._read_index.deadline:
            self._read_index.tick(now)
        if now >= self._catch_up_sender.deadline:
            self._serve_learners()

    # Output for the driver

    def ready(self) -> Step | None:
        """Return the next step for the driver to execute, or None if there is nothing to do.

        Steps with writes and committed entries come first, because their order matters. When none
        is left, one more step carries all other messages and results, and the new status.
        """
        outbox = self._outbox
        step = outbox.next_step()
        if step is None:
            # The queue is empty, so collect new output from the core and the log.
            self._log.advance()
            self._handover.leave_if_sealed()
            # A change of epoch always makes the status due, and new entries only concern learners.
            if outbox.status_is_due or self._catch_up_sender.learners:
                self._react_to_log_changes()
            step = outbox.next_step()
        return self._remaining_output() if step is None else step

    def _remaining_output(self) -> Step | None:
        """Return a step with the remaining messages and results, or None if there are none."""
        outbox = self._outbox
        if self._requests.has_confirmed:
            outbox.reads += self._requests.take_reads(self._log.delivered)
        if not outbox.status_is_due:
            return outbox.take_remaining(status=None, is_retired=False)

        outbox.status_is_due = False
        is_newly_retired = not self._is_retired and self._log.is_removed
        if is_newly_retired:
            self._is_retired = True
        return outbox.take_remaining(self.status, is_retired=is_newly_retired)

    def _react_to_log_changes(self) -> None:
        """Serve the learners, and start or stop fetching entries and announcing the epoch.

        Call this after anything that can commit entries or change the epoch. It compares the state
        with that of its previous call, so an unnecessary call is harmless.
        """
        if self._catch_up_sender.is_due:
            self._serve_learners()

        number = self._known.newest_number
        has_core = self._log.core is not None
        if number != self._last_epoch_number or has_core != self._had_core:
            self._on_new_epoch_or_role(number, has_core=has_core)

        announcement = self._exchange.announcement
        if announcement.is_active and self._known.is_released:
            announcement.stop()

    def _on_new_epoch_or_role(self, number: int, *, has_core: bool) -> None:
        """Announce a new epoch that is not released yet, and fetch entries only as a learner."""
        if number > self._last_epoch_number and not self._known.is_released:
            self._exchange.announcement.start(self._now)
        self._last_epoch_number = number
        self._had_core = has_core

        if has_core:
            self._catch_up.stop()
        else:
            self._catch_up.start(self._now)

    # Messages from peers

    def receive(self, now: Ns, src: Nid, message: PeerMessage) -> None:
        """Handle a message from a peer.

        This raises ``ProtocolViolation`` if the message belongs to a different cluster history, and
        ``CorruptData`` if its entries contradict the local log.
        """
        self._set_time(now)
        lineage = message.epoch.lineage if isinstance(message, EpochKnown) else message.lineage
        if lineage != self._lineage:
            raise ProtocolViolation(
                f"Node {src} has lineage {lineage:#x}, but this cluster has lineage "
                f"{self._lineage:#x}. Check that node's address."
            )

        self._live_peers.record_contact(now, src)
        match message:
            case InEpoch():
                self._on_core_message(src, message)
            case EpochKnown(epoch, is_released):
                self._handover.learn(epoch, is_released=is_released)
                self._exchange.compare(src, epoch.number)
            case EpochRequest():
                self._exchange.compare(src, message.number)
            case Fetch():
                self._on_fetch(src, message)
            case Fetched():
                self._catch_up.on_fetched(now, src, message)
            case ReadIndexRequest():
                self._requests.read_for(self._log.core, now, src, message.number)
            case IndexAt():
                self._read_index.on_response(message.number, message.index)

        self._react_to_log_changes()

    def _on_core_message(self, src: Nid, message: InEpoch) -> None:
        """Pass a message to the core, after moving to the sender's epoch if that is newer."""
        number = message.message.ballot.epoch
        if number > self._known.newest_number and message.epoch is not None:
            self._handover.learn(message.epoch)
        self._exchange.compare(src, number)
        self._log.receive(src, number, message.message)

    def _on_fetch(self, src: Nid, fetch: Fetch) -> None:
        if fetch.epoch is not None:
            self._handover.learn(fetch.epoch)
        self._exchange.compare(src, fetch.number)
        self._catch_up_sender.on_fetch(self._now, src, fetch)
        self._serve_learners()

    def _serve_learners(self) -> None:
        """Send new entries or heartbeats to the learners."""
        core = self._log.core
        if core is None:
            self._catch_up_sender.send_entries(
                self._now, self._catch_up.leader, self._catch_up.fresh
            )
        else:
            status = core.status
            self._catch_up_sender.send_entries(self._now, status.leader, status.fresh)

    def _set_time(self, now: Ns) -> None:
        self._now = now
        self._log.set_time(now)
