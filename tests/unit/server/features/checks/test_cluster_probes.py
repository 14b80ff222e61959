"""Tests for probes that fail because of the probing node's own network."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, cast

import pytest

from tests.unit.server.api.rest.world import until
from waypost._protocol.commands import PutCheck
from waypost._protocol.health_checks import Check
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.features.checks import runner as runner_module
from waypost._server.features.checks.peer_probes import PeerProbes
from waypost._server.features.checks.probe_result import ProbeResult
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.schedule import second_s
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost.errors import Unavailable
from waypost.model import Instance

CHECK = Check("tcp", kind="tcp", target="192.0.2.1:80", interval_ms=1_000, down_after=1)
KEY = ("orders", "o-1", "", "tcp")


class Network:
    """A fake ``Probes`` that simulates one node's connection to the target."""

    def __init__(self) -> None:
        self.began = 0
        self.conduct: Callable[[], Awaitable[ProbeResult]] = passes

    async def probe(self, check: Check) -> ProbeResult:
        self.began += 1
        return await self.conduct()


async def passes() -> ProbeResult:
    return ProbeResult("passing", "connected")


async def fails() -> ProbeResult:
    return ProbeResult("critical", "no route to host", is_unreachable=True)


async def hangs() -> ProbeResult:
    return await asyncio.Future()


class World:
    """A node that is responsible for one check, and a second member that shares its catalog."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.here = Network()
        self.there = Network()
        self.runner = CheckRunner(node, self, cast("Any", self.here))
        self.other = PeerProbes(node, self, cast("Any", self.there), files=1_024)
        self.is_cut_off = False
        self.are_possible = True

    @property
    def peers(self) -> "World":
        return self

    def channel(self, method: str, on_message: object) -> Any:
        return self

    async def call(self, name: str, body: bytes, within_s: float) -> bytes:
        return await self.other._serve(body)

    def add_member(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(self.runner._peer_probes, "_node", self)
        monkeypatch.setattr(runner_module, "owner_of", lambda seed, members: self.node.name)
        monkeypatch.setattr(self.runner, "_live_members", lambda: (self.node.name, "other"))
        self.runner._living = self.runner._live_members()

    def health(self) -> str:
        return NodeRegistry(self.node).unfiltered.record("orders", "o-1").health

    async def expect_no_write(self, network: Network) -> None:
        revision, began = self.node.revision, network.began
        await until(lambda: network.began >= began + 3 or self.node.revision != revision)
        assert self.node.revision == revision


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[World]:
    monkeypatch.setattr(runner_module, "next_s", lambda check, fraction: 0.06)
    monkeypatch.setattr(runner_module, "TICK_S", 0.01)
    node = await open_node(NodeConfig(), on_fatal=lambda error: None)
    world, registry = World(node), NodeRegistry(node)
    monkeypatch.setattr(node.freshness, "is_cut_off", lambda: world.is_cut_off)
    world.runner.start()
    try:
        await registry.register(Instance("orders", "o-1", "192.0.2.1", 80), ttl_ms=0)
        await registry.write([PutCheck("orders", "o-1", "", CHECK, "", "")])
        await until(lambda: world.runner.mine == 1)
        await until(lambda: world.runner._roster.entries[KEY].state.status == "passing")
        yield world
    finally:
        await world.runner.stop()
        await node.stop()


async def test_probes_that_began_in_an_outage_are_discarded(world: World) -> None:
    timed_out = asyncio.Event()

    async def times_out() -> ProbeResult:
        await timed_out.wait()
        return await fails()

    began, world.here.conduct, world.is_cut_off = world.here.began, times_out, True
    await until(lambda: world.here.began > began and world.runner._is_cut_off)
    world.here.conduct, world.is_cut_off = passes, False
    await until(lambda: not world.runner._is_cut_off)
    timed_out.set()
    await world.expect_no_write(world.here)


async def test_failures_just_before_an_outage_is_noticed_are_discarded(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world.node, "barrier", asyncio.Future)
    probed, world.here.conduct = world.runner.probed, fails
    await until(lambda: world.runner.probed > probed)
    world.is_cut_off = True
    await until(lambda: world.runner._is_cut_off)
    assert world.runner._roster.entries[KEY].streak == 0
    world.here.conduct, world.is_cut_off = passes, False
    await world.expect_no_write(world.here)
    assert world.health() == "passing"


@pytest.mark.parametrize("conduct", [fails, hangs])
async def test_a_check_is_critical_only_if_two_members_fail(
    world: World, monkeypatch: pytest.MonkeyPatch, conduct: Any
) -> None:
    world.add_member(monkeypatch)
    world.here.conduct = conduct
    await world.expect_no_write(world.there)

    world.here.conduct = world.there.conduct = fails
    await until(lambda: world.health() == "critical")
    world.there.conduct = passes
    await until(lambda: world.health() == "passing")


async def test_another_member_confirms_a_timeout_after_the_probing_member_has_left(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def times_out() -> ProbeResult:
        await asyncio.sleep(2 * second_s(CHECK))
        return await fails()

    world.add_member(monkeypatch)
    world.runner._roster.entries[KEY].prober = "departed"
    world.here.conduct = times_out
    await world.expect_no_write(world.there)


async def test_an_error_response_needs_no_confirmation(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def responds_with_error() -> ProbeResult:
        return ProbeResult("critical", "500")

    world.add_member(monkeypatch)
    revision, world.here.conduct = world.node.revision, responds_with_error
    await until(lambda: world.node.revision > revision)


async def test_a_failure_is_detected_if_the_other_member_cannot_probe(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_unavailable() -> ProbeResult:
        raise Unavailable("The node is gone.")

    world.add_member(monkeypatch)
    world.here.conduct, world.there.conduct = fails, is_unavailable
    await until(lambda: world.health() == "critical")
    assert world.there.began


async def test_a_member_probes_only_checks_in_its_own_catalog(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.add_member(monkeypatch)
    other = Check("tcp", kind="tcp", target="192.0.2.2:22", interval_ms=1_000)
    assert await world.runner._peer_probes.request("other", KEY, other) is None
    assert not world.there.began
