"""Handlers for ``/v1/agent`` and ``/v1/status``.

In Consul, an agent runs on each machine, and a service id is unique only within that agent.
Waypost's agents are optional and forward their requests, so every server runs these handlers for
all machines. The Consul node that a request to ``/v1/agent`` refers to is the first of these that
applies:

1. The name of the agent that forwarded the request.
2. The ``X-Waypost-Node`` header or the ``node`` parameter.
3. The name of this server, if the client is on the same machine.
4. The client's IP address.

A request can only read and change the services and checks on its own node. A service is written in
a single log entry together with its node and its checks.

Clients with different tokens share a node, so an id is unique only among the services that one
client may change. A lookup prefers those services, and a registration ignores all others.

A Nomad client with the ``nomad`` grant is a special case in several handlers. It may remove and
restore the services of the jobs on its machine, and it sees only one service or check for each id.
That one is the *original*, and the others with its id are *copies*. See the ``nomad`` module.
"""

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import chain, islice
from typing import Any, Final

import msgspec

from waypost._compat.consul.blocking_queries import remaining
from waypost._compat.consul.bodies import (
    CheckForm,
    ServiceForm,
    WantedService,
    inline_checks,
    read_check,
    read_status,
    wanted,
)
from waypost._compat.consul.call import (
    JSON,
    Call,
    encode_array,
    encode_json,
    encode_sorted,
)
from waypost._compat.consul.catalog_view import (
    MAINTENANCE,
    NodesView,
    hosts_of,
    known_address,
    may_change,
    precedence,
    put_by_id,
    services_on,
)
from waypost._compat.consul.errors import PLAIN, USE_AGENT, ConsulError
from waypost._compat.consul.filters import CHECK_FIELDS, SERVICE_FIELDS, Test
from waypost._compat.consul.names import (
    is_plain_id,
    node_of,
    qualified_id,
    service_id_of,
    service_of,
)
from waypost._compat.consul.nomad import (
    cleaning_up,
    is_nomad_of,
    is_of_job,
    job_check,
    original_check,
    originality,
    restoring,
)
from waypost._net.host_port import join_host_port, split_host_port
from waypost._net.ip import read_address
from waypost._protocol.exact_version import exact_version
from waypost._protocol.health_checks import (
    ALIVE,
    DIALLED_KINDS,
    MAINTENANCES,
    ORIGIN_HEADER,
    Check,
    CheckState,
    CheckStatus,
    NodeEntry,
    agent_session,
    by_agent,
    is_live_agent,
)
from waypost._protocol.native.commands import (
    Command,
    Deregister,
    DropCheck,
    DropNode,
    PutCheck,
    PutNode,
    Register,
    SetHealth,
)
from waypost._protocol.overrides import is_maintenance
from waypost._server.api.http_server.app import Response, response_of
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.auth.principals import is_allowed
from waypost._server.registry.namespaces import full_name
from waypost._server.registry.reads.catalog_reader import CatalogReader, own_check
from waypost._server.runtime.chunking import cooperatively, sorted_cooperatively
from waypost._server.transport.allowed_addresses import ANYWHERE
from waypost.model import Instance, Record

HEADER = "x-waypost-node"
CONSUL_VERSION: Final = "1.16.4"
"""The Consul version that this API emulates. Clients use it to detect supported features."""
_PROXY_HEADERS: Final = frozenset(("forwarded", "x-forwarded-for"))
_MEMBER_ALIVE: Final = 1
_MEMBER_FAILED: Final = 4
"""The values of a member's ``Status`` in Serf, Consul's gossip library."""
_EPOCH: Final = "1970-01-01T00:00:00Z"
_CODES: Final = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}
"""The HTTP status for each health status. ``_worst`` relies on the order, from best to worst."""
_EMPTY: Final = BufferedResponse.of()
NODE_MAINTENANCE = "_node_maintenance"
_NO_REASON = (
    "Maintenance mode is enabled for this {}, but no reason was provided. "
    "This is a default message."
)


