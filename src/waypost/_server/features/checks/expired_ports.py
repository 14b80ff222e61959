"""Evict an instance whose TTL check has expired, if its port shows that it is dead.

An instance is *silent* while one of its TTL checks, or the session of its machine's agent, is
expired. It may only have lost its route to the registry, so the catalog can keep it for a long
time. The leader therefore tries to connect to the instance's port, and evicts the instance early
if the connection is refused. An instance that has a session of its own with the registry is left to
``silent_ports`` while that session is silent.

``PortEvidence`` judges the results. It distrusts a refusal if the agent is silent too, because a
firewall may be the cause of both.
"""

import asyncio
import contextvars
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from waypost._protocol.health_checks import is_agent_session
from waypost._protocol.native.commands import Sweep
from waypost._server.catalog.leases import has_silent_session
from waypost._server.features.checks.reachability import Reachability
from waypost._server.features.checks.silent_ports import PORTS_PER_S
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.registry.sessions.port_evidence import PortEvidence
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.wakeups import wakeups
from waypost._server.tenants import in_turns
from waypost.errors import WaypostError
from waypost.model import NO_PORT, InstanceKey, Silence

_ROUND_S: Final = 1.0
"""The time between two rounds of tests. It is also the timeout of a test."""


@dataclass(slots=True)
class _Port:
    """The tests of an instance during one silence."""

    key: InstanceKey
    silence: Silence
    """The catalog's record of the silence. The tests begin again if it changes."""
    owner: str
    """The identity that owns the instance, whose share of the connections a test uses."""
    origin: str
    """The host that registered the check, which determines the addresses that may be tested."""
    evidence: PortEvidence
    tested_ns: int = 0
    """The time of the latest test. The ports that have waited longest are tested first."""


class ExpiredPorts:
    """Tests the ports in rounds, in which the tenants take turns."""

    def __init__(self, registry: NodeRegistry, reachability: Reachability) -> None:
        self._registry = registry
        self._node = registry.node
        self._reachability = reachability
        self._ports: dict[InstanceKey, _Port] = {}
        self._task = asyncio.create_task(self._run(), context=contextvars.Context())
        self._node.problems.watch(self._task, "test of expired ports")
        self._node.on_stop.append(self._close)

    def _close(self) -> None:
        self._task.cancel()

    async def _run(self) -> None:
        node = self._node
        async with asyncio.TaskGroup() as group:
            while True:
                await wakeups().sleep(_ROUND_S)
                leads = node.writes.can_append and not node.is_cut_off
                keys = list(node.catalog.services.silent) if leads else []
                self._ports = await self._ports_of(keys)

                ports = sorted(self._ports.values(), key=lambda port: port.tested_ns)
                for port in in_turns(ports, lambda port: port.owner)[:PORTS_PER_S]:
                    port.tested_ns = node.clock()
                    group.create_task(self._test(port))

    async def _ports_of(self, keys: list[InstanceKey]) -> dict[InstanceKey, _Port]:
        ports = dict[InstanceKey, _Port]()
        async for key in cooperatively(keys):
            port = self._port_of(key)
            if port is not None:
                ports[key] = port
        return ports

    def _port_of(self, key: InstanceKey) -> _Port | None:
        """Return the existing or new tests of an instance, or None if no TTL has expired."""
        catalog = self._node.catalog
        checks = catalog.checks
        silence = checks.silence_of(key)
        if silence is None:
            return None

        known = self._ports.get(key)
        if known is not None and known.silence == silence:
            return known

        own_states = checks.own(key)
        machine_states = checks.of_node(checks.instances[key].node)
        states = *own_states, *machine_states
        expired = [state for state in states if state.check.kind == "ttl" and state.is_silent]
        if not expired:
            return None

        # Take the origin only from the instance's own checks. Another identity may have registered
        # those of its machine, and that must not widen the addresses that this test can reach.
        own_ttls = [state for state in own_states if state.check.kind == "ttl"]
        origin = own_ttls[0].check.registered_from if own_ttls else ""
        owner = catalog.owners.owner_of(key)
        has_silent_agent = any(map(is_agent_session, expired))
        return _Port(key, silence, owner, origin, PortEvidence(has_silent_agent))

    async def _test(self, port: _Port) -> None:
        if self._port_of(port.key) is not port:  # The silence has ended or changed.
            return

        record = self._node.catalog.services.record(port.key)
        host = record.instance.host
        number = record.instance.port
        # ``silent_ports`` tests the instances whose own session is silent.
        if number == NO_PORT or has_silent_session(record):
            return

        state = await self._reachability.port_state(host, number, port.origin, port.owner)
        if port.evidence.shows_death(host, state, self._node.clock()):
            service, instance_id = port.key
            reason = ""
            eviction = (service, instance_id, record.revision, reason)
            with suppress(WaypostError):  # The next round tries again.
                await self._registry.write([Sweep(evictions=(eviction,))])
