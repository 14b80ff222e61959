"""Test the port of a provider whose session is silent.

A session is *silent* if its connection to this node has broken, or its lease has run out. A
connection also breaks if a firewall rejects it or a proxy restarts, so only a refused connection
to the provider's own port shows that the provider has died. ``registry.sessions.leases`` requests
the tests and acts on their results.
"""

import asyncio
import contextvars
from typing import Final

from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.features.checks.reachability import Reachability
from waypost._server.registry.node import Node
from waypost._server.registry.sessions.owned_session import OwnedSession
from waypost._server.tenants import FairQueue
from waypost.model import Instance, is_resolvable

PORTS_PER_S: Final = 50
"""The rate of tests. With their timeout of a second, they fit one tenant's share of connections."""


class SilentPorts:
    """Tests the ports of this node's sessions. Tenants take turns, and a session is queued once."""

    def __init__(self, node: Node, reachability: Reachability) -> None:
        self._node = node
        self._reachability = reachability
        self._in_grace = FairQueue[OwnedSession]()
        """The sessions in their grace period, which ends soon. They are tested first."""
        self._others = FairQueue[OwnedSession]()
        """The other silent sessions."""
        self._task: asyncio.Task[None] | None = None
        node.sessions.test_port = self._add
        node.on_stop.append(self._close)

    def _add(self, owned: OwnedSession) -> None:
        is_in_grace = owned.silent is not None and self._node.clock() < owned.silent.grace_until_ns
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

    def _owner_of(self, owned: OwnedSession) -> str:
        return self._node.catalog.owners.owner_of((SESSION, owned.id))

    def _instance_of(self, owned: OwnedSession) -> Instance | None:
        """Return the instance to test, or None if the session has none or has reconnected."""
        catalog = self._node.catalog
        session = catalog.sessions.find(owned.id)
        if session is None or session.attachment != owned.attachment:
            return None

        # Prefer an instance that can get calls. False sorts first.
        records = sorted(catalog.held(session), key=lambda record: not is_resolvable(record))
        return records[0].instance if records else None

    async def _test(self, owned: OwnedSession, instance: Instance) -> None:
        state = await self._reachability.port_state(
            instance.host, instance.port, owned.origin, self._owner_of(owned)
        )
        self._node.sessions.record_port_test(owned, instance.host, state, self._node.clock())