class Agent:
    """The emulated Consul agent for the node that a request refers to."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._this_server = call.reads.name
        guessed_node = self._this_server if call.is_local else call.client_address
        self.node = _named_node(call) or guessed_node
        self.namespace = call.namespace
        self.is_nomad = is_nomad_of(self.node)
        """True if the client has the ``nomad`` grant for this node."""
        self._servers = call.state.servers()
        self._server_hosts = hosts_of(tuple(self._servers))
        self.is_server = self.node in self._server_hosts
        """True if the Consul node that the request refers to is a registry server."""

    @property
    def nodes(self) -> NodesView:
        call = self._call
        return NodesView(call.reads.catalog, self._servers, call.state.datacenter)

    @property
    def is_registered(self) -> bool:
        """True if the node has an explicit entry, with an address, in the catalog."""
        # If a Waypost agent forwarded the request, that agent writes the node's entry itself. A
        # lookup could miss the entry, because the client may be unable to see it.
        return self._call.agent is not None or self.node in self._call.reads.catalog.nodes.entries

    @property
    def address(self) -> str:
        """The node's address from the catalog, or the client's address if the catalog has none."""
        call = self._call
        hosts = self._server_hosts
        if call.agent is not None:
            return call.agent.address

        if known := known_address(call.reads.catalog, hosts, self.node):
            return known
        of_client = hosts.get(self._this_server) if call.is_local else call.client_address
        return of_client or "127.0.0.1"

    async def records(self) -> Iterable[Record]:
        """Return the services on the node, in order of precedence."""
        records = await self._call.state.named_on(self.node)
        return await sorted_cooperatively(records, self._precedence)

    def _precedence(self, record: Record) -> tuple[int, ...]:
        """Return the sort key of ``precedence``, except that Nomad's originals come first."""
        catalog = self._call.reads.catalog
        for_nomad = originality(self._call.features, catalog, record) if self.is_nomad else ()
        return *for_nomad, *precedence(catalog, record)

    def find(self, service_id: str) -> Record | None:
        """Return the instance with this Consul service id on the node, or None."""
        records = services_on(self._call.reads.catalog, self.node, service_id)
        return min(records, key=self._precedence, default=None)

    async def find_latest(self, service_id: str) -> Record | None:
        """Return the instance with this Consul service id that the client wants to change, or None.

        This server may be lagging behind the leader. If the client has no such instance, wait until
        the server is up to date and look again.
        """
        record = self.find(service_id)
        if record is None or not may_change(self._call.reads.catalog, record):
            await self._call.catch_up_with_leader()
            record = self.find(service_id)
        return record

    def find_own_check(self, check_id: str) -> CheckState | None:
        """Return the check with this id on the node if the client may change it, or None."""
        catalog = self._call.reads.catalog
        # ``own_check`` finds a node's checks only for a client that may change all nodes. An
        # agent's token may change just its own node, so test the permission for this node.
        may_change_node = is_allowed(DropNode(self.node))
        if may_change_node:
            # The service name "" stands for the node's own checks.
            return catalog.check_on(
                self.node, check_id, lambda service: not service or catalog.shows_checks(service)
            )
        return own_check(catalog, self.node, check_id)

    def changing(self, state: CheckState) -> AbstractContextManager[None]:
        """Return a context in which Nomad may change this check if it belongs to a job's service.

        Other clients keep their usual permissions. See ``cleaning_up``.
        """
        catalog = self._call.reads.catalog
        records = catalog.service(state.service) if state.service else None
        return cleaning_up(catalog, self.node, (records or {}).get(state.id))

    def named(self, name: str) -> list[Record]:
        """Return the instances of the named service that run on this node.

        To keep the lookup fast, it iterates over the smaller of two sets: the instances on the node
        or the instances of the service.
        """
        catalog = self._call.reads.catalog
        service = service_of(name, self.namespace)
        if not catalog.shows(service):
            return []
        records = catalog.service(service) or {}

        # Each key is a (service, instance id) pair. Taking one more key than the service has
        # instances shows which set is smaller, without counting all instances on the node.
        keys = list(islice(catalog.nodes.each_on(self.node), len(records) + 1))
        is_service_smaller = len(keys) > len(records)
        if is_service_smaller:
            keys.clear()
            for instance_id in records:
                keys += catalog.nodes.with_id(self.node, instance_id)

        own_ids = sorted(instance_id for of_service, instance_id in keys if of_service == service)
        instances = [records[instance_id] for instance_id in own_ids]
        return sorted(instances, key=lambda record: service_id_of(record.instance))

    def instance_id(self, service: str, service_id: str) -> str:
        """Return the Waypost instance id for a Consul service id on this node.

        The ``names`` module describes how the two kinds of id are mapped.
        """
        return instance_id(
            self._call.reads.catalog.service(service) or {},
            service_id,
            self.node,
            is_alone=len(self._servers) == 1 and self.node == self._this_server,
        )


