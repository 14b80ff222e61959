"""Store the declared services and namespaces."""

from typing import Final

from waypost._protocol.native.declarations import (
    DeclaredNamespace,
    DeclaredService,
    EntryKey,
    EntrySource,
)
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost.model import ServiceName, namespace_of

_UNDECLARED: Final = DeclaredService()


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

    def of(self, name: ServiceName) -> DeclaredService:
        """Return the declaration of a service, or the defaults if it has none."""
        return self.services.get(name, _UNDECLARED)

    def plan_of(self, name: ServiceName) -> RolloutPlan:
        """Return the declared plan of a service, or else the default plan."""
        return self.of(name).rollout or RolloutPlan()

    def allows_lanes(self, name: ServiceName) -> bool:
        """Return True if a service, or otherwise its namespace, enables lanes."""
        if (lanes := self.of(name).lanes) is not None:
            return lanes
        namespace = self.namespaces.get(namespace_of(name))
        return namespace is not None and namespace.lanes
