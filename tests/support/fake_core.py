"""A fake core that generates writes and records the expected log after each one."""

import random
from collections.abc import Callable

import msgspec

from simulator.simdisk import SimDisk
from waypost._consensus.core.contract import (
    NO_SNAPSHOT,
    Ballot,
    Boot,
    Entry,
    HardState,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.entry import KIND_BATCH, encode
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.storage.wal import Wal

CLUSTER, NODE = 0xC1, 1
EPOCH = Epoch(CLUSTER, 1, "local", {NODE: Peer("local", "")}, 1)


class State(msgspec.Struct, frozen=True):
    """The entries, hard state and epochs that a restart must recover."""

    entries: tuple[Entry, ...] = ()
    hard: HardState = HardState()
    epoch: Epoch | None = None
    left: Epoch | None = None

    @property
    def frames(self) -> tuple[bytes, ...]:
        """The encoded entries."""
        return tuple(entry.frame for entry in self.entries)


class FakeCore:
    """Generates writes. ``states[k]`` is the expected state after ``k`` writes."""

    def __init__(self) -> None:
        self.log: list[Entry] = []
        self.hard = HardState()
        self.epoch: Epoch | None = None
        self.left: Epoch | None = None
        self.round = 1
        self.seq = 0
        self.states = [State()]

    def append(self, *payloads: bytes, sync: bool = True, hard: bool = False) -> Write:
        """Append one entry for each payload."""
        return self._write(payloads, None, sync, hard)

    def replace(self, start: int, *payloads: bytes) -> Write:
        """Truncate the log and append other entries, like a follower under a new leader."""
        self.round += 1
        return self._write(payloads, start, True, True)

    def commit(self, index: int) -> Write:
        """Record the commit index in a write that needs no sync."""
        self.seq += 1
        self.hard = HardState(self.hard.promised, self.hard.accepted, index)
        self._record_state()
        return Write(self.seq, self.hard, sync=False)

    def leave(self, number: int) -> Write:
        """Record a newer epoch whose first entry is beyond the end of the log."""
        self.left = epoch(number, len(self.log) + 3)
        self.seq += 1
        self._record_state()
        return Write(self.seq, left=self.left)

    def start(self, number: int) -> Write:
        """Truncate the last entry, and start an epoch at its index."""
        first = len(self.log)
        del self.log[first - 1 :]
        self.epoch, self.left = epoch(number, first), None
        ballot = Ballot(number, 1, NODE)
        self.hard = HardState(ballot, ballot, first - 1)
        self.seq += 1
        self._record_state()
        return Write(self.seq, self.hard, first, epoch=self.epoch)

    def snapshot(self, index: int) -> tuple[SnapshotMeta, Write]:
        """Return the metadata of a snapshot at ``index``, and the write that records it."""
        snap = self.snap(index)
        self.seq += 1
        self._record_state()
        return snap, Write(self.seq, snap=snap)

    def snap(self, index: int) -> SnapshotMeta:
        """Return the metadata of a snapshot at ``index``."""
        entry = self.log[index - 1]
        return SnapshotMeta(index, entry.ballot, entry.kind, entry.chain)

    def restart(self, boot: Boot) -> None:
        """Continue from a recovered state, and forget the writes that were lost."""
        self.log = self.log[: boot.snap.index] + list(boot.entries)
        self.hard = boot.hard
        self.epoch, self.left = boot.epoch, boot.left
        self.round = max(self.round, self.hard.promised.round) + 1
        self.seq = 0
        self.states = [State(tuple(self.log), self.hard, self.epoch, self.left)]

    def _write(
        self, payloads: tuple[bytes, ...], truncate: int | None, sync: bool, hard: bool
    ) -> Write:
        if truncate is not None:
            del self.log[truncate - 1 :]
        number = self.epoch.number if self.epoch else 1
        ballot = Ballot(number, self.round, NODE)
        entries: list[Entry] = []
        for payload in payloads:
            prev = self.log[-1].chain if self.log else 0
            entry = encode(len(self.log) + 1, ballot, KIND_BATCH, payload, prev)
            self.log.append(entry)
            entries.append(entry)
        if hard:
            self.hard = HardState(ballot, ballot, self.hard.commit)
        self.seq += 1
        self._record_state()
        return Write(self.seq, self.hard if hard else None, truncate, tuple(entries), sync=sync)

    def _record_state(self) -> None:
        self.states.append(State(tuple(self.log), self.hard, self.epoch, self.left))


def epoch(number: int, first: int) -> Epoch:
    """Return an epoch with the maximum number of members."""
    members = {nid: Peer(f"node-{nid}", f"host-{nid}.example.org:8300") for nid in range(1, 8)}
    return Epoch(CLUSTER, number, "raft", members, first, 1, Ballot(number - 1, 7, 2), members)


def ids(seed: int = 0) -> Callable[[], int]:
    """Return a deterministic generator of segment ids."""
    rng = random.Random(seed)
    return lambda: rng.getrandbits(64) | 1


def payload(size: int, seed: int) -> bytes:
    """Return random bytes, which recovery cannot mistake for an unwritten sector."""
    return random.Random(seed).randbytes(size)


def opened(
    disk: SimDisk,
    snap: SnapshotMeta = NO_SNAPSHOT,
    *,
    segment_bytes: int = 8192,
    seed: int = 0,
    has_peers: bool = False,
    accept_data_loss: bool = False,
    snap_epoch: Epoch | None = None,
) -> tuple[Wal, Boot]:
    """Open the log with small segments and deterministic segment ids."""
    return Wal.open(
        disk,
        cluster=CLUSTER,
        node=NODE,
        snap=snap,
        snap_epoch=snap_epoch,
        segment_bytes=segment_bytes,
        generate_id=ids(seed),
        has_peers=has_peers,
        accept_data_loss=accept_data_loss,
    )


def frames(boot: Boot) -> tuple[bytes, ...]:
    """Return the frames of the entries after the snapshot."""
    return tuple(entry.frame for entry in boot.entries)


def segments(disk: SimDisk) -> list[str]:
    """Return the file names of the log's segments."""
    return [name for name in disk.names() if name.endswith(".log")]


def calls_of(disk: SimDisk) -> list[str]:
    """Return a list that collects the disk's operations from now on."""
    calls: list[str] = []
    disk.before = lambda operation, name: calls.append(operation)
    return calls


def read_back(disk: SimDisk) -> State:
    """Open the log, and return the recovered state."""
    boot = opened(disk)[1]
    return State(boot.entries, boot.hard, boot.epoch, boot.left)
