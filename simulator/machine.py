"""A simulated machine with a clock, a disk, an inbox and at most one process.

The machine delivers messages to its process in order, using its local clock. The disk runs one sync
at a time, and writes that arrive in the meantime join the next sync. Messages and disk completions
for a process that has exited are dropped.
"""

from collections.abc import Callable
from random import Random

from simulator.clocks import MachineClock
from simulator.drive import MemoryDrive, WalDrive
from simulator.environment import MachineEnvironment
from simulator.machine_snapshots import Snapshots
from simulator.marks import Marks
from simulator.network_messages import (
    MemberMessage,
    PeerFrame,
    Reply,
    Request,
    SentSnapshot,
    SnapshotReceipt,
)
from simulator.oracle import Oracle
from simulator.plan import MS, Setting
from simulator.process import Process
from waypost._consensus.core.contract import FOREVER, Index, Nid, Ns, SnapshotMeta, Write
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.settings import Settings
from waypost._consensus.epochs.member import MakeCore, MemberStatus
from waypost._consensus.epochs.peer_messages import PeerMessage, decode_message, encode_message
from waypost.errors import CorruptData

CLUSTER = 0x5EED
CALM_SYNC: Ns = 10 * MS
"""Maximum sync latency after the faults stop. It is far below the election timeout."""
_DRIFT_SHARE = 20
"""Clock rates differ by less than one part in this number, since each drifts by at most 2%."""

MachineInput = MemberMessage | PeerFrame | SentSnapshot | SnapshotReceipt | Request

CoreMaker = Callable[[Nid, Settings, Callable[[], float], Callable[[], Ns]], MakeCore]
"""Builds a node's core factory from its id, settings, random function and clock."""


