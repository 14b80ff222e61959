"""Track the cluster members that share the work of running the health checks."""

from collections.abc import Sequence
from typing import Final

from waypost._protocol.health_checks import Check, CheckKey, NodeName
from waypost._server.features.checks.assignment import required_node
from waypost._server.registry.node import Node

CONTACT_TIMEOUT_NS: Final = 2_000_000_000
"""How long a member may be unreachable before its health checks move to other members.

The timeout spans many heartbeats, so a brief network delay does not cause a reassignment.
"""


class Members:
    """This node's view of the cluster's members, as of the latest ``refresh``."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.all: tuple[NodeName, ...] = (node.name,)
        """All members, including the unreachable ones."""
        self.living: tuple[NodeName, ...] = (node.name,)
        """The members that are known to be running. They share the checks."""

    def refresh(self) -> bool:
        """Update both lists, and return True if ``living`` has changed."""
        self.all = self._node.engine.status.members
        living = self._find_living()
        has_changed = living != self.living
        self.living = living
        return has_changed

    def is_any_missing(self) -> bool:
        """Return True if some member is not known to be running."""
        return self.living != self.all

    def _find_living(self) -> tuple[NodeName, ...]:
        node = self._node
        status = node.engine.status
        now_ns = node.clock()

        # A member that can still write to an external log (``status.running``) keeps its checks
        # even without a link to this node. Otherwise both would run them, and each would expire
        # the TTLs that the other one renews.
        return tuple(
            name
            for name in status.members
            if name == node.name
            or name in status.running
            or now_ns - node.peers.last_contact_ns(name) < CONTACT_TIMEOUT_NS
        )

    def preferred_for(
        self, key: CheckKey, check: Check, candidates: Sequence[NodeName]
    ) -> NodeName:
        """Return the node on which a check belongs, or "" if any node may run it.

        A script check always belongs on the node in ``Check.runs_on``. A check of a loopback
        address belongs on the node on the target's machine, if that is one of ``candidates``.
        """
        machine = required_node(self._node.catalog, key, check)
        return machine if check.runs_on or machine in candidates else ""
