"""Render nodes, services and checks in Consul's JSON format.

Every instance belongs to a Consul node: the node that it names, or else a node named after its
host. Each registry server is also a node, and runs the service ``consul``.

Every node has a ``serfHealth`` check, because Consul clients expect one. Only an agent or an
external monitor can make it fail. A broken client connection is reported by a check on the instance
instead, and losing a registry server must not take the services on the same machine out of
rotation.

An instance is shown with its node's checks and its own checks. If its provider reports it as
unhealthy or the registry suspects it, a synthetic check gives the reason. Draining is shown as
Consul's maintenance mode.

This module uses the following terms:

- A *synthetic* check is not stored in the catalog. It exists only in responses.
- A *silent* check is a stored check that is critical only because no renewal, connection or
  response has arrived.
- A *fallback* is a suspect instance that clients still get when they resolve its service. Consul
  clients drop an instance with a failing check, so a fallback and its silent checks are shown as
  passing. The parameter ``is_called`` is true when the checks of a fallback are rendered.
- A service's *rank* on a node is its position in the order in which the services arrived there.
"""

import ipaddress
import uuid
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from itertools import chain
from typing import Any, Final

from waypost._compat.consul.check_forms import definition_of, external_of, interval_of, timeout_of
from waypost._compat.consul.filters import has_pairs
from waypost._compat.consul.names import (
    extras_of,
    node_of,
    qualified_id,
    service_id_of,
    shown_name,
    without_extras,
)
from waypost._compat.facts import added_tags, equivalent_weight_meta, to_consul, whole_weight
from waypost._net.host_port import split_host_port
from waypost._net.name_caches import name_cache
from waypost._protocol.health_checks import ALIVE, CheckState, NodeEntry, NodeName
from waypost._protocol.json_views import reason_of
from waypost._protocol.overrides import WHY_OPERATOR, is_maintenance
from waypost._protocol.routing.offers import Offers
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.transactions import IMPLIED_REVISION
from waypost._server.registry.reads.catalog_reader import CatalogReader
from waypost._server.registry.reads.offers import offers_of
from waypost._server.registry.reads.own_service import OWN_META, OWN_SERVICE
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.model import (
    Instance,
    Record,
    Revision,
    ServiceName,
)

_KNOWN_MAX: Final = 4_096
"""The maximum number of entries in the node cache and in the address cache.

The limit bounds memory use when the catalog is large.
"""
_NAMESPACE: Final = uuid.UUID("6f1ad3c3-5a0b-4b4e-9d8e-3f6f0f5b3a10")
"""The UUID namespace in which a node without an id gets one that is derived from its name."""
MAINTENANCE: Final = "_service_maintenance:"
"""The prefix of the id of a service's maintenance check. The service id follows it."""
_PROXY: Final[dict[str, Any]] = {"Mode": "", "MeshGateway": {}, "Expose": {}}
"""The empty proxy settings, which every service in the catalog shows."""
_FIRST_RANK: Final = -1
"""A rank that precedes the ranks of all services on a node, which start at 0."""


@lru_cache(1)  # The servers rarely change.
def hosts_of(servers: tuple[tuple[str, str], ...]) -> Mapping[str, str]:
    """Return the host of each server by name, given the names and addresses."""
    return {name: split_host_port(address)[0] for name, address in servers}


def known_address(catalog: CatalogReader, server_hosts: Mapping[str, str], name: str) -> str:
    """Return the address of a registered node, a server or a node named by its IP, or ""."""
    entry = catalog.nodes.entries.get(name)
    if entry is not None and entry.address:
        return entry.address
    return server_hosts.get(name) or (name if family(name) else "")


