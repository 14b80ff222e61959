"""Apply committed writes to the catalog, and report the outcome of each write to its receiver.

The open batch has both the encoded and the decoded commands of each write. It grows while the
previous batch is in flight, until ``seal`` turns it into a log entry. When the entry is committed,
this node applies the commands that it still has in memory, while other nodes decode the entry.
Outcomes are matched to writes by position, which avoids a future per command.

Invariants: Each entry is applied exactly once, in index order. A transaction is always the last
write in its entry.
"""

from bisect import bisect
from collections.abc import Callable, Sequence
from itertools import accumulate, islice
from operator import itemgetter
from typing import Final, Protocol

from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    LogBatch,
    Origin,
    Outcome,
    Transact,
    cost_of,
    decode_batch,
    encode_batch,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Applied, Catalog
from waypost.errors import WaypostError
from waypost.model import Revision
from waypost.model._limits import COMMANDS_PER_WRITE_MAX

# The size limit of a log entry, which bounds the time to replicate and apply one. Writes that do
# not fit go into the next entry. A write that exceeds the limit by itself gets a separate entry.
BATCH_BYTES_MAX: Final = 1 << 20


class OutcomeReceiver(Protocol):
    """The object that is notified of a write's outcome."""

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Handle a write that was committed at ``revision``, with one outcome per command.

        If the write was a duplicate, the arguments are the revision and outcomes of the original
        write.
        """
        ...

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Handle a write that was rejected or whose outcome is unknown (``TimedOut``)."""
        ...


# One queued write: its bytes, commands, receiver, request id, origin and protocol. A plain tuple is
# the cheapest type to create and unpack on this hot path.
Item = tuple[bytes, list[Command], OutcomeReceiver, int, Origin | None, str]


_part_of: Final = itemgetter(0)
_commands_of: Final = itemgetter(1)
_origin_of: Final = itemgetter(4)
_protocol_of: Final = itemgetter(5)

OnBug = Callable[[Exception], None]  # Receives an exception from a submitter's callback.


def _reraise(bug: Exception) -> None:
    raise bug


class Proposal:
    """A batch of writes that is being collected or is waiting to be committed."""

    __slots__ = ("admitted", "items")

    def __init__(self) -> None:
        self.items: list[Item] = []
        # The number of writes at the front that may already use the log's last free space. This
        # matters only while the disk is full, when `full_disk.Reserve` rations that space.
        self.admitted = 0

    @property
    def parts(self) -> list[bytes]:
        return list(map(_part_of, self.items))

    @property
    def commands(self) -> list[list[Command]]:
        return list(map(_commands_of, self.items))

    @property
    def origins(self) -> list[Origin | None]:
        """The deduplication id of each write, or an empty list if no write has such an id."""
        origins = list(map(_origin_of, self.items))
        return origins if any(origins) else []

    @property
    def protocols(self) -> list[str]:
        """The protocol of each write, or an empty list if no write has a protocol."""
        protocols = list(map(_protocol_of, self.items))
        return protocols if any(protocols) else []

    def cut(self, size_max: int, count_max: int | None = None) -> Proposal:
        """Split the batch at a size and count limit, and return the excess writes as a new batch.

        This batch always keeps at least one write.
        """
        parts = map(_part_of, islice(self.items, count_max))
        ends = list(accumulate(map(len, parts)))
        count = max(1, bisect(ends, size_max))

        rest = Proposal()
        rest.items = self.items[count:]
        self.items = self.items[:count]
        rest.admitted = max(0, self.admitted - count)
        return rest

    @property
    def size(self) -> tuple[int, int]:
        """The number of commands and their total size in bytes."""
        return sum(map(len, self.commands)), sum(map(len, self.parts))

    def completed(
        self, revisions: Sequence[Revision], outcomes: Sequence[list[Outcome]], on_bug: OnBug
    ) -> None:
        for item, revision, write_outcomes in zip(self.items, revisions, outcomes, strict=True):
            _part, _commands, receiver, request_id, _origin, _protocol = item
            try:
                receiver.completed(request_id, revision, write_outcomes)
            except Exception as bug:  # noqa: BLE001 - a submitter must not stop the log
                on_bug(bug)

    def failed(self, error: WaypostError, on_bug: OnBug) -> None:
        for _part, _commands, receiver, request_id, _origin, _protocol in self.items:
            try:
                receiver.failed(request_id, error)
            except Exception as bug:  # noqa: BLE001 - a submitter must not stop the log
                on_bug(bug)


