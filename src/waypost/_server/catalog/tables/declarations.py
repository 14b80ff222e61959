"""Store the declared services."""

from typing import Final

from waypost._protocol.native.declarations import (
    DeclaredService,
    EntryKey,
    EntrySource,
)
from waypost._protocol.routing.rollout_plan import RolloutPlan
from waypost.model import ServiceName

_UNDECLARED: Final = DeclaredService()


class DeclarationTable:
    """The declarations by name. They are independent of instances and identities."""

    __slots__ = ("services", "sources")

    def __init__(self) -> None:
        self.services: dict[ServiceName, DeclaredService] = {}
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
