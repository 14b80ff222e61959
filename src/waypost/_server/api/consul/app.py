"""The door: from a request of Consul's clients to its handler, and back.

It answers all that comes under ``/v1/``; errors are plain text, as Consul's are.
"""

import asyncio
import copy
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from starlette.requests import Request
from starlette.types import Scope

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
from waypost._server.api.consul.call import JSON, Call, Handler, encode_json, read_headers
from waypost._server.api.consul.catalog_view import CatalogView, only_passing, services_on
from waypost._server.api.consul.errors import ConsulError, MethodNotAllowed, error_answer
from waypost._server.api.consul.query import ConsulQuery
from waypost._server.api.consul.routes import ROUTES, redirected
from waypost._server.api.consul.spill_over import SpillTopic
from waypost._server.api.consul.unsupported import why_absent
from waypost._server.api.http_server.app import Answer, HttpDoor, WholeAnswer
from waypost._server.api.http_server.cache import Cache
from waypost._server.api.http_server.router import Route, Router
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.reads.instance_index import InstanceIndex
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost.model import AT_SITE, Record, Revision, ServiceName, is_pickable

DATACENTER: Final = "dc1"
PREFIX: Final = "/v1/"
_OF_SERVICES: Final = PREFIX + "health/service/"
_SPARE: Final = 64
"""How many lists are kept, and how many services in addition to two answers for each."""
_PLAIN: Final = {
    b"": False,
    b"passing": True,
    b"passing=": True,
    b"passing=1": True,
    b"passing=true": True,
}


