"""The registry's side of ``waypost agent``: sessions, and the results of the agents' checks.

A session is the TTL check ``serfHealth`` of the agent's machine. Renewing it therefore writes
nothing to the log. When it expires, the machine's lock sessions end and its instances are silent
(see ``catalog.eviction``). ``machines`` decides which agent may have a session.

The agent renews its session with a *report*. A busy machine must not lose its session, so the cost
of a report does not grow with the number of instances and checks. For the same reason, a report is
exempt from the limits on the agent's other requests (check results, listings and DNS queries).

The response to a report has a *summary of changes* (see ``change_counters``), from which the agent
finds its outdated cache entries. A *listing* is the response of ``entries``.
"""

import asyncio
import secrets
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from waypost._protocol.check_validation import validate_node
from waypost._protocol.field_limits import validate_fields
from waypost._protocol.health_checks import (
    ALIVE,
    CheckState,
    NodeEntry,
    NodeName,
    abbreviated,
    agent_of,
    check_hash,
    cut_output,
    is_live_agent,
)
from waypost._protocol.native import agent_wire, wire
from waypost._protocol.native.change_counters import COUNTERS, EPOCH_BYTES, counter_of
from waypost._protocol.native.commands import (
    AddCredential,
    Apply,
    Command,
    DropTrustRule,
    ObtainToken,
    PutApplication,
    PutIdentity,
    PutTrustRule,
    ReportCheck,
    RevokeIdentity,
    SetAccess,
    encode_part,
)
from waypost._protocol.native.provider_wire import Outcomes
from waypost._server.catalog.state import Applied
from waypost._server.features.agents.machines import ALIVE_OUTPUT, Machines
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    PROTOCOL,
    Principal,
    current_account,
    identity_namespace,
    require_request,
    using_principal,
)
from waypost._server.registry.namespaces import NO_AGENT, AgentDefault
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime.chunking import cooperatively
from waypost._server.tenants import in_turns
from waypost.errors import Overloaded, Unavailable
from waypost.model import Revision, ServiceName
from waypost.model._limits import ITEMS_MAX

PROBED_BYTES_MAX: Final = 4 << 20
"""The size of the checks that one agent runs, which fits about 15,000 and is sent in one frame."""
RUN_AGENT: Final = "run the agent of"
"""The action that an error names if a token may not act as a machine's agent."""
_LOST_OUTPUT: Final = "The agent cannot report its checks. See the agent's log."
_NO_ROOM_OUTPUT: Final = "The agent has no room for this check. Remove some of its owner's checks."
_VERSION_BYTES: Final = 8
"""The size of a listing's random version, with which two versions practically never collide."""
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
"""The commands that can end a token's access to data that an agent has cached."""


class ForwardingAgent(msgspec.Struct, frozen=True):
    """The agent that forwards the HTTP requests on a connection."""

    name: NodeName
    address: str
    principal: Principal | None
    """The agent's own principal. Each request is authenticated by its own token."""
    default: AgentDefault = NO_AGENT

    def require_grant(self) -> None:
        """Raise ``Unauthenticated`` or ``Denied`` unless the agent's token is still sufficient."""
        if self.principal is not None:
            self.principal.refresh()
            self.principal.require_request(wire.AGENT_TUNNEL, RUN_AGENT, self.name)


class _SizedCheck(NamedTuple):
    """A check that an agent should run, with its owner and its encoded size."""

    owner: str
    size: int
    state: CheckState


