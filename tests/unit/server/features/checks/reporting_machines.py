"""Machines whose agents report to a node until a test silences them."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.agent_wire import AgentReport
from waypost._base.protocol.routing.offers import serving
from waypost._client.probes.probe import Probes
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.features.agents.sessions import AgentOperations
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import NoPeers
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance


class Machines:
    """A node, and machines that report once per second unless they are silent."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.registry = NodeRegistry(node)
        dialer = Dialer()
        self.runner = CheckRunner(node, Probes(dialer))
        self.runner.attach(NoPeers())
        self.checks = CheckOperations(self.registry, self.runner, dialer.policy)
        self.agents = AgentOperations(self.registry, self.checks)
        self.agents.attach()
        self.addresses: dict[str, str] = {}
        self.silent: set[str] = set()
        self.renewed: list[tuple[str, str]] = []
        """The service and machine of each TTL check that is renewed through its agent."""

    async def add(self, name: str, *services: str, ttl_ms: int = 0) -> None:
        host = self.addresses[name] = f"127.0.1.{len(self.addresses) + 1}"
        await self.agents.report(AgentReport(name, host))
        for service in services:
            await self.registry.register(Instance(service, name, host, 1, node=name), ttl_ms=0)
            if ttl_ms:
                check = Check("ttl", ttl_ms=ttl_ms, deregister_after_ms=10_000)
                await self.checks.put(service, name, check, status="passing")
                self.renewed.append((service, name))

    async def run(self, seconds: int) -> None:
        for _ in range(seconds):
            for name in self.addresses.keys() - self.silent:
                await self.agents.report(AgentReport(name, self.addresses[name]))
            for service, name in self.renewed:
                if name not in self.silent:
                    await self.checks.report(service, name, "ttl", "passing")
            await asyncio.sleep(1)

    async def cut(self, *names: str, seconds: int) -> None:
        await self.run(2)
        self.silent.update(names)
        await self.run(seconds)

    def usable(self, service: str = "web") -> list[str]:
        return [record.instance.id for record in serving(self.node.catalog.records(service), None)]

    def track(self, measure: Callable[[], int]) -> list[int]:
        """Return a list that receives a measurement after every log entry."""
        values: list[int] = []

        def record(*_: object) -> None:
            values.append(measure())

        self.node.observers.on_applied.append(record)
        return values


@pytest.fixture
async def machines(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Machines]:
    monkeypatch.setattr("waypost._server.features.checks.runner.SCAN_SHARE", 0)
    machines = Machines(await open_node(NodeConfig(), on_fatal=lambda error: None))
    machines.runner.start()
    try:
        yield machines
    finally:
        await machines.runner.stop()
        await machines.node.stop()
