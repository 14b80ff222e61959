"""Applies committed writes to the catalog, and answers those who offered them.

A door encodes a write once, and offers it to the open batch together with its commands.  The batch
grows while an earlier one is on its way, and then becomes one log entry.  When that entry is
committed, this node applies the commands or bytes that it still has, and the others read them from
the entry.  Answers are matched by their position in the batch, which saves a future for each
command.

Invariants: every offered ticket gets exactly one ``answered`` or ``failed``.  Entries are applied
in the order of their indexes, each once.  Nothing follows a transaction in its entry.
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
"""Limit for one entry, unless a single write is larger; the rest goes into the next entry."""


class Owner(Protocol):
    """Offers writes, and receives their outcomes."""

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """The write was committed at ``revision``; there is one outcome for each command.

        A write that was repeated has the revision and the outcomes of the first time.
        """
        ...

    def failed(self, request_id: int, error: WaypostError) -> None:
        """The write was refused (``Unavailable``), or its outcome is unknown (``TimedOut``)."""
        ...


Commands = list[Command] | range
"""The commands of a write, or only their numbers if the compiled part has found them plain."""
Item = tuple[bytes, Commands, Owner, int, Origin | None, str]
"""One offered write: its bytes, its commands, its owner, the owner's ticket, its origin, and the
door that it came by.  It is a tuple because nothing else is as cheap to make and to take apart."""


class Proposal:
    """The writes of one batch, open or on its way."""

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
        """One for each write, or empty if no write has one."""
        origins = list(map(itemgetter(4), self.items))
        return origins if any(origins) else []

    @property
    def protocols(self) -> list[str]:
        """One for each write, or empty if no write came by one."""
        protocols = list(map(itemgetter(5), self.items))
        return protocols if any(protocols) else []

    def cut(self, size_max: int, count_max: int | None = None) -> "Proposal":
        """Keep at least one write and at most ``size_max`` bytes, and return the rest."""
        sizes = list(accumulate(map(len, map(itemgetter(0), islice(self.items, count_max)))))
        count = max(1, bisect(sizes, size_max))
        rest = Proposal()
        self.items, rest.items = self.items[:count], self.items[count:]
        return rest

    @property
    def size(self) -> tuple[int, int]:
        """The number of commands, and of their bytes."""
        return sum(map(len, self.commands)), sum(map(len, self.parts))

    def completed(self, revisions: Sequence[Revision], outcomes: Sequence[list[Outcome]]) -> None:
        """Tell the owner of each write its outcome."""
        for item, revision, came in zip(self.items, revisions, outcomes, strict=True):
            _, _, owner, request_id, _, _ = item
            owner.completed(request_id, revision, came)

    def failed(self, error: WaypostError) -> None:
        """Tell the owner of each write that it failed."""
        for _, _, owner, request_id, _, _ in self.items:
            owner.failed(request_id, error)


class Replica:
    """The catalog and the writes that wait to be applied to it."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.waiting_commands = 0
        """Commands that were offered and not answered yet; admission limits them."""
        self.waiting_bytes = 0
        self._open = Proposal()
        self._sealed: dict[int, tuple[Proposal, LogBatch]] = {}
        self._last_batch_id = 0

    @property
    def has_open_batch(self) -> bool:
        """Whether any write waits in the open batch."""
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
        """Add a write to the open batch; ``part`` is the encoded form of ``commands``.

        A write with an origin takes effect once, however often and wherever it is offered.
        """
        self._open.items.append((part, commands, owner, request_id, origin, protocol))
        self.waiting_commands += len(commands)
        self.waiting_bytes += len(part)

    def seal(self, stamp_ms: int, wall_ms: int = 0) -> tuple[int, bytes]:
        """Close the open batch, and return its token and the payload of its log entry.

        ``wall_ms`` is Unix time.

        Writes beyond the limit of one entry stay open, and so does everything after a transaction.
        """
        batch = self._open
        assert batch.items, "nothing to seal"
        self._open = batch.cut(BATCH_BYTES_MAX, _up_to_a_transaction(batch.commands))
        self._last_batch_id += 1
        encoded, origins, protocols = batch.parts, batch.origins, batch.protocols
        parts: Sequence[Part] = encoded
        if not self.catalog.is_compiled:  # Python need not decode again what a door has decoded
            parts = [item[1] if type(item[1]) is list else item[0] for item in batch.items]
        self._sealed[self._last_batch_id] = (
            batch,
            LogBatch(stamp_ms, parts, origins, wall_ms, protocols),
        )
        return self._last_batch_id, encode_batch(stamp_ms, encoded, origins, wall_ms, protocols)

    def committed(self, index: int, payload: bytes | memoryview, batch_id: int) -> Applied:
        """Apply the entry at ``index``, and answer its owners if this node proposed it.

        ``token`` is 0 for an entry of another node, or from before a restart.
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
        """Return the writes of a batch that is certainly not in the log, without failing them."""
        proposal, _ = self._sealed.pop(batch_id)
        self._uncount(proposal)
        return proposal

    def take_open(self) -> Proposal:
        """Return the writes of the open batch."""
        proposal, self._open = self._open, Proposal()
        self._uncount(proposal)
        return proposal

    def refused(self, batch_id: int, error: WaypostError) -> None:
        """Tell the owners of the batch ``token`` that it failed."""
        proposal, _ = self._sealed.pop(batch_id)
        self._fail(proposal, error)

    def refuse_all(self, error: WaypostError) -> None:
        """Fail every write that waits, because the node stops."""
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
    """How many parts there are up to the first transaction; None if there is none.

    A transaction returns the revisions of the keys that it set, and a client compares with them
    later.  A revision belongs to a whole entry.  If a later write in that entry set the same key,
    the comparison would wrongly succeed.
    """
    kinds = [type(part[-1]) if part else None for part in parts]
    return kinds.index(Transact) + 1 if Transact in kinds else None
