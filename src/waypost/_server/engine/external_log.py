"""The interface between the engine and an external log.

An external log has no leader, so every node appends directly. ``etcd.epoch_connection`` implements
both protocols.
"""

from collections.abc import Iterator
from typing import Protocol

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.epochs.member import MemberStatus


class ExternalLog(Protocol):
    """This node's connection to the external log of one epoch."""

    @property
    def epoch(self) -> Epoch: ...

    @property
    def is_busy(self) -> bool:
        """True while an append is in flight."""
        ...

    @property
    def fresh_ns(self) -> int:
        """The latest clock time at which this node is known to have been up to date."""
        ...

    @property
    def has_quorum(self) -> bool:
        """True if the log's servers have a quorum and respond, even if they do so slowly."""
        ...

    @property
    def is_expirer(self) -> bool:
        """True if this node was elected to expire sessions, which a leader would otherwise do."""
        ...

    @property
    def syncs(self) -> tuple[int, float]:
        """The number of durable writes and their total duration in seconds."""
        ...

    @property
    def members(self) -> dict[int, Peer]:
        """The epoch's members that have a disk, and the running diskless nodes, by node id."""
        ...

    @property
    def running(self) -> frozenset[str]:
        """The names of the nodes that are connected to the log."""
        ...

    @property
    def missing(self) -> frozenset[str]:
        """The names of the nodes that recently lost their connection, and may still be running."""
        ...

    def problems(self) -> Iterator[NodeProblem]: ...

    async def presence(self, at_ns: int) -> int:
        """Implement ``Engine.presence``."""
        ...

    def pump(self) -> bool:
        """Submit this node's pending appends and reads. Return True if there were any."""
        ...


class ExternalLogs(Protocol):
    """Manages a node's connections to external logs. Only one log is in use at a time."""

    @property
    def present(self) -> ExternalLog | None:
        """The log of the current epoch, or None if that epoch's log is not external."""
        ...

    def moved(self, status: MemberStatus) -> None:
        """Disconnect from the current log if ``status`` shows that a later epoch exists."""
        ...

    async def require_private(self, settings: dict[str, str]) -> None:
        """Raise ``Invalid`` if the log described by ``settings`` allows unauthenticated writes."""
        ...

    async def stop(self) -> None:
        """Finish the appends in flight and disconnect."""
        ...