def instance_id(
    records: Mapping[str, Record], service_id: str, node: str, *, is_alone: bool
) -> str:
    """Return the Waypost instance id for a Consul service id on a node.

    An instance that is already registered keeps its id. A new instance gets the id ``ID@NODE``,
    unless ``is_alone`` is true, which means that the node is the only registry server. In that case
    the service id is used unchanged if possible.
    """
    qualified = qualified_id(service_id, node)
    if qualified in records or not is_plain_id(service_id):
        return qualified

    existing = records.get(service_id)
    if existing is None:
        return service_id if is_alone else qualified
    return service_id if _is_same_service(existing.instance, service_id, node) else qualified


def displaced(catalog: CatalogReader, node: str, want: WantedService) -> list[Command]:
    """Return the commands that remove the client's other services with the same id on a node."""
    others = services_on(catalog, node, want.service_id, other_than=want.service)
    if not others:
        return []
    return [Deregister(*key_of(record)) for record in others if may_change(catalog, record)]


def _is_same_service(instance: Instance, service_id: str, node: str) -> bool:
    return node_of(instance) == node and service_id_of(instance) == service_id


def _named_node(call: Call) -> str:
    """Return the node that the client or its agent has named, or "" if it must be guessed."""
    if call.agent is not None:
        return call.agent.name
    return call.query.headers.get(HEADER) or call.query.one("node")


def _require_own_node(call: Call) -> None:
    """Refuse to list a node that the clients of a proxy share.

    If such clients name no node, they all get the one that is guessed from the proxy's address.
    Programs such as Nomad deregister the listed services that they do not run, so they would remove
    the services of other machines.
    """
    if _named_node(call):
        return

    came_through_proxy = not _PROXY_HEADERS.isdisjoint(call.query.headers)
    if came_through_proxy:
        raise ConsulError(
            400,
            "The request came through a proxy, so the client's machine is unknown. "
            f"{USE_AGENT}, or start the nodes with --proxy-from.",
        )


# Read endpoints


async def self_(call: Call) -> BufferedResponse:
    """Return the agent's configuration, built from its node and this server."""
    agent = Agent(call)
    state = call.state
    shown = agent.nodes.shown(agent.node, agent.address)
    leader = dict(state.servers()).get(call.reads.leader, "")

    config = {
        "Datacenter": state.datacenter,
        "PrimaryDatacenter": state.datacenter,
        "NodeName": agent.node,
        "NodeID": shown["ID"],
        "Partition": "",
        "Revision": "",
        "Server": agent.is_server,
        "Version": CONSUL_VERSION,
        "BuildDate": _EPOCH,
    }
    consul = {
        "bootstrap": "false",
        "known_datacenters": str(1 + len(state.sites)),
        "leader": str(call.reads.source == "leader").lower(),
        "leader_addr": leader,
        "server": str(agent.is_server).lower(),
    }

    return call.plain(
        {
            "Config": config,
            # Nomad reads these to detect a service mesh. A port of -1 is disabled.
            "DebugConfig": {"ConnectEnabled": False, "GRPCPort": -1, "GRPCTLSPort": -1},
            # Waypost has no network coordinates, so these values are placeholders.
            "Coord": {"Vec": [0.0] * 8, "Error": 1.5, "Adjustment": 0.0, "Height": 1e-05},
            "Member": _member(
                agent.node,
                join_host_port(shown["Address"], split_host_port(state.address)[1]),
                state.datacenter,
                role="consul" if agent.is_server else "node",
            ),
            "Stats": {"consul": consul, "waypost": {"version": exact_version()}},
            "Meta": shown["Meta"],
            "xDS": None,
        }
    )


