"""Caches, indexes and blocking-query topics that the Consul handlers share."""

import asyncio
import copy
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from waypost._protocol.health_checks import NodeName
from waypost._server.api.consul.blocking_queries import (
    CONSTANT,
    DigestTable,
    ServiceTopics,
    Table,
    Topic,
    Waits,
    nodes_digest,
    service_index,
    tags_digest,
)
from waypost._server.api.consul.catalog_view import CatalogView, only_passing, services_on
from waypost._server.api.consul.spill_over import SpillTopic, TimedIndexes
from waypost._server.api.http_server.cache import Cache
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost.model import AT_SITE, Record, Revision, ServiceName, is_pickable

_SPARE: Final = 64
"""The capacity of the list cache, and the minimum capacity of the service cache.

The service cache grows with the number of services. The minimum keeps that cache useful in a small
catalog and costs little memory.
"""


class ConsulState:
    """The state of the Consul API for one datacenter."""

    def __init__(self, reads: ReadView, address: str, datacenter: str) -> None:
        self.reads = reads
        self.datacenter = datacenter
        self.address = address
        """The address of this node's native listener."""
        self.waits = Waits(reads)
        self._services = ServiceTopics(reads)
        self._entries = Cache[bytes](lambda: 2 * len(reads.catalog.services) + _SPARE)
        self._lists = Cache[tuple[Revision, list[bytes]]](lambda: _SPARE)
        self.tags = DigestTable(reads, tags_digest, lambda: 0)
        """The topic for the list of services and their tags."""
        self.nodes = DigestTable(reads, nodes_digest, lambda: reads.catalog.nodes.revision)
        """The topic for the list of nodes."""
        self.checks = Table(
            reads,
            lambda: max(reads.catalog.nodes.revision, reads.catalog.checks.revision),
        )
        """The topic for any change to services, nodes or checks."""
        self._hosts = InstanceIndex(reads, _host_without_node)
        self.by_failing = InstanceIndex(reads, _failing_of)
        """An index of the instances that may have a failing check.

        Look them up with ``find(True)``.
        """
        self._making: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        others = reads.site_names[1:]
        self._is_elsewhere = datacenter in others
        self.sites: dict[str, ConsulState] = {
            name: ConsulState(reads.at_site(name), address, name)
            for name in (() if self._is_elsewhere else others)
        }
        """The state of every other datacenter, by name."""
        self.timed_indexes: TimedIndexes = {}

    def filtered_for(self, reads: ReadView) -> "ConsulState":
        """Return a copy that only exposes the data visible through ``reads``.

        The copy shares the topics and the service cache with the original. The list cache is not
        shared, because the contents of a list depend on the principal's permissions.
        """
        seen = copy.copy(self)
        seen.reads = reads
        seen.sites = {
            name: site.filtered_for(reads.at_site(name)) for name, site in self.sites.items()
        }
        seen._lists = Cache[tuple[Revision, list[bytes]]](lambda: _SPARE)
        return seen

    def servers(self) -> list[tuple[str, str]]:
        """Return the name and native address of each registry server, sorted by name."""
        if self._is_elsewhere:
            return []
        return self.reads.servers() or [(self.reads.name, self.address)]

    def view(self) -> CatalogView:
        """Return a view that renders the current catalog in Consul's JSON format."""
        return CatalogView(self.reads.catalog, self.servers(), self.datacenter)

    async def on_node(self, name: NodeName, service_id: str = "") -> list[Record]:
        """Return the instances on a node, optionally only those with the given service id.

        An instance without a node name belongs to the node that is named after its host.
        """
        if service_id and (found := services_on(self.reads.catalog, name, service_id)):
            return found
        nameless = await self._hosts.find(name)
        catalog = self.reads.catalog
        nameless = [each for each in nameless if catalog.shows(each.instance.service)]
        if service_id:
            return [each for each in nameless if each.instance.id == service_id]
        keys = catalog.nodes.on(name)
        return [(catalog.service(service) or {})[each] for service, each in keys] + nameless

    def has_node(self, name: NodeName) -> bool:
        """Return True if the node is explicitly registered or is a registry server."""
        return name in self.reads.catalog.nodes.entries or name in dict(self.servers())

    async def cached(
        self, name: str, table: Table, make: Callable[[], Awaitable[list[bytes]]]
    ) -> list[bytes]:
        """Return the result of ``make``, cached under ``name`` until the table changes."""
        needed = table.index()
        # Concurrent requests wait here and then reuse the first request's result.
        async with self._making[name]:
            servers = self.servers()
            cached = self._lists.get(name, servers)
            if cached is None or cached[0] < needed:
                cached = self._lists.put(name, servers, (table.index(), await make()))
            return cached[1]

    def entries(self, service: ServiceName, *, is_passing: bool) -> bytes:
        """Return the encoded ``health/service`` response, cached until the service changes.

        If ``is_passing`` is true, include only the instances whose checks are all passing.
        """
        # Any client may list the registry servers, so skip the access check.
        if service == OWN_SERVICE:
            return self._encode_entries(service, is_passing=is_passing)
        catalog = self.reads.catalog
        key = service, is_passing, catalog.shows_checks(service), catalog.shows_checks("")
        state = service_index(catalog, service), catalog.nodes.revision
        body = self._entries.get(key, state)
        if body is None:
            body = self._encode_entries(service, is_passing=is_passing)
            # Don't cache unknown names, because clients can request any number of them.
            if catalog.service(service) is not None:
                self._entries.put(key, state, body)
        return body

    def _encode_entries(self, service: ServiceName, *, is_passing: bool) -> bytes:
        entries = self.view().health_entries(service)
        return msgspec.json.encode(only_passing(entries) if is_passing else entries)

    def topic(self, service: str) -> Topic:
        """Return the blocking-query topic for a service.

        The built-in ``consul`` service has a topic that never changes. Raise ``Denied`` if the
        principal may not read the service, so that the request fails before it blocks.
        """
        if service == OWN_SERVICE:
            return CONSTANT
        self.reads.catalog.service(service)
        return self._services.topic(service)

    def topic_at_site(self, service: ServiceName, since: Revision) -> Topic:
        """Return the blocking-query topic for a service in this datacenter.

        If the datacenter is a remote site, the topic uses time-based indexes. Revisions are
        unsuitable there, because local nodes may assign different revisions to the replicated data
        after the remote site has been restored or has lost its data.
        """
        topic = self.topic(service)
        if not self._is_elsewhere or service == OWN_SERVICE:
            return topic
        name = service + AT_SITE + self.datacenter
        return SpillTopic(self.reads, self.timed_indexes, name, topic, since)

    def topic_across_sites(self, name: ServiceName, since: Revision) -> Topic:
        """Return the topic of a name that may resolve to instances at other sites."""
        # Check access now, so that a denied request fails before it blocks.
        self.reads.locate(name)
        return SpillTopic(self.reads, self.timed_indexes, name, self._services.topic(name), since)


def _host_without_node(record: Record) -> list[str]:
    """Return the instance's host as an index key, or no keys if the instance names a node.

    For an instance without a node, Consul clients see the host as the node name.
    """
    return [] if record.instance.node else [record.instance.host]


def _failing_of(record: Record) -> list[bool]:
    return [] if record.health == "passing" and is_pickable(record) else [True]
