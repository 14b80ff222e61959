"""Remember for a while who owned each instance that Nomad has removed.

Nomad may register such an instance again without its job's token (see ``api/consul/nomad.py``).
Every node learns the owners from the log, so the two requests need not reach the same node.
"""

from typing import Final

from waypost._server.catalog.state import Applied
from waypost._server.registry.node import Node
from waypost._server.tenants import CacheShares
from waypost.model import InstanceKey, Revision

OWNERS_MAX: Final = 10_000
"""The number of instances to remember, which take about 3 MB."""
RETAINED_S: Final = 600
"""How long to remember an instance. Nomad needs milliseconds, but an outage can intervene."""


class FormerOwners:
    """The owners of the instances that an identity with a ``nomad`` grant has recently removed."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._owners: dict[InstanceKey, tuple[str, int]] = {}
        """The owner of each instance and the time at which it is forgotten, oldest first."""
        self._shares = CacheShares[InstanceKey](OWNERS_MAX)
        node.observers.on_applied.append(self._applied)
        node.on_tick.append(self._expire)

    def owner_of(self, key: InstanceKey) -> str:
        """Return the present or former owner of an instance, or "" if neither is known."""
        return self._node.catalog.owners.owner_of(key) or self._owners.get(key, ("", 0))[0]

    def _applied(self, _: Revision, applied: Applied) -> None:
        for key, owner in applied.removed_by_nomad:
            if key in self._owners:
                self._forget(key)
            self._owners[key] = owner, self._node.clock() + RETAINED_S * 1_000_000_000
            self._shares.put(owner, key)
            if len(self._owners) > OWNERS_MAX:
                self._forget(self._shares.next_to_evict())

    def _expire(self) -> None:
        while self._owners:
            key, (_, until_ns) = next(iter(self._owners.items()))
            if until_ns > self._node.clock():
                return
            self._forget(key)

    def _forget(self, key: InstanceKey) -> None:
        owner, _ = self._owners.pop(key)
        self._shares.remove(owner, key)