class NodesView:
    """Renders nodes in Consul's JSON format.

    Results are cached and never invalidated, so create a new view for each request.
    """

    __slots__ = ("_catalog", "_known", "datacenter", "servers")

    def __init__(
        self, catalog: CatalogReader, servers: list[tuple[str, str]], datacenter: str
    ) -> None:
        self._catalog = catalog
        self.datacenter = datacenter
        self.servers = hosts_of(tuple(servers))
        self._known: dict[tuple[str, str], dict[str, Any]] = {}

    def address(self, name: str, otherwise: str = "") -> str:
        """Return the address of a node or registry server.

        If no address is known, return ``otherwise``, or the node's name if ``otherwise`` is empty.
        """
        return self.known_address(name) or otherwise or name

    def known_address(self, name: str) -> str:
        return known_address(self._catalog, self.servers, name)

    def of(self, instance: Instance) -> dict[str, Any]:
        """Render the node that an instance runs on."""
        return self.shown(node_of(instance), instance.host)

    def shown(self, name: str, otherwise: str = "") -> dict[str, Any]:
        """Render the named node. ``otherwise`` is the address to use if the node has none."""
        key = name, otherwise
        node = self._known.get(key)
        if node is None:
            entry = self._catalog.nodes.entries.get(name) or NodeEntry(name)
            node = self.entry(entry, otherwise)
            if len(self._known) < _KNOWN_MAX:
                self._known[key] = node
        return node

    def entry(self, entry: NodeEntry, otherwise: str = "") -> dict[str, Any]:
        """Render a node from ``entry``, which may differ from the node's entry in the catalog."""
        name = entry.name
        address = entry.address or self.address(name, otherwise)
        return {
            "ID": entry.id or str(uuid.uuid5(_NAMESPACE, name)),
            "Node": name,
            "Address": address,
            "Datacenter": self.datacenter,
            "TaggedAddresses": entry.tagged_addresses or tagged(address),
            "Meta": entry.meta or (OWN_META if name in self.servers else {}),
            "CreateIndex": entry.revision or IMPLIED_REVISION,
            "ModifyIndex": entry.revision or IMPLIED_REVISION,
        }

    async def all(self) -> Iterable[tuple[str, str]]:
        """Return a sorted (name, fallback address) pair for every node.

        The address is "" for a server or a registered node. For any other node, it is the host of
        the instance with the lowest rank.
        """
        catalog = self._catalog
        addresses = dict.fromkeys((*self.servers, *catalog.nodes.entries), "")
        ranks = dict.fromkeys(addresses, _FIRST_RANK)  # No instance may replace these addresses.

        records = chain.from_iterable(map(catalog.records, catalog.service_names()))
        async for record in cooperatively(records):
            name = node_of(record.instance)
            rank = rank_of(catalog, record)
            if name not in ranks or rank < ranks[name]:
                addresses[name] = record.instance.host
                ranks[name] = rank

        return await sorted_cooperatively(addresses.items())


def has_meta(catalog: CatalogReader, name: NodeName, wanted: Mapping[str, str]) -> bool:
    """Return True if a node's metadata contains all the given pairs."""
    entry = catalog.nodes.entries.get(name)
    return has_pairs({} if entry is None else entry.meta, wanted)


def rank_of(catalog: CatalogReader, record: Record) -> int:
    """Return an instance's rank on its node.

    An unregistered node takes its address from the instance with the lowest rank. An instance
    without a node comes first, because its node is named after its address.
    """
    instance = record.instance
    return catalog.nodes.rank(instance.node, instance.service) if instance.node else _FIRST_RANK


def may_change(catalog: CatalogReader, record: Record) -> bool:
    """Return True if the client may change an instance."""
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


def tagged(address: str) -> dict[str, str]:
    """Return the tagged addresses that Consul derives from a node's address."""
    kind = family(address)
    addresses = {"lan": address, "wan": address}
    if kind:
        addresses |= {f"lan_{kind}": address, f"wan_{kind}": address}
    return dict(sorted(addresses.items()))


@name_cache(_KNOWN_MAX)
def family(address: str) -> str:
    """Return ``ipv4`` or ``ipv6`` for an IP address, or an empty string for a hostname."""
    try:
        return f"ipv{ipaddress.ip_address(address).version}"
    except ValueError:
        return ""


