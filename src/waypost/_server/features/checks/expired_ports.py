"""Evict an instance whose port refuses while its TTL check or its agent's session is expired.

The leader runs the tests, and ``registry.sessions.port_evidence`` judges them. A firewall may have
caused the silence if an agent is silent.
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
    owner: str
    origin: str
    evidence: PortEvidence
    tested_ns: int = 0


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
                leads = node.writes.leads and not node.is_cut_off
                keys = list(node.catalog.services.silent) if leads else []
                self._ports = await self._ports_of(keys)

                ports = sorted(self._ports.values(), key=lambda port: port.tested_ns)
                for port in in_turns(ports, lambda port: port.owner)[:PORTS_PER_S]:
                    port.tested_ns = node.clock()
                    group.create_task(self._test(port))

    async def _ports_of(self, keys: list[InstanceKey]) -> dict[InstanceKey, _Port]:
        ports = dict[InstanceKey, _Port]()
        async for key in cooperatively(keys):
            if (port := self._port_of(key)) is not None:
                ports[key] = port
        return ports

    def _port_of(self, key: InstanceKey) -> _Port | None:
        catalog = self._node.catalog
        checks = self._node.catalog.checks
        if (silence := checks.silence_of(key)) is None:
            return None
        if (known := self._ports.get(key)) is not None and known.silence == silence:
            return known

        states = *checks.own(key), *checks.of_node(checks.instances[key].node)
        ttls = [state for state in states if state.check.kind == "ttl"]
        expired = [state for state in ttls if state.is_silent]
        if not expired:
            return None

        # A machine's check may come from another identity, so its origin allows no connection.
        origin = next((state.check.registered_from for state in ttls if state.service), "")
        owner = catalog.owners.owner_of(key)
        has_silent_agent = any(map(is_agent_session, expired))
        return _Port(key, silence, owner, origin, PortEvidence(has_silent_agent))

    async def _test(self, port: _Port) -> None:
        if self._port_of(port.key) is not port:
            return

        record = self._node.catalog.services.record(port.key)
        host = record.instance.host
        number = record.instance.port
        if number == NO_PORT or has_silent_session(record):
            return

        state = await self._reachability.port_state(host, number, port.origin, port.owner)
        if port.evidence.shows_death(host, state, self._node.clock()):
            service, instance_id = port.key
            removal = (service, instance_id, record.revision, "")
            with suppress(WaypostError):  # The next round tries again.
                await self._registry.write([Sweep((removal,))])
