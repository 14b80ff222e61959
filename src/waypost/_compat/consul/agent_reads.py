"""Handlers for the read endpoints under ``/v1/agent`` and ``/v1/status``.

Clients with different tokens can register the same id on one node. Most clients then see all of
those entries, but Nomad must see only the one to which it most likely gave that id.
"""

import hashlib
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Any, Final

import msgspec

from waypost._base.net.host_port import join_host_port, split_host_port
from waypost._base.protocol.exact_version import exact_version
from waypost._base.protocol.health_checks import (
    ALIVE,
    MAINTENANCES,
    CheckState,
    NodeEntry,
    agent_session,
    is_live_agent,
)
from waypost._compat.consul.agent import Agent, may_change_service, named_node
from waypost._compat.consul.blocking_queries import remaining
from waypost._compat.consul.call import JSON, Call, encode_array, encode_json, encode_sorted
from waypost._compat.consul.check_view import ChecksView, render_check
from waypost._compat.consul.errors import PLAIN, USE_AGENT, ConsulError
from waypost._compat.consul.filters import CHECK_FIELDS, SERVICE_FIELDS, Test
from waypost._compat.consul.nomad import original_check
from waypost._compat.consul.precedence import put_by_id
from waypost._server.api.http_server.app import Response, response_of
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.catalog.tables.services import key_of
from waypost._server.runtime.chunking import cooperatively
from waypost.model import Record

# The Consul version that this API emulates. Clients use it to detect supported features.
CONSUL_VERSION: Final = "1.16.4"
_PROXY_HEADERS: Final = frozenset(("forwarded", "x-forwarded-for"))


# The values of a member's `Status` in Serf, Consul's gossip library.
_MEMBER_ALIVE: Final = 1
_MEMBER_FAILED: Final = 4

_BUILD_DATE: Final = "1970-01-01T00:00:00Z"

# The HTTP status for each health status. `_worst` relies on the order, from best to worst.
_HTTP_STATUSES: Final = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}


async def self_(call: Call) -> BufferedResponse:
    """Return the agent's configuration, built from its node and this server."""
    agent = Agent(call)
    state = call.state
    shown = agent.nodes.render(agent.node, agent.address)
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
        "BuildDate": _BUILD_DATE,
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
        """Render a node as a member, or return None if it is a server or has no Waypost agent."""
        session = agent_session(catalog.checks.of_node(entry.name))
        if session is None or entry.name in servers:
            return None
        status = _MEMBER_ALIVE if is_live_agent(session) else _MEMBER_FAILED
        member = _member(entry.name, join_host_port(entry.address, 0), datacenter, role="node")
        return member | {"Status": status}

    of_servers = (_member(name, address, datacenter) for name, address in servers.items())
    of_agents = map(of_agent, list(catalog.nodes.entries.values()))
    parts = await encode_array(chain(of_servers, of_agents))  # This skips the None values.
    return response_of(call.formatted(parts), JSON, [])


async def version(call: Call) -> BufferedResponse:
    return call.plain(
        {"SHA": "", "BuildDate": _BUILD_DATE, "HumanVersion": CONSUL_VERSION, "FIPS": ""}
    )


async def services(call: Call) -> Response:
    """Return the services on the node, ordered by service id."""
    _require_own_node(call)
    test = call.filter(SERVICE_FIELDS)
    entries = map(call.view().services.render_for_agent, await Agent(call).records())
    groups = ([entry] for entry in entries)
    return await _keyed_by(call, "ID", groups, test)


async def checks(call: Call) -> Response:
    _require_own_node(call)
    test = call.filter(CHECK_FIELDS)
    agent = Agent(call)
    view = call.view().checks
    catalog = call.reads.catalog

    render: Callable[[Record], list[dict[str, Any]]] = view.render_for_instance
    if agent.is_nomad:
        render = _OriginalChecks(call, view, agent.node).render
    of_services = map(render, await agent.records())

    # As in Consul, an agent does not list the check of its own liveness.
    states = catalog.checks.of_node(agent.node)
    of_node = [render_check(state, agent.node) for state in states if state.check.id != ALIVE]

    # If two checks have the same id, the first one keeps it as its key. A client should find its
    # own check under that key, so the node's checks come first only for a client that may change
    # them. Nomad's checks belong to services.
    may_change_node_checks = may_change_service(catalog, "")  # The name "" stands for the nodes.
    is_node_first = may_change_node_checks and not agent.is_nomad
    groups = chain([of_node], of_services) if is_node_first else chain(of_services, [of_node])
    return await _keyed_by(call, "CheckID", groups, test)