class ConsulDoor(HttpDoor[Route[Handler]]):
    """The application of one node."""

    name = "consul"

    def __init__(self, registry: NodeRegistry, address: str, datacenter: str = DATACENTER) -> None:
        """``address``: of the node's native port."""
        super().__init__(Router(ROUTES, {"rest": ".*"}), registry)
        self.datacenter = datacenter
        self.address = address
        """Of this node's native port."""
        self.waits = Waits(registry)
        self._services = ServiceTopics(registry)
        self._entries = Cache[bytes](lambda: 2 * len(registry.catalog.services) + _SPARE)
        self._lists = Cache[tuple[Revision, list[bytes]]](lambda: _SPARE)
        self.tags = DigestTable(registry, tags_digest, lambda: 0)
        """Which services there are, and their tags."""
        self.nodes = DigestTable(registry, nodes_digest, registry.nodes_revision)
        """Which nodes there are."""
        self.checks = Table(
            registry,
            lambda: max(registry.nodes_revision(), registry.checks_revision()),
        )
        """All services, nodes and checks."""
        self._hosts = InstanceIndex(registry, _host_without_node)
        self.by_trouble = InstanceIndex(registry, _trouble_of)
        """Finds, under True, the instances of which a check may not pass."""
        self._making: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        others = registry.sites.others if registry.sites else {}
        self._is_elsewhere = datacenter in others
        self.sites: dict[str, ConsulDoor] = {
            name: ConsulDoor(registry.at_site(name), address, name)
            for name in (() if self._is_elsewhere else others)
        }
        """A door for each other datacenter."""
        self.timed_indexes: dict[ServiceName, tuple[object, Revision]] = {}
        """Of the services that have spilled over: the latest state that was told, and its index."""

    def seen_by(self, registry: NodeRegistry) -> "ConsulDoor":
        """Share what says that something changed, and what is kept of services; not of lists."""
        seen = copy.copy(self)
        seen.registry = registry
        seen.sites = {
            name: door.seen_by(registry.at_site(name)) for name, door in self.sites.items()
        }
        seen._lists = Cache[tuple[Revision, list[bytes]]](lambda: _SPARE)
        return seen

    def at_once(self, scope: Scope) -> WholeAnswer | None:
        """Answer what is asked most: a known service, without further conditions."""
        path: str = scope["path"]
        if (
            scope["method"] != "GET"
            or not path.startswith(_OF_SERVICES)
            or (is_passing := _PLAIN.get(scope["query_string"])) is None
        ):
            return None
        registry, name = self.registry, path[len(_OF_SERVICES) :]
        if registry.sites and (
            name in self.timed_indexes or not registry.sites.find(name).is_plain
        ):
            return None
        if registry.catalog.service(name) is None:
            return None
        body = self.entries(name, is_passing=is_passing)
        headers = read_headers(registry, service_index(registry.catalog, name))
        return WholeAnswer(200, [*headers, (b"content-type", JSON)], body)

    def close(self) -> None:
        """Answer every blocking query now."""
        for door in (self, *self.sites.values()):
            door.waits.close()

    def path_of(self, scope: Scope) -> str:
        """The path without ``/v1/``."""
        path: str = scope["path"]
        return path.removeprefix(PREFIX)

    async def perform(self, request: Request) -> Answer:
        """Send a client to the clean form of its path, or answer it."""
        return redirected(request.scope) or await super().perform(request)

    async def call(
        self, route: Route[Handler], request: Request, parameters: dict[str, str]
    ) -> Answer:
        """Call the handler of an operation."""
        scope = request.scope
        headers = {
            name.decode("latin-1"): value.decode("latin-1") for name, value in scope["headers"]
        }
        query = ConsulQuery(scope["query_string"], headers)
        query.check_enterprise()
        client = scope.get("client")
        caller = client[0] if client else ""
        rest = parameters.get("rest", "")
        door = self._door_for(route, query.datacenter.lower()) if self.sites else self
        return await route.handler(Call(door, rest, query, caller, request))

    def _door_for(self, route: Route[Handler], datacenter: str) -> "ConsulDoor":
        """Only services are read from another site.  Consul's agent ignores the datacenter."""
        is_ours = route.path.startswith(("agent/", "status/", "catalog/datacenters"))
        if is_ours or datacenter not in self.sites:
            return self
        if route.method != "GET" or not route.path.startswith(("catalog/", "health/")):
            raise ConsulError(
                500,
                f"No path to datacenter: this node has only a read-only copy of the services of "
                f"{datacenter}: send this request to a node there",
            )
        assert self.registry.sites is not None
        self.registry.sites.others[datacenter].require_fresh()
        return self.sites[datacenter]

    def other_method(self, method: str, allowed: Iterable[str]) -> Answer:
        """Answer OPTIONS with the methods of a path, and refuse any other method."""
        allow = ",".join(("OPTIONS", *allowed))
        if method == "OPTIONS":
            return WholeAnswer.of(headers=[(b"allow", allow.encode())])
        raise MethodNotAllowed(method, allow)

    def unknown_route(self, path: str) -> ConsulError:
        """Say why it is not served."""
        return why_absent(path)

    def error_answer(self, error: Exception) -> Answer:
        """Tell an error in Consul's words."""
        return error_answer(error)

    # What its handlers share

    def servers(self) -> list[tuple[str, str]]:
        """The nodes of this registry and their native addresses, by name."""
        if self._is_elsewhere:
            return []
        return self.registry.servers() or [(self.registry.name, self.address)]

    def view(self) -> CatalogView:
        """The catalog as it is now, in Consul's JSON."""
        return CatalogView(self.registry.catalog, self.servers(), self.datacenter)

    async def on_node(self, name: NodeName, service_id: str = "") -> list[Record]:
        """What is on a node: all of it, or what has that id there.

        It names the node, or it names none and has the node's name for a host.
        """
        if service_id and (found := services_on(self.registry.catalog, name, service_id)):
            return found
        nameless = await self._hosts.find(name)
        catalog = self.registry.catalog
        nameless = [each for each in nameless if catalog.shows(each.instance.service)]
        if service_id:
            return [each for each in nameless if each.instance.id == service_id]
        keys = catalog.nodes.on(name)
        return [(catalog.service(service) or {})[each] for service, each in keys] + nameless

    def has_node(self, name: NodeName) -> bool:
        """Whether there is such a node even if nothing is on it."""
        return name in self.registry.catalog.nodes.entries or name in dict(self.servers())

    async def kept(
        self, name: str, table: Table, make: Callable[[], Awaitable[list[bytes]]]
    ) -> list[bytes]:
        """What ``make`` makes of a table: made again only when the table changes."""
        needed = table.index()
        async with self._making[name]:  # those who waited here get what was made meanwhile
            servers = self.servers()
            kept = self._lists.get(name, servers)
            if kept is None or kept[0] < needed:
                kept = self._lists.put(name, servers, (table.index(), await make()))
            return kept[1]

    def entries(self, service: ServiceName, *, is_passing: bool) -> bytes:
        """A service as ``health/service`` shows it: encoded again only when it changes.

        All entries, or those of which every check passes.
        """
        catalog = self.registry.catalog
        key = service, is_passing, catalog.shows_checks(service), catalog.shows_checks("")
        state = service_index(catalog, service), catalog.nodes.revision
        body = self._entries.get(key, state)
        if body is None:
            entries = self.view().health_entries(service)
            body = encode_json(only_passing(entries) if is_passing else entries)
            if catalog.service(service) is not None:  # there is no limit to unknown names
                self._entries.put(key, state, body)
        return body

    def topic(self, service: str) -> Topic:
        """The topic of one service; that of the servers does not change.

        Raises ``Denied`` at once, and not after the wait.
        """
        if service == OWN_SERVICE:
            return CONSTANT
        self.registry.catalog.service(service)
        return self._services.topic(service)

    def topic_at_site(self, service: ServiceName, since: Revision) -> Topic:
        """The same where this door may be that of another site.

        Nodes number their copies differently once that site was restored or has lost its data.
        """
        topic = self.topic(service)
        if not self._is_elsewhere or service == OWN_SERVICE:
            return topic
        return SpillTopic(self, service + AT_SITE + self.datacenter, topic, since)

    def topic_across_sites(self, name: ServiceName, since: Revision) -> Topic:
        """The same for a name that may stand for instances of other sites."""
        self.registry.across_sites().catalog.service(name)
        return SpillTopic(self, name, self._services.topic(name), since)


def _host_without_node(record: Record) -> list[str]:
    """The host of an instance that names no node: for Consul's clients, that is its node."""
    return [] if record.instance.node else [record.instance.host]


def _trouble_of(record: Record) -> list[bool]:
    return [] if record.health == "passing" and is_pickable(record) else [True]
