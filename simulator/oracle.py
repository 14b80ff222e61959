"""An observer with a global view that checks the invariants at every step.

The oracle sees every disk, including writes that are not durable yet. It maintains the *shadow
log*, which holds the first entry that any node committed at each index.

It checks the numbered guarantees of the consensus core (G1 to G9, D3 and D5 in
``_consensus.core.contract``) and of the handover between epochs (I3 to I8 in
design/simulation.md). It also checks these invariants, modeled on openraft's fuzzer:

    election     A ballot has one leader, which has all entries committed in lower ballots.
    matching     Logs that share an (index, ballot) pair are identical up to that entry.
    safety       Every node applies exactly the shadow log.
    quorum       Committed entries are durable on a majority of their epoch's members.
    immutable    No node truncates a committed entry.
    monotone     Promises, commit indexes, applied indexes and epochs never decrease.
    fresh        No node reports its state as fresher than it is.
    restart      A node resumes with at least the state that it had at its last clean stop.
    state        Identical logs produce identical effects and states (see ``effects``).

Header checksums are chained, so comparing one checksum compares two whole logs.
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
    served: Index = 0
    """The index that the node had applied when it last stopped cleanly."""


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
        self._times: list[Ns] = []  # The commit time of each shadow log entry.
        self._chains: dict[tuple[Index, Ballot], int] = {}
        self._ceilings: list[tuple[Ballot, Index]] = []  # The commit index per ballot.

    @property
    def commit(self) -> Index:
        """The highest index that is committed anywhere."""
        return len(self.shadow)

    def commit_at(self, timestamp: Ns) -> Index:
        """Return the highest index that was committed anywhere at a given time."""
        return bisect_right(self._times, timestamp)

    # Disks

    def check_boot(self, nid: Nid, durable: Image, newest: Image, applied: Index) -> ProcessHistory:
        """Check the recovered disk state of a starting process, and return its new history."""
        known = self.nodes.get(nid)
        if known is None:
            known = self.nodes[nid] = NodeHistory(durable, newest)
        known.durable, known.newest = durable, newest
        promised = durable.hard.promised
        if promised < known.promised and not known.has_lost:
            raise Violation(
                "monotone", f"Node {nid} promised {known.promised} but recovered {promised}."
            )
        for entry in durable.entries:
            if entry.frame and entry.index not in durable.faulty:
                self._match(nid, entry)
        return ProcessHistory(nid, applied, applied, applied, 0, {})

    def check_resume(self, nid: Nid, applied: Index) -> None:
        """Check the state that a restarted node serves before any peer has contacted it."""
        known = self.nodes[nid]
        if applied < known.served and not known.has_lost:
            raise Violation(
                "restart", f"Node {nid} stopped at entry {known.served} but resumed at {applied}."
            )

    def record_data_loss(self, nid: Nid) -> None:
        """Record that a node's disk has lost durable data."""
        if nid in self.nodes:
            self.nodes[nid].has_lost = True

    def record_sync(self, nid: Nid) -> None:
        """Record that a node's writes have become durable."""
        known = self.nodes[nid]
        durable = known.durable
        known.promised = max(known.promised, durable.hard.promised)
        if durable.entries and durable.entries[-1].frame:
            self._match(nid, durable.entries[-1])

    def check_write(self, history: ProcessHistory, write: Write) -> None:
        """Check a write that a node submits to its disk, and add it to ``newest``."""
        nid = history.nid
        if write.seq != history.seq + 1:
            raise Violation(
                "monotone", f"Node {nid} submitted write {write.seq} after write {history.seq}."
            )
        history.seq = write.seq
        known = self.nodes[nid]
        image = known.newest
        hard = write.hard
        if hard is not None and hard.promised < image.hard.promised and not known.has_lost:
            raise Violation(
                "monotone", f"Node {nid} promised {hard.promised} after {image.hard.promised}."
            )
        for entry in write.entries:
            # Skip a leader's own entries, which it may lose before any other node has them.
            if entry.frame and entry.ballot.node != nid:
                self._match(nid, entry)
        cut = write.truncate
        # A node with a damaged disk is allowed to discard its whole log and start over.
        held_cut = cut is not None and self._holds(image, cut) and not known.has_lost
        started = image.epoch
        image.apply(write)
        if cut is not None and held_cut and cut > image.snap.index and not self._holds(image, cut):
            raise Violation("immutable", f"Node {nid} truncated committed entry {cut}.")
        if write.epoch is not None:
            self._check_start(nid, image, started, write.epoch)
        if write.snap is not None:
            self.check_snapshot(nid, write.snap)

    def _holds(self, image: Image, index: Index) -> bool:
        return index <= len(self.shadow) and image.chain_at(index) == self.shadow[index - 1].chain

    def _match(self, nid: Nid, entry: Entry) -> None:
        chain = entry.chain
        if self._chains.setdefault((entry.index, entry.ballot), chain) != chain:
            raise Violation(
                "matching",
                f"Entry {entry.index} of {entry.ballot} differs between node {nid} and other "
                "nodes.",
            )

    def _check_start(self, nid: Nid, image: Image, before: Epoch | None, epoch: Epoch) -> None:
        if before is not None and epoch.number <= before.number:
            raise Violation(
                "monotone", f"Node {nid} started epoch {epoch.number} after {before.number}."
            )
        self.check_epoch(nid, epoch)
        seal = epoch.first - 1
        if image.snap.index < seal and not self._holds(image, seal):
            raise Violation(
                "I6", f"Node {nid} started epoch {epoch.number} without the log up to entry {seal}."
            )
        if image.last > max(seal, image.snap.index):
            raise Violation(
                "I6",
                f"Node {nid} started epoch {epoch.number} at {epoch.first} without truncating its "
                f"old log, which ends at {image.last}.",
            )

    def check_epoch(self, nid: Nid, epoch: Epoch) -> None:
        """Check that a node's epoch matches the committed epoch with the same number."""
        known = self.epochs.get(epoch.number)
        if known is not epoch and known != epoch:
            raise Violation("I3", f"Node {nid} has {epoch}, but the committed epoch is {known}.")

    # Messages

    def check_message(self, nid: Nid, message: CoreMessage) -> None:
        """Check that the state reported by a message is durable on the sender."""
        durable = self.nodes[nid].durable
        ballot = message.ballot
        if durable.epoch is None or durable.epoch.number < ballot.epoch:
            raise Violation("G1", f"Node {nid} sent {message} before its epoch was durable.")
        match message:
            case Ack(promising=True, match=0, round=0):
                pass  # This ack says nothing about the sender's disk.
            case Ack(ok=True):
                self._gate_ack(nid, durable, message)
            case Promise(ok=True, pre=False) | Prepare(pre=False):
                if durable.hard.promised < ballot:
                    raise Violation(
                        "G1",
                        f"Node {nid} sent {message}, but its durable promise is only "
                        f"{durable.hard.promised}.",
                    )
            case _:
                pass

    def _gate_ack(self, nid: Nid, durable: Image, ack: Ack) -> None:
        match, ballot = ack.match, ack.ballot
        if durable.last < match:
            raise Violation(
                "G1",
                f"Node {nid} acknowledged {match} in {ballot}, but its durable log ends at "
                f"{durable.last}.",
            )
        promised = durable.hard.promised
        if (promised.epoch, promised.round) < (ballot.epoch, ballot.round):
            raise Violation(
                "G1",
                f"Node {nid} acknowledged {match} in {ballot}, but its durable promise is only "
                f"{promised}.",
            )
        leader = self.leaders.get(ballot)
        if leader is None or match <= durable.snap.index:
            return
        # A leader's log only grows within a ballot, so the acknowledged entry must match it.
        theirs = self.nodes[leader].newest
        if theirs.hard.promised == ballot and match > theirs.snap.index:
            own, leaders = durable.chain_at(match), theirs.chain_at(match)
            if own != leaders and UNKNOWN_CHAIN not in (own, leaders):
                raise Violation(
                    "G7",
                    f"Node {nid} acknowledged {match} in {ballot}, but that entry differs from "
                    f"the log of the leader, node {leader}.",
                )

    # Roles

    def check_leader(self, nid: Nid, ballot: Ballot) -> None:
        """Check a node's report that it is the leader of ``ballot``."""
        first = self.leaders.get(ballot)
        if first == nid:
            return
        if first is not None:
            raise Violation("election", f"Nodes {first} and {nid} are both leaders of {ballot}.")
        if self.epochs[ballot.epoch].engine == "raft":
            for other, leader in self.leaders.items():
                if (other.epoch, other.round) == (ballot.epoch, ballot.round):
                    raise Violation(
                        "election", f"Nodes {leader} and {nid} are both leaders of {ballot}."
                    )
        self.leaders[ballot] = nid
        committed = 0
        for ceiling, index in reversed(self._ceilings):
            if ceiling < ballot:
                committed = index
                break
        image = self.nodes[nid].newest
        if committed > image.snap.index and not self._holds(image, committed):
            is_corrupt = committed <= image.last and image.chain_at(committed) == UNKNOWN_CHAIN
            if not is_corrupt:
                raise Violation(
                    "election",
                    f"Node {nid} became the leader of {ballot} without the committed entries up "
                    f"to {committed}.",
                )

    # The log

    def check_delivery(
        self, now: Ns, history: ProcessHistory, entry: Entry, ballot: Ballot
    ) -> None:
        """Check a committed entry that a member delivers.

        ``ballot`` is the node's current ballot, which is at least the ballot that committed the
        entry.
        """
        index = entry.index
        if index != history.handed + 1:
            raise Violation(
                "D5", f"Node {history.nid} delivered entry {index} after {history.handed}."
            )
        history.handed = index
        if index > len(self.shadow):
            self._first(now, history.nid, entry, ballot)
            return
        first = self.shadow[index - 1]
        if first.frame is not entry.frame and first.frame != entry.frame:
            raise Violation(
                "safety",
                f"Node {history.nid} delivered an entry of {entry.ballot} at {index}, but an "
                f"entry of {first.ballot} was committed there.",
            )

    def check_batch(
        self, history: ProcessHistory, index: Index, payload: bytes | memoryview
    ) -> None:
        """Check that the applied batch is the next batch in the shadow log."""
        following = history.applied + 1
        while following < index and not _is_batch(self.shadow[following - 1]):
            following += 1
        if following != index:
            raise Violation(
                "D5", f"Node {history.nid} applied entry {index} instead of {following}."
            )
        if self.shadow[index - 1].payload != payload:
            raise Violation("D5", f"Node {history.nid} applied the wrong payload at {index}.")
        history.applied = index

    def _first(self, now: Ns, nid: Nid, entry: Entry, ballot: Ballot) -> None:
        index, epoch = entry.index, self.epoch
        chain = self.shadow[-1].chain if self.shadow else 0
        if index != len(self.shadow) + 1 or entry.prev != chain:
            raise Violation(
                "matching",
                f"Node {nid} applied entry {index}, which does not extend the committed log.",
            )
        if entry.ballot.epoch != epoch.number:
            raise Violation(
                "G9",
                f"Node {nid} applied an entry of epoch {entry.ballot.epoch} at index {index}, "
                f"which belongs to epoch {epoch.number}.",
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
                f"Node {nid} applied entry {entry.index} of {entry.ballot}, which is durable on "
                f"only {holders} of {len(epoch.members)} members.",
            )

    def check_commit_index(self, history: ProcessHistory, commit: Index) -> None:
        """Check that a node's commit index has not decreased."""
        if commit < history.commit:
            raise Violation(
                "monotone",
                f"The commit index of node {history.nid} fell from {history.commit} to {commit}.",
            )
        history.commit = commit

    # Reads and freshness

    def check_freshness(self, nid: Nid, applied: Index, timestamp: Ns) -> None:
        """Check a node's report that its state includes all that was committed at ``timestamp``."""
        committed = self.commit_at(timestamp)
        if applied < committed:
            raise Violation(
                "fresh",
                f"Node {nid} reports being current as of {timestamp / 1e6:.3f} ms, when the commit "
                f"index was {committed}, but it has only applied {applied}.",
            )

    def check_read(self, nid: Nid, applied: Index, committed: Index) -> None:
        """Check that a linearizable read includes everything committed before it started."""
        if applied < committed:
            raise Violation(
                "I8",
                f"Node {nid} served a linearizable read at {applied}, but {committed} was already "
                "committed when the read arrived.",
            )

    # Snapshots

    def check_snapshot(self, nid: Nid, snap: SnapshotMeta) -> None:
        """Check that a snapshot agrees with the shadow log."""
        if 0 < snap.index <= self.commit:
            entry = self.shadow[snap.index - 1]
            if (entry.ballot, entry.kind, entry.chain) == (snap.ballot, snap.kind, snap.chain):
                return
        if snap.index:
            raise Violation(
                "safety",
                f"Node {nid} has the snapshot {snap}, which does not match the log.",
            )


def _is_batch(entry: Entry) -> bool:
    """Return True if the entry is passed to the state machine."""
    return entry.kind == KIND_BATCH and bool(entry.payload)