class CatalogView:
    """Renders services and checks in Consul's JSON format.

    Use the ``nodes`` attribute to render nodes. Results are cached and never invalidated, so create
    a new view for each request.
    """

    __slots__ = (
        "_catalog",
        "_servers",
        "namespace",
        "nodes",
        "offers",
    )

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
        self.offers: dict[ServiceName, Offers] = {}
        """For each service with a suspect instance, which of its instances receive calls.

        ``records`` stores an entry when it lists a service, and ``is_fallback`` adds a missing one.
        """

    # Selecting instances

    async def records(self, service: str) -> Iterable[Record]:
        """Return the current instances of a service, sorted by node and service id."""
        if not self._catalog.shows(service) and service == OWN_SERVICE:
            return []
        # Sort the encoded rows, because freeing many decoded records at once blocks the event loop.
        places: list[tuple[str, str, Row]] = []
        rule = self._catalog.routing(service)
        rows = self._catalog.rows(service)
        has_suspect = False
        async for row in cooperatively(rows):
            record = unpack(row)
            if record.suspect:
                has_suspect = True
            places.append((node_of(record.instance), service_id_of(record.instance), row))

        if has_suspect:
            self.offers[service] = await in_slices(offers_of(rule, rows))
        return (unpack(row) for *_, row in await sorted_cooperatively(places))

    def is_fallback(self, record: Record) -> bool:
        """Return True if a suspect instance is returned when a client resolves its service."""
        service = record.instance.service
        if not record.suspect:
            return False

        if service not in self.offers:
            rule = self._catalog.routing(service)
            records = self._catalog.records(service)
            self.offers[service] = Offers(rule, records)
        return self.offers[service].serves(record)

    # Services

    async def entries(self, service: str, render: "Render") -> Iterable[dict[str, Any]]:
        """Render all instances of a service with their own weights.

        The instances of ``OWN_SERVICE`` are the registry servers, which have no records.
        """
        if service != OWN_SERVICE:
            return (render(self, record, None) for record in await self.records(service))
        if render is CatalogView.health_entry:
            return self.server_entries()
        return [flat(entry["Node"], entry["Service"]) for entry in self.server_entries()]

    def health_entry(self, record: Record, weight: float | None) -> dict[str, Any]:
        """Render an instance for ``health/service``, with its node and its checks."""
        node = self.nodes.of(record.instance)
        service = self.service(record, weight, is_lookup=True)
        return {"Node": node, "Service": service, "Checks": self.checks(record)}

    def catalog_entry(self, record: Record, weight: float | None) -> dict[str, Any]:
        """Render an instance for ``catalog/service``, as one flat object."""
        return flat(self.nodes.of(record.instance), self.service(record, weight))

    def server_entries(self) -> list[dict[str, Any]]:
        """Render the registry servers for ``health/service``."""
        return [self._server_entry(name, address) for name, address in self._servers]

    async def service_checks(self, service: str) -> Iterable[dict[str, Any]]:
        """Render the checks of a service's instances.

        The caller can let other tasks run only between two items. An instance without checks
        therefore produces an empty dict as a placeholder, which the caller must skip.
        """
        records = await self.records(service)

        def rendered() -> Iterable[dict[str, Any]]:
            for record in records:
                yield from self.own_checks(record) or [{}]

        return rendered()

    def service(
        self, record: Record, weight: float | None = None, *, is_lookup: bool = False
    ) -> dict[str, Any]:
        """Render an instance for the catalog endpoints.

        Unless ``weight`` is None, it replaces both of the instance's weights, and the metadata is
        adjusted by ``equivalent_weight_meta``. See ``_service`` for ``is_lookup``.
        """
        shown = self._service(record, is_lookup=is_lookup)
        if weight is not None:
            meta = shown["Meta"]
            passing = shown["Weights"]["Passing"]
            warning = shown["Weights"]["Warning"]
            own_weight = record.instance.weight or passing
            shown["Meta"] = meta | equivalent_weight_meta(meta, int(weight), own_weight, warning)
            shown["Weights"] = dict.fromkeys(shown["Weights"], int(weight))
        return _in_catalog(shown, _created_at(record), record.revision)

    def agent_service(self, record: Record) -> dict[str, Any]:
        """Render an instance in the format of the agent endpoints."""
        return {**self._service(record), "Datacenter": self.nodes.datacenter}

    def _service(self, record: Record, *, is_lookup: bool = False) -> dict[str, Any]:
        """Render the fields of a service that the agent and catalog endpoints have in common.

        ``to_consul`` derives additional metadata, tags and addresses for consumers. An instance
        that was registered through the Consul API gets them only if ``is_lookup`` is true, as it is
        for ``health/service``. ``_is_from_consul`` gives the reason.
        """
        instance = record.instance
        extras = extras_of(instance)
        address = self.service_address(record)
        port = 0 if extras.no_port else instance.port
        shown: dict[str, Any] = {
            "ID": service_id_of(instance),
            "Service": shown_name(instance, self.namespace),
            "Tags": instance.tags,
            "Meta": without_extras(instance.meta),
            "Port": port,
            "Address": address,
            "Weights": {"Passing": whole_weight(instance.weight), "Warning": extras.warning},
            "EnableTagOverride": extras.enable_tag_override,
        }

        if extras.kind:
            shown["Kind"] = extras.kind
        if instance.ports:
            shown["Ports"] = _named_ports(instance.ports, port)

        # If a Consul client gave the zone in its metadata, do not repeat that zone as a locality.
        is_from_consul = _is_from_consul(record)
        zone_in_meta = instance.meta.get("zone") if is_from_consul else ""
        has_separate_zone = instance.zone not in ("", zone_in_meta)
        if has_separate_zone or extras.region:
            shown["Locality"] = {"Region": extras.region, "Zone": instance.zone}
        if extras.socket_path:
            shown["SocketPath"] = extras.socket_path

        tagged = {
            name: {"Address": tagged_address.address, "Port": tagged_address.port}
            for name, tagged_address in extras.tagged.items()
        }
        if is_lookup or not is_from_consul:
            meta, tags, urls = to_consul(instance, tagged, is_from_same_api=is_from_consul)
            if meta:
                shown["Meta"] = shown["Meta"] | meta
                shown["Tags"] = instance.tags + tags
            for name, (url, number) in urls.items():
                tagged[name] = {"Address": url, "Port": number}

        if kind := family(address):
            of_service = {"Address": address, "Port": port}
            tagged = {f"lan_{kind}": of_service, f"wan_{kind}": of_service} | tagged
        if tagged:
            shown["TaggedAddresses"] = tagged
        return shown

    def service_address(self, record: Record) -> str:
        """Return an instance's address, or an empty string if it uses its node's address."""
        instance = record.instance
        extras = extras_of(instance)
        if extras.address:
            return extras.address
        if instance.node and instance.host == self.nodes.known_address(instance.node):
            return ""
        return instance.host

    def _server(self, address: str) -> dict[str, Any]:
        shown: dict[str, Any] = {
            "ID": OWN_SERVICE,
            "Service": OWN_SERVICE,
            "Tags": [],
            "Meta": {},
            "Port": split_host_port(address)[1],
            "Address": "",
            "Weights": {"Passing": 1, "Warning": 1},
            "EnableTagOverride": False,
        }
        return _in_catalog(shown, created=1, modified=1)

    def _server_entry(self, name: str, address: str) -> dict[str, Any]:
        return {
            "Node": self.nodes.shown(name),
            "Service": self._server(address),
            "Checks": self.node_checks(name),
        }

    # Checks

    def checks(self, record: Record) -> list[dict[str, Any]]:
        """Render all checks that affect an instance, with the node's checks first."""
        of_node = self.node_checks(node_of(record.instance), is_called=self.is_fallback(record))
        return [*of_node, *self.own_checks(record)]

    def node_checks(self, node: str, *, is_called: bool = False) -> list[dict[str, Any]]:
        """Render a node's checks, adding ``serfHealth`` if it was not registered."""
        shown = self.stored_node_checks(node, is_called=is_called)
        if any(entry["CheckID"] == ALIVE for entry in shown):
            return shown
        alive = _synthetic_check(
            node,
            check_id=ALIVE,
            name="Serf Health Status",
            status="passing",
            notes="",
            output="Agent alive and reachable",
        )
        return [*shown, alive]

    def stored_node_checks(self, node: str, *, is_called: bool = False) -> list[dict[str, Any]]:
        """Render the checks that were registered for a node."""
        states = self._catalog.checks.of_node(node)
        return [check(state, node, is_called=is_called) for state in states]

    def own_checks(self, record: Record, *, without_node: bool = False) -> list[dict[str, Any]]:
        """Render an instance's checks, plus a synthetic check for Waypost's own view of it.

        Pass ``without_node`` if the client may not see a silent node check fail, as in the list of
        all checks. An instance that is suspect because of that check then gets a synthetic check.
        """
        node = node_of(record.instance)
        states = self.stored(record)
        is_called = self.is_fallback(record)
        shown = [
            check(state, node, record, self.namespace, is_called=is_called) for state in states
        ]

        # The synthetic check reports a suspicion, unless a silent check in the response does so.
        shows_suspicion = record.suspect
        if record.suspect or record.health == "critical":
            if any(state.is_silent for state in states):
                shows_suspicion = False
            elif any(
                state.is_silent for state in self._catalog.checks.of_node(record.instance.node)
            ):
                shows_suspicion = without_node

        # Fabio routes only to instances that have a passing service check. An instance from another
        # API that has no checks therefore gets a synthetic check even while it is healthy.
        shows_passing = not shown and not _is_from_consul(record)
        synthetic = self._health_check(
            record, shows_suspicion=shows_suspicion, shows_passing=shows_passing
        )
        if synthetic is None:
            return shown

        # A tool may have read the synthetic check and registered it. Omit that stored copy.
        others = [entry for entry in shown if entry["CheckID"] != synthetic["CheckID"]]
        return [*others, synthetic]

    def stored(self, record: Record) -> tuple[CheckState, ...]:
        """Return the checks that were registered for an instance."""
        return self._catalog.checks.own((record.instance.service, record.instance.id))

    def _health_check(
        self, record: Record, *, shows_suspicion: bool, shows_passing: bool
    ) -> dict[str, Any] | None:
        """Render the synthetic check for an instance's health, or return None if it needs none.

        The check has the health that the provider or an operator has declared. It is critical
        instead if ``shows_suspicion`` is true or the weight is 0, unless the instance is a
        fallback. A passing check is rendered only if ``shows_passing`` is true.
        """
        instance = record.instance
        declared, why = self._catalog.declared(record)
        status = declared if declared in ("passing", "warning") else "critical"
        if (shows_suspicion or instance.weight == 0) and not self.is_fallback(record):
            status = "critical"
            why = reason_of(record) or "The instance's weight is 0."
        if status == "passing" and not shows_passing:
            return None

        service_id = service_id_of(instance)
        is_drained = record.health == "draining" and status != "passing"
        if is_drained:
            states = self.stored(record)
            if any(state.check.id.startswith(MAINTENANCE) for state in states):
                return None  # The stored check already shows the maintenance.
            check_id = f"{MAINTENANCE}{service_id}"
            name = "Service Maintenance Mode"
            notes = why.removeprefix(f"{WHY_OPERATOR}: ") if is_maintenance(record.cause) else why
        else:
            check_id = f"waypost:{service_id}"
            name = "Waypost health"
            notes = ""

        output = why or declared
        return _synthetic_check(
            node_of(instance), check_id, name, status, notes, output, record, self.namespace
        )


