"""Render the instances of a service in Consul's JSON format, each with its node and its checks.

The parts of an entry are rendered by ``node_view``, ``service_view`` and ``check_view``.

The built-in service ``consul`` (``OWN_SERVICE``) has no records in the catalog. Its instances are
the registry servers.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from waypost._compat.consul.check_view import ChecksView
from waypost._compat.consul.names import node_of, service_id_of
from waypost._compat.consul.node_view import NodesView
from waypost._compat.consul.service_view import ServicesView, flatten, render_server_service
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.offers import offers_of
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.model import Record


class CatalogView:
    """Renders the entries of services. ``nodes``, ``services`` and ``checks`` render their parts.

    Results are cached and never invalidated, so create a new view for each request.
    """

    __slots__ = ("_catalog", "_servers", "checks", "namespace", "nodes", "services")

    def __init__(
        self,
        catalog: CatalogReader,
        servers: list[tuple[str, str]],
        datacenter: str,
        namespace: str,
    ) -> None:
        self.namespace = namespace
        self._catalog = catalog
        self._servers = servers
        self.nodes = NodesView(catalog, servers, datacenter)
        self.services = ServicesView(self.nodes, namespace)
        self.checks = ChecksView(catalog, namespace)

    async def records(self, service: str) -> Iterable[Record]:
        """Return the current instances of a service, sorted by node and service id."""
        if not self._catalog.shows(service) and service == OWN_SERVICE:
            return []

        # Sort the encoded rows, because freeing many decoded records at once blocks the event loop.
        sortable: list[tuple[str, str, Row]] = []
        rule = self._catalog.routing(service)
        rows = self._catalog.rows(service)
        has_suspect = False
        async for row in cooperatively(rows):
            record = unpack(row)
            if record.suspect:
                has_suspect = True
            sortable.append((node_of(record.instance), service_id_of(record.instance), row))

        if has_suspect:
            # The checks of a suspect instance depend on whether it still receives calls. Compute
            # that now, in time slices, so that rendering them does not block the event loop.
            self.checks.offers[service] = await in_slices(offers_of(rule, rows))
        return (unpack(row) for *_, row in await sorted_cooperatively(sortable))

    async def entries(self, service: str, render: Render) -> Iterable[dict[str, Any]]:
        """Render all instances of a service with the weights that they have registered."""
        if service != OWN_SERVICE:
            return (render(self, record, None) for record in await self.records(service))
        if render is CatalogView.health_entry:
            return self.server_entries()
        return [flatten(entry["Node"], entry["Service"]) for entry in self.server_entries()]

    def health_entry(self, record: Record, weight: float | None) -> dict[str, Any]:
        node = self.nodes.render_node_of(record.instance)
        service = self.services.render_for_catalog(record, weight, for_discovery=True)
        return {"Node": node, "Service": service, "Checks": self.checks.render_all(record)}

    def catalog_entry(self, record: Record, weight: float | None) -> dict[str, Any]:
        node = self.nodes.render_node_of(record.instance)
        return flatten(node, self.services.render_for_catalog(record, weight))

    def server_entries(self) -> list[dict[str, Any]]:
        return [
            {
                "Node": self.nodes.render(name),
                "Service": render_server_service(address),
                "Checks": self.checks.render_for_node(name),
            }
            for name, address in self._servers
        ]

    async def service_checks(self, service: str) -> Iterable[dict[str, Any] | None]:
        """Render the checks of a service's instances.

        The caller can let other tasks run only between two items. An instance without checks
        therefore produces None as a placeholder, which the caller must skip.
        """
        records = await self.records(service)

        def rendered() -> Iterable[dict[str, Any] | None]:
            for record in records:
                checks = self.checks.render_for_instance(record)
                yield from checks
                if not checks:
                    yield None

        return rendered()


# `CatalogView.health_entry` or `CatalogView.catalog_entry`. The last argument is a weight to show
# instead of the instance's registered weights, or None.
Render = Callable[[CatalogView, Record, float | None], dict[str, Any]]


def is_passing(entry: Mapping[str, Any]) -> bool:
    return all(check["Status"] == "passing" for check in entry["Checks"])
