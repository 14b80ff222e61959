"""Open and renew the sessions of agents, and tell each agent which of its cached data is outdated.

A renewal writes nothing to the log. When a session expires, the machine's lock sessions end and its
instances count as unresponsive.

A busy machine must not lose its session, so the cost of a report does not grow with the number of
instances and checks. For the same reason, a report is exempt from the limits on the agent's other
requests, such as check results and DNS queries.

The response has a version of the machine's instances and checks, and a summary of the changes to
services. ``change_counters`` describes the summary.
"""

import secrets
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from waypost._base.protocol.check_validation import validate_node
from waypost._base.protocol.health_checks import ALIVE, NodeEntry, NodeName, is_live_agent
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.change_counters import COUNTERS, GENERATION_BYTES, counter_of
from waypost._base.protocol.native.commands import (
    AddCredential,
    Apply,
    DropTrustRule,
    ObtainToken,
    PutApplication,
    PutIdentity,
    PutTrustRule,
    RevokeIdentity,
    SetAccess,
)
from waypost._server.catalog.state import Applied
from waypost._server.features.agents.machine_checks import RUN_AGENT, MachineChecks
from waypost._server.features.agents.machines import ALIVE_OUTPUT, Machines
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    Principal,
    identity_namespace,
    require_request,
    using_principal,
)
from waypost._server.registry.namespaces import NO_AGENT, AgentDefault
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost.errors import Overloaded, Unavailable
from waypost.model import Revision, ServiceName

# The commands that can end a token's access to data that an agent has cached.
_REVOKING: Final = (
    AddCredential,
    Apply,
    DropTrustRule,
    ObtainToken,
    PutApplication,
    PutIdentity,
    PutTrustRule,
    RevokeIdentity,
    SetAccess,
)

# The size of a machine's random version. At this size, two versions practically never collide.
_VERSION_BYTES: Final = 8


class _ChangeSummary:
    """A node's summary of changes.

    Maintaining the summary slows writes, so it stays empty until the first agent asks for it.
    """

    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._summary = bytearray()

    def current(self) -> bytes:
        """Return the summary. The first call starts to maintain it."""
        if not self._summary:
            self._summary += secrets.token_bytes(GENERATION_BYTES) + bytes(COUNTERS)
            observers = self._registry.node.observers
            observers.on_services_changed.append(self._count)
            observers.on_applied.append(self._on_applied)
            self._registry.unfiltered.on_site_change(self._count)
        return bytes(self._summary)

    def _count(self, services: Iterable[ServiceName]) -> None:
        """Increase the one-byte counters of the services that have changed."""
        for counter in set(map(counter_of, services)):
            self._summary[counter] = (self._summary[counter] + 1) % 256

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        if applied.rechecked:
            self._count(applied.rechecked)

        if applied.has_new_access and _may_revoke_access(applied):
            self._summary[:GENERATION_BYTES] = secrets.token_bytes(GENERATION_BYTES)


def _may_revoke_access(applied: Applied) -> bool:
    for _, commands, _ in applied.attributed:
        if any(isinstance(command, _REVOKING) for command in commands):
            return True
    return False


class _MachineVersions:
    """A random value per machine, which changes whenever its ``AgentEntries`` may have changed."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._versions: dict[NodeName, bytes] = {}

    def attach(self) -> None:
        self._node.observers.on_applied.append(self._on_applied)
        self._node.observers.on_restored.append(self._versions.clear)

    def current(self, name: NodeName) -> bytes:
        """Return a machine's version. Nothing is stored for a machine without checks."""
        new_version = secrets.token_bytes(_VERSION_BYTES)
        if not self._node.catalog.checks.of_node(name):
            return new_version
        return self._versions.setdefault(name, new_version)

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        for name in applied.checks.nodes:
            self._versions.pop(name, None)


class ForwardingAgent(msgspec.Struct, frozen=True):
    """The agent that forwards the HTTP requests on a connection."""

    name: NodeName
    address: str
    # The agent's own principal. Each request is authenticated by its own token.
    principal: Principal | None
    default: AgentDefault = NO_AGENT

    def require_grant(self) -> None:
        """Raise ``Unauthenticated`` or ``Denied`` unless the agent's token is still sufficient."""
        if self.principal is not None:
            self.principal.refresh()
            self.principal.require_request(wire.AGENT_TUNNEL, RUN_AGENT, self.name)


class AgentOperations:
    def __init__(self, registry: NodeRegistry, checks: CheckOperations) -> None:
        self._node = registry.node
        self._checks = checks
        self.machines = Machines(registry)
        self.machine_checks = MachineChecks(registry, self.machines)
        self._changes = _ChangeSummary(registry)
        self._versions = _MachineVersions(self._node)

    def attach(self) -> None:
        self._versions.attach()

    async def report(self, report: agent_wire.AgentReport) -> agent_wire.AgentState:
        """Open or renew an agent's session."""
        node = self._node
        if report.is_first:
            # Catch up with the log first. An outdated response could make the agent forget the
            # registrations that a listing omits, or delete its cache because it is denied.
            await node.barrier()

        require_request(wire.AGENT_REPORT, RUN_AGENT, report.name)
        validate_node(NodeEntry(report.name, report.address))
        if report.has_unsent_failures and not is_live_agent(self.machines.session_of(report.name)):
            # The session has ended, and the catalog lacks some failures that the agent has seen.
            # Reviving the session now would show those checks as passing. The report is therefore
            # refused until the agent has sent its results.
            raise Unavailable("The agent is sending the results of its checks to the registry.")

        is_new_session = await self.machines.join(report)
        if not is_new_session:
            await self._renew_session(report.name)
        if report.has_lost_checks:  # The agent cannot list its checks or send their results.
            with suppress(Overloaded):  # The session is renewed, and the next report tries again.
                await self.machine_checks.fail_lost(report)

        version = self._versions.current(report.name)
        session = self.machines.session_id(report.name)
        namespace = identity_namespace(PRINCIPAL.get())
        changes = self._changes.current()
        return agent_wire.AgentState(session, version, changes, namespace, node.settings.apis)

    async def _renew_session(self, name: NodeName) -> None:
        # Reviving an expired session is a write. Make it without the agent's principal, because
        # the results of the agent's checks may have used up that principal's write rate.
        with using_principal(None):
            await self._checks.report("", "", ALIVE, "passing", ALIVE_OUTPUT, node=name)
