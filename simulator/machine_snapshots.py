"""Store a simulated machine's snapshots and transfer them to other machines.

Real nodes send a snapshot in chunks. Here a transfer is atomic, which makes no difference to the
log.
"""

from typing import Final

from simulator.environment import MachineEnvironment
from simulator.marks import Marks
from simulator.network_messages import SentSnapshot, SnapshotReceipt
from simulator.plan import MS
from simulator.process import Process
from waypost._consensus.core.contract import Index, Nid, Ns, SnapshotMeta
from waypost._server.catalog.snapshot_format import load
from waypost._server.catalog.state import Catalog
lazy from simulator.machine import Machine

LOADING_MAX: Final[Ns] = 600 * MS
"""Maximum time to load a snapshot. It spans several elections, so leaders can change meanwhile."""
RECEIPT_TIMEOUT: Final[Ns] = 500 * MS
"""How long a sender waits for a receipt before it reports the transfer as failed."""


class Snapshots:
    """The snapshots of one machine."""

    def __init__(
        self, machine: Machine, environment: MachineEnvironment, marks: Marks, *, keeps_tail: bool
    ):
        self._machine = machine
        self._environment = environment
        self._marks = marks
        self._keeps_tail = keeps_tail

    def read(self, index: Index) -> Catalog:
        """Load the catalog from a snapshot."""
        return load([self._machine.drive.snapshots[index][1]]) if index else Catalog()

    def load(self, index: Index, roll: float) -> None:
        """Load a snapshot in the background after a random delay, which is usually short."""
        machine = self._machine

        def loaded(now: Ns, process: Process) -> None:
            process.loaded(machine.clock.read(now), self.read(index))

        machine.later(self._environment.now + int(roll**3 * LOADING_MAX), loaded)

    def take(self, snap: SnapshotMeta, data: bytes) -> None:
        """Write a snapshot in the background, then let the process compact its log."""
        self._marks.hit("snapshot taken")
        machine = self._machine

        def keep(now: Ns, process: Process) -> None:
            drive = machine.drive
            older = [each for each in drive.snapshots if each < snap.index]
            keeps = older and self._keeps_tail
            cut = drive.snapshots[max(older)][0] if keeps else snap
            drive.keep_snapshot(snap, data)
            process.snapshot_saved(machine.clock.read(now), cut)

        machine.later(machine.written_at(syncs=2), keep)

    def send(self, target: Nid, index: Index) -> None:
        """Send the newest snapshot, which must cover at least ``index``."""
        machine = self._machine
        newest = machine.drive.newest_snapshot()
        assert machine.process is not None
        assert newest is not None, f"There is no snapshot that covers index {index}."
        snap, data = newest
        assert snap.index >= index, (
            f"The newest snapshot is at {snap.index}, but {index} is needed."
        )
        self._marks.hit("snapshot sent")
        parcel = SentSnapshot(machine.nid, target, snap, data, machine.process.member.status.epoch)
        self._environment.post(machine.number, target, parcel)

        def give_up(now: Ns, process: Process) -> None:
            # This has no effect if the receipt has already arrived.
            local = machine.clock.read(now)
            process.at(local).snapshot_sent(local, target, index, ok=False)

        machine.later(self._environment.now + RECEIPT_TIMEOUT, give_up)

    def stage(self, parcel: SentSnapshot) -> None:
        """Store a snapshot from another machine, unless another snapshot is in progress."""
        machine = self._machine
        assert machine.process is not None
        if machine.process.is_taking_snapshot:
            self._marks.hit("snapshot refused")
            return
        machine.process.is_receiving_snapshot = True

        def staged(now: Ns, process: Process) -> None:
            process.is_receiving_snapshot = False
            machine.drive.keep_snapshot(parcel.snap, parcel.data)
            receipt = SnapshotReceipt(machine.nid, parcel.source, parcel.snap.index)
            self._environment.post(machine.number, parcel.source, receipt)
            local = machine.clock.read(now)
            process.at(local).snapshot_staged(local, parcel.source, parcel.snap, parcel.epoch)

        machine.later(machine.written_at(syncs=1), staged)
