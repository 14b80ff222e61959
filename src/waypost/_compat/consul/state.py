"""Caches, indexes and blocking-query topics that the Consul handlers share."""

import copy
from collections.abc import Hashable, Iterable
from functools import partial
from typing import Final

from waypost._base.protocol.health_checks import NodeName
from waypost._compat.consul.blocking_queries import CONSTANT, Topic, Waits
from waypost._compat.consul.catalog_view import CatalogView
from waypost._compat.consul.nomad_history import NomadHistory
from waypost._compat.consul.precedence import may_change, precedence, services_on
from waypost._compat.consul.spill_over import SpillTopic, TimedIndexes
from waypost._compat.consul.topics import (
    DigestTable,
    ServiceTopics,
    Table,
    nodes_digest,
    service_index,
    tags_digest,
)
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, list_cooperatively, sorted_cooperatively
from waypost._server.runtime.locks import KeyLocks
from waypost.model import AT_SITE, Record, Revision, ServiceName, is_pickable

# The name with which `catalog.shows` tests whether every service is visible.
_ALL_SERVICES: Final = ""

# The name with which `catalog.shows_checks` tests the checks of nodes, not of a service.
_NODE_CHECKS: Final = ""


class ConsulState:
    """The state of the Consul API for one datacenter."""

    def __init__(
        self, reads: ReadView, address: str, datacenter: str, nomad_history: NomadHistory
    ) -> None:
        self.reads = reads
        # The view that `filtered_for` does not replace. Use it only to build cache keys.
        self.whole = reads
        self.nomad_history = nomad_history
        self.datacenter = datacenter
        self.address = address  # The native address that this node advertises.
        self.waits = Waits(reads)
        self._services = ServiceTopics(reads)
        self.responses = SharedResponses()
        # The part of a cache key that identifies this state's principal and its permissions.
        self.audience = object()

        # The last argument of each table returns the revision of the data that it depends on in
        # addition to the instances. The tags depend on no such data.
        self.tags = DigestTable(reads, tags_digest, lambda: 0)
        self.nodes = DigestTable(reads, nodes_digest, lambda: reads.catalog.nodes.revision)
        # The topic for any change to services, nodes, checks or splits.
        self.checks = Table(
            reads,
            lambda: max(
                reads.catalog.nodes.revision,
                reads.catalog.checks.revision,
                reads.catalog.rules_revision,
            ),
        )

        # An index of the instances that name no node, by host.
        self._hosts = InstanceIndex(reads, _host_without_node)

        # An index of the instances that may have a failing check. Look them up with `find(True)`.
        self.by_failing = InstanceIndex(reads, _failing_of)

        remote_sites = reads.site_names[1:]  # The first name is that of the local site.
        self.is_remote = datacenter in remote_sites
        sites = () if self.is_remote else remote_sites
        # The state of each remote datacenter, by name. Only the local state has entries.
        self.sites: dict[str, ConsulState] = {
            name: ConsulState(reads.at_site(name), address, name, nomad_history) for name in sites
        }
        # The time-based indexes of the topics that involve remote sites.
        self.timed_indexes = TimedIndexes()
        # The locks that order the registrations of one service id. See `Call.in_turn`.
        self.registering = KeyLocks()

    def filtered_for(self, reads: ReadView) -> ConsulState:
        """Return a copy that only exposes the data visible through ``reads``.

        The copy shares the topics and the response cache with the original, but has its own
        ``audience``.
        """
        filtered = copy.copy(self)
        filtered.reads = reads
        filtered.sites = {
            name: site.filtered_for(reads.at_site(name)) for name, site in self.sites.items()
        }
        filtered.audience = object()
        return filtered

    def servers(self) -> list[tuple[str, str]]:
        """Return the name and native address of each registry server, sorted by name."""
        if self.is_remote:
            return []
        return self.reads.servers() or [(self.reads.name, self.address)]

    def view(self, namespace: str) -> CatalogView:
        return CatalogView(self.reads.catalog, self.servers(), self.datacenter, namespace)

    async def on_node(self, name: NodeName, service_id: str = "") -> list[Record]:
        """Return the instances on a node, optionally only those with the given service id.

        An instance without a node name belongs to the node that is named after its host. Clients
        with different tokens can use the same id on a node, so the instances that this client may
        change come first in the result (see ``precedence``).
        """
        named = services_on(self.reads.catalog, name, service_id) if service_id else []
        if named and may_change(self.reads.catalog, named[0]):
            return named  # The client has found its own instance, so skip the search by host.

        at_host = await self._hosts.find(name)
        catalog = self.reads.catalog
        without_node = await _only_visible(catalog, at_host)

        if service_id:
            without_node = [record for record in without_node if record.instance.id == service_id]
        else:
            named = await self.named_on(name)
        ordered = await sorted_cooperatively(named + without_node, partial(precedence, catalog))
        return await list_cooperatively(ordered)

    async def named_on(self, name: NodeName) -> list[Record]:
        """Return the instances that name a node, sorted by service and id."""
        catalog = self.reads.catalog
        keys = await sorted_cooperatively(list(catalog.nodes.each_on(name)))
        records = (catalog.find(service, instance_id) for service, instance_id in keys)
        return [record async for record in cooperatively(records) if record is not None]

    def has_node(self, name: NodeName) -> bool:
        """Return True if the node is explicitly registered or is a registry server."""
        return name in self.reads.catalog.nodes.entries or name in dict(self.servers())

    def service_key(self, service: ServiceName, namespace: str) -> Hashable:
        """Return the part of a cache key that identifies a service as the principal sees it.

        Principals with the same access to a service share its responses. The caller must check that
        the principal may read the service.
        """
        catalog = self.reads.catalog
        return (
            service,
            namespace,
            catalog.shows_checks(service),
            catalog.shows_checks(_NODE_CHECKS),
            catalog.shows_check_results(service),
            catalog.shows_check_results(_NODE_CHECKS),
            catalog.shows(_ALL_SERVICES),
        )

    def body_key(self, service: ServiceName, namespace: str) -> Hashable:
        """Return ``service_key`` with the principal's access to the nodes, for a whole response."""
        key = self.service_key(service, namespace)
        if self.reads.catalog.shows_registered_nodes():
            return key

        # An instance without a node name shows the node of its host, which its service does not
        # make visible. The response then depends on all other grants of the principal. Without
        # nodes, the revision changes the key as soon as one appears.
        nodes = self.whole.catalog.nodes
        return key, self.audience if nodes.entries else nodes.revision

    def service_version(self, service: ServiceName) -> Version:
        """Return the version that a cached response about a service must have.

        A response can be reused if its ``revision`` is at least as high and its ``state`` is equal.
        """
        catalog = self.reads.catalog
        if service == OWN_SERVICE:  # This is the built-in service that lists the servers.
            return Version(revision=catalog.revision, state=self.servers())

        revision = max(service_index(catalog, service), catalog.nodes.revision)
        if self.is_remote:
            # Require an exact match, because the revisions of a remote site decrease if that site
            # is restored from a backup.
            return Version(revision=revision, state=revision)
        return Version(revision)

    def topic(self, service: str) -> Topic:
        """Return the blocking-query topic for a service.

        The built-in ``consul`` service has a topic that never changes. Raise ``Denied`` if the
        principal may not read the service, so that the request fails before it blocks.
        """
        if service == OWN_SERVICE:
            return CONSTANT
        self.reads.catalog.service(service)  # This lookup only checks the permission.
        return self._services.topic(service)

    def topic_at_site(
        self, service: ServiceName, since: Revision, grants_revision: Revision
    ) -> Topic:
        """Return the blocking-query topic for a service in this datacenter.

        If the datacenter is a remote site, the topic uses time-based indexes. Revisions are
        unsuitable there, because local nodes may assign different revisions to the replicated data
        after the remote site has been restored or has lost its data.
        """
        topic = self.topic(service)
        if not self.is_remote or service == OWN_SERVICE:
            return topic
        name = service + AT_SITE + self.datacenter
        return SpillTopic(self.reads, self.timed_indexes, name, topic, since, grants_revision)

    def topic_across_sites(
        self, name: ServiceName, since: Revision, grants_revision: Revision
    ) -> Topic:
        """Return the topic of a name that may spill over to the instances at other sites.

        ``since`` is the index that the client has sent.
        """
        # Check access now, so that a denied request fails before it blocks.
        self.reads.locate(name)
        return SpillTopic(
            self.reads, self.timed_indexes, name, self._services.topic(name), since, grants_revision
        )


async def _only_visible(catalog: CatalogReader, records: Iterable[Record]) -> list[Record]:
    """Return the records of the services that the client may see."""
    return [
        record async for record in cooperatively(records) if catalog.shows(record.instance.service)
    ]


def _host_without_node(record: Record) -> list[str]:
    """Return the instance's host as an index key, or no keys if the instance names a node.

    For an instance without a node, Consul clients see the host as the node name.
    """
    return [] if record.instance.node else [record.instance.host]


def _failing_of(record: Record) -> list[bool]:
    """Return the index key True if an instance may have a failing check, and otherwise no key."""
    return [] if record.health == "passing" and is_pickable(record) else [True]
