"""Detect that the log was rolled back, from the revisions that clients have seen."""

from collections.abc import Iterator
from typing import Final

from waypost._protocol.problems import NodeProblem
from waypost._server.registry.node import Node
from waypost.model import Revision

REPORTED_NS: Final = 15 * 60 * 1_000_000_000
"""How long a rollback is reported, which is long enough for an alert to reach an operator."""


class RollbackDetector:
    """Reports a client that has seen a revision which the cluster has not reached.

    Clients are not trusted, so the problem is only a warning.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.unconfirmed: tuple[Revision, int] | None = None
        """A client's revision that this node had not reached, and the time of the report."""
        self._reported_until_ns = 0

    def note_client_revision(self, revision: Revision) -> None:
        """Record a revision that a client has seen."""
        if revision > self._node.catalog.revision and self.unconfirmed is None:
            self.unconfirmed = revision, self._node.clock()

    def problems(self) -> Iterator[NodeProblem]:
        """Yield a warning if the log was rolled back recently.

        A client may be ahead only because this node lags. The report therefore stays unconfirmed
        until the node's data is newer than the report. If the node still lacks the revision then,
        the log was rolled back.

        The warning is limited to etcd, whose data can be restored without the registry's knowledge.
        """
        node = self._node
        now_ns = self._node.clock()
        if self.unconfirmed is not None:
            revision, at_ns = self.unconfirmed
            caught_up_ns = now_ns - (node.age_ms + 1) * 1_000_000  # The age is rounded down.
            if at_ns < caught_up_ns:
                self.unconfirmed = None
                if revision > node.revision:
                    self._reported_until_ns = now_ns + REPORTED_NS

        if now_ns < self._reported_until_ns and node.engine.status.engine == "etcd":
            message = (
                "A client has seen a later revision than etcd contains. If etcd's data was rolled "
                "back, stop all nodes and follow the restore procedure in "
                "docs/integrations/etcd.md."
            )
            yield NodeProblem("EtcdFailing", "warning", message, "rollback")
