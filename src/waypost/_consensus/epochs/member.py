"""One node's view of the replicated log across all epochs.

Drivers use a ``Member`` rather than a core. A voting member of the current epoch runs a core, and
every other node replicates the committed log as a learner. ``handover`` moves the node between
epochs. This module provides the interface and handles the peer messages that do not belong to a
core:

* An epoch is *released* once a quorum of its members has all earlier entries. Until then, every
  node that has the epoch announces it to the old and new members (``announcement``).
* A learner fetches entries as they are committed and never counts toward a quorum (``catch_up``,
  ``catch_up_source``).
* An epoch is sealed only if the next epoch can make progress (``seal_conditions``).

Every request gets exactly one result, even across epochs. Writes that arrive while a Seal is
pending are held back and proposed in the next epoch.

The module is independent of the consensus protocol, because ``make_core`` creates the cores. Time
and randomness are passed in, and there is no I/O. Sources: Lamport, Malkhi and Zhou, "Stoppable
Paxos" (2008); OmniPaxos (EuroSys 2023); Delos (OSDI 2020).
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
from waypost._consensus.epochs.announcement import Announcement
from waypost._consensus.epochs.catch_up import CatchUp
from waypost._consensus.epochs.catch_up_source import CatchUpSource
from waypost._consensus.epochs.handover import Handover, MakeCore
from waypost._consensus.epochs.outbox import Outbox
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
from waypost._consensus.epochs.pending_requests import PendingRequests
from waypost._consensus.epochs.read_index import ReadIndexRequests
from waypost._consensus.epochs.seal_conditions import (
    LivePeers,
    require_ready_majority,
    require_released,
    validate_next_epoch,
)
from waypost._consensus.epochs.step import MemberStatus, Step
from waypost.errors import ProtocolViolation

__all__ = ["MakeCore", "Member", "MemberStatus", "Step"]


class Member:
    """A node that takes part in the replicated log, as a voter or as a learner.

    The code that drives this object must follow the rules in ``core.contract``.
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
        ``boot.snap.index`` or 0.
        """
        assert me > 0, "A node id must be positive."
        self._me = me
        self._lineage = lineage
        self._now = now
        self._outbox = Outbox()
        self._requests = PendingRequests(me, lineage, self._outbox)
        self._log = Handover(
            me,
            boot,
            lineage=lineage,
            applied=applied,
            make_core=make_core,
            outbox=self._outbox,
            requests=self._requests,
        )

        self._known = self._log.known
        self._catch_up = CatchUp(self._log, self._outbox, settings.election, random)
        self._source = CatchUpSource(self._log, self._outbox, settings.heartbeat, settings.election)
        self._announcement = Announcement()
        self._read_index = ReadIndexRequests(
            lineage, settings.election, random, self._outbox, self._requests
        )

        self._acted_on = (0, False)
        """The epoch number and whether a core was running, as of the last call to ``_follow_up``.
        """
        self._is_retired = False
        """True once a step has reported this node's removal, which is reported only once."""
        self._living = LivePeers(2 * settings.election)

        self._log.boot(now, boot)
        self._follow_up()

    # Status

    @property
    def deadline(self) -> Ns:
        """The latest time at which to call ``tick``."""
        core = self._log.core
        return min(
            FOREVER if core is None else core.deadline,
            self._log.deadline,
            self._catch_up.deadline,
            self._source.deadline,
            self._announcement.deadline,
            self._read_index.deadline,
        )

    @property
    def status(self) -> MemberStatus:
        """The current role and log progress."""
        log = self._log
        known = self._known
        core = log.core
        learner_log = log.learner_log
        learners = tuple((nid, learner.commit) for nid, learner in self._source.learners.items())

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
            leader = self._catch_up.leader
            last = learner_log.last
            durable = log.durable
            fresh = self._catch_up.fresh
            matches = learners

        return MemberStatus(
            role=role,
            ballot=ballot,
            leader=leader,
            epoch=known.newest or _no_epoch(known.lineage),
            started=known.started is not None and known.coming is None,
            released=known.is_released,
            last=last,
            durable=durable,
            commit=log.commit,
            applied=log.applied,
            fresh=fresh,
            matches=matches,
            peers=known.peers,
        )

    @property
    def members(self) -> dict[Nid, Peer]:
        """The value of ``status.epoch.members``, which periodic work needs without the rest."""
        newest = self._known.newest
        return {} if newest is None else newest.members

    @property
    def fresh(self) -> Ns:
        """The value of ``status.fresh``, which reads need more often than the rest."""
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
        self._log.learn(epoch)
        self._follow_up()

    def peer_connected(self, now: Ns, nid: Nid) -> None:
        """Send the newest epoch to a newly connected peer, or request it if none is known."""
        self._set_time(now)
        if self._known.newest is None:
            self._outbox.send(nid, EpochRequest(self._lineage, number=0))
        else:
            self._announce_to(nid)

    def peer_ended(self, now: Ns, nid: Nid) -> None:
        """Report that node ``nid`` has probably exited, because it refuses connections."""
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
        """Request the log index at which a linearizable read can be served.

        The driver may use one request for several client reads.
        """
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
        if core is None or epoch is None or (status := core.status).role != "leader":
            self._outbox.done.append(Done(request_id, "refused", hint=self._leader))
            return

        validate_next_epoch(epoch, engine, members, first_leader)
        require_released(self._known, is_sealing=self._requests.is_sealing or status.sealed > 0)
        require_ready_majority(
            epoch,
            members,
            me=self._me,
            last=status.last,
            matches=dict(status.matches),
            learners=self._source.learners,
            living=self._living.at(now),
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
        """Transfer leadership to ``to`` if this node is the leader."""
        self._set_time(now)
        if self._log.core is not None:
            self._log.core.transfer(now, to)

    def set_disk_space(self, ok: bool, *, has_reserve: bool = False) -> None:
        """Report whether the disk has free space. See ``Core.set_disk_space``."""
        self._log.has_space = ok
        if self._log.core is not None:
            self._log.core.set_disk_space(ok, has_reserve=has_reserve)

    # Notifications from the driver

    def persisted(self, now: Ns, seq: Seq) -> None:
        """Report that all writes up to ``seq`` are durable."""
        self._set_time(now)
        self._outbox.persisted(seq)
        self._log.persisted(seq)

    def applied(self, now: Ns, index: Index) -> None:
        """Report that the state machine has applied all entries up to ``index``."""
        self._set_time(now)
        log = self._log
        assert log.applied <= index <= log.handed, (
            f"Applied index {index} is outside {log.applied} to {log.handed}."
        )
        log.applied = index
        if log.core is not None:
            log.core.applied(now, index)
        else:
            self._catch_up.applied(index)

    def snap(self, index: Index) -> SnapshotMeta:
        """Return the metadata for a snapshot taken right after ``index`` was applied."""
        if self._log.core is not None:
            return self._log.core.snap(index)
        assert self._log.learner_log is not None
        return self._log.learner_log.at(index)

    def compact(self, snap: SnapshotMeta) -> None:
        """Discard the entries covered by a verified, durable snapshot."""
        self._log.compact(snap)

    def snapshot_staged(self, now: Ns, src: Nid, snap: SnapshotMeta, epoch: Epoch) -> None:
        """Install a peer's snapshot that has been fully received, verified and made durable."""
        self._set_time(now)
        self._log.install(src, snap, epoch)
        self._follow_up()

    def snapshot_sent(self, now: Ns, to: Nid, index: Index, *, ok: bool) -> None:
        """Report the result of a transfer requested by ``Step.send_snapshot``."""
        self._set_time(now)
        # The transfer was requested either for a learner or by the core.
        if not self._source.snapshot_sent(to, ok=ok):
            self._log.snapshot_sent(to, index, ok=ok)

    def external_log_changed(self, now: Ns) -> None:
        """Advance the clock after the external log adapter has updated the core directly."""
        self._set_time(now)

    def tick(self, now: Ns) -> None:
        """Run the timers that have expired by ``now``."""
        self._set_time(now)
        core = self._log.core
        if core is not None and now >= core.deadline:
            core.tick(now)
        if now >= self._log.deadline:
            self._log.tick()
            self._follow_up()

        if now >= self._catch_up.deadline:
            self._catch_up.tick(now)
        if now >= self._announcement.deadline:
            for nid in self._announcement.next_targets(now, self._known.peers):
                self._announce_to(nid)
        if now >= self._read_index.deadline:
            self._read_index.tick(now)
        if now >= self._source.deadline:
            self._serve_learners()

    # Output for the driver

    def ready(self) -> Step | None:
        """Return the next step, or None if there is nothing to do."""
        outbox = self._outbox
        step = outbox.next_step()
        if step is None:
            self._log.advance()
            if outbox.status_is_due or self._source.learners:
                self._follow_up()
            step = outbox.next_step()
        return self._last_step() if step is None else step

    def _last_step(self) -> Step | None:
        """Return a step with the remaining messages and results, or None if there are none."""
        outbox = self._outbox
        if self._requests.has_confirmed:
            outbox.reads += self._requests.take_reads(self._log.handed)
        if not outbox.status_is_due:
            return outbox.last_step(status=None, is_retired=False)

        outbox.status_is_due = False
        is_newly_retired = not self._is_retired and self._log.is_removed
        if is_newly_retired:
            self._is_retired = True
        return outbox.last_step(self.status, is_retired=is_newly_retired)

    def _follow_up(self) -> None:
        """Update the background activities after the log or the epoch has changed.

        This method sends new entries to learners. It also starts or stops announcing the epoch and
        fetching entries from peers.
        """
        if self._source.is_due:
            self._serve_learners()

        known = self._known
        has_core = self._log.core is not None
        newest = (known.number, has_core)
        if newest != self._acted_on:
            previous_number, _ = self._acted_on
            if known.number > previous_number and not known.is_released:
                self._announcement.start(self._now)
            self._acted_on = newest
            if has_core:
                self._catch_up.stop()
            else:
                self._catch_up.start(self._now)

        if self._announcement.is_active and known.is_released:
            self._announcement.stop()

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

        self._living.record_contact(now, src)
        match message:
            case InEpoch():
                self._on_core_message(src, message)
            case EpochKnown(epoch, is_released):
                self._log.learn(epoch, is_released=is_released)
                self._compare_epochs(src, epoch.number)
            case EpochRequest():
                self._compare_epochs(src, message.number)
            case Fetch():
                self._on_fetch(src, message)
            case Fetched():
                self._catch_up.on_fetched(now, src, message)
            case ReadIndexRequest():
                self._requests.read_for(self._log.core, now, src, message.number)
            case IndexAt():
                self._read_index.on_response(message.number, message.index)

        self._follow_up()

    def _on_core_message(self, src: Nid, message: InEpoch) -> None:
        number = message.message.ballot.epoch
        if number > self._known.number and message.epoch is not None:
            self._log.learn(message.epoch)
        self._compare_epochs(src, number)
        self._log.receive(src, number, message.message)

    def _compare_epochs(self, src: Nid, number: int) -> None:
        """Compare a peer's epoch ``number`` with this node's newest epoch.

        If the peer is ahead, request its epoch. If the peer is behind, send it this node's epoch.
        """
        known = self._known.number
        if number > known:
            if not self._log.knows_epoch(number):
                self._outbox.send(src, EpochRequest(self._lineage, known))
        elif number < known:
            self._announce_to(src)
        else:
            self._announcement.mark_informed(src)

    def _announce_to(self, nid: Nid) -> None:
        if (newest := self._known.newest) is not None:
            self._outbox.send(nid, EpochKnown(newest, self._known.is_released))

    def _on_fetch(self, src: Nid, fetch: Fetch) -> None:
        if fetch.epoch is not None:
            self._log.learn(fetch.epoch)
        self._compare_epochs(src, fetch.number)
        self._source.on_fetch(self._now, src, fetch)
        self._serve_learners()

    def _serve_learners(self) -> None:
        """Send new entries or heartbeats to the learners."""

        core = self._log.core
        if core is None:
            self._source.send_entries(self._now, self._catch_up.leader, self._catch_up.fresh)
        else:
            status = core.status
            self._source.send_entries(self._now, status.leader, status.fresh)

    def _set_time(self, now: Ns) -> None:
        self._now = now
        self._log.set_time(now)


def _no_epoch(lineage: int) -> Epoch:
    """Return the placeholder that a node reports until it knows an epoch."""
    return Epoch(lineage, number=0, engine="", members={}, first=1)
