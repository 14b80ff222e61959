"""Store the declared services and namespaces."""

from waypost._protocol.declarations import DeclaredNamespace, DeclaredService, EntryKey, EntrySource
from waypost._protocol.rollout_plan import RolloutPlan
from waypost.model import ServiceName, namespace_of


class DeclarationTable:
    """The declarations by name. They are independent of instances and identities."""

    __slots__ = ("namespaces", "services", "sources")

    def __init__(self) -> None:
        self.services: dict[ServiceName, DeclaredService] = {}
        self.namespaces: dict[str, DeclaredNamespace] = {}
        self.sources: dict[EntryKey, EntrySource] = {}
        """The source of each declaration, and of the identities and trust rules that have one.

        Code that deletes an identity or a trust rule must also delete its source.
        """

    def is_automatic(self, name: ServiceName) -> bool:
        """Return True if the registry rolls out the new versions of a service by itself."""
        return (service := self.services.get(name)) is not None and service.automatic

    def plan_of(self, name: ServiceName) -> RolloutPlan:
        """Return the declared plan of a service, or else the default plan."""
        return ((service := self.services.get(name)) and service.rollout) or RolloutPlan()

    def origin_of(self, name: ServiceName) -> str:
        """Return the origin of the webhooks in a service's declared plan."""
        return service.origin if (service := self.services.get(name)) else ""

    def allows_lanes(self, name: ServiceName) -> bool:
        """Return True if a service, or otherwise its namespace, enables lanes."""
        service = self.services.get(name)
        if service is not None and service.lanes is not None:
            return service.lanes
        namespace = self.namespaces.get(namespace_of(name))
        return namespace is not None and namespace.lanes
