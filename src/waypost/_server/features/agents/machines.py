"""Decide which agent has a machine's name, and remove the machines that are gone.

A report identifies its sender by two random values:

- The ``key`` is stored in the agent's data directory, so it survives restarts. The agent's public
  id is derived from it.
- The ``run`` is different for each process of the agent.

The session records the run, and a hash of the key and the machine's name. Another agent can copy a
public id, but cannot compute that hash without the key. Both values are optional, and a
request that removes a machine by force has neither.

If a sender reports under a name that already has a session, there are four cases:

1. The session is alive, and has the sender's run. It is renewed, or gets the sender's new address.
2. The session is alive, and has another run. The sender is refused, unless it is its successor, a
   newer process at the same address. Two agents therefore never alternate.
3. The session has expired, and has the sender's address. The sender takes it over, together with
   the machine's instances.
4. The session has expired, and has another address. With the same key, the machine has moved, and
   its instances at the old address are removed. With another key, the old machine is removed.

A session under another name may have the same key. If it is alive, the data directory was copied,
and if it has expired, the machine was renamed. The agent of a moved or renamed machine registers
its services again.
"""

import logging
import uuid
from hashlib import sha256
from typing import Final

from msgspec import structs

from waypost._base.protocol.check_validation import validate_node_name
from waypost._base.protocol.health_checks import (
    ALIVE,
    SESSION_TTL_MS,
    Check,
    CheckState,
    NodeEntry,
    NodeName,
    agent_session,
    is_live_agent,
)
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import (
    Command,
    PutCheck,
    PutNode,
    RemoveMachine,
    all_or_nothing,
)
from waypost._server.registry.auth.principals import is_allowed, require_request
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import require_applied, unwrap
from waypost.errors import Rejected, UnknownNode

log = logging.getLogger("waypost.health_checks")

# How long a dead machine stays in the catalog. The value is Consul's `reconnect_timeout`.
REMOVE_AFTER_MS: Final = 72 * 3_600_000

ALIVE_OUTPUT: Final = "Agent alive and reachable"


def require_removal(name: NodeName) -> None:
    require_request(wire.AGENT_REPORT, "remove the machine", name)