async def members(call: Call) -> Response:
    """Return the servers and the agents."""
    catalog = call.reads.catalog
    datacenter = call.state.datacenter
    servers = dict(call.state.servers())

    def of_agent(entry: NodeEntry) -> dict[str, Any] | None:
        session = agent_session(catalog.checks.of_node(entry.name))
        if session is None or entry.name in servers:
            return None
        status = _MEMBER_ALIVE if is_live_agent(session) else _MEMBER_FAILED
        member = _member(entry.name, join_host_port(entry.address, 0), datacenter, role="node")
        return member | {"Status": status}

    of_servers = (_member(*server, datacenter) for server in servers.items())
    agents = map(of_agent, list(catalog.nodes.entries.values()))
    return response_of(call.formatted(await encode_array(chain(of_servers, agents))), JSON, [])


async def version(call: Call) -> BufferedResponse:
    """Return the Consul version that this API emulates."""
    return call.plain({"SHA": "", "BuildDate": _EPOCH, "HumanVersion": CONSUL_VERSION, "FIPS": ""})


async def services(call: Call) -> Response:
    """Return the services on the node, ordered by service id."""
    _require_own_node(call)
    test = call.filter(SERVICE_FIELDS)
    entries = map(call.view().agent_service, await Agent(call).records())
    return await _keyed_by(call, "ID", ([entry] for entry in entries), test)


async def checks(call: Call) -> Response:
    """Return the node's own checks and those of its services, keyed by check id."""
    _require_own_node(call)
    test = call.filter(CHECK_FIELDS)
    agent = Agent(call)
    view = call.view()
    catalog = call.reads.catalog
    originals: dict[str, CheckState | None] = {}

    def without_copies(record: Record) -> list[dict[str, Any]]:
        """Render an instance's checks, except those whose original belongs to another instance."""
        copied = set[str]()
        for state in view.stored(record):
            check_id = state.check.id
            if check_id not in originals:
                originals[check_id] = original_check(call, agent.node, check_id)
            original = originals[check_id]
            if original is not None and (original.service, original.id) != key_of(record):
                copied.add(check_id)
        return [check for check in view.own_checks(record) if check["CheckID"] not in copied]

    render = without_copies if agent.is_nomad else view.own_checks
    of_services = map(render, await agent.records())
    of_node = [check for check in view.stored_node_checks(agent.node) if check["CheckID"] != ALIVE]

    # If two checks have the same id, the first one keeps it as its key. The node's checks come
    # first only for a client that may change them, and never for Nomad.
    may_change_node_checks = catalog.shows_checks("")
    is_node_first = may_change_node_checks and not agent.is_nomad
    groups = chain([of_node], of_services) if is_node_first else chain(of_services, [of_node])
    return await _keyed_by(call, "CheckID", groups, test)


async def service(call: Call) -> BufferedResponse:
    """Return the definition of one service on the node.

    If the request has a ``hash`` parameter, block until the content hash of the definition differs
    from that value or the wait times out.
    """
    agent = Agent(call)

    def find() -> Record:
        if (found := agent.find(call.rest)) is None:
            raise ConsulError(404, f"unknown service ID: {call.rest[:200]}")
        return found

    record = find()
    known_hash = call.query.one("hash")
    left_s = remaining(call.query.wait_s)
    shown = _hashed(call, record)

    while known_hash == shown["ContentHash"] and (seconds := left_s()) > 0:
        name = record.instance.service
        await call.hold(call.state.topic(name), call.reads.revision, seconds)
        if call.state.waits.is_closing or call.request.is_repeated:
            break
        record = find()
        shown = _hashed(call, record)

    headers = [(b"x-consul-contenthash", shown["ContentHash"].encode())]
    return call.plain(shown, headers=headers)


async def health_by_id(call: Call) -> BufferedResponse:
    """Return the health of the service with this id on the node, as JSON or plain text."""
    record = Agent(call).find(call.rest)
    if record is None:
        not_found = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
        return _health_response(call, 404, f"ServiceId {call.rest[:200]} not found", not_found)

    shown = _aggregated(call, record)
    status = shown["AggregatedStatus"]
    return _health_response(call, _CODES[status], status, shown)


async def health_by_name(call: Call) -> BufferedResponse:
    """Return the worst health status among a service's instances on the node."""
    records = Agent(call).named(call.rest)
    if not records:
        return _health_response(call, 404, f"ServiceName {call.rest[:200]} Not Found", [])

    shown = [_aggregated(call, record) for record in records]
    worst = _worst(entry["AggregatedStatus"] for entry in shown)
    return _health_response(call, _CODES[worst], worst, shown)


