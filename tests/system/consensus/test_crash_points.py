"""No acknowledged write is lost, no matter at which disk operation the power fails.

The workload appends, truncates, rotates segments, writes markers, takes snapshots and drops
segments. Each repetition cuts the power one operation later, under several policies for keeping,
losing or tearing unsynced sectors and file names. The log is then recovered, checked, used and
recovered again.
"""

import random
from collections.abc import Callable

import pytest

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
from waypost.errors import StorageFailed

SEGMENT_BYTES = 4096


class Node:
    """A log with its snapshots, which checks each recovery against the acknowledged writes."""

    def __init__(self, disk: SimDisk, fake: FakeCore) -> None:
        self.disk = disk
        self.fake = fake
        self.acknowledged = 0  # The number of writes reported as durable.
        self.boundaries = [0]  # The write counts at which a batch ends.
        self.snapshots = 0  # The index of the newest finished snapshot.
        self.wal: Wal
        self.store: SnapshotStore

    def start(self) -> None:
        self.store = SnapshotStore(self.disk, cluster=CLUSTER, node=NODE)
        snapshot = self.store.newest()
        snap = None if snapshot is None else snapshot.snap
        self.wal, boot = opened(self.disk, *([snap] if snap else []), segment_bytes=SEGMENT_BYTES)
        covered = () if snapshot is None else tuple(snapshot.chunks)
        assert snap is None or snap.index >= self.snapshots
        assert snap is None or len(covered) == snap.index

        state = covered + frames(boot)
        candidates = [k for k in self.boundaries if k >= self.acknowledged]
        states = self.fake.states
        matching = [
            k
            for k in candidates
            if states[k].frames == state
            and (states[k].epoch, states[k].left) == (boot.epoch, boot.left)
        ]
        assert matching, f"{len(state)} recovered entries match no state after {candidates} writes"
        assert any(
            states[k].hard.promised == boot.hard.promised
            and boot.hard.commit == max(states[k].hard.commit, boot.snap.index)
            for k in matching
        )
        assert not boot.suspect
        retained = max(matching)
        self.fake.log = list(states[retained].entries)
        self.fake.hard = boot.hard
        self.fake.epoch, self.fake.left = boot.epoch, boot.left
        self.fake.seq = 0
        self.fake.round += 1
        self.fake.states = [states[retained]]
        self.acknowledged, self.boundaries = 0, [0]

    def write(self, *writes: Write) -> None:
        self.boundaries.append(self.boundaries[-1] + len(writes))
        self.acknowledged = max(self.acknowledged, self.wal.write(writes))

    def snapshot(self, index: int) -> None:
        snap, mark = self.fake.snapshot(index)
        writer = self.store.begin(snap, EPOCH)
        for frame in self.fake.states[-1].frames[:index]:
            writer.add(frame)
        writer.finish()
        self.snapshots = index
        self.write(mark)
        self.wal.drop_below(self.store.floor)

    def run(self) -> None:
        fake = self.fake
        number = iter(range(1000))

        def next_payload(size: int = 500) -> bytes:
            return payload(size, next(number))

        self.write(fake.append(next_payload(), hard=True))
        self.write(
            fake.append(next_payload(900)),
            fake.append(next_payload(), next_payload()),
            fake.append(next_payload(80)),
        )
        self.wal.record_progress()
        self.write(fake.append(next_payload(), sync=False))
        self.write(fake.commit(len(fake.log) - 2))
        self.write(fake.replace(len(fake.log), next_payload(), next_payload(700)))
        self.snapshot(len(fake.log) - 2)
        self.wal.prepare()
        self.write(fake.append(next_payload(1200)))
        self.write(
            fake.append(next_payload(1200), sync=False), fake.append(next_payload(20), sync=False)
        )
        self.write(fake.append(next_payload(1300)))
        self.wal.record_progress()
        self.write(fake.leave(2))
        self.snapshot(len(fake.log) - 1)
        self.write(fake.replace(len(fake.log), next_payload()))
        self.write(fake.append(next_payload(3000)))
        self.write(fake.start(3))
        self.write(fake.append(next_payload(2500)), fake.leave(4))
        self.snapshot(len(fake.log))
        self.write(fake.append(next_payload(5000)))
        self.write(fake.append(next_payload(10)))
        self.wal.record_progress()


def count_disk_calls() -> int:
    node = Node(SimDisk(), FakeCore())
    node.start()
    node.run()
    return node.disk.calls


CALLS = count_disk_calls()
Choose = Callable[[int], int]


def lose_all(n: int) -> int:
    return 1


def keep_all(n: int) -> int:
    """Keep all unsynced names and sectors."""
    return 1 if n == 2 else 0


def crash_at_each_call(choose_for: Callable[[int], Choose], *, calls: range) -> None:
    for count in calls:
        disk = SimDisk()
        node = Node(disk, FakeCore())
        disk.cut_after(count)
        with pytest.raises(PowerLost):
            node.start()
            node.run()
        disk.crash(choose_for(count))

        node.start()
        node.write(node.fake.append(b"still here"))
        disk.crash(lose_all)
        node.start()


def test_workload_makes_many_disk_calls() -> None:
    assert CALLS > 100


def test_power_loss_that_drops_all_unsynced_data() -> None:
    crash_at_each_call(lambda count: lose_all, calls=range(CALLS))


def test_power_loss_that_keeps_all_unsynced_data() -> None:
    crash_at_each_call(lambda count: keep_all, calls=range(CALLS))


@pytest.mark.parametrize("seed", range(2))
def test_power_loss_with_random_damage(seed: int) -> None:
    crash_at_each_call(
        lambda count: random.Random(seed * 10_000 + count).randrange, calls=range(CALLS)
    )


@pytest.mark.prove
@pytest.mark.parametrize("seed", range(100, 160))
def test_power_loss_with_random_damage_for_many_seeds(seed: int) -> None:
    crash_at_each_call(
        lambda count: random.Random(seed * 10_000 + count).randrange, calls=range(CALLS)
    )


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.prove) for seed in range(1, 10))]
)
def test_second_power_loss_during_recovery(seed: int) -> None:
    rng = random.Random(seed)
    for first in range(30, CALLS, 17 if seed else 41):
        second = 0
        while True:
            disk = SimDisk()
            node = Node(disk, FakeCore())
            disk.cut_after(first)
            with pytest.raises(PowerLost):
                node.start()
                node.run()
            disk.crash(random.Random(first).randrange)
            disk.cut_after(second)
            try:
                node.start()
            except PowerLost:
                disk.crash(rng.randrange)
                node.start()
                second += 1
            else:
                break
        assert second > 5


@pytest.mark.parametrize("operation", ["write", "sync", "rename", "sync_names", "unlink", "create"])
def test_power_loss_after_a_failed_disk_call(operation: str) -> None:
    for nth in range(1, 500):
        disk = SimDisk()
        node = Node(disk, FakeCore())
        node.start()
        disk.fail(operation, nth=nth)
        try:
            node.run()
        except StorageFailed:
            pass
        else:
            return
        disk.crash(random.Random(nth).randrange)

        node.start()
    raise AssertionError(f"{operation} never ran out of calls to fail")
