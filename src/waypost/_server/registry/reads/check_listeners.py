"""Notify a node's check runner and APIs of changes to health checks."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from waypost._protocol.health_checks import CheckKey, CheckState
from waypost._server.catalog.state import Applied, Catalog
from waypost.model import Revision, ServiceName

CheckListener = Callable[[Revision, Sequence[ServiceName]], None]


class LocalChecks(Protocol):
    """The runner of the health checks that are assigned to this node."""

    def reported(self, keys: Mapping[CheckKey, bool]) -> None:
        """Handle the checks that a log entry updated.

        ``keys`` maps each check to True if the check was registered again, and to False otherwise.
        """
        ...

    def update_aliases(self, services: Iterable[ServiceName]) -> None:
        """Update the alias checks that refer to instances of the changed services."""
        ...

    async def renew_ttl(self, state: CheckState) -> bool:
        """Restart the TTL of a check whose status has not changed.

        Return False if the renewal could not be delivered to the node that tracks the TTL.
        """
        ...


class CheckEvents:
    """Dispatches the check changes of each log entry to the runner and the listeners."""

    def __init__(self) -> None:
        self.local_checks: LocalChecks | None = None
        self.listeners: list[CheckListener] = []
        """Callbacks that run when an entry changes a check or a node (see ``ReadView.on_checks``).
        """

    def applied(self, index: Revision, applied: Applied, catalog: Catalog) -> None:
        if applied.rechecked:
            services = list(applied.rechecked)
            for listener in list(self.listeners):
                listener(index, services)
        if self.local_checks is not None:
            self.local_checks.reported(catalog.checks.reported_at(index))
            self.local_checks.update_aliases(applied.changed)

    def restored(self, catalog: Catalog) -> None:
        for listener in list(self.listeners):
            listener(catalog.revision, [*catalog.service_names(), ""])
