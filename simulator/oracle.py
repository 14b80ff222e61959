"""Checks the invariants at every step, with knowledge that no node has.

The oracle sees all disks at once, including writes that are not durable yet.  It keeps the *shadow
log*: for each index, the entry that was committed there first, by any node.  It checks the
invariants of ``consensus.core`` (G1 to G9, D3, D5), those of the handover between epochs (I3 to
I8), and these, after the fuzzer of openraft:

    election     a ballot has one leader, who has everything that was committed in lower ballots
    matching     logs with the same (index, ballot) are equal up to there
    safety       every node applies the shadow log and nothing else
    quorum       committed entries are durable at a majority of their epoch
    immutable    no node cuts committed entries from its log
    monotone     promises, commit indexes, applied indexes and epochs never go back
    fresh        no node claims to be fresher than it is
    state        equal logs have equal effects and equal states (``effects``)

Header checksums are chained, so comparing one checksum compares whole logs.
"""

from bisect import bisect_right

import msgspec

from simulator.effects import Effects
from simulator.image import UNKNOWN_CHAIN, Image
from simulator.request_check import ProcessHistory, RequestCheck
from simulator.violation import Violation
from waypost._consensus.core.contract import (
    KIND_BATCH,
    KIND_SEAL,
    NO_BALLOT,
    Ballot,
    Entry,
    Index,
    Nid,
    Ns,
    SnapshotMeta,
    Write,
)
from waypost._consensus.core.epoch import Epoch, after, decode_proposed
from waypost._consensus.core.messages import Ack, CoreMessage, Prepare, Promise

HIGHEST_ROUND = 1 << 62


class NodeHistory(msgspec.Struct):
    """The oracle's record of one node, across restarts."""

    durable: Image
    newest: Image
    promised: Ballot = NO_BALLOT
    """The highest ballot that was durably promised."""
    has_lost: bool = False
    """True if the node's disk has lost data, so that its promises cannot be checked."""


