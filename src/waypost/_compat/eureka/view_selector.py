"""Choose the ``CatalogView`` that answers a Eureka client's read request.

A view depends on the client's permissions, on its namespace, and on the other sites that it asks
for, which Eureka calls *regions*. Each view caches its responses, so clients should share views.
"""

from typing import Final

from waypost._compat.eureka.catalog_view import WITHOUT_NAMESPACE, CatalogView, NodeCaches
from waypost._server.catalog.access.grants import sees_one_namespace
from waypost._server.registry.auth.principals import PRINCIPAL
from waypost._server.registry.views.interface import ReadView

NO_REGIONS: Final = frozenset[str]()
_VIEWS_MAX: Final = 1_024
"""The number of views that a selector keeps. Each namespace that ever existed would leave one."""
_ALL_SERVICES: Final = ""
"""The name with which ``catalog.shows`` tests whether every service is visible."""


class ViewSelector:
    """The catalog views for the clients that have the same permissions.

    A node has one selector that sees everything. The selector for an identity is created with that
    one as ``unfiltered``, and shares its caches, so they do not grow with the number of identities.
    """

    def __init__(self, reads: ReadView, unfiltered: "ViewSelector | None" = None) -> None:
        self._unfiltered = unfiltered
        self._caches: NodeCaches = NodeCaches(reads) if unfiltered is None else unfiltered._caches
        self._reads = reads.across_sites(NO_REGIONS)
        default_view = CatalogView(self._reads, self._caches, NO_REGIONS, namespace="")
        self._views = {(NO_REGIONS, ""): default_view}
        """The views that have been used, by regions and namespace."""

    def view(self, regions: frozenset[str], namespace: str) -> CatalogView:
        view = self._views.get((regions, namespace))
        if view is None:
            if len(self._views) >= _VIEWS_MAX:
                self._views.clear()
            view = CatalogView(self._reads.across_sites(regions), self._caches, regions, namespace)
            self._views[regions, namespace] = view
        return view

    def most_shared_view(self, regions: frozenset[str], namespace: str) -> CatalogView:
        """Return the view from which to list all applications, preferring an unfiltered one.

        An unfiltered view is safe if the client may see every service that the view lists. Its
        responses are then shared with the clients of other identities.
        """
        if self._unfiltered is None:
            return self.view(regions, namespace)

        if self._reads.catalog.shows(_ALL_SERVICES):
            return self._unfiltered.view(regions, namespace)

        if _sees_exactly(namespace):
            # The view lists only this namespace. An empty name would make it list all services.
            return self._unfiltered.view(regions, namespace or WITHOUT_NAMESPACE)
        return self.view(regions, namespace)


def _sees_exactly(namespace: str) -> bool:
    """Return True if the current client may see all services of a namespace, and no others."""
    principal = PRINCIPAL.get()
    if principal is None:
        return False
    grants = principal.identity.grants
    return grants.namespace == namespace and sees_one_namespace(grants)