class Machines:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node

    def session_of(self, name: NodeName) -> CheckState | None:
        return agent_session(self._node.catalog.checks.of_node(name))

    def session_id(self, name: NodeName) -> str:
        """Return an id that changes with the cluster and with the revision of a machine's entry."""
        entry = self._node.catalog.nodes.entries.get(name) or NodeEntry(name)
        return f"{self._node.cluster}:{entry.revision}"

    def require_free_name(self, report: agent_wire.AgentReport) -> None:
        """Raise ``Rejected`` if another live agent has the name or the key of a report's sender."""
        session = self.session_of(report.name)
        if session is not None and is_live_agent(session):
            if _has_same_run(session, report):
                return  # Case 1
            # Case 2. A session without an address names no agent to protect, and can be taken.
            address = session.check.registered_from
            if address and not self._is_successor(report, session):
                raise Rejected(
                    f"Another agent at {address} already has the name {report.name!r}. Run one "
                    "agent per machine, and give each machine its own host name or --name."
                )

        for other in self._sessions_with_same_key(report):
            if is_live_agent(other):
                raise Rejected(
                    f"The agent of {other.node!r} has the same id as this one. If --data-dir was "
                    "copied from that machine, delete the copy and restart the agent. If the "
                    "machine was renamed, wait a few seconds."
                )

    def _is_successor(self, report: agent_wire.AgentReport, session: CheckState) -> bool:
        """Return True if the sender is a newer process at the address of a session's holder."""
        if report.address != session.check.registered_from:
            return False

        # ``accepted_by`` is the last cluster that has accepted a report of the sending process. If
        # that is not this cluster, the process has just started, or the registry was restored from
        # a backup. In both cases, the process is taken to be newer than the holder.
        if report.accepted_by != self._node.cluster:
            return True

        # The sender was accepted before and has lost the session, so it is normally the older one.
        # However, the old process may have announced its stop just before the sender was accepted.
        # If that write was committed last, the session names the old process again, as stopped.
        return session.check.is_stopped

    async def join(self, report: agent_wire.AgentReport) -> bool:
        """Give a report's sender a session and an entry. Return True if the session is new."""
        session = self.session_of(report.name)
        holds_live_session = is_live_agent(session) and self._has_same_run_and_address(report)
        if holds_live_session and self._changed_entry(report) is None:
            return False  # Case 1, with nothing to write. The caller renews the session.

        await self._node.barrier()
        self.require_free_name(report)
        await self._remove_predecessors(report)

        commands: list[Command] = []
        is_new = not self._has_same_run_and_address(report)
        if is_new:
            check = Check(
                ALIVE,
                "Serf Health Status",
                ttl_ms=SESSION_TTL_MS,
                deregister_after_ms=REMOVE_AFTER_MS,
                external=_holder_of(report),
                registered_from=report.address,
            )
            # The catalog refuses this command if another agent has taken the name meanwhile.
            commands.append(PutCheck("", "", report.name, check, "passing", ALIVE_OUTPUT))
        if entry := self._changed_entry(report):
            commands.append(PutNode(entry))

        if commands:
            write = all_or_nothing(commands)
            require_applied(write, (await self._registry.write(write)).outcomes)
        return is_new

    async def leave(self, report: agent_wire.AgentReport) -> None:
        """Remove a machine for its agent, or by force if the report has no run.

        Raises:
            Denied: The principal may not change the machine.
            UnknownNode: The removal is forced, and the machine has no agent.
        """
        name = report.name
        require_removal(name)
        validate_node_name(name)

        await self._node.barrier()
        session = self.session_of(name)
        is_forced = not report.run
        if session is None and is_forced:
            raise UnknownNode(
                f"The machine {name!r} has no agent, or has already left. To remove a node of the "
                "registry, use 'waypost cluster remove'."
            )

        if session is None or is_forced or _has_same_run(session, report):
            await self._remove(RemoveMachine(name))

    async def note_stop(self, report: agent_wire.AgentReport) -> None:
        """Record that an agent stops cleanly. The session of its next process replaces the mark."""
        require_request(wire.AGENT_REPORT, "stop the agent of", report.name)
        await self._node.barrier()

        session = self.session_of(report.name)
        if session is not None and _has_same_run(session, report):
            check = structs.replace(session.check, is_stopped=True)
            await self._write(PutCheck(service="", id="", node=report.name, check=check))

    def _has_same_run_and_address(self, report: agent_wire.AgentReport) -> bool:
        """Return True if the name's session has the sender's run and address, even if expired."""
        session = self.session_of(report.name)
        return (
            session is not None
            and _has_same_run(session, report)
            and session.check.registered_from == report.address
        )

    def _changed_entry(self, report: agent_wire.AgentReport) -> NodeEntry | None:
        """Return the entry that describes a report's sender, or None if the catalog has it."""
        before = self._node.catalog.nodes.entries.get(report.name)
        entry = structs.replace(
            before or NodeEntry(report.name), address=report.address, id=_id_of(report.key)
        )
        return None if entry == before else structs.replace(entry, revision=0)

    def _sessions_with_same_key(self, report: agent_wire.AgentReport) -> list[CheckState]:
        """Return the sessions that the sender's key has opened under other names."""
        names = self._node.catalog.nodes.with_node_id(_id_of(report.key))
        sessions = (self.session_of(name) for name in names if name != report.name)
        return [
            session
            for session in sessions
            if session is not None and _has_same_key(session, report.key)
        ]

    async def _remove_predecessors(self, report: agent_wire.AgentReport) -> None:
        """Remove the instances that would be duplicated or revived by the sender's session."""
        session = self.session_of(report.name)
        if session is not None and not is_live_agent(session):
            address = session.check.registered_from
            if address not in ("", report.address):  # Case 4. In case 3, nothing is removed.
                # With the same key, the machine has moved, and loses only the instances at its old
                # address. With another key, the empty host removes the whole old machine.
                host = address if _has_same_key(session, report.key) else ""
                await self._remove(RemoveMachine(report.name, session.revision, host))

        for other in self._sessions_with_same_key(report):
            if is_live_agent(other):
                continue
            command = RemoveMachine(other.node, other.revision)
            if is_allowed(command):
                await self._remove(command)
            else:
                log.warning(
                    "The machine %r is now called %r, but its token does not cover the old name. "
                    "Remove the old name with 'waypost deregister --machine'.",
                    other.node,
                    report.name,
                )

    async def _remove(self, command: RemoveMachine) -> None:
        """Repeat a removal until nothing is left, because one command may remove only a part."""
        while await self._write(command):
            pass

    async def _write(self, command: Command) -> int:
        """Commit a command and return its outcome. A removal returns the instances that remain."""
        done = await self._registry.write([command])
        return unwrap(done.outcomes[0])


def _id_of(key: bytes) -> str:
    """Derive an agent's public id from its key. An agent without a key has no id."""
    if not key:
        return ""
    digest = sha256(b"id " + key).digest()
    return str(uuid.UUID(bytes=digest[:16], version=4))


def _key_hash(key: bytes, name: NodeName) -> str:
    return sha256(sha256(key).digest() + name.encode()).hexdigest()[:32]


def _holder_of(report: agent_wire.AgentReport) -> str:
    """Return the text by which a session identifies the process that sent a report."""
    return f"{report.run} {_key_hash(report.key, report.name)}"


def _has_same_key(session: CheckState, key: bytes) -> bool:
    """Return True if a session was opened with ``key``. See ``_holder_of`` for the format."""
    return bool(key) and session.check.external.endswith(_key_hash(key, session.node))


def _has_same_run(session: CheckState, report: agent_wire.AgentReport) -> bool:
    """Return True if a session was opened with the run and the key of a report."""
    if session.check.external != _holder_of(report):
        return False
    # Senders that omit the run can be told apart only by their addresses.
    return bool(report.run) or session.check.registered_from == report.address
