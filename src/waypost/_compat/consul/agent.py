"""The Consul agent that a request to ``/v1/agent`` talks to.

In Consul, an agent runs on each machine, and a service id is unique only within that agent.
Waypost's agents are optional and forward their requests, so every server emulates the agents of
all machines. The Consul node that a request to ``/v1/agent`` refers to is the first of these that
applies:

1. The name of the agent that forwarded the request.
2. The ``X-Waypost-Node`` header or the ``node`` parameter.
3. The name of this server, if the client is on the same machine.
4. The client's IP address.

A request can only read and change the services and checks on its own node. The handlers are in
``agent_reads``, ``agent_services`` and ``agent_checks``.

Clients with different tokens share a node, so two of its services can have the same id. Suppose
that the teams A and B have both registered the id "web". When a client of A asks for "web", it gets
A's service, because a client's own services (those that it may change) take precedence.

A Nomad client with the ``nomad`` grant manages the services of all jobs on its machine, so that
rule cannot choose between two jobs. It gets the service to which Nomad most likely gave that id.
The ``nomad`` module explains how that service is recognized.
"""

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from itertools import islice

from waypost._compat.consul.call import Call
from waypost._compat.consul.names import service_id_of, service_of
from waypost._compat.consul.node_view import NodesView, hosts_of, known_address
from waypost._compat.consul.nomad import is_nomad_of, originality, with_job_permission
from waypost._compat.consul.precedence import may_change, precedence, services_on
from waypost._compat.consul.registration import choose_instance_id
from waypost._protocol.health_checks import CheckState
from waypost._protocol.native.commands import DropNode
from waypost._server.registry.auth.principals import is_allowed
from waypost._server.registry.reads.catalog_reader import CatalogReader, own_check
from waypost._server.runtime.chunking import sorted_cooperatively
from waypost.model import Record

HEADER = "x-waypost-node"


class Agent:
    """The emulated Consul agent for the node that a request refers to."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._this_server = call.reads.name
        guessed_node = self._this_server if call.is_local else call.client_address
        self.node = named_node(call) or guessed_node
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
        call = self._call
        return call.forwarding_agent is not None or self.node in call.reads.catalog.nodes.entries

    @property
    def address(self) -> str:
        """The node's address from the catalog, or the client's address if the catalog has none."""
        call = self._call
        hosts = self._server_hosts
        if call.forwarding_agent is not None:
            return call.forwarding_agent.address

        if known := known_address(call.reads.catalog, hosts, self.node):
            return known
        of_client = hosts.get(self._this_server) if call.is_local else call.client_address
        return of_client or "127.0.0.1"

    async def records(self) -> Iterable[Record]:
        """Return the services on the node, in order of precedence."""
        records = await self._call.state.named_on(self.node)
        return await sorted_cooperatively(records, self._precedence)

    def _precedence(self, record: Record) -> tuple[int, ...]:
        """Return a sort key that puts the service that an id refers to before the others."""
        catalog = self._call.reads.catalog
        if not self.is_nomad:
            return precedence(catalog, record)

        signs = originality(self._call.features, catalog, record)
        missing_signs = [not sign for sign in signs]  # False sorts first.
        return *missing_signs, *precedence(catalog, record)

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
        may_change_this_node = is_allowed(DropNode(self.node))  # The command is only a probe.
        if not may_change_this_node:
            return own_check(catalog, self.node, check_id)

        # ``own_check`` finds a node's checks only for a client that may change all nodes. It would
        # miss them for an agent's token, which may change just its own node.
        def may_change_checks_of(service: str) -> bool:
            is_node_check = not service
            return is_node_check or may_change_service(catalog, service)

        return catalog.check_on(self.node, check_id, may_change_checks_of)

    def with_permission_for(self, state: CheckState) -> AbstractContextManager[None]:
        """Return a context in which Nomad may change this check if it belongs to a job's service.

        Other clients keep their usual permissions. See ``with_job_permission``.
        """
        catalog = self._call.reads.catalog
        record = None
        if state.service:  # Otherwise the check belongs to the node.
            instance_id = state.id
            record = (catalog.service(state.service) or {}).get(instance_id)
        return with_job_permission(catalog, self.node, record)

    def instances_of(self, name: str) -> list[Record]:
        """Return the instances of the named service on this node, sorted by Consul service id."""
        catalog = self._call.reads.catalog
        service = service_of(name, self.namespace)
        if not catalog.shows(service):
            return []
        records = catalog.service(service) or {}

        keys = self._candidate_keys(records)
        here = [records[instance_id] for of_service, instance_id in keys if of_service == service]
        return sorted(here, key=lambda record: (service_id_of(record.instance), record.instance.id))

    def _candidate_keys(self, records: Mapping[str, Record]) -> list[tuple[str, str]]:
        """Return (service, instance id) pairs from this node that may belong to a service.

        ``records`` has the service's instances. The result includes all of them that run here.
        Either the node or the service can have thousands of instances, so visit the smaller set.
        """
        nodes = self._call.reads.catalog.nodes
        # One more than the service's size is enough to tell which set is smaller.
        on_node = list(islice(nodes.each_on(self.node), len(records) + 1))
        if len(on_node) <= len(records):
            return on_node

        keys: list[tuple[str, str]] = []
        for instance_id in records:
            keys += nodes.with_id(self.node, instance_id)
        return keys

    def instance_id(self, service: str, service_id: str) -> str:
        """Return the Waypost instance id for a Consul service id on this node.

        The ``names`` module describes how the two kinds of id are mapped.
        """
        records = self._call.reads.catalog.service(service) or {}
        is_only_server = len(self._servers) == 1 and self.node == self._this_server
        return choose_instance_id(records, service_id, self.node, prefers_plain_id=is_only_server)


def named_node(call: Call) -> str:
    """Return the node that the client or its agent has named, or "" if it must be guessed."""
    if call.forwarding_agent is not None:
        return call.forwarding_agent.name
    return call.query.headers.get(HEADER) or call.query.one("node")


def may_change_service(catalog: CatalogReader, service: str) -> bool:
    """Return True if the client may change a service."""
    # The catalog shows a service's checks to exactly those clients that may change the service.
    return catalog.shows_checks(service)