class Machine:
    """One simulated machine."""

    def __init__(
        self,
        number: int,
        setting: Setting,
        rng: Random,
        environment: MachineEnvironment,
        oracle: Oracle,
        marks: Marks,
        settings: Settings,
        maker: CoreMaker,
    ) -> None:
        self.number = number
        self.name = f"m{number}"
        self.peer = self.peer_of(number)
        self.clock = MachineClock(setting.offset[number], setting.drift_ppm[number])
        self.nid: Nid = 0
        self.process: Process | None = None
        self.is_paused = False
        self.is_gone = False
        """True if the node was removed and has stopped, so it must not be restarted."""
        self.stalled_until: Ns = 0
        self.is_sync_to_fail = False
        self.drive: MemoryDrive
        self._first_epoch: Epoch | None = None
        """The epoch that a real node stores in its identity file before it opens its log."""
        self._setting = setting
        self._rng = rng
        self._environment = environment
        self._oracle = oracle
        self._marks = marks
        self._maker = maker
        self._settings = settings
        self._lag = setting.lag[number]
        self._sync_min, self._sync_max = setting.sync_min, setting.sync_max
        self._inbox: list[MachineInput] = []
        self._incarnation = 0  # The current process incarnation.
        self._frames = 0  # Frames sent, across all incarnations.
        self._last_frame: dict[Nid, int] = {}  # The last frame number from each node.
        self._under_way = 0  # The number of writes in the current sync.
        self._snapshots = Snapshots(self, environment, marks, keeps_tail=setting.keeps_tail)
        self._timer: Ns = FOREVER
        self._wakeup_is_due = False  # True if an inbox check is scheduled.

    @staticmethod
    def peer_of(number: int) -> Peer:
        """Return the name and address of a machine."""
        return Peer(f"m{number}", f"m{number}:8300", b"key %d" % number)

    @property
    def is_up(self) -> bool:
        """True if the process is running or paused."""
        return self.process is not None

    @property
    def incarnation(self) -> int:
        """The incarnation number of the running process, or 0 if there is none."""
        return 0 if self.process is None else self._incarnation

    # Starting and stopping

    def new_disk(self, nid: Nid) -> None:
        """Start over as a new node, with an empty disk."""
        self.nid, self._first_epoch = nid, None
        choose = self._rng.randrange
        if self._setting.real_wal:
            self.drive = WalDrive(choose, cluster=CLUSTER, node=nid)
        else:
            self.drive = MemoryDrive(choose)

    def start(self) -> bool:
        """Start a process on the current disk. Return False if the disk is too damaged."""
        assert self.process is None, f"{self.name} is already running."
        now = self._environment.now
        try:
            boot = self.drive.boot()
        except CorruptData as error:
            self._marks.hit("recovery failed")
            self._environment.log_event(f"{self.name} cannot start: {error}")
            return False
        self._incarnation += 1
        self._marks.hit("start")
        drive = self.drive
        history = self._oracle.check_boot(self.nid, drive.durable, drive.newest, boot.snap.index)
        self._oracle.check_snapshot(self.nid, boot.snap)
        self.process = Process(
            self.nid,
            self.name,
            self,
            self._oracle,
            self._marks,
            boot=boot,
            history=history,
            catalog=self._snapshots.read(boot.snap.index),
            now=self.clock.read(now),
            lineage=CLUSTER,
            make_core=self._maker(
                self.nid,
                self._settings,
                self._rng.random,
                lambda: self.clock.read(self._environment.now),
            ),
            random=self._rng.random,
            settings=self._settings,
            snapshot_every=self._setting.snapshot_every,
        )
        process = self.process
        self.settle()  # This stops the process if the node was removed.
        self._oracle.check_resume(self.nid, process.applied)
        if self._first_epoch is not None and boot.epoch is None and boot.left is None:
            self.bootstrap(self._first_epoch)
        return True

    def bootstrap(self, epoch: Epoch) -> None:
        """Begin the cluster's first epoch, now and after any restart that finds none in the log."""
        self._first_epoch = epoch
        if self.process is not None:
            now = self.clock.read(self._environment.now)
            self.process.at(now).begin_epoch(now, epoch)
            self.settle()

    def stop(self) -> None:
        """Stop the process cleanly, so that it must resume with the state that it has applied."""
        if self.process is not None:
            self.drive.flush()
            self._under_way = 0
            self._oracle.record_sync(self.nid)
            self._oracle.nodes[self.nid].served = self.process.applied
            self.end(power=False)

    def end(self, *, power: bool) -> None:
        """Kill the process, simulating a power loss if ``power`` is set."""
        if self.process is None:
            return
        self._marks.hit("power lost" if power else "process killed")
        if self._under_way:
            self._marks.hit("crashed while writing")
        self.drive.crash(self._under_way, power=power)
        self.process = None
        self._inbox.clear()
        self._under_way = 0
        self._timer = FOREVER
        self._wakeup_is_due = self.is_paused = False
        if not power:
            self._environment.ended(self)

    # Messages

    def receive(self, now: Ns, parcel: MachineInput) -> None:
        """Receive a message from the network."""
        process = self.process
        if process is None:
            return
        if not isinstance(parcel, Request) and parcel.target != self.nid:
            self._marks.hit("message to a replaced node")
            return
        if self.is_paused:
            self._inbox.append(parcel)
        elif self._lag:
            self._inbox.append(parcel)
            self._wake_later(now)
        else:
            self._take(now, process, parcel)
            self.settle()

    def _wake_later(self, now: Ns) -> None:
        if not self._wakeup_is_due:
            self._wakeup_is_due = True
            incarnation = self._incarnation

            def wake(at: Ns) -> None:
                if self._incarnation == incarnation and self.process is not None:
                    self._wakeup_is_due = False
                    if not self.is_paused:
                        self.wake(at)

            self._environment.call(now + self._lag, wake)

    def wake(self, now: Ns) -> None:
        """Drain the inbox before running timers, as the core's contract requires."""
        process = self.process
        if process is None:
            return
        inbox, self._inbox = self._inbox, []
        for parcel in inbox:
            self._take(now, process, parcel)
        process.tick(self.clock.read(now))
        self.settle()

    def _take(self, now: Ns, process: Process, parcel: MachineInput) -> None:
        local = self.clock.read(now)
        match parcel:
            case MemberMessage(source, _, message):
                if self._setting.encodes:
                    message = decode_message(encode_message(message))
                process.receive(local, source, self._environment.name_of(source), message)
            case PeerFrame(source, _, incarnation, number, kind, body):
                if incarnation == self._incarnation and number > self._last_frame.get(source, 0):
                    self._last_frame[source] = number
                    process.take(local, source, kind, body)
                else:
                    self._marks.hit("connection lost")
            case Request():
                process.request(local, parcel)
            case SentSnapshot():
                self._snapshots.stage(parcel)
            case SnapshotReceipt(source, _, index):
                process.at(local).snapshot_sent(local, source, index, ok=True)

    def tick(self, now: Ns) -> None:
        """Handle the process's timer, draining the inbox first."""
        process = self.process
        if now < self._timer:
            return
        self._timer = FOREVER
        if process is None or self.is_paused:
            return
        if self._inbox:
            self.wake(now)
            return
        process.tick(self.clock.read(now))
        self.settle()

    def pause(self) -> None:
        """Pause the process."""
        self.is_paused = True

    def resume(self, now: Ns) -> None:
        """Resume the paused process, starting with its inbox."""
        if self.is_paused:
            self.is_paused = False
            self.wake(now)

    def clock_changed(self) -> None:
        """Reschedule the timer after the clock has jumped or resumed."""
        if self.process is not None and not self.is_paused:
            self._set_timer()

    def set_disk_space(self, ok: bool) -> None:
        """Mark the disk as having free space (``ok``) or as full."""
        if self.process is not None:
            self.process.set_disk_space(ok)
            if not self.is_paused:
                self.settle()

    def connection_changed(self, now: Ns, nid: Nid, *, is_gone: bool = False) -> None:
        """Report a new connection to another node, or a refused one if that node ``is_gone``."""
        if self.process is not None and not self.is_paused:
            local = self.clock.read(now)
            if is_gone:
                self.process.peer_ended(local, nid)
            else:
                self.process.at(local).peer_connected(local, nid)
            self.settle()

    def settle(self) -> None:
        """Run the process's pending work and set its timer."""
        process = self.process
        assert process is not None
        process.run()
        self._set_timer()
        if process.is_retired:
            self._marks.hit("removed node stopped")
            self._environment.retired(self)

    def _set_timer(self) -> None:
        process = self.process
        if process is None:
            return
        at = self.clock.when(process.member.deadline)
        if at < self._timer:
            self._timer = at = max(at, self._environment.now)
            self._environment.call(at, self.tick)

    # The disk

    def submit(self, write: Write) -> None:
        """Queue a disk write from the process."""
        process = self.process
        assert process is not None
        self._oracle.check_write(process.history, write)
        self.drive.pending.append(write)
        self._sync_later()

    def note_applied(self, index: Index) -> None:
        """Store the applied index with a later sync."""
        self.drive.applied = index

    def _sync_later(self) -> None:
        if self._under_way or not self.drive.wants_sync:
            return
        self._under_way = len(self.drive.pending)
        now = self._environment.now
        took = self._sync_min + int(self._rng.random() * (self._sync_max - self._sync_min))
        if self.number in self._setting.slow_disks and now >= self._setting.slow_from:
            self._marks.hit("slow sync")
            took += self._setting.slow_sync
        done = max(now + took, self.stalled_until)
        incarnation = self._incarnation
        self._environment.call(done, lambda at: self._synced(at, incarnation))

    def _synced(self, now: Ns, incarnation: int) -> None:
        process = self.process
        if process is None or incarnation != self._incarnation:
            return
        if now < self.stalled_until:
            self._environment.call(self.stalled_until, lambda at: self._synced(at, incarnation))
            return
        if self.is_sync_to_fail:
            self.is_sync_to_fail = False
            self._marks.hit("sync failed")
            self._environment.log_event(f"{self.name} exits after a failed sync")
            self.drive.fail_sync(self._under_way)
            self.end(power=False)
            return
        seq = self.drive.sync(self._under_way)
        self._oracle.record_sync(self.nid)
        self._under_way = 0
        # The disk keeps working while the process is paused, and notifies it after it resumes.
        self._sync_later()
        self._when_awake(now, incarnation, lambda at: self._persisted(at, seq))

    def _when_awake(self, now: Ns, incarnation: int, callback: Callable[[Ns], None]) -> None:
        if self.process is None or incarnation != self._incarnation:
            return
        if self.is_paused:
            self._environment.call(
                now + 1_000_000, lambda at: self._when_awake(at, incarnation, callback)
            )
        else:
            callback(now)

    def _persisted(self, now: Ns, seq: int) -> None:
        process = self.process
        assert process is not None
        local = self.clock.read(now)
        process.at(local).persisted(local, seq)
        self.settle()

    def calm(self) -> None:
        """Clear all disk faults and limit the sync latency."""
        self.stalled_until = 0
        self.is_sync_to_fail = False
        self._sync_max = min(self._sync_max, CALM_SYNC)

    def later(self, at: Ns, callback: Callable[[Ns, Process], None]) -> None:
        """Schedule a callback for the current process. It is dropped if the process exits."""
        incarnation = self._incarnation

        def do(now: Ns) -> None:
            assert self.process is not None
            callback(now, self.process)
            self.settle()

        self._environment.call(at, lambda now: self._when_awake(now, incarnation, do))

    def written_at(self, *, syncs: int) -> Ns:
        """Return the time at which a background write that needs ``syncs`` syncs completes."""
        return max(self._environment.now + syncs * self._sync_max, self.stalled_until)

    # Snapshots

    def load(self, index: Index) -> None:
        """Start loading a snapshot."""
        self._snapshots.load(index, self._rng.random())

    def take_snapshot(self, snap: SnapshotMeta, data: bytes) -> None:
        """Write a snapshot in the background."""
        self._snapshots.take(snap, data)

    def send_snapshot(self, target: Nid, index: Index) -> None:
        """Send the newest snapshot, which covers at least ``index``."""
        self._snapshots.send(target, index)

    # Periodic work and checks

    def do_regular_work(self) -> None:
        """Run the process's periodic work."""
        if self.process is not None and not self.is_paused:
            self.process.do_regular_work(self.clock.read(self._environment.now))
            self.settle()

    def check_freshness(self) -> None:
        """Check the age that the process reports for its state."""
        process = self.process
        if process is None or self.is_paused:
            return
        fresh = process.member.status.fresh
        if 0 < fresh < FOREVER:
            # The age was measured on drifting clocks, so allow for the drift.
            age = self.clock.read(self._environment.now) - fresh
            timestamp = self._environment.now - age - age // _DRIFT_SHARE
            self._oracle.check_freshness(self.nid, process.applied, timestamp)

    # The ProcessEnvironment interface

    def send(self, target: Nid, message: PeerMessage) -> None:
        """Send a message to another node."""
        self._environment.post(self.number, target, MemberMessage(self.nid, target, message))

    def send_frame(self, target: Nid, kind: int, body: bytes) -> bool:
        """Send a frame to a node. Return False if that node is not running."""
        incarnation = self._environment.incarnation_of(target)
        if incarnation:
            self._frames += 1
            frame = PeerFrame(self.nid, target, incarnation, self._frames, kind, body)
            self._environment.post(self.number, target, frame)
        return bool(incarnation)

    def call_later(self, delay: Ns, callback: Callable[[Ns], None]) -> None:
        """Call a function after a delay, unless the process has exited by then."""
        self.later(self._environment.now + delay, lambda now, _: callback(self.clock.read(now)))

    @property
    def is_writing(self) -> bool:
        """True if the disk has pending writes."""
        return bool(self.drive.pending)

    def reply(self, reply: Reply) -> None:
        """Send a response to a client."""
        self._environment.respond(self.number, reply)

    def simulation_time(self) -> Ns:
        """Return the simulation time."""
        return self._environment.now

    def observe(self, status: MemberStatus) -> None:
        """Report a change of role, leader or epoch."""
        self._environment.status_changed(self, status)
