"""Store the declared services and namespaces."""

from waypost._protocol.declarations import DeclaredNamespace, DeclaredService, EntryKey, Source
from waypost.model import ServiceName, namespace_of


class DeclarationTable:
    """The declarations by name. They are independent of instances and identities."""

    __slots__ = ("namespaces", "services", "sources")

    def __init__(self) -> None:
        self.services: dict[ServiceName, DeclaredService] = {}
        self.namespaces: dict[str, DeclaredNamespace] = {}
        self.sources: dict[EntryKey, Source] = {}
        """The source of each declaration, and of the identities and trust rules that have one."""

    def allows_lanes(self, name: ServiceName) -> bool:
        """Return True if a service, or otherwise its namespace, enables lanes."""
        service = self.services.get(name)
        if service is not None and service.lanes is not None:
            return service.lanes
        namespace = self.namespaces.get(namespace_of(name))
        return namespace is not None and namespace.lanes