def _worst(statuses: Iterable[str]) -> str:
    best_first = list(_CODES)
    return max(statuses, key=best_first.index)


async def _keyed_by(
    call: Call, field: str, groups: Iterable[list[dict[str, Any]]], test: Test
) -> Response:
    """Respond with the entries that pass the test, as an object that is sorted by ``field``.

    The entries arrive in groups, and other tasks may run between two groups.
    """
    keyed: dict[str, msgspec.Raw] = {}
    # If an id is taken, ``put_by_id`` adds the entry under a numbered key such as "web#3". Nomad
    # would try to remove that id and fail on every synchronization, so omit the entry for Nomad.
    put = keyed.setdefault if Agent(call).is_nomad else partial(put_by_id, keyed)
    async for group in cooperatively(groups):
        for entry in filter(test, group):
            put(entry[field], msgspec.Raw(encode_json(entry)))
    parts = await encode_sorted(keyed)
    return response_of(call.formatted(parts), JSON, [])


def _member(name: str, address: str, datacenter: str, role: str = "consul") -> dict[str, Any]:
    host, port = split_host_port(address)
    return {
        "Name": name,
        "Addr": host,
        "Port": port,
        "Tags": {"role": role, "dc": datacenter, "segment": "", "build": f"{CONSUL_VERSION}:"},
        "Status": _MEMBER_ALIVE,
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    }


def _hashed(call: Call, record: Record) -> dict[str, Any]:
    """Render a service together with the ``ContentHash`` that blocking queries compare."""
    shown = call.view().agent_service(record)
    digest = hashlib.blake2b(encode_json(shown), digest_size=8).hexdigest()
    return {**shown, "ContentHash": digest}


def _aggregated(call: Call, record: Record) -> dict[str, Any]:
    """Render a service with its checks and with the status that they add up to."""
    view = call.view()
    shown_checks = view.checks(record)
    if any(check["CheckID"].startswith(MAINTENANCES) for check in shown_checks):
        status = "maintenance"
    else:
        status = _worst(check["Status"] for check in shown_checks)

    return {
        "AggregatedStatus": status,
        "Service": view.agent_service(record),
        "Checks": shown_checks,
    }


def _health_response(call: Call, code: int, reason: str, shown: Any) -> BufferedResponse:
    accept = call.query.headers.get("accept", "")
    wants_text = call.query.one("format") == "text" or accept.startswith("text/plain")
    headers = [(b"x-consul-reason", reason.encode("latin-1", "replace"))]
    if wants_text:
        return BufferedResponse.of(reason.encode(), code, PLAIN, headers)
    return call.plain(shown, code, headers)


async def leader(call: Call) -> BufferedResponse:
    """Return the leader's address, or an empty string if there is no leader."""
    return call.plain(dict(call.state.servers()).get(call.reads.leader, ""))


async def peers(call: Call) -> BufferedResponse:
    """Return the addresses of all servers."""
    return call.plain([address for _, address in call.state.servers()])


# Endpoints that change a service or the node


async def register_service(call: Call) -> BufferedResponse:
    """Register or replace a service on the node. Existing checks keep their status."""
    want = wanted(await call.body(ServiceForm), call.namespace)
    agent = Agent(call)
    await call.in_turn(agent.node, want.service_id, partial(_register_service, call, agent, want))
    return _EMPTY


