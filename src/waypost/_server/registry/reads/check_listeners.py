"""Tells a node's check runner and its doors when health checks change."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

from waypost._protocol.health_checks import CheckKey, CheckState
from waypost._server.catalog.state import Applied, Catalog
from waypost.model import Revision, ServiceName

CheckListener = Callable[[Revision, Sequence[ServiceName]], None]


class LocalChecks(Protocol):
    """What runs this node's share of the health checks."""

    def reported(self, keys: Mapping[CheckKey, bool]) -> None:
        """An entry of the log reported these checks, or (True) registered them again."""
        ...

    def update_aliases(self, services: Iterable[ServiceName]) -> None:
        """These services changed, and with them every alias check of their instances."""
        ...

    async def renew_ttl(self, state: CheckState) -> bool:
        """Renew a TTL check whose status is the same; False if its owner did not hear of it."""
        ...


class CheckEvents:
    """Passes on what each entry of the log changed."""

    def __init__(self) -> None:
        self.local_checks: LocalChecks | None = None
        self.listeners: list[CheckListener] = []
        """Called when an entry changes a check or a node; see ``CheckOperations.on_checks``."""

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
