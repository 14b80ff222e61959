"""Apply committed writes to the catalog and deliver the outcomes to their owners.

An API encodes a write once and adds both the bytes and the commands to the open batch. The batch
grows while the previous one is in flight, and then becomes one log entry. When the entry is
committed, this node applies its in-memory copy, while other nodes decode the entry. Outcomes are
matched to writes by position, which avoids a future per command.

Invariants: Every write gets exactly one ``completed`` or ``failed`` call. Each entry is applied
exactly once, in index order. A transaction is always the last write in its entry.
"""

from bisect import bisect
from collections.abc import Sequence
from itertools import accumulate, islice
from operator import itemgetter
from typing import Final, Protocol

from waypost._protocol.commands import (
    Command,
    LogBatch,
    Origin,
    Outcome,
    Part,
    Transact,
    decode_batch,
    encode_batch,
)
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Applied, Catalog
from waypost.errors import WaypostError
from waypost.model import Revision

BATCH_BYTES_MAX: Final = 1 << 20
"""The size limit of a log entry, which bounds the time to replicate and apply one entry.

Writes that do not fit go into the next entry. A single larger write gets an entry of its own.
"""


class Owner(Protocol):
    """The submitter of a write, which receives its outcome."""

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Handle a write that was committed at ``revision``, with one outcome per command.

        A duplicate write receives the revision and outcomes of the original.
        """
        ...

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Handle a write that was rejected or whose outcome is unknown (``TimedOut``)."""
        ...


Commands = list[Command] | range
"""The decoded commands of a write.

The compiled extension applies writes directly from their bytes. If it is in use, only the number of
commands is needed, and a range of that length is used instead of the list.
"""
Item = tuple[bytes, Commands, Owner, int, Origin | None, str]
"""One queued write: its bytes, commands, owner, request id, origin and protocol.

A plain tuple is the cheapest type to create and unpack on this hot path.
"""


class Proposal:
    """The writes of one open or in-flight batch."""

    __slots__ = ("items",)

    def __init__(self) -> None:
        self.items: list[Item] = []

    @property
    def parts(self) -> list[bytes]:
        return list(map(itemgetter(0), self.items))

    @property
    def commands(self) -> list[Commands]:
        return list(map(itemgetter(1), self.items))

    @property
    def origins(self) -> list[Origin | None]:
        """The origin of each write, or an empty list if no write has an origin."""
        origins = list(map(itemgetter(4), self.items))
        return origins if any(origins) else []

    @property
    def protocols(self) -> list[str]:
        """The protocol of each write, or an empty list if no write has a protocol."""
        protocols = list(map(itemgetter(5), self.items))
        return protocols if any(protocols) else []

    def cut(self, size_max: int, count_max: int | None = None) -> "Proposal":
        """Split the batch at a size and count limit, and return the excess writes as a new batch.

        This batch always keeps at least one write.
        """
        sizes = list(accumulate(map(len, map(itemgetter(0), islice(self.items, count_max)))))
        count = max(1, bisect(sizes, size_max))
        rest = Proposal()
        self.items, rest.items = self.items[:count], self.items[count:]
        return rest

    @property
    def size(self) -> tuple[int, int]:
        """The number of commands and their total size in bytes."""
        return sum(map(len, self.commands)), sum(map(len, self.parts))

    def completed(self, revisions: Sequence[Revision], outcomes: Sequence[list[Outcome]]) -> None:
        """Deliver each write's outcomes to its owner."""
        for item, revision, came in zip(self.items, revisions, outcomes, strict=True):
            _, _, owner, request_id, _, _ = item
            owner.completed(request_id, revision, came)

    def failed(self, error: WaypostError) -> None:
        """Deliver an error to the owner of each write."""
        for _, _, owner, request_id, _, _ in self.items:
            owner.failed(request_id, error)


