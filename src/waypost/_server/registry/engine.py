"""The interface between a node and its log, which turns proposed entries into an ordered stream.

A node depends only on ``Engine``. Differences between engines are exposed through ``EngineStatus``,
so no code checks an engine's class.

Invariants: The sink receives each entry exactly once, in index order. Each append gets exactly one
``committed`` or ``write_failed`` call. A committed entry is durable unless the status reports an
in-memory engine.
"""

from collections.abc import Iterator
from typing import Protocol

import msgspec

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.epochs.step import MemberStatus
from waypost._server.catalog.state import Catalog
from waypost._server.registry.consensus_trace import ConsensusTrace
from waypost.errors import WaypostError


class EngineStatus(msgspec.Struct, frozen=True, gc=False):
    """The type and current state of an engine."""

    engine: str
    role: str
    leader: str
    epoch: int
    durable: bool
    members: tuple[str, ...]
    # The members' native addresses, or empty if there are no peers.
    addresses: tuple[str, ...] = ()

    # Whether a majority of the members has stored all entries of the previous epochs.
    released: bool = True

    is_disk_full: bool = False
    # The nodes that an external log knows to be running, even if this node cannot reach them.
    running: frozenset[str] = frozenset()


class Sink(Protocol):
    """The callbacks that a log engine uses to notify the node."""

    def committed(self, index: int, payload: bytes | memoryview, request_id: int) -> None:
        """Apply the entry at ``index``.

        ``request_id`` is the value passed to ``append``, or 0 if this engine did not propose the
        entry.
        """
        ...

    def write_failed(self, write_id: int, error: WaypostError, *, is_certain: bool) -> None:
        """Handle the failure of the append with this request id.

        If ``is_certain`` is true, the entry will never be committed. Otherwise its outcome is
        unknown.
        """
        ...

    def read_failed(self, read_id: int, error: WaypostError) -> None:
        """Handle the failure of the barrier with this request id."""
        ...

    def caught_up(self, request_id: int) -> None:
        """Complete a read barrier.

        The engine calls this method after it has delivered all entries that were committed before
        the barrier was requested.
        """
        ...

    def settled(self) -> None:
        """Signal that the engine has finished its pending work and can accept the next batch."""
        ...

    def changed(self) -> None:
        """Handle a change of the leader, the role or the epoch."""
        ...

    def ended(self, error: WaypostError) -> None:
        """Handle a permanent failure of the log. The outcome of in-flight entries is unknown."""
        ...

    def dump(self) -> tuple[int, Iterator[bytes]]:
        """Return the current revision and an iterator over the chunks of the encoded catalog."""
        ...

    def load(self, chunks: Iterator[bytes]) -> Catalog:
        """Decode a snapshot into a catalog. The engine calls this method on a worker thread."""
        ...

    def restored(self, catalog: Catalog) -> None:
        """Switch to a catalog that was loaded from a snapshot.

        The engine then continues to deliver entries, starting after the snapshot's revision.
        """
        ...


class OrderedLog(Protocol):
    """A log that appends entries and confirms linearizable reads."""

    @property
    def is_busy(self) -> bool:
        """Whether a disk write is in progress, in which case new commands should wait."""
        ...

    @property
    def is_committing(self) -> bool:
        """Whether entries are waiting for a disk, on this node or on other reachable members."""
        ...

    @property
    def can_append(self) -> bool:
        """Whether this node may append to the log. If not, writes are forwarded to the leader."""
        ...

    @property
    def leader_nid(self) -> int:
        """The node id of the leader, or 0 if no leader is known."""
        ...

    def append(self, payload: bytes, request_id: int) -> None:
        """Propose a new log entry."""
        ...

    def barrier(self, request_id: int) -> None:
        """Call ``Sink.caught_up`` once all entries committed so far have been applied."""
        ...


class Engine(OrderedLog, Protocol):
    """The replicated log of a node, including its status and shutdown."""

    @property
    def status(self) -> EngineStatus: ...

    @property
    def fresh_ns(self) -> int:
        """The last time at which this node was known to have applied all committed entries.

        The value is ``FOREVER`` if the node is always up to date, and 0 if the node has never
        caught up.
        """
        ...

    @property
    def has_external_quorum(self) -> bool:
        """True if the log is external and has a quorum, even if it responds slowly."""
        ...

    @property
    def is_expirer(self) -> bool:
        """True if the log is external, and this node was elected to expire sessions."""
        ...

    @property
    def member_status(self) -> MemberStatus: ...

    @property
    def trace(self) -> ConsensusTrace: ...

    @property
    def syncs(self) -> tuple[int, float]:
        """The number of disk syncs and their total duration in seconds."""
        ...

    def has_room(self, size: int) -> bool:
        """Return True if the log can take ``size`` more bytes without allocating disk space."""
        ...

    def problems(self) -> Iterator[NodeProblem]:
        """Yield the current problems of the log and its storage."""
        ...

    async def presence(self, at_ns: int) -> int:
        """Wait until an external log has evidence that this node was running at about ``at_ns``.

        Return a number that changes whenever the other nodes may have seen this node disappear.
        Without an external log, return 0 at once, because each barrier reaches the leader.

        Raises:
            Unavailable: There is no evidence yet.
        """
        ...

    async def require_private_log(self) -> None:
        """Raise ``Invalid`` if the log is external and unauthenticated clients can write to it."""
        ...

    async def stop(self) -> None:
        """Finish pending disk writes and close the log."""
        ...
