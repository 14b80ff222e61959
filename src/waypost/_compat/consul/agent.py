"""Emulate the Consul agent that a request to ``/v1/agent`` talks to.

In Consul, each node runs an agent, and a service id is unique only within that node. In Waypost,
the registry server answers these requests for all machines. For each request, an ``Agent`` works
out which node the client means, and looks up the services and checks on that node. The handlers
that use it are in ``agent_reads``, ``agent_services`` and ``agent_checks``.

The permission checks (``is_allowed``, ``is_nomad_of``, ``may_change``) take no client argument.
They apply to the client of the current request, whose identity is in a context variable.
"""

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from itertools import islice

from waypost._base.protocol.health_checks import CheckState
from waypost._base.protocol.native.commands import DropNode
from waypost._compat.consul.call import Call
from waypost._compat.consul.names import service_id_of, service_of
from waypost._compat.consul.node_view import NodesView, hosts_of, known_address
from waypost._compat.consul.nomad import is_nomad_of, originality, with_job_permission
from waypost._compat.consul.precedence import may_change, precedence, services_on
from waypost._compat.consul.registration import choose_instance_id
from waypost._server.registry.auth.principals import is_allowed
from waypost._server.registry.reads.catalog_reader import CatalogReader, own_check
from waypost._server.runtime.chunking import sorted_cooperatively
from waypost.model import Record

HEADER = "x-waypost-node"


class Agent:
    """The emulated Consul agent for the node that a request refers to.

    The node's name is the first of these that applies:

    1. The name of the Waypost agent (an optional proxy on a machine) that forwarded the request.
    2. The ``X-Waypost-Node`` header or the ``node`` parameter.
    3. The name of this server, if the client is on the same machine.
    4. The client's IP address.
    """

    def __init__(self, call: Call) -> None:
        self._call = call
        self._this_server = call.reads.name
        guessed_node = self._this_server if call.is_local else call.client_address
        self.node = named_node(call) or guessed_node
        self.namespace = call.namespace
        # True if the client is Nomad, and may manage the jobs' services on this node.
        self.is_nomad = is_nomad_of(self.node)
        self._servers = call.state.servers()
        self._server_hosts = hosts_of(tuple(self._servers))
        self.is_server = self.node in self._server_hosts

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
        """Return a sort key that decides which of several services with the same id comes first.

        If the teams A and B have both registered the id "web" on this node, a client of A gets A's
        service, because the services that a client may change take precedence.
        """
        catalog = self._call.reads.catalog
        if not self.is_nomad:
            return precedence(catalog, record)

        # Nomad manages the services of all jobs on its machine, so that rule is not enough. Prefer
        # the service that Nomad itself most likely registered over another team's copy of the id.
        # ``originality`` returns one boolean for each piece of evidence, the strongest first.
        evidence = originality(self._call.features, catalog, record)
        lacks_evidence = [not is_present for is_present in evidence]  # False sorts first.
        return *lacks_evidence, *precedence(catalog, record)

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

        def may_change_checks_of(service: str) -> bool:
            is_node_check = not service
            return is_node_check or may_change_service(catalog, service)

        if self._may_change_node():
            # Consider the checks of the node itself as well as those of the client's services.
            return catalog.check_on(self.node, check_id, may_change_checks_of)
        return own_check(catalog, self.node, check_id)

    def _may_change_node(self) -> bool:
        """Return True if the client may change this node, as the node's Waypost agent may."""
        # Permissions are defined for commands, so ask about one without running it.
        return is_allowed(DropNode(self.node))

    def with_permission_for(self, state: CheckState) -> AbstractContextManager[None]:
        """Return a context in which Nomad may change this check if it belongs to a job's service.

        Other clients keep their usual permissions. See ``with_job_permission``.
        """
        catalog = self._call.reads.catalog
        record = None
        if state.service:  # Otherwise the check belongs to the node.
            record = (catalog.service(state.service) or {}).get(state.id)
        return with_job_permission(catalog, self.node, record)

    def instances_of(self, name: str) -> list[Record]:
        """Return the instances of the named service on this node, sorted by Consul service id."""
        catalog = self._call.reads.catalog
        service = service_of(name, self.namespace)
        if not catalog.shows(service):
            return []
        records = catalog.service(service) or {}

        here = [records[instance_id] for instance_id in self._ids_on_node(service, records)]
        return sorted(here, key=lambda record: (service_id_of(record.instance), record.instance.id))

    def _ids_on_node(self, service: str, records: Mapping[str, Record]) -> list[str]:
        """Return the ids of those instances of a service (``records``) that are on this node.

        Either the node or the service can have thousands of instances, so visit the smaller set.
        """
        nodes = self._call.reads.catalog.nodes
        # One more than the service's size is enough to tell which set is smaller.
        on_node = list(islice(nodes.each_on(self.node), len(records) + 1))
        if len(on_node) <= len(records):
            return [instance_id for of_service, instance_id in on_node if of_service == service]

        return [
            instance_id
            for instance_id in records
            if (service, instance_id) in nodes.with_id(self.node, instance_id)
        ]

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
    # The catalog shows a service's checks to exactly those clients that may change the service.
    return catalog.shows_checks(service)
