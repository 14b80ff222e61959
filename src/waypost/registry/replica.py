"""Applies committed writes to the catalog, and answers those who offered them.

A door encodes a write once, and offers it to the open batch together with its commands.  The batch
grows while an earlier one is on its way, and then becomes one log entry.  When that entry is
committed, this node applies the commands that it still has, and the other nodes decode them from
the entry.  Answers are matched by their position in the batch, which saves a future for each
command.

Invariants: every offered ticket gets exactly one ``answered`` or ``failed``.  Entries are applied
in the order of their indexes, each once.  Nothing follows a transaction in its entry.
"""

from collections.abc import Iterator, Sequence
from itertools import accumulate, islice
from typing import Final, Protocol

from waypost.catalog.state import Applied, Catalog
from waypost.commands import (
    ActFor,
    Command,
    LogBatch,
    Origin,
    Outcome,
    Transact,
    decode_batch,
    encode_batch,
)
from waypost.errors import WaypostError
from waypost.model import Revision

BATCH_BYTES_MAX: Final = 1 << 20
"""Limit for one entry, unless a single write is larger; the rest goes into the next entry."""


class Owner(Protocol):
    """Offers writes, and receives their outcomes."""

    def answered(self, ticket: int, revision: int, outcomes: list[Outcome]) -> None:
        """The write was committed at ``revision``; there is one outcome for each command.

        A write that was repeated has the revision and the outcomes of the first time.
        """
        ...

    def failed(self, ticket: int, error: WaypostError) -> None:
        """The write was refused (``Unavailable``), or its outcome is unknown (``TimedOut``)."""
        ...


Item = tuple[bytes, list[Command], Owner, int, Origin | None]
"""One offered write: its bytes, its commands, its owner, the owner's ticket, and its origin."""


class Proposal:
    """One batch, open or on its way, as parallel lists with one item for each write."""

    __slots__ = ("commands", "origins", "owners", "parts", "tickets")

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.commands: list[list[Command]] = []
        self.owners: list[Owner] = []
        self.tickets: list[int] = []
        self.origins: list[Origin | None] = []

    def items(self) -> Iterator[Item]:
        """The offered writes."""
        return zip(self.parts, self.commands, self.owners, self.tickets, self.origins, strict=True)

    def join(self, then: "Proposal") -> None:
        """Append the writes of another batch."""
        for name in self.__slots__:
            getattr(self, name).extend(getattr(then, name))

    def cut(self, size_max: int, count_max: int | None = None) -> "Proposal":
        """Keep at least one write and at most ``size_max`` bytes, and return the rest."""
        rest = Proposal()
        if count_max is None and sum(map(len, self.parts)) <= size_max:
            return rest
        sizes = accumulate(map(len, islice(self.parts, count_max)))
        count = max(1, sum(size <= size_max for size in sizes))
        if count >= len(self.parts):
            return rest
        for name in self.__slots__:
            items: list[object] = getattr(self, name)
            setattr(rest, name, items[count:])
            del items[count:]
        return rest

    def add(self, item: Item) -> None:
        self.parts.append(item[0])
        self.commands.append(item[1])
        self.owners.append(item[2])
        self.tickets.append(item[3])
        self.origins.append(item[4])

    @property
    def size(self) -> tuple[int, int]:
        """The number of commands, and of their bytes."""
        return sum(map(len, self.commands)), sum(map(len, self.parts))

    def answered(self, revisions: Sequence[Revision], outcomes: Sequence[list[Outcome]]) -> None:
        """Tell the owner of each write its outcome."""
        for owner, ticket, revision, came in zip(
            self.owners, self.tickets, revisions, outcomes, strict=True
        ):
            owner.answered(ticket, revision, came)

    def failed(self, error: WaypostError) -> None:
        """Tell the owner of each write that it failed."""
        for owner, ticket in zip(self.owners, self.tickets, strict=True):
            owner.failed(ticket, error)


class Replica:
    """The catalog and the writes that wait to be applied to it."""

    def __init__(self, catalog: Catalog) -> None:
        self.catalog = catalog
        self.waiting_commands = 0
        """Commands that were offered and not answered yet; admission limits them."""
        self.waiting_bytes = 0
        self._open = Proposal()
        self._sealed: dict[int, tuple[Proposal, LogBatch]] = {}
        self._last_token = 0

    @property
    def has_open_batch(self) -> bool:
        """Whether any write waits in the open batch."""
        return bool(self._open.parts)

    def offer(
        self,
        part: bytes,
        commands: list[Command],
        owner: Owner,
        ticket: int,
        origin: Origin | None = None,
    ) -> None:
        """Add a write to the open batch; ``part`` is the encoded form of ``commands``.

        A write with an origin takes effect once, however often and wherever it is offered.
        """
        batch = self._open
        batch.parts.append(part)
        batch.commands.append(commands)
        batch.owners.append(owner)
        batch.tickets.append(ticket)
        batch.origins.append(origin)
        self.waiting_commands += len(commands)
        self.waiting_bytes += len(part)

    def seal(self, stamp_ms: int, wall_ms: int = 0) -> tuple[int, bytes]:
        """Close the open batch, and return its token and the payload of its log entry.

        ``wall_ms`` is Unix time, which the entry has if it says for whom it is.

        Writes beyond the limit of one entry stay open, and so does everything after a transaction.
        """
        batch = self._open
        assert batch.parts, "nothing to seal"
        self._open = batch.cut(BATCH_BYTES_MAX, _up_to_a_transaction(batch.commands))
        self._last_token += 1
        origins = batch.origins if any(batch.origins) else []
        if ActFor not in [type(part[0]) for part in batch.commands if part]:
            wall_ms = 0
        sealed = LogBatch(stamp_ms, batch.commands, origins, wall_ms)
        self._sealed[self._last_token] = batch, sealed
        return self._last_token, encode_batch(stamp_ms, batch.parts, origins, wall_ms)

    def committed(self, index: int, payload: bytes | memoryview, token: int) -> Applied:
        """Apply the entry at ``index``, and answer its owners if this node proposed it.

        ``token`` is 0 for an entry of another node, or from before a restart.
        """
        if token == 0:
            return self.catalog.apply(index, decode_batch(payload))
        proposal, batch = self._sealed.pop(token)
        applied = self.catalog.apply(index, batch)
        self._uncount(proposal)
        revisions = [index] * len(proposal.parts)
        for number, revision in applied.repeated.items():
            revisions[number] = revision
        proposal.answered(revisions, applied.outcomes)
        return applied

    def take_back(self, token: int) -> Proposal:
        """Return the writes of a batch that is certainly not in the log, without failing them."""
        proposal, _ = self._sealed.pop(token)
        self._uncount(proposal)
        return proposal

    def take_open(self) -> Proposal:
        """Return the writes of the open batch."""
        proposal, self._open = self._open, Proposal()
        self._uncount(proposal)
        return proposal

    def refused(self, token: int, error: WaypostError) -> None:
        """Tell the owners of the batch ``token`` that it failed."""
        proposal, _ = self._sealed.pop(token)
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


def _up_to_a_transaction(parts: list[list[Command]]) -> int | None:
    """How many parts there are up to the first transaction; None if there is none.

    A transaction returns the revisions of the keys that it set, and a client compares with them
    later.  A revision belongs to a whole entry.  If a later write in that entry set the same key,
    the comparison would wrongly succeed.
    """
    kinds = [type(part[-1]) if part else None for part in parts]
    return kinds.index(Transact) + 1 if Transact in kinds else None
