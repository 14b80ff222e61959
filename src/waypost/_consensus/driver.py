"""The driver that executes a member's steps, in both the server and the simulator.

A ``Member`` is one node's consensus logic. It performs no I/O itself, and instead describes each
unit of work as a ``Step``: messages to send, a disk write to start, and entries to apply.

After passing an input to the ``Member``, call ``run``. It executes each pending ``Step`` through
the ``Environment``, which provides the disk, the network and the timers. Messages are sent before
the local write is durable, because the core holds back any message that depends on the write.

Loading a snapshot takes time. Committed entries and results are queued in order until it finishes,
while the node continues to write, vote and acknowledge.

Invariants: Committed entries reach the state machine exactly once, in index order. A read completes
only after every entry that it must observe has been applied. If applying an entry produces new
inputs for the member, the resulting steps run after the current step.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from waypost._consensus.core.contract import (
    KIND_BATCH,
    Done,
    Entry,
    Index,
    Nid,
    Ns,
    RequestId,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.epochs.member import Member, MemberStatus, Step
from waypost._consensus.epochs.peer_messages import PeerMessage


class StateMachine(Protocol):
    """The state machine to which the driver applies committed entries."""

    def committed(self, index: Index, payload: bytes | memoryview, request_id: RequestId) -> None:
        """Apply the committed batch at ``index``.

        ``request_id`` identifies the request if this node proposed the batch, and is 0 otherwise.
        """
        ...

    def caught_up(self, request_id: RequestId) -> None:
        """Complete a pending read. All entries that the read must observe have been applied."""
        ...


class Environment(Protocol):
    """The disk, network, timer and event callbacks that a node provides to the driver."""

    def send(self, messages: tuple[tuple[Nid, PeerMessage], ...]) -> None:
        """Send messages to other nodes. Delivery is best effort."""
        ...

    def write(self, write: Write) -> None:
        """Start a disk write, and call ``Member.persisted`` once the write is durable."""
        ...

    def note_applied(self, index: Index) -> None:
        """Store ``index`` as the commit index, after the writes that were started so far.

        A node that restarts without a quorum applies its log only up to the stored commit index.
        Nothing waits for this record, so it needs no sync of its own.
        """
        ...

    def send_snapshot(self, nid: Nid, index: Index) -> None:
        """Send the latest snapshot to another node, then call ``Member.snapshot_sent``."""
        ...

    def load(self, snap: SnapshotMeta) -> None:
        """Start loading a snapshot from disk, and call ``Driver.loaded`` when done."""
        ...

    def before_status_change(self, status: MemberStatus) -> None:
        """Handle a change in the member's status, such as a new role, leader or epoch.

        This is called before the step's entries are applied, and while ``Driver.status`` is still
        the previous status.
        """
        ...

    def after_status_change(self, status: MemberStatus) -> None:
        """Handle a change in the member's status after the driver has processed the step."""
        ...

    def not_committed(self, done: Done) -> None:
        """Handle a batch that was not committed or whose outcome is unknown."""
        ...

    def change_completed(self, done: Done) -> None:
        """Handle the result of an epoch change. Epoch changes use negative request ids."""
        ...

    def read_failed(self, request_id: RequestId) -> None:
        """Handle a read that failed because a quorum did not confirm it."""
        ...

    def not_applied(self, error: Exception) -> None:
        """Handle a fatal error that the state machine raised while applying the next entry."""
        ...

    def retired(self) -> None:
        """Handle this node's removal from the cluster.

        This is called once the remaining members no longer need any data from this node.
        """
        ...

    def settled(self) -> None:
        """Set the timer to ``Member.deadline``. This is called after all pending steps have run."""
        ...