async def _register_service(call: Call, agent: Agent, want: WantedService) -> None:
    catalog = call.reads.catalog
    address = agent.address
    instance_id = agent.instance_id(want.service, want.service_id)
    instance = want.instance(instance_id, agent.node, address)
    forms = inline_checks(want.service_id, want.form)

    states = catalog.checks.own((want.service, instance_id))
    stored_checks = {state.check.id: state for state in states}

    has_address_or_check = bool(want.form.address or forms or stored_checks)
    if call.is_remote and not _named_node(call) and not has_address_or_check:
        raise ConsulError(
            400,
            "This service has neither an address nor a check, so only an agent can know where it "
            f"runs and whether it is alive. {USE_AGENT}, or set Address or Check.",
        )

    register = Register(instance)
    commands = [*_node_commands(agent, address), register]
    owner = (want.service, instance_id, "")  # The checks of an instance name no node.
    sent_ids: set[str] = set()
    for check_id, form in forms:
        name = form.name or f"Service '{want.form.service_name}' check"
        check = _probed_check(call, agent, form, check_id, name)
        existing = stored_checks.get(check.id)
        # A check id that the client chose may already belong to another service on the node, so
        # search the whole node for an existing check.
        if existing is None and (form.checkid or form.id):
            existing = agent.find_own_check(check.id)
        commands += put_check(existing, owner, check, form)
        sent_ids.add(check.id)

    if call.query.is_set("replace-existing-checks"):
        commands += [
            DropCheck(*owner, check_id) for check_id in sorted(stored_checks.keys() - sent_ids)
        ]
    commands += displaced(catalog, agent.node, want)

    if not agent.is_nomad:
        await call.write(commands, may_be_gone=True, validated=register)
        return

    # When a task restarts, Nomad removes a job's service and registers it again with its own token.
    # It then writes as the service's former owner. Another server may have accepted the removal, so
    # this server must catch up before it looks for that owner.
    may_change_service = catalog.shows_checks(want.service)
    if not may_change_service:
        await call.catch_up_with_leader()
    with restoring(call, agent.node, instance):
        await call.write(commands, may_be_gone=True)


async def deregister_service(call: Call) -> BufferedResponse:
    """Remove a service and its checks from the node."""
    agent = Agent(call)
    record = await _require_record(call)
    records = [record]
    if is_of_job(record) and agent.is_nomad:
        # Another job may have copied the id, and ``record`` may be that copy. Remove all services
        # with the id, so that the original cannot stay behind.
        records = services_on(call.reads.catalog, agent.node, call.rest)

    for removed in records:
        commands: list[Command] = [Deregister(removed.instance.service, removed.instance.id)]
        with cleaning_up(call.reads.catalog, agent.node, removed):
            empties_node = is_last(call.reads.catalog, agent.node, removed=1)
            if empties_node and is_allowed(DropNode(agent.node)):
                commands.append(DropNode(agent.node))
            await call.write(commands, may_be_gone=True)
    return _EMPTY


async def service_maintenance(call: Call) -> BufferedResponse:
    """Enable or disable maintenance mode for a service.

    Maintenance that an operator begins is stored as an override. Maintenance that the service's
    provider begins is a critical check, as in Consul. Disabling the mode removes both.
    """
    is_on, reason = _read_maintenance(call, "service")
    call.require_rest("service ID")
    record = await _require_record(call)
    instance = record.instance
    check_id = f"{MAINTENANCE}{service_id_of(instance)}"
    key = (instance.service, instance.id)
    overrides = call.features.overrides

    # A provider can only call the agent of its own machine. A client that names the node and sends
    # from another address therefore looks like an operator.
    own_addresses = instance.host, call.view().nodes.known_address(node_of(instance))
    is_own_machine = "node" not in call.query or call.client_address in own_addresses
    if is_on and overrides.is_from_operator(key, looks_like_provider=is_own_machine):
        await overrides.begin_maintenance(key, reason)
        return _EMPTY

    if is_on:
        check = Check(id=check_id, name="Service Maintenance Mode", kind="manual", notes=reason)
        await call.write([PutCheck(instance.service, instance.id, "", check, "critical")])
        return _EMPTY

    await overrides.end_maintenance(key)
    record = call.reads.record(*key)
    commands: list[Command] = []
    states = call.reads.catalog.checks.own(key)
    if any(state.check.id == check_id for state in states):
        commands.append(DropCheck(instance.service, instance.id, "", check_id))
    # A draining instance is reported to Consul clients as being in maintenance mode. Disabling
    # maintenance mode must therefore also end the drain.
    if record.health == "draining" and not is_maintenance(record.cause):
        commands.append(SetHealth(instance.service, instance.id, "passing"))

    await call.write(commands)
    return _EMPTY