class AgentOperations:
    """The operations that a node performs for agents."""

    def __init__(self, registry: NodeRegistry, checks: CheckOperations) -> None:
        self._registry = registry
        self._node = registry.node
        self._checks = checks
        self.machines = Machines(registry)
        self._changes = bytearray()
        """The summary of changes. Maintaining it slows writes, so the first report creates it."""

    def _summarize_changes(self) -> bytes:
        """Return the summary of changes. The first call starts to maintain it."""
        if not self._changes:
            self._changes += secrets.token_bytes(EPOCH_BYTES) + bytes(COUNTERS)
            self._node.observers.on_services_changed.append(self._count)
            self._node.observers.on_applied.append(self._applied)
            self._registry.unfiltered.on_site_change(self._count)
        return bytes(self._changes)

    def _count(self, services: Iterable[ServiceName]) -> None:
        """Increase the one-byte counters of the services that have changed."""
        for counter in set(map(counter_of, services)):
            self._changes[counter] = (self._changes[counter] + 1) % 256

    def _applied(self, _: Revision, applied: Applied) -> None:
        if applied.rechecked:
            self._count(applied.rechecked)

        if applied.has_new_access and _may_revoke_access(applied):
            # A new epoch tells the agents that any cached data may be outdated.
            self._changes[:EPOCH_BYTES] = secrets.token_bytes(EPOCH_BYTES)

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
        if report.has_lost_checks:
            with suppress(Overloaded):  # The session is renewed, and the next report tries again.
                await self._fail_lost(report)

        version = self._listing_version(report.name)
        session = self._session_id(report.name)
        namespace = identity_namespace(PRINCIPAL.get())
        changes = self._summarize_changes()
        return agent_wire.AgentState(session, version, changes, namespace, node.settings.apis)

    def _listing_version(self, name: NodeName) -> bytes:
        """Return a random value that changes whenever a machine's listing may have changed.

        The value is stored in the catalog, which deletes it at such a change. The next call then
        stores a new one. Nothing is stored for a machine without checks.
        """
        checks = self._node.catalog.checks
        new_version = secrets.token_bytes(_VERSION_BYTES)
        if not checks.of_node(name):
            return new_version
        return checks.versions.setdefault(name, new_version)

    def _session_id(self, name: NodeName) -> str:
        entry = self._node.catalog.nodes.entries.get(name) or NodeEntry(name)
        return f"{self._node.cluster}:{entry.revision}"

    async def _fail_lost(self, report: agent_wire.AgentReport) -> None:
        """Fail the checks that have failed on the agent, and those that have never had a result.

        The agent still probes the others, so their status is right. If the report has no list of
        failed checks, all of the agent's checks fail.
        """
        failed = None if report.failed_checks is None else set(report.failed_checks)

        lost = list[CheckState]()
        states = await self._states(report.name)
        async for state in cooperatively(_probed(report.name, states)):
            if failed is None or _has_no_result(state) or check_hash(state) in failed:
                lost.append(state)

        await self._fail(lost, _LOST_OUTPUT)

    async def _renew_session(self, name: NodeName) -> None:
        # Reviving an expired session is a write. Make it without the agent's principal, because
        # the results of the agent's checks may have used up that principal's write rate.
        with using_principal(None):
            await self._checks.report("", "", ALIVE, "passing", ALIVE_OUTPUT, node=name)

    async def store(self, batch: agent_wire.AgentResults) -> None:
        """Commit the results of the checks that run on this agent, and ignore all others.

        The agent has no grant for the services, so the registry writes the results itself.
        """
        require_request(wire.AGENT_RESULTS, RUN_AGENT, batch.sender.name)
        self.machines.require_free_name(batch.sender)

        commands: list[Command] = [
            msgspec.structs.replace(result, output=cut_output(result.output), is_silent=False)
            for result in batch.results
            if self._runs_on(batch.sender.name, result)
        ]
        if not commands:
            return

        principal = PRINCIPAL.get()
        if principal is not None and principal.usage is not None:
            # Count the commands toward the identity's write rate only. The write ends here at once,
            # because ``_write_results`` counts pending results toward a limit of their own.
            principal.usage.begin_write(len(commands), size=0)
            principal.usage.end_write(len(commands), size=0)
        await self._write_results(commands)

    async def _write_results(self, commands: list[Command]) -> None:
        """Commit results.

        They count as the agent's pending results until the write ends, even if the agent leaves.
        """
        node = self._node
        part = encode_part(commands)
        for command in commands:
            validate_fields(command)

        node.admit("register")
        stop_counting = node.pending_results.begin(current_account(), len(commands), len(part))

        done: asyncio.Future[Outcomes] = asyncio.get_running_loop().create_future()
        request_id = node.awaited.expect([(done, len(commands))])
        done.add_done_callback(lambda _: stop_counting())
        node.offer(part, node.awaited, request_id, None, PROTOCOL.get())

        await _wait_without_canceling(done)

    def _runs_on(self, name: NodeName, result: ReportCheck) -> bool:
        """Return True if a result is for a check that the named agent runs on its own machine."""
        catalog = self._node.catalog
        key = (result.service, result.id)
        state = catalog.checks.find(key, result.node, result.check_id)
        is_here = result.node == name or key in catalog.nodes.with_id(name, result.id)
        if not is_here or state is None:
            return False

        agent, _origin = agent_of(state.check)
        return agent == name

    async def entries(self, name: NodeName) -> agent_wire.AgentEntries:
        """List a machine's entries, and fail the checks that exceed their owner's share."""
        require_request(wire.AGENT_ENTRIES, RUN_AGENT, name)
        keys = list(self._node.catalog.nodes.each_on(name))

        states = await self._states(name)

        ttls_ms = dict[str, int]()
        async for state in cooperatively(states):
            # Tenants can use the same id, and must not shorten each other's TTL.
            check_id = abbreviated(state.check.id)
            ttl_ms = state.check.ttl_ms if state.check.kind == "ttl" else 0
            ttls_ms[check_id] = max(ttls_ms.get(check_id, 0), ttl_ms)

        probed, unprobed = await self._share_room(_probed(name, states))
        await self._fail(unprobed, _NO_ROOM_OUTPUT)

        ids = [abbreviated(instance_id) for _, instance_id in keys]
        return agent_wire.AgentEntries(ids, ttls_ms, probed, self._session_id(name))

    async def _share_room(
        self, states: list[CheckState]
    ) -> tuple[dict[str, list[CheckState]], list[CheckState]]:
        """Return the checks that fit in ``PROBED_BYTES_MAX``, by owner, and those that do not."""
        checks = list[_SizedCheck]()
        async for state in cooperatively(states):
            size = len(wire.encode((state.service, state.id, state.check)))
            checks.append(_SizedCheck(self._owner_of(state), size, state))
        checks = in_turns(checks, lambda check: check.owner, lambda check: check.size)

        probed = dict[str, list[CheckState]]()
        unprobed = list[CheckState]()
        left_bytes = PROBED_BYTES_MAX
        async for owner, size, state in cooperatively(checks):
            left_bytes -= size
            if left_bytes < 0:
                unprobed.append(state)
            else:
                short = msgspec.structs.replace(state, output=abbreviated(state.output))
                probed.setdefault(owner, []).append(short)
        return probed, unprobed

    async def _states(self, name: NodeName) -> list[CheckState]:
        """Return the checks of a machine and of the instances on it."""
        catalog = self._node.catalog
        states = list(catalog.checks.of_node(name))
        async for key in cooperatively(list(catalog.nodes.each_on(name))):
            states += catalog.checks.own(key)
        return states

    def _owner_of(self, state: CheckState) -> str:
        key = state.service, state.id, state.node, state.check.id
        return self._node.catalog.owners.owner_of_check(key)

    async def _fail(self, states: list[CheckState], output: str) -> None:
        """Make checks critical because no result will arrive for them."""
        commands: list[Command] = [
            ReportCheck(state.service, state.id, state.node, state.check.id, "critical", output)
            for state in states
            if not _is_reported_as_failed(state)
        ]

        for start in range(0, len(commands), ITEMS_MAX):
            await self._write_results(commands[start : start + ITEMS_MAX])


async def _wait_without_canceling(write: asyncio.Future[Outcomes]) -> None:
    """Wait for a write and raise its error. If the caller is canceled, the write goes on.

    ``asyncio.shield`` does the same, but logs a traceback if the write fails after a cancellation.
    """

    def mark_error_as_read(_: object) -> None:
        if not write.cancelled():
            write.exception()

    write.add_done_callback(mark_error_as_read)
    await asyncio.wait([write])
    write.result()


def _has_no_result(state: CheckState) -> bool:
    """Return True if a check has never had a result, which its empty output shows."""
    return not state.output


def _is_reported_as_failed(state: CheckState) -> bool:
    """Return True if a check is critical because of a result other than a timeout."""
    return state.status == "critical" and not state.has_timed_out and not _has_no_result(state)


def _probed(name: NodeName, states: list[CheckState]) -> list[CheckState]:
    """Return the checks that the named agent runs."""
    probed = list[CheckState]()
    for state in states:
        agent, _origin = agent_of(state.check)
        if agent == name:
            probed.append(state)
    return probed


def _may_revoke_access(applied: Applied) -> bool:
    for _, commands, _ in applied.attributed:
        if any(isinstance(command, _REVOKING) for command in commands):
            return True
    return False