class Replica:
    """The catalog and the writes that are waiting to be applied to it."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.waiting_commands = 0
        """The number of pending commands, which admission control limits."""
        self.waiting_bytes = 0
        self._open = Proposal()
        self._sealed: dict[int, tuple[Proposal, LogBatch]] = {}
        self._last_batch_id = 0

    @property
    def has_open_batch(self) -> bool:
        """Whether the open batch contains any writes."""
        return bool(self._open.items)

    def offer(
        self,
        part: bytes,
        commands: Commands,
        owner: Owner,
        request_id: int,
        origin: Origin | None = None,
        protocol: str = "",
    ) -> None:
        """Add a write to the open batch.

        ``part`` is the encoded form of ``commands``. ``origin`` identifies the write for
        deduplication, so that it takes effect only once even if it is resubmitted on another node.
        """
        self._open.items.append((part, commands, owner, request_id, origin, protocol))
        self.waiting_commands += len(commands)
        self.waiting_bytes += len(part)

    def seal(self, stamp_ms: int, wall_ms: int = 0) -> tuple[int, bytes]:
        """Close the open batch, and return its id and the payload of its log entry.

        ``stamp_ms`` is cluster time, and ``wall_ms`` is Unix time. Writes that exceed the entry
        size limit or follow a transaction stay in the open batch.
        """
        batch = self._open
        assert batch.items, "the open batch must not be empty"
        self._open = batch.cut(BATCH_BYTES_MAX, _up_to_a_transaction(batch.commands))
        self._last_batch_id += 1
        encoded, origins, protocols = batch.parts, batch.origins, batch.protocols
        parts: Sequence[Part] = encoded
        # Without the compiled extension, commands are applied in Python. Reuse the decoded commands
        # to avoid decoding them again.
        if not self.catalog.is_compiled:
            parts = [item[1] if type(item[1]) is list else item[0] for item in batch.items]
        self._sealed[self._last_batch_id] = (
            batch,
            LogBatch(stamp_ms, parts, origins, wall_ms, protocols),
        )
        return self._last_batch_id, encode_batch(stamp_ms, encoded, origins, wall_ms, protocols)

    def committed(self, index: int, payload: bytes | memoryview, batch_id: int) -> Applied:
        """Apply the entry at ``index``, and complete its writes if this node proposed it.

        ``batch_id`` is 0 for an entry from another node or from before a restart.
        """
        if batch_id == 0:
            return apply_entry(self.catalog, index, decode_batch(payload))
        proposal, batch = self._sealed.pop(batch_id)
        applied = apply_entry(self.catalog, index, batch)
        self._uncount(proposal)
        revisions = [index] * len(proposal.items)
        for number, revision in applied.repeated.items():
            revisions[number] = revision
        proposal.completed(revisions, applied.outcomes)
        return applied

    def take_back(self, batch_id: int) -> Proposal:
        """Remove and return the writes of a rejected batch, so that they can be retried."""
        proposal, _ = self._sealed.pop(batch_id)
        self._uncount(proposal)
        return proposal

    def take_open(self) -> Proposal:
        """Remove and return the writes of the open batch."""
        proposal, self._open = self._open, Proposal()
        self._uncount(proposal)
        return proposal

    def refused(self, batch_id: int, error: WaypostError) -> None:
        """Fail all writes of a batch."""
        proposal, _ = self._sealed.pop(batch_id)
        self._fail(proposal, error)

    def refuse_all(self, error: WaypostError) -> None:
        """Fail all pending writes when the node stops."""
        waiting: Sequence[Proposal] = [p for p, _ in self._sealed.values()] + [self._open]
        self._sealed.clear()
        self._open = Proposal()
        for proposal in waiting:
            self._fail(proposal, error)

    def _fail(self, proposal: Proposal, error: WaypostError) -> None:
        self._uncount(proposal)
        proposal.failed(error)

    def _uncount(self, proposal: Proposal) -> None:
        commands, size = proposal.size
        self.waiting_commands -= commands
        self.waiting_bytes -= size
        assert self.waiting_commands >= 0
        assert self.waiting_bytes >= 0


def _up_to_a_transaction(parts: list[Commands]) -> int | None:
    """Return the number of writes up to and including the first transaction, or None.

    A transaction must be the last write in its log entry. It returns the revisions of the keys that
    it set, and clients use them for compare-and-set. All writes in an entry share one revision, so
    if a later write in the entry set the same key, the comparison would wrongly succeed.
    """
    kinds = [type(part[-1]) if part else None for part in parts]
    return kinds.index(Transact) + 1 if Transact in kinds else None