async def node_maintenance(call: Call) -> BufferedResponse:
    """Enable or disable maintenance mode for the node and all of its services."""
    is_on, reason = _read_maintenance(call, "node")
    agent = Agent(call)

    if is_on:
        check = Check(
            id=NODE_MAINTENANCE, name="Node Maintenance Mode", kind="manual", notes=reason
        )
        await call.write([PutCheck("", "", agent.node, check, "critical")])
    else:
        states = call.reads.catalog.checks.of_node(agent.node)
        if any(state.check.id == NODE_MAINTENANCE for state in states):
            await call.write([DropCheck("", "", agent.node, NODE_MAINTENANCE)])
    return _EMPTY


async def _require_record(call: Call) -> Record:
    """Return the instance whose service id is in the path, or raise a 404 error."""
    agent = Agent(call)
    service_id = call.rest
    record = await agent.find_latest(service_id)
    if record is None:
        shared = f" Containers share their services only through an agent. {USE_AGENT}."
        raise ConsulError(
            404,
            f'Unknown service ID "{service_id[:200]}". Ensure that the service ID is passed, not '
            f"the service name.{shared if call.is_remote else ''}",
        )
    return record


def is_last(catalog: CatalogReader, node: str, removed: int) -> bool:
    """Return True if the node entry can be deleted along with the services being deregistered.

    ``removed`` is the number of services being deregistered. The entry can be deleted if the node
    has no other services, no checks and no data besides its address.
    """
    entry = catalog.nodes.entries.get(node)
    if entry is None:
        return False

    has_only_address = entry == NodeEntry(node, entry.address, revision=entry.revision)
    services = list(islice(catalog.nodes.each_on(node), removed + 1))
    return has_only_address and len(services) == removed and not catalog.checks.of_node(node)


def alias_target(agent: Agent, form: CheckForm) -> str:
    """Return the ``service/instance`` name of the instance that an alias check refers to.

    If that instance is not registered yet, assume that its service name equals its service id,
    which is Consul's default.
    """
    service_id = form.aliasservice
    if not service_id:
        return ""

    record = agent.find(service_id)
    if record is None:
        name = full_name(service_id, agent.namespace)
        return f"{name}/{agent.instance_id(name, service_id)}"
    return f"{record.instance.service}/{record.instance.id}"


def put_check(
    held: CheckState | None, owner: tuple[str, str, str], check: Check, form: CheckForm
) -> list[Command]:
    """Return the commands that attach a check to an instance or a node.

    ``owner`` is the (service, instance id, node) tuple to attach the check to. ``held`` is the
    existing check with the same id on this agent, or None. Check ids are unique per agent, so an
    existing check is removed from its previous owner. The existing status and output are preserved,
    unless the new check is a manual check.
    """
    status = read_status(form.status, "critical") if form.status else ""
    # The registry never probes a manual check, so the status in the request must replace the
    # previous status.
    keeps_status = held is not None and check.kind != "manual"

    if held is None or (held.service, held.id, held.node) == owner:
        # With the status "", an existing check keeps its status and a new one starts as critical.
        return [PutCheck(*owner, check, "" if keeps_status else status, form.output)]

    # The check moves to another owner, so its status and output must be copied.
    return [
        DropCheck(held.service, held.id, held.node, check.id),
        PutCheck(
            *owner,
            check,
            status=held.status if keeps_status else status,
            output=held.output if keeps_status else form.output,
        ),
    ]


def _node_commands(agent: Agent, address: str) -> list[Command]:
    """Return the commands that add the agent's node and its address to the catalog.

    The list is empty if the node's address is already known or the client may not write nodes.
    """
    if address == agent.node or agent.is_server or agent.is_registered:
        return []
    command = PutNode(NodeEntry(agent.node, address))
    return [command] if is_allowed(command) else []


def _probed_check(call: Call, agent: Agent, form: CheckForm, check_id: str, name: str) -> Check:
    """Build a check for the registry or the client's agent to run.

    If a Waypost agent forwarded the request, that agent runs the checks that open a connection.
    Such a check records the agent's name and the *origin* that the agent reports, which is the
    client's address, or ``ANYWHERE`` if the check may target any address.
    """
    if call.agent is not None and form.scriptargs:
        raise ConsulError(
            400,
            "Invalid check: An agent never runs a script that arrives through the API. Use a TTL "
            "check, and let the script report its result.",
        )

    check = read_check(form, check_id, name, alias_target(agent, form), call.scripts_on)
    if call.agent is not None and check.kind in DIALLED_KINDS:
        call.agent.require_grant()
        origin = call.query.headers.get(ORIGIN_HEADER, "")
        if origin != ANYWHERE:
            origin = str(read_address(origin) or "")  # An invalid address counts as unknown.
        return msgspec.structs.replace(check, registered_from=by_agent(call.agent.name, origin))

    (check,) = call.features.checks.checks_from(call.sender, (check,))
    return check