Render = Callable[[CatalogView, Record, float | None], dict[str, Any]]
"""``CatalogView.health_entry`` or ``CatalogView.catalog_entry``."""


def check(
    state: CheckState,
    node: str,
    record: Record | None = None,
    namespace: str = "",
    *,
    is_called: bool = False,
) -> dict[str, Any]:
    """Render a check. ``record`` is the instance it belongs to, or None for a node check.

    ``is_called`` means that the check affects a fallback, which clients must keep calling. A silent
    check is then shown as passing.
    """
    stored = state.check
    status = "passing" if is_called and state.is_silent else state.status
    return {
        **_synthetic_check(
            node,
            stored.id,
            stored.name,
            status,
            stored.notes,
            state.output,
            record,
            namespace,
        ),
        "Type": "" if stored.kind == "manual" else stored.kind,
        "Interval": interval_of(stored),
        "Timeout": timeout_of(stored),
        "Definition": definition_of(stored),
        "CreateIndex": state.revision,
        "ModifyIndex": state.revision,
        **external_of(stored),
    }


def _synthetic_check(
    node: str,
    check_id: str,
    name: str,
    status: str,
    notes: str,
    output: str,
    record: Record | None = None,
    namespace: str = "",
) -> dict[str, Any]:
    """Render a check that has no stored definition, such as the built-in ``serfHealth`` check."""
    instance = None if record is None else record.instance
    return {
        "Node": node,
        "CheckID": check_id,
        "Name": name,
        "Status": status,
        "Notes": notes,
        "Output": output,
        "ServiceID": "" if instance is None else service_id_of(instance),
        "ServiceName": "" if instance is None else shown_name(instance, namespace),
        "ServiceTags": () if record is None else listed_tags(record),
        "Type": "",
        "Interval": "",
        "Timeout": "",
        "ExposedPort": 0,
        "Definition": {},
        "CreateIndex": 1 if record is None else _created_at(record),
        "ModifyIndex": 1 if record is None else record.revision,
    }


