"""Notify a node's features and APIs of changes to health checks."""

from collections.abc import Callable, Sequence

from waypost._server.catalog.state import Applied, Catalog
from waypost._server.runtime.problems import Problems
from waypost.model import Revision, ServiceName

CheckListener = Callable[[Revision, Sequence[ServiceName]], None]


class CheckEvents:
    """Dispatches the check changes of each log entry to the listeners."""

    def __init__(self, problems: Problems) -> None:
        self._guard = problems.guard
        self.listeners: list[CheckListener] = []
        """Callbacks that run when an entry changes a check or a node (see ``ReadView.on_checks``).
        """

    def applied(self, index: Revision, applied: Applied) -> None:
        if applied.rechecked:
            services = list(applied.rechecked)
            for listener in list(self.listeners):
                self._guard(listener, index, services)

    def restored(self, catalog: Catalog) -> None:
        for listener in list(self.listeners):
            self._guard(listener, catalog.revision, [*catalog.service_names(), ""])