class Replica:
    """A node's copy of the catalog, together with the writes that are waiting to be applied."""

    def __init__(self, catalog: Catalog, on_bug: OnBug = _reraise) -> None:
        self.catalog = catalog
        self._on_bug = on_bug

        # The number of pending commands. Admission control uses this count to detect overload.
        self.waiting_commands = 0

        self.waiting_bytes = 0
        self._open = Proposal()
        # The batches that await their commit, by batch id, each with its decoded log entry.
        self._sealed: dict[int, tuple[Proposal, LogBatch]] = {}
        self._last_batch_id = 0

    @property
    def has_open_batch(self) -> bool:
        return bool(self._open.items)

    def offer(
        self,
        part: bytes,
        commands: list[Command],
        receiver: OutcomeReceiver,
        request_id: int,
        origin: Origin | None = None,
        protocol: str = "",
    ) -> None:
        """Add a write to the open batch. ``part`` is the encoded form of ``commands``."""
        self._open.items.append((part, commands, receiver, request_id, origin, protocol))
        self.waiting_commands += len(commands)
        self.waiting_bytes += len(part)

    def mark_admitted(self) -> None:
        """Record that ``full_disk.Reserve`` has accepted all writes of the open batch."""
        self._open.admitted = len(self._open.items)

    def seal(self, stamp_ms: int, wall_ms: int = 0) -> tuple[int, bytes]:
        """Close the open batch, and return its id and the payload of its log entry.

        ``stamp_ms`` is cluster time, and ``wall_ms`` is Unix time. Writes that exceed the limits
        of an entry or follow a transaction stay in the open batch.
        """
        batch = self._open
        assert batch.items, "the open batch must not be empty"
        self._open = batch.cut(BATCH_BYTES_MAX, _writes_in_next_entry(batch.items))

        self._last_batch_id += 1
        encoded = batch.parts
        origins = batch.origins
        protocols = batch.protocols
        decoded = LogBatch(stamp_ms, batch.commands, origins, wall_ms, protocols)
        self._sealed[self._last_batch_id] = batch, decoded
        return self._last_batch_id, encode_batch(stamp_ms, encoded, origins, wall_ms, protocols)

    def committed(self, index: int, payload: bytes | memoryview, batch_id: int) -> Applied:
        """Apply the log entry at ``index``, and complete any local writes that it contains.

        ``batch_id`` is 0 if the entry was proposed by another node or before this node restarted.
        """
        if batch_id == 0:
            return apply_entry(self.catalog, index, decode_batch(payload))

        proposal, batch = self._sealed[batch_id]
        applied = apply_entry(self.catalog, index, batch)
        del self._sealed[batch_id]  # If the entry fails, ``refuse_all`` must find its writes.
        self._uncount(proposal)

        revisions = [index] * len(proposal.items)
        # A duplicate write reports the revision of the original write.
        for number, revision in applied.repeated.items():
            revisions[number] = revision
        proposal.completed(revisions, applied.outcomes, self._on_bug)
        return applied

    def take_sealed(self, batch_id: int) -> Proposal:
        """Remove and return the writes of a rejected batch, so that they can be retried."""
        proposal, _ = self._sealed.pop(batch_id)
        self._uncount(proposal)
        return proposal

    def take_open(self) -> Proposal:
        """Remove and return the writes of the open batch."""
        proposal = self._open
        self._open = Proposal()
        self._uncount(proposal)
        return proposal

    def refused(self, batch_id: int, error: WaypostError) -> None:
        proposal, _ = self._sealed.pop(batch_id)
        self._fail(proposal, error)

    def refuse_all(self, error: WaypostError) -> None:
        """Fail all pending writes when the node stops."""
        waiting = [proposal for proposal, _ in self._sealed.values()]
        waiting.append(self._open)
        self._sealed.clear()
        self._open = Proposal()
        for proposal in waiting:
            self._fail(proposal, error)

    def _fail(self, proposal: Proposal, error: WaypostError) -> None:
        self._uncount(proposal)
        proposal.failed(error, self._on_bug)

    def _uncount(self, proposal: Proposal) -> None:
        commands, size = proposal.size
        self.waiting_commands -= commands
        self.waiting_bytes -= size
        assert self.waiting_commands >= 0
        assert self.waiting_bytes >= 0


def _writes_in_next_entry(items: list[Item]) -> int:
    """Return how many of the queued writes may share the next log entry.

    An entry is applied in one step, so its writes may together have only as many commands as one
    write.

    A transaction must be the last write in its log entry. A transaction returns the revisions of
    the keys that it set, and clients use those revisions for compare-and-set. All writes in an
    entry share one revision. If a later write in the entry changed the same key, a compare-and-set
    would not detect that change.
    """
    cost = 0
    for count, item in enumerate(items):
        _part, commands, _receiver, _request_id, _origin, _protocol = item
        for command in commands:
            # The ``ActFor`` of an authenticated write only names its sender.
            if type(command) is not ActFor:
                cost += cost_of(command)

        if cost > COMMANDS_PER_WRITE_MAX and count > 0:  # The first write always fits.
            return count
        if commands and type(commands[-1]) is Transact:
            return count + 1
    return len(items)