class Oracle:
    """Tracks the state of every node and raises ``Violation`` if an invariant is broken."""

    def __init__(self, first_epoch: Epoch) -> None:
        self.nodes: dict[Nid, NodeHistory] = {}
        self.shadow: list[Entry] = []
        self.epochs: dict[int, Epoch] = {first_epoch.number: first_epoch}
        self.epoch = first_epoch
        """The newest epoch whose preceding Seal is committed."""
        self.leaders: dict[Ballot, Nid] = {}
        self.requests = RequestCheck(self.shadow)
        self.effects = Effects()
        self._times: list[Ns] = []  # when each entry of the shadow log was first committed
        self._chains: dict[tuple[Index, Ballot], int] = {}
        self._ceilings: list[tuple[Ballot, Index]] = []  # what was committed up to each ballot

    @property
    def commit(self) -> Index:
        """The highest index that is committed anywhere."""
        return len(self.shadow)

    def commit_at(self, timestamp: Ns) -> Index:
        """Return the highest index that was committed anywhere at a given time."""
        return bisect_right(self._times, timestamp)

    # Disks

    def starts(self, nid: Nid, durable: Image, newest: Image, applied: Index) -> ProcessHistory:
        """Record that a process starts with the given disk state."""
        known = self.nodes.get(nid)
        if known is None:
            known = self.nodes[nid] = NodeHistory(durable, newest)
        known.durable, known.newest = durable, newest
        promised = durable.hard.promised
        if promised < known.promised and not known.has_lost:
            raise Violation(
                "monotone", f"node {nid} had promised {known.promised} and now finds {promised}"
            )
        for entry in durable.entries:
            if entry.frame and entry.index not in durable.faulty:
                self._match(nid, entry)
        return ProcessHistory(nid, applied, applied, applied, 0, {})

    def lost(self, nid: Nid) -> None:
        """Record that a node's disk has lost durable data."""
        if nid in self.nodes:
            self.nodes[nid].has_lost = True

    def synced(self, nid: Nid) -> None:
        """Record that a node's writes have become durable."""
        known = self.nodes[nid]
        durable = known.durable
        known.promised = max(known.promised, durable.hard.promised)
        if durable.entries and durable.entries[-1].frame:
            self._match(nid, durable.entries[-1])

    def writes(self, history: ProcessHistory, write: Write) -> None:
        """Check a write that a node submits to its disk, and add it to ``newest``."""
        nid = history.nid
        if write.seq != history.seq + 1:
            raise Violation("monotone", f"node {nid}: write {write.seq} follows {history.seq}")
        history.seq = write.seq
        known = self.nodes[nid]
        image = known.newest
        hard = write.hard
        if hard is not None and hard.promised < image.hard.promised and not known.has_lost:
            raise Violation(
                "monotone", f"node {nid} promises {hard.promised} after {image.hard.promised}"
            )
        for entry in write.entries:
            # The disk of a leader may lose its own entries before any other node has them.
            if entry.frame and entry.ballot.node != nid:
                self._match(nid, entry)
        cut = write.truncate
        # A node that does not know what its disk lost may drop its whole log and start over.
        held_cut = cut is not None and self._holds(image, cut) and not known.has_lost
        started = image.epoch
        image.apply(write)
        if cut is not None and held_cut and cut > image.snap.index and not self._holds(image, cut):
            raise Violation("immutable", f"node {nid} cuts entry {cut}, which is committed")
        if write.epoch is not None:
            self._check_start(nid, image, started, write.epoch)
        if write.snap is not None:
            self.is_snapshot(nid, write.snap)

    def _holds(self, image: Image, index: Index) -> bool:
        return index <= len(self.shadow) and image.chain_at(index) == self.shadow[index - 1].chain

    def _match(self, nid: Nid, entry: Entry) -> None:
        chain = entry.chain
        if self._chains.setdefault((entry.index, entry.ballot), chain) != chain:
            raise Violation(
                "matching",
                f"entry {entry.index} of {entry.ballot} differs between node {nid} and other nodes",
            )

    def _check_start(self, nid: Nid, image: Image, before: Epoch | None, epoch: Epoch) -> None:
        if before is not None and epoch.number <= before.number:
            raise Violation(
                "monotone", f"node {nid} starts epoch {epoch.number} after {before.number}"
            )
        self.is_epoch(nid, epoch)
        seal = epoch.first - 1
        if image.snap.index < seal and not self._holds(image, seal):
            raise Violation(
                "I6", f"node {nid} starts epoch {epoch.number} without the log up to entry {seal}"
            )
        if image.last > max(seal, image.snap.index):
            raise Violation(
                "I6",
                f"node {nid} starts epoch {epoch.number} at {epoch.first} with a log up to "
                f"{image.last}: it has not cut the rest of earlier epochs",
            )

    def is_epoch(self, nid: Nid, epoch: Epoch) -> None:
        """Check that a node's epoch is the only epoch with that number."""
        known = self.epochs.get(epoch.number)
        if known is not epoch and known != epoch:
            raise Violation("I3", f"node {nid} knows {epoch}, but that epoch is {known}")

    # Messages

    def sends(self, nid: Nid, message: CoreMessage) -> None:
        """Check that the state reported by a message is durable on the sender."""
        durable = self.nodes[nid].durable
        ballot = message.ballot
        if durable.epoch is None or durable.epoch.number < ballot.epoch:
            raise Violation("G1", f"node {nid} sends {message} before its epoch is durable")
        match message:
            case Ack(ok=True):
                self._gate_ack(nid, durable, message)
            case Promise(ok=True, pre=False) | Prepare(pre=False):
                if durable.hard.promised < ballot:
                    raise Violation(
                        "G1",
                        f"node {nid} sends {message}, but its disk has only promised "
                        f"{durable.hard.promised}",
                    )
            case _:
                pass

    def _gate_ack(self, nid: Nid, durable: Image, ack: Ack) -> None:
        match, ballot = ack.match, ack.ballot
        if durable.last < match:
            raise Violation(
                "G1",
                f"node {nid} acks {match} in {ballot}, but its disk ends at {durable.last}",
            )
        promised = durable.hard.promised
        if (promised.epoch, promised.round) < (ballot.epoch, ballot.round):
            raise Violation(
                "G1",
                f"node {nid} acks {match} in {ballot}, but its disk has only promised {promised}",
            )
        leader = self.leaders.get(ballot)
        if leader is None or match <= durable.snap.index:
            return
        # In one ballot, the leader's log only grows, so the ack must agree with it.
        theirs = self.nodes[leader].newest
        if theirs.hard.promised == ballot and match > theirs.snap.index:
            own, leaders = durable.chain_at(match), theirs.chain_at(match)
            if own != leaders and UNKNOWN_CHAIN not in (own, leaders):
                raise Violation(
                    "G7",
                    f"node {nid} acks {match} in {ballot}, but its log there differs from that "
                    f"of the leader, node {leader}",
                )

    # Roles

    def leads(self, nid: Nid, ballot: Ballot) -> None:
        """Check a node's claim to be the leader of ``ballot``."""
        first = self.leaders.get(ballot)
        if first == nid:
            return
        if first is not None:
            raise Violation("election", f"nodes {first} and {nid} lead in {ballot}")
        if self.epochs[ballot.epoch].engine == "raft":
            for other, leader in self.leaders.items():
                if (other.epoch, other.round) == (ballot.epoch, ballot.round):
                    raise Violation("election", f"nodes {leader} and {nid} lead in {ballot}")
        self.leaders[ballot] = nid
        committed = 0
        for ceiling, index in reversed(self._ceilings):
            if ceiling < ballot:
                committed = index
                break
        image = self.nodes[nid].newest
        if committed > image.snap.index and not self._holds(image, committed):
            is_rotten = committed <= image.last and image.chain_at(committed) == UNKNOWN_CHAIN
            if not is_rotten:
                raise Violation(
                    "election",
                    f"node {nid} leads in {ballot} without the entries up to {committed}, which "
                    "were committed before",
                )

    # The log

    def hands_out(self, now: Ns, history: ProcessHistory, entry: Entry, ballot: Ballot) -> None:
        """Check a committed entry that a member delivers.

        ``ballot`` is the node's current ballot, which is at least the ballot that committed the
        entry.
        """
        index = entry.index
        if index != history.handed + 1:
            raise Violation("D5", f"node {history.nid} hands out {index} after {history.handed}")
        history.handed = index
        if index > len(self.shadow):
            self._first(now, history.nid, entry, ballot)
            return
        first = self.shadow[index - 1]
        if first.frame is not entry.frame and first.frame != entry.frame:
            raise Violation(
                "safety",
                f"node {history.nid} hands out the entry of {entry.ballot} at {index}, but that of "
                f"{first.ballot} was committed there",
            )

    def applies(self, history: ProcessHistory, index: Index, payload: bytes | memoryview) -> None:
        """Check that the applied batch is the next batch in the shadow log."""
        following = history.applied + 1
        while following < index and not _is_batch(self.shadow[following - 1]):
            following += 1
        if following != index:
            raise Violation("D5", f"node {history.nid} applies {index} instead of {following}")
        if self.shadow[index - 1].payload != payload:
            raise Violation("D5", f"node {history.nid} applies another payload at {index}")
        history.applied = index

    def _first(self, now: Ns, nid: Nid, entry: Entry, ballot: Ballot) -> None:
        index, epoch = entry.index, self.epoch
        chain = self.shadow[-1].chain if self.shadow else 0
        if index != len(self.shadow) + 1 or entry.prev != chain:
            raise Violation(
                "matching", f"entry {index}, applied by node {nid}, follows no committed entry"
            )
        if entry.ballot.epoch != epoch.number:
            raise Violation(
                "G9",
                f"node {nid} applies an entry of epoch {entry.ballot.epoch} at {index}, which "
                f"belongs to epoch {epoch.number}",
            )
        self._check_quorum(nid, entry, epoch)
        self.requests.spend(bytes(entry.payload), index)
        self.shadow.append(entry)
        self._times.append(now)
        is_known = ballot.epoch == epoch.number and ballot >= entry.ballot
        ceiling = ballot if is_known else Ballot(epoch.number, HIGHEST_ROUND, 0)
        if self._ceilings and self._ceilings[-1][0] >= ceiling:
            ceiling = self._ceilings.pop()[0]
        self._ceilings.append((ceiling, index))
        if entry.kind == KIND_SEAL:
            self.epoch = after(epoch, index, entry.ballot, decode_proposed(entry.payload))
            self.epochs[self.epoch.number] = self.epoch

    def _check_quorum(self, nid: Nid, entry: Entry, epoch: Epoch) -> None:
        holders = 0
        for member in epoch.members:
            known = self.nodes.get(member)
            if known is not None:
                image = known.durable
                holders += (
                    known.has_lost
                    or image.snap.index >= entry.index
                    or image.chain_at(entry.index) == entry.chain
                )
        if 2 * holders <= len(epoch.members):
            raise Violation(
                "quorum",
                f"node {nid} applies {entry.index} of {entry.ballot}, but only {holders} of "
                f"{len(epoch.members)} members have it durably",
            )

    def moved(self, history: ProcessHistory, commit: Index) -> None:
        """Check a change of a node's commit index."""
        if commit < history.commit:
            raise Violation(
                "monotone", f"node {history.nid}: commit went from {history.commit} to {commit}"
            )
        history.commit = commit

    # Answers about the past

    def is_fresh(self, nid: Nid, applied: Index, timestamp: Ns) -> None:
        """Check a node's claim that its state includes everything committed at ``moment``."""
        committed = self.commit_at(timestamp)
        if applied < committed:
            raise Violation(
                "fresh",
                f"node {nid} says that its state is from {timestamp / 1e6:.3f} ms, when {committed} "
                f"was committed, but it has only applied {applied}",
            )

    def is_read(self, nid: Nid, applied: Index, committed: Index) -> None:
        """Check that a linearizable read includes everything committed before it started."""
        if applied < committed:
            raise Violation(
                "I8",
                f"node {nid} answers a linearizable read at {applied}, but {committed} was already "
                "committed when the read arrived",
            )

    # Snapshots

    def is_snapshot(self, nid: Nid, snap: SnapshotMeta) -> None:
        """Check that a snapshot agrees with the shadow log."""
        if 0 < snap.index <= self.commit:
            entry = self.shadow[snap.index - 1]
            if (entry.ballot, entry.kind, entry.chain) == (snap.ballot, snap.kind, snap.chain):
                return
        if snap.index:
            raise Violation(
                "safety",
                f"node {nid} has the snapshot {snap}, which does not match the log",
            )


def _is_batch(entry: Entry) -> bool:
    """Return True if the entry is passed to the state machine."""
    return entry.kind == KIND_BATCH and bool(entry.payload)
