"""Move a node from one epoch to the next, and make sure that its peers learn of the newest epoch.

A handover has three steps:

1. The node leaves its epoch when it has committed the Seal or when a peer announces a newer epoch.
   It stops its core and keeps the entries as a learner log. The new epoch is now ``known.coming``
   (``_leave_for``).
2. It fetches the entries that it lacks, up to the Seal before the new epoch (``append_fetched``).
3. It starts the new epoch, which becomes ``known.started``. One atomic write removes the entries
   after the Seal and records the epoch. A member of that epoch creates a new core (``_try_start``).

Invariants:

* An epoch starts only if the log ends with the preceding Seal, matched by index and ballot.
* A core sends no message until the start of its epoch is durable.
"""

from collections.abc import Iterable, Sequence

import msgspec

from waypost._consensus.core.contract import (
    FOREVER,
    Ballot,
    Boot,
    Entry,
    HardState,
    Index,
    Nid,
    Ns,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.external import ExternalCore
from waypost._consensus.epochs.learner_log import LearnerLog, count_before
from waypost._consensus.epochs.local_log import KnownEpochs, LocalLog
from waypost._consensus.epochs.peer_messages import EpochKnown, EpochRequest
from waypost._consensus.epochs.pending_requests import PendingRequests
from waypost._consensus.epochs.step import Outbox
from waypost.errors import ProtocolViolation

# How long to wait for the Seal after a peer has announced the next epoch. The node cannot join that
# epoch while it is waiting, so the timeout is short.
SEAL_TIMEOUT: Ns = 300_000_000

# The delay before an announcement is first repeated. A lost announcement can stall writes, so the
# delay is short.
FIRST_WAIT: Ns = 50_000_000

# The maximum delay between repeated announcements. Backing off to this delay limits the traffic
# sent to nodes that are down.
LAST_WAIT: Ns = 2_000_000_000


class SealWait:
    """Delays the move to an announced epoch until an external log has delivered the Seal.

    With an external log, a node learns the outcome of its writes in flight only when that system
    delivers the Seal. A peer may announce the next epoch before that. The node then waits briefly,
    which is safe because it has not started the next epoch yet.
    """

    def __init__(self) -> None:
        # The epoch that a peer has announced, or None if the node is not waiting.
        self.next_epoch: Epoch | None = None

        self.deadline: Ns = FOREVER

    def wait(self, now: Ns, next_epoch: Epoch) -> None:
        """Start waiting. If the node is already waiting, the deadline stays the same."""
        self.next_epoch = next_epoch
        if self.deadline == FOREVER:
            self.deadline = now + SEAL_TIMEOUT

    def stop(self) -> None:
        self.next_epoch = None
        self.deadline = FOREVER


class Announcement:
    """Schedules the announcements of a new epoch to its members and to those of the previous one.

    A new member has no other way to discover the epoch, so every node that has learned of it
    repeats the announcement, with exponential backoff, until the epoch is released.
    """

    def __init__(self) -> None:
        self.deadline: Ns = FOREVER
        self._wait: Ns = FIRST_WAIT
        self._informed: set[Nid] = set()

    @property
    def is_active(self) -> bool:
        return self.deadline != FOREVER

    def start(self, now: Ns) -> None:
        self.deadline = now
        self._wait = FIRST_WAIT
        self._informed.clear()

    def stop(self) -> None:
        """Stop announcing the epoch.

        A peer that missed the announcement is notified the next time it contacts this node.
        """
        self.deadline = FOREVER

    def mark_informed(self, nid: Nid) -> None:
        """Record that node ``nid`` knows about the epoch and needs no further announcements."""
        if self.is_active:
            self._informed.add(nid)

    def next_targets(self, now: Ns, targets: Iterable[Nid]) -> list[Nid]:
        """Return the nodes that still need the announcement, and schedule the next retry."""
        self.deadline = now + self._wait
        self._wait = min(2 * self._wait, LAST_WAIT)
        return [nid for nid in targets if nid not in self._informed]


class Handover:
    """Decides when a node leaves and starts epochs, and switches its ``LocalLog`` accordingly."""

    def __init__(self, me: Nid, log: LocalLog, outbox: Outbox, requests: PendingRequests) -> None:
        self._me = me
        self._log = log
        self._known = log.known
        self._outbox = outbox
        self._requests = requests
        self.seal_wait = SealWait()

    # Resuming after a restart

    def boot(self, now: Ns, boot: Boot) -> None:
        """Resume as a member or as a learner, from the state recovered from disk."""
        self._log.now = now
        known = self._known
        is_epoch_note_lost = known.newest is None and bool(boot.entries)
        if is_epoch_note_lost:
            self._boot_without_epoch(boot)
            return

        epoch = known.started
        if epoch is not None:
            self._log.release_if_committed(epoch)

        if known.coming is None and epoch is not None and known.is_member(epoch):
            # A restarted node must win an election, even if the epoch names it as its first leader.
            self._log.start_core(epoch, boot, may_lead_first=False)
        else:
            self._boot_as_learner(boot)

    def _boot_without_epoch(self, boot: Boot) -> None:
        """Resume as a learner, because the log has entries but no readable record of an epoch.

        The node cannot tell which of its earlier votes still apply. It therefore trusts only its
        snapshot, and sets ``suspect``, which means that its disk may have lost data.
        """
        self._log.hard = msgspec.structs.replace(boot.hard, commit=boot.snap.index, suspect=True)
        self._log.load_as_learner(boot, commit=boot.snap.index)

    def _boot_as_learner(self, boot: Boot) -> None:
        """Create the learner log, and finish a handover that the restart has interrupted."""
        # The limit normally changes nothing. It matters if the record that started the next epoch
        # is damaged: starting that epoch again discards its entries, so they must not count as
        # committed.
        commit = min(boot.hard.commit, self._last_before_next_epoch(boot))
        self._log.load_as_learner(boot, commit)
        if self._known.coming is not None:
            self._try_start()

    def _last_before_next_epoch(self, boot: Boot) -> Index:
        """Return the index at which the current epoch ends, or the log's last index if unknown."""
        coming = self._known.coming
        if coming is not None:
            return coming.first - 1
        return boot.snap.index + count_before(boot.entries, self._known.started, coming=None)

    # Step 1: Leaving an epoch

    def leave_if_sealed(self) -> None:
        """Move to the next epoch if the log has reached the current epoch's committed Seal."""
        epoch = self._log.epoch_after_seal
        if epoch is not None:
            self._log.epoch_after_seal = None
            if epoch.number > self._known.newest_number:
                self._leave_for(epoch)

    def learn(self, epoch: Epoch, *, is_released: bool = False) -> None:
        """Record that ``epoch`` exists, and switch to it if it is newer than all known epochs."""
        self._known.validate_lineage(epoch)  # The epoch must be from this cluster's history.
        if is_released:
            self._log.mark_released(epoch.number)
        if epoch.number <= self._known.newest_number:
            return

        if self._should_wait_for_seal(epoch):
            self.seal_wait.wait(self._log.now, epoch)
        else:
            self._leave_for(epoch)

    def _should_wait_for_seal(self, epoch: Epoch) -> bool:
        """Return True if an external log may still deliver the Seal that precedes ``epoch``."""
        started = self._known.started
        is_next = started is not None and epoch.number == started.number + 1
        # The deadline is infinite until the wait begins.
        has_timed_out = self._log.now >= self.seal_wait.deadline
        return is_next and isinstance(self._log.core, ExternalCore) and not has_timed_out

    def knows_epoch(self, number: int) -> bool:
        """Return True if epoch ``number`` is known, even if this node has not moved to it yet."""
        announced = self.seal_wait.next_epoch
        is_announced = announced is not None and number <= announced.number
        return number <= self._known.newest_number or is_announced

    def give_up_on_seal(self) -> None:
        """Move to the announced epoch, because the deadline of ``seal_wait`` has passed."""
        if self.seal_wait.next_epoch is not None:
            # ``learn`` does not wait again, because it sees that the deadline has passed.
            self.learn(self.seal_wait.next_epoch)

    def _leave_for(self, epoch: Epoch) -> None:
        """Leave the current epoch, and start ``epoch`` if the log has all earlier entries.

        Otherwise, record on disk that the node has left, so that it does not return to the old
        epoch after a restart.
        """
        self.seal_wait.stop()
        self._known.coming = epoch
        self._outbox.status_is_due = True
        self._log.stop_core()
        has_started = self._try_start()
        if not has_started:
            self._log.write(Write(self._log.next_seq, left=epoch))
        self._requests.enter_epoch(self._log.core, self._log.now, epoch.first_leader)

    # Step 2: Catching up

    def append_fetched(self, entries: Sequence[Entry]) -> None:
        """Append entries fetched from a peer, switching epochs at each epoch boundary."""
        # The learner log disappears if the entries start an epoch in which this node is a member.
        while entries and self._log.learner_log is not None:
            count = count_before(entries, self._known.started, self._known.coming)
            self._log.append_committed(entries[:count])
            self._after_log_grew()
            entries = entries[count:]

    def install(self, src: Nid, snap: SnapshotMeta, epoch: Epoch) -> None:
        """Install a snapshot that was received from node ``src`` and saved to the local disk.

        ``epoch`` is the epoch recorded in the snapshot.
        """
        self._known.validate_lineage(epoch)
        # A snapshot covers only committed entries, and a committed entry releases its epoch.
        if snap.index >= epoch.first:
            self._log.mark_released(epoch.number)
        if epoch.number > self._known.newest_number:
            self._leave_for(epoch)

        if snap.index <= self._log.commit:
            return  # Ignore the snapshot, because this node has already caught up.

        core = self._log.core
        if core is not None:
            core.snapshot_staged(self._log.now, src, snap)
        else:
            self._log.install_snapshot(snap)
            self._after_log_grew()

    def _after_log_grew(self) -> None:
        """Start the coming epoch if the log now reaches it, and leave an epoch that has ended."""
        coming = self._known.coming
        if coming is not None:
            if self._try_start():
                self._requests.enter_epoch(self._log.core, self._log.now, coming.first_leader)
            elif self._log.commit >= coming.first - 1:
                raise ProtocolViolation(
                    f"Committed entry {coming.first - 1} is not the entry that precedes epoch "
                    f"{coming.number}, so this node and the node that announced the epoch have "
                    "different histories. Check their data directories."
                )
        self.leave_if_sealed()

    # Step 3: Starting an epoch

    def _try_start(self) -> bool:
        """Start the next epoch if the log has all earlier entries. Return True if it started."""
        epoch = self._known.coming
        learner_log = self._log.learner_log
        assert epoch is not None
        assert learner_log is not None
        if not learner_log.holds_up_to(epoch):
            return False

        truncate_from = learner_log.end_before(epoch.first)
        self._log.commit = learner_log.commit
        hard = self._initial_hard_state(epoch, learner_log)

        self._known.started = epoch
        self._known.coming = None
        self._outbox.status_is_due = True
        self._log.write(Write(self._log.next_seq, hard=hard, truncate=truncate_from, epoch=epoch))
        # The outbox holds back the new core's messages until this write is durable.
        self._outbox.close_gate()
        self._log.release_if_committed(epoch)

        if self._known.is_member(epoch):
            boot = Boot(
                hard=hard,
                snap=learner_log.snap,
                entries=tuple(learner_log.entries),
                faulty=learner_log.faulty,  # The indexes of unreadable entries.
                epoch=epoch,
            )
            # The first leader needs no election, unless its disk may have lost data.
            may_lead = epoch.first_leader == self._me and not hard.suspect
            self._log.start_core(epoch, boot, may_lead_first=may_lead)
        return True

    def _initial_hard_state(self, epoch: Epoch, learner_log: LearnerLog) -> HardState:
        """Return the ballots and the commit index with which this node starts ``epoch``."""
        if not self._known.is_member(epoch):
            return learner_log.with_commit(self._log.hard)

        # A member replaces the ballots of the old epoch with the initial ones of the new epoch.
        return HardState(
            promised=epoch.first_ballot,
            accepted=Ballot(epoch=epoch.number, round=0, node=0),
            commit=learner_log.commit,
            suspect=self._log.hard.suspect,
        )


class EpochExchange:
    """Sends this node's newest epoch to the peers that lack it, and requests newer epochs.

    When two nodes notice that their epoch numbers differ, the one that is ahead sends an
    ``EpochKnown``, or the one that is behind sends an ``EpochRequest``.
    """

    def __init__(self, known: KnownEpochs, handover: Handover, outbox: Outbox) -> None:
        self._known = known
        self._handover = handover
        self._outbox = outbox

        # The schedule on which a new epoch is sent to the peers without being requested.
        self.announcement = Announcement()

    def greet(self, nid: Nid) -> None:
        """Send the newest epoch to a newly connected peer, or request it if none is known."""
        if self._known.newest is None:
            self._outbox.send(nid, EpochRequest(self._known.lineage, number=0))
        else:
            self._announce_to(nid)

    def repeat_announcement(self, now: Ns) -> None:
        """Send the newest epoch to the peers that have not shown yet that they know it."""
        for nid in self.announcement.next_targets(now, self._known.peers):
            self._announce_to(nid)

    def compare(self, src: Nid, number: int) -> None:
        """Compare a peer's epoch ``number`` with this node's newest epoch.

        If the peer is ahead, request its epoch. If the peer is behind, send it this node's epoch.
        """
        own_number = self._known.newest_number
        if number > own_number:
            if not self._handover.knows_epoch(number):
                self._outbox.send(src, EpochRequest(self._known.lineage, own_number))
        elif number < own_number:
            self._announce_to(src)
        else:
            self.announcement.mark_informed(src)

    def _announce_to(self, nid: Nid) -> None:
        newest = self._known.newest
        if newest is not None:
            self._outbox.send(nid, EpochKnown(newest, self._known.is_released))