def _read_maintenance(call: Call, what: str) -> tuple[bool, str]:
    """Return whether to enable maintenance, and the reason. ``what`` is "service" or "node"."""
    if not call.query.one("enable"):
        raise ConsulError(400, "Missing value for enable")
    return call.query.is_set("enable"), call.query.one("reason") or _NO_REASON.format(what)


# Endpoints that change a check


class UpdateForm(msgspec.Struct):
    """The request body of ``agent/check/update``."""

    status: str = ""
    output: str = ""


async def register_check(call: Call) -> BufferedResponse:
    """Add a check to the node or to one of its services."""
    form = await call.body(CheckForm)
    if not form.name:
        raise ConsulError(400, "Missing check name")
    agent = Agent(call)

    # A check's owner is either a service and an instance id, or a node. The other fields are "".
    service = ""
    instance_id = ""
    node = agent.node
    record = None
    if form.serviceid:
        record = await agent.find_latest(form.serviceid)
        if record is None:
            raise ConsulError(404, f'ServiceID "{form.serviceid[:200]}" does not exist')
        service = record.instance.service
        instance_id = record.instance.id
        node = ""

    check_id = form.check_id
    check = _probed_check(call, agent, form, check_id, form.name)
    commands: list[Command] = []
    if node and not (agent.is_server or agent.is_registered):
        commands.append(PutNode(NodeEntry(node, agent.address)))
    commands += put_check(agent.find_own_check(check_id), (service, instance_id, node), check, form)

    with restoring(call, agent.node, record.instance) if record else nullcontext():
        await call.write(commands)
    return _EMPTY


async def deregister_check(call: Call) -> BufferedResponse:
    agent = Agent(call)
    state = await _require_check(call, agent)
    with agent.changing(state):
        await call.write([DropCheck(state.service, state.id, state.node, state.check.id)])
    return _EMPTY


async def pass_check(call: Call) -> BufferedResponse:
    return await _report(call, "passing", call.query.one("note"))


async def warn_check(call: Call) -> BufferedResponse:
    return await _report(call, "warning", call.query.one("note"))


async def fail_check(call: Call) -> BufferedResponse:
    return await _report(call, "critical", call.query.one("note"))


async def update_check(call: Call) -> BufferedResponse:
    """Set the status and output of a TTL check."""
    form = await call.body(UpdateForm)
    if form.status not in ("passing", "warning", "critical"):
        raise ConsulError(400, f"Invalid check status: '{form.status[:40]}'")
    return await _report(call, read_status(form.status, "critical"), form.output)


async def _require_check(call: Call, agent: Agent) -> CheckState:
    """Return the client's check with the requested id, or raise a 404 error.

    If only another client has a check with this id, the error is still a 404 and not a 403. Clients
    rely on the 404 to register their own check again.
    """

    def find() -> CheckState | None:
        own = agent.find_own_check(call.rest)
        return own or job_check(call, agent.node, call.rest)

    if (state := find()) is None:
        await call.catch_up_with_leader()
        state = find()

    if state is None:
        raise ConsulError(
            404,
            f'Unknown check ID "{call.rest[:200]}". Ensure that the check ID is passed, not the '
            "check name, and that the token may change the check.",
        )
    return state


async def _report(call: Call, status: CheckStatus, output: str) -> BufferedResponse:
    # Fail early if this server has no quorum. Its catalog may be missing a recently added check,
    # and the client would get a misleading 404.
    await call.registry.node.freshness.require_majority()

    agent = Agent(call)
    state = await _require_check(call, agent)
    if state.check.kind != "ttl":
        raise ConsulError(500, f'CheckID "{call.rest[:200]}" does not have associated TTL')

    with agent.changing(state):
        await call.features.checks.report(
            state.service, state.id, state.check.id, status, output, node=state.node
        )
    return _EMPTY
