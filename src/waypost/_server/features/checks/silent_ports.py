"""Test the port of a suspect instance, because a refused connection shows that it has died.

The silence alone does not: a firewall may reject the provider's connection, a proxy may restart, or
the route to the registry may be lost. There are two kinds of silence:

- The instance's own session has lost its connection or its lease. The node's sessions then request
  tests from ``SilentPorts``, and act on the results.
- One of its TTL checks, or the session of its machine's agent, has expired. The catalog can keep
  such an instance for a long time, so ``ExpiredPorts`` tests it on the leader, and evicts it early.
  ``PortEvidence`` distrusts a refusal if the agent is silent too, because a firewall may be the
  cause of both.
"""

import asyncio
import contextvars
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from waypost._base.protocol.health_checks import is_agent_session
from waypost._base.protocol.native.commands import Sweep
from waypost._server.catalog.instances.sessions import has_suspect_session
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.features.checks.reachability import Reachability
from waypost._server.registry.node import Node
from waypost._server.registry.sessions.leases import TrackedSession
from waypost._server.registry.sessions.port_evidence import PortEvidence
from waypost._server.runtime.chunking import cooperatively
from waypost._server.runtime.wakeups import wakeups
from waypost._server.tenants import FairQueue, in_turns
from waypost.errors import WaypostError
from waypost.model import NO_PORT, Instance, InstanceKey, Silence, is_resolvable

# The rate of port tests. With their timeout of a second, they fit one tenant's share of
# connections.
PORTS_PER_S: Final = 50

_ROUND_S: Final = 1.0  # The time between two rounds of tests, and the timeout of a test.


class SilentPorts:
    """Tests the ports of this node's sessions. Tenants take turns, and a session is queued once."""

    def __init__(self, node: Node, reachability: Reachability) -> None:
        self._node = node
        self._reachability = reachability
        # The sessions in their grace period, which ends soon. They are tested first.
        self._in_grace = FairQueue[TrackedSession]()

        # The suspect sessions that are not in their grace period.
        self._others = FairQueue[TrackedSession]()

        self._task: asyncio.Task[None] | None = None

    def attach(self) -> None:
        self._node.sessions.test_port = self._add
        self._node.on_stop.append(self._close)

    def _add(self, owned: TrackedSession) -> None:
        is_in_grace = (
            owned.suspect is not None and self._node.clock() < owned.suspect.grace_until_ns
        )
        queue = self._in_grace if is_in_grace else self._others
        queue.push(self._owner_of(owned), owned)
        if self._task is None or self._task.done():
            # The task outlives the connection, so it must not retain the connection's principal.
            self._task = asyncio.create_task(self._run(), context=contextvars.Context())
            self._node.problems.watch(self._task, "test of silent ports")

    def _close(self) -> None:
        self._node.sessions.test_port = None
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        tests: set[asyncio.Task[None]] = set()
        async with asyncio.TaskGroup() as group:
            # Keep polling while tests are running, so that a slow test delays no other.
            while self._in_grace or self._others or tests:
                queue = self._in_grace or self._others  # An empty queue is false.
                session = queue.pop()
                if session is not None:
                    instance = self._instance_of(session)
                    if instance is None:
                        await asyncio.sleep(0)  # Nothing was tested, so the rate is unaffected.
                        continue
                    test = group.create_task(self._test(session, instance))
                    tests.add(test)
                    test.add_done_callback(tests.discard)
                await asyncio.sleep(1 / PORTS_PER_S)

    def _owner_of(self, owned: TrackedSession) -> str:
        return self._node.catalog.owners.owner_of((SESSION, owned.id))

    def _instance_of(self, owned: TrackedSession) -> Instance | None:
        """Return the instance to test, or None if the session has none or has reconnected."""
        catalog = self._node.catalog
        session = catalog.sessions.find(owned.id)
        if session is None or session.attachment != owned.attachment:
            return None

        # Prefer an instance that can get calls. False sorts first.
        records = sorted(catalog.held(session), key=lambda record: not is_resolvable(record))
        return records[0].instance if records else None

    async def _test(self, owned: TrackedSession, instance: Instance) -> None:
        state = await self._reachability.port_state(
            instance.host, instance.port, owned.origin, self._owner_of(owned)
        )
        self._node.sessions.record_port_test(owned, instance.host, state, self._node.clock())


@dataclass(slots=True)
class _Port:
    """The tests of an instance during one silence."""

    key: InstanceKey
    silence: Silence  # The silence as the catalog has it. The tests begin again if it changes.
    owner: str  # The identity that owns the instance, whose share of the connections a test uses.
    # The host that registered the check, which determines the addresses that may be tested.
    origin: str
    evidence: PortEvidence
    # The time of the latest test. The ports that have waited longest are tested first.
    tested_ns: int = 0


class ExpiredPorts:
    """Tests the ports in rounds, in which the tenants take turns."""

    def __init__(self, node: Node, reachability: Reachability) -> None:
        self._node = node
        self._reachability = reachability
        self._ports: dict[InstanceKey, _Port] = {}
        self._task: asyncio.Task[None]

    def attach(self) -> None:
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
                keys = list(node.catalog.services.suspects) if leads else []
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
        # ``SilentPorts`` tests the instances whose own session is suspect.
        if number == NO_PORT or has_suspect_session(record):
            return

        state = await self._reachability.port_state(host, number, port.origin, port.owner)
        if port.evidence.shows_death(host, state, self._node.clock()):
            service, instance_id = port.key
            reason = ""
            eviction = (service, instance_id, record.revision, reason)
            with suppress(WaypostError):  # The next round tries again.
                await self._node.write_own([Sweep(evictions=(eviction,))])
