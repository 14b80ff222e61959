"""Order the instances on a Consul node, and choose among those that have the same service id.

In Consul, a service id is unique on its node. In Waypost, clients with different tokens share a
node and can choose the same id. The instances that a client may change then take precedence for
that client, and the order in which their services arrived on the node breaks a tie.
"""

from functools import partial
from typing import Any, Final

from waypost._base.protocol.health_checks import NodeName
from waypost._compat.consul.names import qualified_id, service_id_of
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost.model import Record, ServiceName

# A rank that precedes the ranks of all services on a node, which start at 0.
FIRST_RANK: Final = -1


def rank_of(catalog: CatalogReader, record: Record) -> int:
    """Return the place of an instance's service in the order of arrival on its node.

    An unregistered node takes its address from the instance with the lowest rank. An instance
    without a node comes first, because its node is named after its address.
    """
    instance = record.instance
    return catalog.nodes.rank(instance.node, instance.service) if instance.node else FIRST_RANK


def may_change(catalog: CatalogReader, record: Record) -> bool:
    # The catalog shows a service's checks to exactly those clients that may change the service.
    return catalog.shows_checks(record.instance.service)


def precedence(catalog: CatalogReader, record: Record) -> tuple[bool, int]:
    """Return a sort key that puts the instances that the client may change first, then by rank."""
    return not may_change(catalog, record), rank_of(catalog, record)


def put_by_id(keyed: dict[str, Any], key: str, entry: object) -> None:
    """Add a rendered service or check under its id, or under a numbered key if the id is taken.

    Services with different tokens can use the same id on a node, and must not hide each other.
    """
    while key in keyed:
        key = f"{key}#{len(keyed)}"
    keyed[key] = entry


def services_on(
    catalog: CatalogReader, node: NodeName, service_id: str, other_than: ServiceName = ""
) -> list[Record]:
    """Return the instances with this Consul service id on a node, in order of precedence.

    There is usually just one, but clients with different tokens may have chosen the same id.
    The instances of the service ``other_than`` are omitted.
    """
    nodes = catalog.nodes
    records: list[Record] = []
    # The instance id is either the service id with the node's name, or the service id alone.
    for instance_id in (qualified_id(service_id, node), service_id):
        for service, _ in nodes.with_id(node, instance_id):
            if service != other_than:
                record = (catalog.service(service) or {})[instance_id]
                if service_id_of(record.instance) == service_id:
                    records.append(record)
    return sorted(records, key=partial(precedence, catalog)) if len(records) > 1 else records
