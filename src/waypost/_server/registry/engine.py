"""The interface between a node and its log: bytes go in, and come out as an ordered stream.

A node uses nothing but ``Engine``.  Where engines differ, ``EngineStatus`` says so, and no code
tests for their classes.

Invariants: entries reach the sink in the order of their indexes, each once.  Each token gets
exactly one ``committed`` or ``refused``.  A committed entry is durable, unless the status says that
the engine is in memory.
"""

from collections.abc import Iterator
from typing import Protocol

import msgspec

from waypost._consensus.epochs.step import MemberStatus
from waypost._server.catalog.state import Catalog
from waypost._server.registry.diagnostics.consensus_trace import ConsensusTrace
from waypost.errors import WaypostError


class EngineStatus(msgspec.Struct, frozen=True, gc=False):
    """The kind and the state of an engine."""

    engine: str
    role: str
    leader: str
    epoch: int
    durable: bool
    writable: bool
    members: tuple[str, ...]
    addresses: tuple[str, ...] = ()
    """The native addresses of the members; empty for a node without peers."""
    released: bool = True
    """Whether a majority of the members holds everything from before their epoch."""


class Sink(Protocol):
    """What an engine tells its node."""

    def committed(self, index: int, payload: bytes | memoryview, request_id: int) -> None:
        """Apply the entry at ``index``.

        ``token`` is 0 unless this engine's ``append`` proposed the entry.
        """
        ...

    def refused(self, request_id: int, error: WaypostError, *, is_certain: bool = False) -> None:
        """The append or the barrier under ``token`` failed.

        If ``is_certain``, the entry is not in the log and never will be.  Otherwise it may still be
        committed.
        """
        ...

    def caught_up(self, request_id: int) -> None:
        """Everything that was committed before ``barrier(token)`` has been handed over."""
        ...

    def settled(self) -> None:
        """The engine has done what was due, and can take the next batch."""
        ...

    def changed(self) -> None:
        """The leader, the role or the epoch changed."""
        ...

    def ended(self, error: WaypostError) -> None:
        """The log failed for good; entries that were on their way may or may not be committed."""
        ...

    def dump(self) -> tuple[int, Iterator[bytes]]:
        """The present state: its revision, and its bytes in small pieces."""
        ...

    def load(self, chunks: Iterator[bytes]) -> Catalog:
        """Decode the state of a snapshot; called on another thread."""
        ...

    def restored(self, catalog: Catalog) -> None:
        """Continue from this state; the entries after its snapshot follow."""
        ...


class OrderedLog(Protocol):
    """Appends entries and confirms reads."""

    @property
    def is_busy(self) -> bool:
        """Whether a write is on its way to the disk, so that new commands should wait."""
        ...

    @property
    def can_append(self) -> bool:
        """Whether this node may append; otherwise it forwards its writes to the leader."""
        ...

    @property
    def leader_nid(self) -> int:
        """The node id of the leader; 0 if there is none or it is not known."""
        ...

    def append(self, payload: bytes, request_id: int) -> None:
        """Propose one entry."""
        ...

    def barrier(self, request_id: int) -> None:
        """Call ``caught_up`` once everything that is committed by now has been applied."""
        ...


class Engine(OrderedLog, Protocol):
    """The log under a node."""

    @property
    def status(self) -> EngineStatus: ...

    @property
    def fresh_ns(self) -> int:
        """A time at which everything that was committed had been applied here.

        ``FOREVER`` if this node always has everything, and 0 if it never had.
        """
        ...

    @property
    def member_status(self) -> MemberStatus: ...

    @property
    def trace(self) -> ConsensusTrace: ...

    @property
    def syncs(self) -> tuple[int, float]:
        """How often the log was made durable, and how many seconds that took in total."""
        ...

    async def require_private_log(self) -> None:
        """Raise ``Invalid`` if the log is an external one to which strangers can write."""
        ...

    async def stop(self) -> None:
        """Finish the writes that are on their way to the disk, and close the log."""
        ...
