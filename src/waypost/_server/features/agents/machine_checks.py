"""Tell agents which health checks to run on their machines, and commit their results.

A check that no agent will report on is made critical, so that it does not keep an outdated status.
"""

import asyncio
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.field_limits import validate_fields
from waypost._base.protocol.health_checks import (
    CheckState,
    NodeName,
    abbreviated,
    agent_of,
    check_hash,
    cut_output,
)
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import Command, ReportCheck, encode_part
from waypost._base.protocol.native.provider_wire import Outcomes
from waypost._server.features.agents.machines import Machines
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    PROTOCOL,
    current_account,
    require_request,
)
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime.chunking import cooperatively
from waypost._server.tenants import in_turns
from waypost.model._limits import ITEMS_MAX

# The maximum size of the checks that one agent runs. It fits about 15,000 checks, which are sent in
# one frame.
PROBED_BYTES_MAX: Final = 4 << 20

# The action that an error names if a token may not act as a machine's agent.
RUN_AGENT: Final = "run the agent of"

_LOST_OUTPUT: Final = "The agent cannot report its checks. See the agent's log."
_NO_ROOM_OUTPUT: Final = "The agent has no room for this check. Remove some of its owner's checks."


class _SizedCheck(NamedTuple):
    owner: str
    size: int
    state: CheckState


class MachineChecks:
    def __init__(self, registry: NodeRegistry, machines: Machines) -> None:
        self._node = registry.node
        self._machines = machines

    async def store(self, batch: agent_wire.AgentResults) -> None:
        """Commit the results of the checks that run on this agent, and ignore all others.

        The agent has no grant for the services, so the registry writes the results itself.
        """
        require_request(wire.AGENT_RESULTS, RUN_AGENT, batch.sender.name)
        self._machines.require_free_name(batch.sender)

        commands: list[Command] = [
            msgspec.structs.replace(result, output=cut_output(result.output), is_silent=False)
            for result in batch.results
            if self._runs_on(batch.sender.name, result)
        ]
        if not commands:
            return

        _count_toward_write_rate(len(commands))
        await self._write_results(commands)

    async def _write_results(self, commands: list[Command]) -> None:
        """Commit results.

        They count as the agent's pending results until the write ends, even if the agent leaves.
        """
        node = self._node
        part = encode_part(commands)
        for command in commands:
            validate_fields(command)

        node.admit("register")  # Raise an error if the node cannot take this write now.
        stop_counting = node.pending_results.begin(current_account(), len(commands), len(part))

        # Submit the write without a principal. ``done`` receives the outcomes of its commands.
        done: asyncio.Future[Outcomes] = asyncio.get_running_loop().create_future()
        request_id = node.awaited.expect(waiters=[(done, len(commands))])
        done.add_done_callback(lambda _: stop_counting())
        node.writes.own.offer(commands, node.awaited, request_id, PROTOCOL.get())

        await _wait_without_canceling(done)

    def _runs_on(self, name: NodeName, result: ReportCheck) -> bool:
        """Return True if a result is for a check that the named agent runs on its own machine."""
        catalog = self._node.catalog
        key = (result.service, result.id)
        state = catalog.checks.find(key, result.node, result.check_id)
        # A result names either a node, or an instance that must be registered on this machine.
        is_here = result.node == name or key in catalog.nodes.with_id(name, result.id)
        if not is_here or state is None:
            return False

        agent, _origin = agent_of(state.check)
        return agent == name

    async def entries(self, name: NodeName) -> agent_wire.AgentEntries:
        """List a machine's instance ids and checks. Fail the checks that the agent cannot fit."""
        require_request(wire.AGENT_ENTRIES, RUN_AGENT, name)
        keys = list(self._node.catalog.nodes.each_on(name))

        states = await self._checks_on(name)

        ttls_ms = dict[str, int]()
        async for state in cooperatively(states):
            # Tenants can use the same id, and must not shorten each other's TTL.
            check_id = abbreviated(state.check.id)
            ttl_ms = state.check.ttl_ms if state.check.kind == "ttl" else 0
            ttls_ms[check_id] = max(ttls_ms.get(check_id, 0), ttl_ms)

        probed, unprobed = await self._share_room(_run_by_agent(name, states))
        await self._fail(unprobed, _NO_ROOM_OUTPUT)

        ids = [abbreviated(instance_id) for _, instance_id in keys]
        return agent_wire.AgentEntries(ids, ttls_ms, probed, self._machines.session_id(name))

    async def fail_lost(self, report: agent_wire.AgentReport) -> None:
        """Fail the checks of an agent that cannot list its checks or send their results.

        This affects the checks that the report lists as failed, and those that have never had a
        result. The agent still probes the others, so their status is right. If the report has no
        list of failed checks, all of the agent's checks fail.
        """
        failed = None if report.failed_checks is None else set(report.failed_checks)

        lost = list[CheckState]()
        states = await self._checks_on(report.name)
        async for state in cooperatively(_run_by_agent(report.name, states)):
            if failed is None or _has_no_result(state) or check_hash(state) in failed:
                lost.append(state)

        await self._fail(lost, _LOST_OUTPUT)

    async def _share_room(
        self, states: list[CheckState]
    ) -> tuple[dict[str, list[CheckState]], list[CheckState]]:
        """Return the checks that fit in ``PROBED_BYTES_MAX``, by owner, and those that do not."""
        checks = list[_SizedCheck]()
        async for state in cooperatively(states):
            size = len(wire.encode((state.service, state.id, state.check)))
            checks.append(_SizedCheck(self._owner_of(state), size, state))
        # Interleave the owners, so that one owner with many checks cannot use up all the room.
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

    async def _checks_on(self, name: NodeName) -> list[CheckState]:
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


def _count_toward_write_rate(commands: int) -> None:
    """Count commands toward the current identity's write rate, but not as its pending writes.

    Pending results have a limit of their own, so the write is ended as soon as it has begun.
    """
    principal = PRINCIPAL.get()
    if principal is not None and principal.usage is not None:
        principal.usage.writes.begin(commands, size=0)
        principal.usage.writes.end(commands, size=0)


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


def _run_by_agent(name: NodeName, states: list[CheckState]) -> list[CheckState]:
    probed = list[CheckState]()
    for state in states:
        agent, _origin = agent_of(state.check)
        if agent == name:
            probed.append(state)
    return probed
