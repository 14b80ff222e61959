"""Find the subscribed xDS resource names that belong to a service.

Several names can refer to the same service, such as ``orders`` and ``orders:h2``. When the service
changes, all of them must be looked up again.
"""

from waypost.model import ServiceName


class ServiceIndex:
    """Groups the resource names of one subscription by service.

    Invalid names are grouped under the service "". With ``records_changes``, the index also records
    when a service gets a name or loses its last one.
    """

    __slots__ = ("_changes", "_records_changes", "_service_by_name", "names_by_service")

    def __init__(self, *, records_changes: bool) -> None:
        self.names_by_service: dict[ServiceName, dict[str, None]] = {}
        """The names of each service. The inner dictionary serves as an ordered set."""
        self._service_by_name: dict[str, ServiceName] = {}
        self._records_changes = records_changes
        self._changes: dict[ServiceName, bool] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._service_by_name

    def add(self, name: str, service: ServiceName) -> None:
        self._service_by_name[name] = service
        self.names_by_service.setdefault(service, {})[name] = None
        self._record_change(service, is_subscribed=True)

    def discard(self, name: str) -> bool:
        """Remove a name, and return True if it was in the index."""
        service = self._service_by_name.pop(name, None)
        if service is None:
            return False

        remaining = self.names_by_service[service]
        del remaining[name]
        if not remaining:
            del self.names_by_service[service]
            self._record_change(service, is_subscribed=False)
        return True

    def take_changes(self) -> dict[ServiceName, bool]:
        """Return the services that were added (True) or removed (False) since the last call."""
        changes = self._changes
        self._changes = {}
        return changes

    def _record_change(self, service: ServiceName, *, is_subscribed: bool) -> None:
        if self._records_changes and service:
            self._changes[service] = is_subscribed
