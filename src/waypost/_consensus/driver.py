"""Performs the steps of a member of the log: the same code runs in a node and in the simulator.

Every input goes to the ``Member``, and is followed by ``run``.  That takes each ``Step`` that is
due, and performs it through the ``Environment``: the disk, the network and the timers.  Messages
leave before this node's own write is durable; the core holds back those that must wait for it.

Loading the state of a snapshot takes a while.  Until it is loaded, committed entries and answers
wait in their order.  Everything else goes on: the node writes, votes and acknowledges.

Invariants: committed entries reach the state machine in the order of their indexes, each once.  A
read is answered once everything that it must see is applied.  If applying an entry gives the member
new inputs, the steps that follow from them come after the present one.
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
    Snap,
    Token,
    Write,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.epochs.member import Member, MemberStatus, Step
from waypost._consensus.epochs.peer_messages import PeerMessage


class StateMachine(Protocol):
    """Applies committed entries."""

    def committed(self, index: Index, payload: bytes | memoryview, token: Token) -> None:
        """Apply the batch at ``index``; ``token`` is 0 unless it was appended here."""
        ...

    def caught_up(self, token: Token) -> None:
        """Everything that the read ``token`` must see has been applied."""
        ...


class Environment(Protocol):
    """The disk, the network and the timers of a node."""

    def send(self, messages: tuple[tuple[Nid, PeerMessage], ...]) -> None:
        """Send messages to other nodes, or drop them."""
        ...

    def write(self, write: Write) -> None:
        """Write to the disk, and call ``Member.persisted`` once this is durable."""
        ...

    def send_snapshot(self, nid: Nid, index: Index) -> None:
        """Send another node the newest snapshot, and call ``Member.snapshot_sent``."""
        ...

    def load(self, snap: Snap) -> None:
        """Start to load the state of a snapshot on this disk, and call ``Driver.loaded``."""
        ...

    def moved(self, status: MemberStatus) -> None:
        """The role, leader, epoch or release changes; ``Driver.status`` is replaced after this."""
        ...

    def changed(self, status: MemberStatus) -> None:
        """The status has changed, and everything that the same step answers has been answered."""
        ...

    def not_committed(self, done: Done) -> None:
        """A batch is not in the log, or its outcome is unknown."""
        ...

    def change_answered(self, done: Done) -> None:
        """The outcome of a change of epochs; its token is negative, unlike that of a batch."""
        ...

    def read_failed(self, token: Token) -> None:
        """No majority has confirmed this read."""
        ...

    def not_applied(self, error: Exception) -> None:
        """The state machine failed at the entry after ``Driver.applied``, so it cannot go on."""
        ...

    def retired(self) -> None:
        """This node is no longer a member, and no peer needs it."""
        ...

    def settled(self) -> None:
        """Every step is performed: set the timer to ``Member.deadline``."""
        ...


class Driver:
    """Performs the steps of one member."""

    def __init__(
        self,
        member: Member,
        environment: Environment,
        machine: StateMachine,
        *,
        applied: Index,
        pump: Callable[[], bool],
    ) -> None:
        """``applied`` is the last entry that the state machine has applied.

        ``pump`` is called when no step is due.  It does the environment's other work, and returns
        whether there may be new steps now.
        """
        self.member = member
        self.applied = applied
        """Index of the last entry that was applied."""
        self.applied_bytes = 0
        """How many bytes of the log were applied since this was last set to 0."""
        self.status = member.status
        """The status of the member when its role, leader, epoch or release last changed."""
        self.is_over = False
        """No more steps are performed."""
        self._environment = environment
        self._machine = machine
        self._pump = pump
        self._now: Ns = 0
        self._is_running = False
        self._tokens: dict[Index, Token] = {}  # of this node's batches that will be applied next
        self._loading: Snap | None = None
        self._backlog: deque[Step] = deque()

    @property
    def is_loading(self) -> bool:
        """Whether the state of a snapshot is being loaded."""
        return self._loading is not None

    @property
    def loading(self) -> Index:
        """Index of the snapshot that is being loaded; 0 if there is none."""
        return 0 if self._loading is None else self._loading.index

    def run(self, now: Ns) -> None:
        """Perform every step that is due; ``now`` is the time that the member was last given.

        While this runs, give the member no later time, or call ``run`` again.
        """
        self._now = now
        if self._is_running:
            return  # called from within a step: the loop below goes on after it
        self._is_running = True
        try:
            self._perform_all()
        finally:
            self._is_running = False
        self._environment.settled()

    def _perform_all(self) -> None:
        ready = self.member.ready
        while True:
            while not self.is_over and (step := ready()) is not None:
                self._perform(step)
            if not self._pump():
                return

    def _perform(self, step: Step) -> None:
        environment, status, answers_first = self._environment, step.status, step.answers_first
        if step.send and not answers_first:
            environment.send(step.send)
        if step.write is not None:
            environment.write(step.write)
        for nid, index in step.send_snapshot:
            environment.send_snapshot(nid, index)
        if status is not None:
            environment.moved(status)
            self.status = status
        if step.restore is not None or self._loading is not None:
            self._backlog.append(step)
            if self._loading is None:
                self._work_off()
        else:
            self._apply(step)
        if step.send and answers_first:
            environment.send(step.send)
        if status is not None:
            environment.changed(status)
        if step.retired:
            environment.retired()

    # Applying entries

    def _apply(self, step: Step) -> None:
        for done in step.done:
            self._answer(done)
        if step.entries:
            try:
                for entry in step.entries:
                    self._apply_entry(entry)
            except Exception as error:  # noqa: BLE001 - the state lacks an entry
                self.is_over = True
                self._environment.not_applied(error)
                return
            self.member.applied(self._now, self.applied)
        for token, index in step.reads:
            assert index <= self.applied, "a read was confirmed above what is applied"
            self._machine.caught_up(token)
        for token in step.reads_failed:
            self._environment.read_failed(token)

    def _answer(self, done: Done) -> None:
        if done.token < 0:
            self._environment.change_answered(done)
        elif done.what == "committed":
            assert done.index > self.applied, "a batch of ours was applied as somebody else's"
            self._tokens[done.index] = done.token
        else:
            self._environment.not_committed(done)

    def _apply_entry(self, entry: Entry) -> None:
        token = self._tokens.pop(entry.index, 0)
        if entry.kind == KIND_BATCH and (payload := entry.payload):
            self._machine.committed(entry.index, payload, token)
        self.applied = entry.index
        self.applied_bytes += len(entry.frame)

    # Snapshots

    def loaded(self, now: Ns, revision: Index) -> None:
        """The state of the snapshot is loaded: apply what came meanwhile.  ``run`` must follow.

        ``revision`` is the last entry that changed this state.
        """
        snap, self._loading = self._loading, None
        assert snap is not None, "nothing was being loaded"
        assert revision <= snap.index, f"the snapshot at {snap.index} holds entry {revision}"
        self.applied, self.applied_bytes = snap.index, 0
        self._now = now
        self.member.applied(now, snap.index)
        self._is_running = True  # steps that this causes must wait for the older ones
        try:
            self._work_off()
        finally:
            self._is_running = False

    def _work_off(self) -> None:
        """Apply the steps that wait, up to the next snapshot that must be loaded."""
        backlog = self._backlog
        while backlog and not self.is_over:
            restore = backlog[0].restore
            if restore is not None and restore.index > self.applied:
                self._loading = restore
                self._environment.load(restore)
                return
            self._apply(backlog.popleft())

    def capture(self) -> tuple[Snap, Epoch]:
        """Return the position and the epoch of a snapshot that is taken right now."""
        return self.member.snap(self.applied), self.member.status.epoch
