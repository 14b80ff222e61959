"""Track the changes to Envoy's clusters that other responses must wait for or follow.

Envoy needs three rules, which ``XdsStream`` applies with the help of this state:

- A new cluster must be ready before a route refers to it.
- A cluster may only be removed after the routes have stopped referring to it.
- After a cluster has changed, its endpoints must be sent again, even if they are the same.

The *further clusters* of a service are those that Envoy needs besides the cluster with the plain
name, such as ``orders:h2`` besides ``orders``.
"""

from waypost.model import ServiceName


class ClusterOrder:
    __slots__ = ("_further", "delays_routes", "replaced", "retired")

    def __init__(self) -> None:
        self._further: dict[ServiceName, list[str]] = {}
        """The further clusters that a wildcard subscription includes, by service."""
        self.delays_routes = False
        """True if the client has not acknowledged a new cluster to which the routes refer."""
        self.retired: dict[str, None] = {}
        """The further clusters to remove once the client's routes no longer use them."""
        self.replaced: dict[str, None] = {}
        """The changed clusters whose endpoints have not been sent again."""

    def set_further_clusters(self, service: ServiceName, current: list[str]) -> None:
        """Record a service's further clusters, and retire those that it no longer has."""
        before = self._further.pop(service, ())
        if current:
            self._further[service] = current

        for name in before:
            if name not in current:
                self.retired[name] = None
        for name in current:
            if name not in before:
                self.delays_routes = True
