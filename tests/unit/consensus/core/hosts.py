"""A simulated disk and node for driving a consensus core in tests.

A ``Disk`` holds the state after some prefix of the submitted writes, and never a partial write
(driver guarantee D3). A ``Host`` drives a core as the ``Core`` interface requires, and asserts the
core's guarantees at every step. The test controls when messages are delivered and when writes
become durable.
"""

import zlib
from collections.abc import Callable

import msgspec

from waypost._consensus.core.contract import (
    NO_BALLOT,
    NO_SNAPSHOT,
    Boot,
    Core,
    Entry,
    HardState,
    Message,
    Ready,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.core.messages import Ack, CoreMessage, Prepare, Promise
from waypost._consensus.core.paxos import PaxosCore
from waypost._consensus.core.raft import RaftCore
from waypost._consensus.core.settings import Settings

ENGINES: dict[str, type[RaftCore] | type[PaxosCore]] = {"raft": RaftCore, "paxos": PaxosCore}

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(CoreMessage)


def over_the_wire(message: Message) -> Message:
    """Return the message as its receiver would decode it."""
    return _decoder.decode(_encoder.encode(message))


class Disk:
    """The log as recovery would return it."""

    def __init__(self, hard: HardState) -> None:
        self.hard = hard
        self.snap = NO_SNAPSHOT
        self.first = 1
        self.entries: list[Entry] = []
        self.corrupt: set[int] = set()

    @property
    def last(self) -> int:
        return self.first - 1 + len(self.entries)

    def ballot_at(self, index: int) -> object:
        if index == self.snap.index:
            return self.snap.ballot
        if index < self.first:
            return None
        return self.entries[index - self.first].ballot if index <= self.last else None

    def holds(self, index: int) -> bool:
        """Return True if the snapshot or the entries reach ``index``."""
        return index <= self.snap.index or index <= self.last

    def write(self, write: Write) -> None:
        if write.truncate is not None:
            assert self.first <= write.truncate <= self.last + 1, (write.truncate, self.last)
            del self.entries[write.truncate - self.first :]
            self.corrupt = {index for index in self.corrupt if index < write.truncate}
        for entry in write.entries:
            assert entry.index == self.last + 1, (entry.index, self.last)
            if self.entries and self.last not in self.corrupt and entry.frame:
                assert entry.prev == self.entries[-1].chain
            self.entries.append(entry)
        if write.snap is not None:
            self.snap = write.snap
            if write.snap.index > self.last:
                self.first = write.snap.index + 1
                self.entries = []
                self.corrupt = set()
        if write.hard is not None:
            assert write.hard.promised >= self.hard.promised
            assert write.hard.accepted >= self.hard.accepted
            self.hard = write.hard

    def boot(self, epoch: Epoch) -> Boot:
        entries = [
            _corrupted(entry) if entry.index in self.corrupt else entry
            for entry in self.entries[self.snap.index + 1 - self.first :]
        ]
        faulty = tuple(sorted(index for index in self.corrupt if index > self.snap.index))
        return Boot(self.hard, self.snap, tuple(entries), faulty, epoch)


def _corrupted(entry: Entry) -> Entry:
    """Return a corrupt entry as recovery reports it. Every third entry also loses its header."""
    if entry.index % 3 == 0:
        return Entry(entry.index, NO_BALLOT, 0, b"")
    frame = entry.frame[:48] + bytes(len(entry.frame) - 48)
    return Entry(entry.index, entry.ballot, entry.kind, frame)


class Host:
    """A core with its disk and a state machine, which is a checksum of the applied entries."""

    def __init__(
        self,
        nid: int,
        epoch: Epoch,
        engine: str,
        settings: Settings,
        random: Callable[[], float],
        hard: HardState,
    ) -> None:
        self.nid = nid
        self.epoch = epoch
        self.engine = engine
        self.settings = settings
        self.random = random
        self.disk = Disk(hard)
        self.core: Core | None = None
        self.pending_writes: list[Write] = []
        self.snapshots: dict[int, int] = {0: 0}  # index: state
        self.applied = 0
        self.state = 0
        self.commit = 0
        self.seq = 0

    def boot(self, now: int, *, may_lead_first: bool = False) -> None:
        """Start a core from the state on disk."""
        assert self.core is None
        boot = self.disk.boot(self.epoch)
        self.core = ENGINES[self.engine](
            self.nid,
            self.epoch,
            boot,
            now=now,
            may_lead_first=may_lead_first,
            settings=self.settings,
            random=self.random,
        )
        self.applied = boot.snap.index
        self.state = self.snapshots[boot.snap.index]
        self.commit = 0
        self.seq = 0

    def crash(self, retained: int) -> None:
        """Stop the core. Only the first ``retained`` pending writes reach the disk."""
        for write in self.pending_writes[:retained]:
            self.disk.write(write)
        self.pending_writes = []
        self.core = None

    def persist(self, now: int, count: int) -> None:
        """Make the first ``count`` pending writes durable."""
        assert self.core is not None
        done, self.pending_writes = self.pending_writes[:count], self.pending_writes[count:]
        for write in done:
            self.disk.write(write)
        self.core.persisted(now, done[-1].seq)

    def tick(self, now: int) -> None:
        """Tick the core, and check that its next deadline is in the future."""
        assert self.core is not None
        self.core.tick(now)
        assert self.core.deadline > now, f"{self.core.status}: still due"

    def drain(self, now: int) -> list[Ready]:
        """Process the core's outputs until there are none, and return them."""
        core = self.core
        assert core is not None
        outputs: list[Ready] = []
        while (ready := core.ready()) is not None:
            assert len(outputs) < 50, "the core produces output endlessly"
            outputs.append(ready)
            for _, message in ready.send:
                self._check_durability(message)
            if ready.write is not None:
                self.seq += 1
                assert ready.write.seq == self.seq, "the write numbers have a gap"
                self.pending_writes.append(ready.write)
            if ready.restore is not None:
                self._restore(ready.restore)
            assert ready.commit >= self.commit, "the commit index went back"
            self.commit = ready.commit
            self._apply(ready.commit)
            core.applied(now, self.applied)
        status = core.status
        assert status.commit <= status.last
        assert self.applied <= status.commit
        assert status.durable <= status.last
        return outputs

    def _restore(self, snap: SnapshotMeta) -> None:
        assert snap.index > self.applied, "the snapshot is not newer than the applied state"
        self.applied = snap.index
        self.state = self.snapshots[snap.index]

    def _apply(self, commit: int) -> None:
        assert self.core is not None
        if commit > self.applied:
            for entry in self.core.entries(self.applied + 1, commit):
                self.applied += 1
                assert entry.index == self.applied
                bytes(entry.payload)
                self.state = zlib.crc32(entry.frame[:4], self.state)
                self.on_applied(entry)

    def on_applied(self, entry: Entry) -> None:
        """Observe an applied entry. Subclasses override this method."""

    def _check_durability(self, message: Message) -> None:
        """Check that the state that a message reports is durable (guarantee G1)."""
        hard = self.disk.hard
        match message:
            case Ack(promising=True):
                assert (message.match, message.round) == (0, 0), message
            case Ack(ok=True):
                ballot = message.ballot
                if self.engine == "raft":
                    assert hard.promised.round >= ballot.round, message
                else:
                    assert hard.promised >= ballot, message
                    assert message.match == 0 or hard.accepted >= ballot, message
                assert self.disk.holds(message.match), message
                snapshot_index = self.disk.snap.index
                corrupt = [
                    each for each in self.disk.corrupt if snapshot_index < each <= message.match
                ]
                assert not corrupt, (message, corrupt)
            case Prepare(pre=False):
                assert hard.promised >= message.ballot, message
            case Promise(pre=False, ok=True):
                assert hard.promised >= message.ballot, message
            case _:
                pass

    def snapshot(self) -> SnapshotMeta | None:
        """Snapshot the applied state and compact the log.

        Return None if that is not possible yet.
        """
        core = self.core
        assert core is not None
        if self.applied > core.status.durable or self.applied <= self.disk.snap.index:
            return None
        snap = core.snap(self.applied)
        self.snapshots[snap.index] = self.state
        core.compact(snap)
        return snap
