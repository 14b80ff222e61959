"""Tracks the faults that keep a node's engine from accepting writes."""

from collections.abc import Iterator

from waypost._protocol.problems import NodeProblem
from waypost._server.registry.writes.errors import refusal
from waypost.errors import WaypostError


class EngineHealth:
    """The faults of an engine. The engine and its runner set the attributes.

    There are three faults, of increasing severity:

    - A full disk makes the node read-only until there is space again.
    - A lost log file makes the node read-only for as long as it runs.
    - A fatal error stops the node.
    """

    __slots__ = ("failure", "file_loss", "is_writable")

    def __init__(self) -> None:
        self.is_writable = True
        """False while the disk is full or read-only, and after a log file was lost."""
        self.file_loss = ""
        """The message that reports a lost log file, or "" if no file was lost."""
        self.failure: BaseException | None = None
        """The fatal error that stopped this node, or None."""

    def problems(self) -> Iterator[NodeProblem]:
        """Yield the current faults as problems of the node."""
        if self.failure is not None:
            message = "This node has failed and is read-only. Check its log and restart it."
            yield NodeProblem("ComponentDown", "critical", message, "log")

        if self.file_loss:
            yield NodeProblem("ComponentDown", "critical", self.file_loss, "data directory")
        elif not self.is_writable:
            message = "The disk is full or failing, so this node is read-only. Free up some space."
            yield NodeProblem("DiskFull", "critical", message)

    def refusal(self, *, is_in_doubt: bool = False, is_led_elsewhere: bool = False) -> WaypostError:
        """Return the error for a request that the engine could not complete.

        Args:
            is_in_doubt: Whether the write may still be committed.
            is_led_elsewhere: Whether another node is probably the leader.
        """
        # A leader with a full disk tries to transfer leadership. The write may succeed on the new
        # leader, so the error then asks for a retry and does not blame the disk.
        may_retry = self.is_writable or is_led_elsewhere
        return refusal(self.failure, is_writable=may_retry, is_in_doubt=is_in_doubt)