def _created_at(record: Record) -> Revision:
    """Return the best available estimate of the revision at which an instance was registered."""
    return min(record.instance.incarnation, record.revision)


def _named_ports(ports: Mapping[str, int], main_port: int) -> list[dict[str, Any]]:
    """Render a service's ``Ports``. The default is the first one that equals the main port."""
    default = next((name for name, port in ports.items() if port == main_port), "")
    return [
        {"Name": name, "Port": port, "Default": name == default} for name, port in ports.items()
    ]


def flat(node: dict[str, Any], service: dict[str, Any]) -> dict[str, Any]:
    """Merge a rendered node and service into Consul's flat ``ServiceNode`` object."""
    shown = {
        "ID": node["ID"],
        "Node": node["Node"],
        "Address": node["Address"],
        "Datacenter": node["Datacenter"],
        "TaggedAddresses": node["TaggedAddresses"],
        "NodeMeta": node["Meta"],
        "ServiceKind": service.get("Kind", ""),
        "ServiceID": service["ID"],
        "ServiceName": service["Service"],
        "ServiceTags": service["Tags"],
        "ServiceAddress": service["Address"],
        "ServiceWeights": service["Weights"],
        "ServiceMeta": service["Meta"],
        "ServicePort": service.get("Port", 0),
        "ServiceSocketPath": service.get("SocketPath", ""),
        "ServiceEnableTagOverride": service["EnableTagOverride"],
        "ServiceProxy": _PROXY,
        "ServiceConnect": {},
        "ServiceLocality": service.get("Locality"),
        "CreateIndex": service["CreateIndex"],
        "ModifyIndex": service["ModifyIndex"],
    }

    for name in ("Ports", "TaggedAddresses"):
        if name in service:
            shown[f"Service{name}"] = service[name]
    return shown


def _in_catalog(shown: dict[str, Any], created: int, modified: int) -> dict[str, Any]:
    """Add the fields of the catalog endpoints to a rendered service, in place, and return it."""
    shown |= {
        "Proxy": _PROXY,
        "Connect": {},
        "PeerName": "",
        "CreateIndex": created,
        "ModifyIndex": modified,
    }
    if not shown["Port"]:
        del shown["Port"]
    return shown


def _is_from_consul(record: Record) -> bool:
    """Return True if an instance looks like a registration through this site's Consul API.

    The agent and catalog endpoints show such an instance without added tags, metadata or passing
    checks. Nomad and Terraform compare what they have registered with what those endpoints list,
    and would try to remove every addition.
    """
    return bool(record.instance.node) and not record.session and not record.site


def listed_tags(record: Record) -> tuple[str, ...]:
    """Return the tags that the catalog shows for an instance."""
    return record.instance.tags + (() if _is_from_consul(record) else added_tags(record.instance))


def is_passing(entry: Mapping[str, Any]) -> bool:
    """Return True if all checks of a ``health/service`` entry are passing."""
    return all(check["Status"] == "passing" for check in entry["Checks"])
