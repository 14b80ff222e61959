"""Compare the log with a list model under random writes, crashes, full disks and snapshots."""

import errno
import random
from collections.abc import Callable

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
)

from simulator.simdisk import PowerLost, SimDisk
from tests.support.fake_core import (
    CLUSTER,
    EPOCH,
    NODE,
    FakeCore,
    frames,
    opened,
    payload,
)
from waypost._consensus.core.contract import Write
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost.errors import ReadOnly, StorageFailed

pytestmark = pytest.mark.slow

SIZES = st.integers(0, 1500)
SEEDS = st.integers(0, 1000)


class LogMachine(RuleBasedStateMachine):
    """Checks that each restart recovers an expected state with all acknowledged writes."""

    def __init__(self) -> None:
        super().__init__()
        self.disk = SimDisk()
        self.fake = FakeCore()
        self.wal: Wal
        self.store: SnapshotStore
        self.acknowledged = 0
        self.boundaries = [0]
        self.waiting: list[Write] = []
        self.is_dead = False

    @initialize()
    def begin(self) -> None:
        self.start()

    def start(self) -> None:
        """Recover the log, and compare it with the expected states."""
        self.store = SnapshotStore(self.disk, cluster=CLUSTER, node=NODE)
        snapshot = self.store.newest()
        snaps = [] if snapshot is None else [snapshot.snap]
        self.wal, boot = opened(self.disk, *snaps, segment_bytes=4096)
        covered = () if snapshot is None else tuple(snapshot.chunks)
        recovered = covered + frames(boot)
        states = self.fake.states
        matching = [
            count
            for count in self.boundaries
            if count >= self.acknowledged
            and states[count].frames == recovered
            and (states[count].epoch, states[count].left) == (boot.epoch, boot.left)
        ]
        assert matching, (len(recovered), self.acknowledged, self.boundaries)
        assert not boot.suspect
        retained = states[max(matching)]
        self.fake.log = list(retained.entries)
        self.fake.hard = boot.hard
        self.fake.epoch, self.fake.left = boot.epoch, boot.left
        self.fake.round += 1
        self.fake.seq = 0
        self.fake.states = [retained]
        self.acknowledged, self.boundaries = 0, [0]
        self.waiting = []
        self.is_dead = False

    def submit(self) -> None:
        """Write all waiting writes as one batch."""
        count = self.fake.seq
        if self.boundaries[-1] != count:
            self.boundaries.append(count)
        try:
            self.acknowledged = max(self.acknowledged, self.wal.write(self.waiting))
        except ReadOnly:
            self.boundaries.pop()
        except PowerLost, StorageFailed:
            self.is_dead = True
        else:
            self.waiting = []

    @precondition(lambda self: not self.is_dead)
    @rule(sizes=st.lists(SIZES, min_size=1, max_size=3), sync=st.booleans(), seed=SEEDS)
    def append(self, sizes: list[int], sync: bool, seed: int) -> None:
        parts = [payload(size, seed + n) for n, size in enumerate(sizes)]
        self.waiting.append(self.fake.append(*parts, sync=sync, hard=seed % 3 == 0))

    @precondition(lambda self: not self.is_dead)
    @rule(back=st.integers(0, 3), size=SIZES, seed=SEEDS)
    def replace(self, back: int, size: int, seed: int) -> None:
        last = len(self.fake.log)
        start = max(last - back + 1, self.fake.hard.commit + 1, 1)
        if start <= last + 1:
            self.waiting.append(self.fake.replace(start, payload(size, seed)))

    @precondition(lambda self: not self.is_dead)
    @rule()
    def leave_an_epoch(self) -> None:
        self.waiting.append(self.fake.leave(self.next_epoch()))

    @precondition(lambda self: not self.is_dead)
    @precondition(lambda self: len(self.fake.log) > self.fake.hard.commit)
    @rule()
    def start_an_epoch(self) -> None:
        self.waiting.append(self.fake.start(self.next_epoch()))

    def next_epoch(self) -> int:
        known = (self.fake.epoch, self.fake.left)
        return max([1, *(epoch.number for epoch in known if epoch is not None)]) + 1

    @precondition(lambda self: not self.is_dead)
    @rule()
    def write(self) -> None:
        if self.waiting:
            self.submit()

    @precondition(lambda self: not self.is_dead)
    @rule()
    def mark(self) -> None:
        self.try_to(self.wal.record_progress)

    @precondition(lambda self: not self.is_dead)
    @rule()
    def prepare(self) -> None:
        self.try_to(self.wal.prepare)

    @precondition(lambda self: not self.is_dead and self.acknowledged == self.fake.seq)
    @rule(data=st.data())
    def snapshot(self, data: st.DataObject) -> None:
        last = len(self.fake.log)
        least = max(1, self.fake.hard.commit)
        if least > last:
            return
        index = data.draw(st.integers(least, last))
        frames_covered = self.fake.states[-1].frames[:index]

        def take() -> None:
            writer = self.store.begin(self.fake.snap(index), EPOCH)
            for frame in frames_covered:
                writer.add(frame)
            writer.finish()

        if not self.try_to(take):
            return
        _, mark = self.fake.snapshot(index)
        self.waiting += [mark, self.fake.commit(index)]
        self.submit()
        if not self.waiting:
            self.try_to(lambda: self.wal.drop_below(self.store.floor))

    def try_to(self, operation: Callable[[], None]) -> bool:
        try:
            operation()
        except ReadOnly:
            return False
        except PowerLost, StorageFailed:
            self.is_dead = True
            return False
        return True

    @precondition(lambda self: not self.is_dead)
    @rule(room=st.integers(0, 6000))
    def fill_the_disk(self, room: int) -> None:
        self.disk.capacity = self.disk.used + room

    @rule()
    def free_the_disk(self) -> None:
        self.disk.capacity = None

    @precondition(lambda self: not self.is_dead)
    @rule(calls=st.integers(0, 12))
    def schedule_power_loss(self, calls: int) -> None:
        self.disk.cut_after(calls)

    @precondition(lambda self: not self.is_dead)
    @rule(operation=st.sampled_from(["write", "sync", "rename"]), nth=st.integers(1, 4))
    def schedule_disk_error(self, operation: str, nth: int) -> None:
        self.disk.fail(operation, nth=nth, errno=errno.EIO)

    @rule(rng=st.randoms(use_true_random=False))
    def lose_power(self, rng: random.Random) -> None:
        self.disk.crash(rng.randrange)
        self.disk.capacity = None
        self.start()

    @rule()
    def kill(self) -> None:
        self.disk.kill()
        self.disk.capacity = None
        self.start()

    @invariant()
    def only_submitted_writes_are_acknowledged(self) -> None:
        assert self.acknowledged <= self.fake.seq


LogMachine.TestCase.settings = settings(max_examples=80, stateful_step_count=40)
TestLog = LogMachine.TestCase