class _OriginalChecks:
    """Renders the checks of a node's instances for Nomad, which sees one check for each id."""

    def __init__(self, call: Call, view: ChecksView, node: str) -> None:
        self._call = call
        self._view = view
        self._node = node
        # The result of `original_check` for each check id that has been looked up.
        self._originals: dict[str, CheckState | None] = {}

    def render(self, record: Record) -> list[dict[str, Any]]:
        """Render an instance's checks, except those whose original belongs to another instance."""
        check_ids = [state.check.id for state in self._view.states_of(record)]
        copies = {check_id for check_id in check_ids if self._is_copy(record, check_id)}
        rendered = self._view.render_for_instance(record)
        return [check for check in rendered if check["CheckID"] not in copies]

    def _is_copy(self, record: Record, check_id: str) -> bool:
        if check_id not in self._originals:
            self._originals[check_id] = original_check(self._call, self._node, check_id)
        original = self._originals[check_id]
        return original is not None and (original.service, original.id) != key_of(record)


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
        # ``hold`` does not block while the server is stopping, or for a request that the server has
        # restarted after a change of permissions. The loop would spin in those cases.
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
    return _health_response(call, _HTTP_STATUSES[status], status, shown)


async def health_by_name(call: Call) -> BufferedResponse:
    """Return the worst health status among a service's instances on the node."""
    records = Agent(call).instances_of(call.rest)
    if not records:
        return _health_response(call, 404, f"ServiceName {call.rest[:200]} Not Found", [])

    shown = [_aggregated(call, record) for record in records]
    worst = _worst(entry["AggregatedStatus"] for entry in shown)
    return _health_response(call, _HTTP_STATUSES[worst], worst, shown)


async def leader(call: Call) -> BufferedResponse:
    """Return the leader's address, or an empty string if there is no leader."""
    return call.plain(dict(call.state.servers()).get(call.reads.leader, ""))


async def peers(call: Call) -> BufferedResponse:
    return call.plain([address for _, address in call.state.servers()])


def _require_own_node(call: Call) -> None:
    """Refuse to list a node that the clients of a proxy share.

    If such clients name no node, they all get the one that is guessed from the proxy's address.
    Programs such as Nomad deregister the listed services that they do not run, so they would remove
    the services of other machines.
    """
    if named_node(call):
        return

    came_through_proxy = not _PROXY_HEADERS.isdisjoint(call.query.headers)
    if came_through_proxy:
        raise ConsulError(
            400,
            "The request came through a proxy, so the client's machine is unknown. "
            f"{USE_AGENT}, or start the nodes with --proxy-from.",
        )


def _worst(statuses: Iterable[str]) -> str:
    best_first = list(_HTTP_STATUSES)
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
    shown = call.view().services.render_for_agent(record)
    digest = hashlib.blake2b(encode_json(shown), digest_size=8).hexdigest()
    return {**shown, "ContentHash": digest}


def _aggregated(call: Call, record: Record) -> dict[str, Any]:
    """Render a service with its checks and with the status that they add up to."""
    view = call.view()
    shown_checks = view.checks.render_all(record)
    if any(check["CheckID"].startswith(MAINTENANCES) for check in shown_checks):
        status = "maintenance"
    else:
        status = _worst(check["Status"] for check in shown_checks)

    return {
        "AggregatedStatus": status,
        "Service": view.services.render_for_agent(record),
        "Checks": shown_checks,
    }


def _health_response(call: Call, code: int, reason: str, shown: Any) -> BufferedResponse:
    accept = call.query.headers.get("accept", "")
    wants_text = call.query.one("format") == "text" or accept.startswith("text/plain")
    headers = [(b"x-consul-reason", reason.encode("latin-1", "replace"))]
    if wants_text:
        return BufferedResponse.of(reason.encode(), code, PLAIN, headers)
    return call.plain(shown, code, headers)