class Driver:
    def __init__(
        self,
        member: Member,
        environment: Environment,
        machine: StateMachine,
        *,
        applied: Index,
        pump: Callable[[], bool],
    ) -> None:
        """Create a driver for a state machine that has applied the log up to index ``applied``.

        The driver calls ``pump`` whenever it has no steps left to run. That callback performs any
        other pending work, and returns True if the driver should check for new steps.
        """
        self.member = member
        self.applied = applied
        self.applied_bytes = 0  # The log bytes applied since this counter was last reset.

        # The last status that the member reported. The log indexes in this status may be stale.
        self.status = member.status

        self.is_over = False  # True once the driver has stopped executing steps.
        self._environment = environment
        self._machine = machine
        self._pump = pump
        self._now: Ns = 0
        self._is_running = False
        # Maps the log index of each committed local proposal to its request id.
        self._request_ids: dict[Index, RequestId] = {}
        self._loading: SnapshotMeta | None = None

        # The steps whose entries and results must wait until a snapshot has been loaded.
        self._backlog: deque[Step] = deque()

    @property
    def is_loading(self) -> bool:
        return self._loading is not None

    @property
    def loading(self) -> Index:
        """The index of the snapshot being loaded, or 0 if there is none."""
        return 0 if self._loading is None else self._loading.index

    def run(self, now: Ns) -> None:
        """Execute all pending steps.

        ``now`` must be the timestamp that was most recently passed to the member. If a callback
        passes a later timestamp to the member, the callback must also call ``run`` with that
        timestamp.
        """
        self._now = now
        if self._is_running:
            return  # This is a reentrant call. The outer loop runs the new steps.

        self._is_running = True
        try:
            self._perform_all()
        finally:
            self._is_running = False
        self._environment.settled()

    def _perform_all(self) -> None:
        ready = self.member.ready
        while True:
            while not self.is_over:
                step = ready()
                if step is None:
                    break
                self._perform(step)
            if not self._pump():
                return

    def _perform(self, step: Step) -> None:
        """Execute one step: start its I/O, report its status and apply its entries."""
        environment = self._environment
        status = step.status
        # If this is True, the messages wait until the entries are applied, so that clients get
        # their responses sooner.
        responds_first = step.responds_first

        if step.send and not responds_first:
            environment.send(step.send)
        if step.write is not None:
            environment.write(step.write)
        for nid, index in step.send_snapshot:
            environment.send_snapshot(nid, index)

        if status is not None:
            environment.before_status_change(status)
            self.status = status

        # Entries cannot be applied while a snapshot is loading or is about to be loaded.
        if step.restore is not None or self._loading is not None:
            self._backlog.append(step)
            if self._loading is None:
                self._apply_backlog()
        else:
            self._apply(step)

        if step.send and responds_first:
            environment.send(step.send)
        if status is not None:
            environment.after_status_change(status)
        if step.retired:
            environment.retired()

    # Applying entries

    def _apply(self, step: Step) -> None:
        for done in step.done:
            self._respond(done)

        if step.entries:
            try:
                for entry in step.entries:
                    self._apply_entry(entry)
            except Exception as error:  # noqa: BLE001 - the state lacks an entry
                self.is_over = True
                self._environment.not_applied(error)
                return
            self.member.applied(self._now, self.applied)
            self._environment.note_applied(self.applied)

        for request_id, index in step.reads:
            assert index <= self.applied, "A read index must not exceed the applied index."
            self._machine.caught_up(request_id)
        for request_id in step.reads_failed:
            self._environment.read_failed(request_id)

    def _respond(self, done: Done) -> None:
        """Report a result. The result of a committed batch waits until its entry is applied."""
        if done.request_id < 0:  # Epoch changes use negative request ids.
            self._environment.change_completed(done)
        elif done.what == "committed":
            assert done.index > self.applied, "A local batch was applied before its result arrived."
            self._request_ids[done.index] = done.request_id
        else:
            self._environment.not_committed(done)

    def _apply_entry(self, entry: Entry) -> None:
        request_id = self._request_ids.pop(entry.index, 0)
        # Seals, no-ops and empty batches do not change the state.
        if entry.kind == KIND_BATCH:
            payload = entry.payload
            if payload:
                self._machine.committed(entry.index, payload, request_id)
        self.applied = entry.index
        self.applied_bytes += len(entry.frame)

    # Snapshots

    def loaded(self, now: Ns, revision: Index) -> None:
        """Finish loading a snapshot and apply the queued steps. The caller must then call ``run``.

        ``revision`` is the index of the last entry that modified the state stored in the snapshot.
        """
        snap = self._loading
        self._loading = None
        assert snap is not None, "No snapshot is being loaded."
        assert revision <= snap.index, f"Snapshot {snap.index} contains the later entry {revision}."

        self.applied = snap.index
        self.applied_bytes = 0
        self._now = now
        self.member.applied(now, snap.index)

        self._is_running = True  # New steps must wait until the queued steps have run.
        try:
            self._apply_backlog()
        finally:
            self._is_running = False

    def _apply_backlog(self) -> None:
        """Apply the queued steps, stopping at the next snapshot that must be loaded."""
        backlog = self._backlog
        while backlog and not self.is_over:
            restore = backlog[0].restore
            if restore is not None and restore.index > self.applied:
                self._loading = restore
                self._environment.load(restore)
                return
            self._apply(backlog.popleft())

    def capture(self) -> tuple[SnapshotMeta, Epoch]:
        """Return the metadata and the epoch for a snapshot of the current state."""
        return self.member.snap(self.applied), self.member.status.epoch
