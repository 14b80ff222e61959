"""Tests for probes that fail because of the probing node's own network."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, cast

import pytest

from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import PutCheck
from waypost._client.probes.pacer import ProbePacer
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.features.checks import probe_scheduler
from waypost._server.features.checks import runner as runner_module
from waypost._server.features.checks.prober import PeerProbes
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.features.checks.schedule import confirmation_delay_s
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.runtime import ticker
from waypost.errors import Unavailable
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time

CHECK = Check("tcp", kind="tcp", target="192.0.2.1:80", interval_ms=1_000, down_after=1)
KEY = ("orders", "o-1", "", "tcp")


class Network:
    """A fake ``Probes`` that simulates one node's connection to the target."""

    def __init__(self) -> None:
        self.probe_count = 0
        self.result: Callable[[], Awaitable[ProbeResult]] = passes

    async def probe(self, check: Check) -> ProbeResult:
        self.probe_count += 1
        return await self.result()


async def passes() -> ProbeResult:
    return ProbeResult("passing", "connected")


async def fails() -> ProbeResult:
    return ProbeResult("critical", "no route to host", is_unreachable=True)


async def hangs() -> ProbeResult:
    return await asyncio.Future()


class TwoMembers:
    """A node that is responsible for one check, and a second member that shares its catalog."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.local = Network()
        self.remote = Network()
        self.runner = CheckRunner(node, cast("Any", self.local))
        self.runner.attach(self)
        self.other = PeerProbes(node, cast("Any", self.remote), ProbePacer(), files=1_024)
        self.is_cut_off = False
        self.are_possible = True

    @property
    def peers(self) -> TwoMembers:
        return self

    def channel(self, method: str, on_message: object) -> Any:
        return self

    async def call(self, name: str, body: bytes, within_s: float) -> bytes:
        return await self.other._serve(body)

    def add_member(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(self.runner._prober.peer_probes, "_node", self)
        monkeypatch.setattr(runner_module, "member_for", lambda *_: self.node.name)
        monkeypatch.setattr(self.runner._members, "_find_living", lambda: (self.node.name, "other"))
        self.runner._members.refresh()

    def health(self) -> str:
        return NodeRegistry(self.node).unfiltered.record("orders", "o-1").health

    async def expect_no_write(self, network: Network) -> None:
        revision, probe_count = self.node.revision, network.probe_count
        await wait_until(
            lambda: network.probe_count >= probe_count + 3 or self.node.revision != revision,
            "three more probes have started",
        )
        assert self.node.revision == revision


@pytest.fixture
async def members(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[TwoMembers]:
    monkeypatch.setattr(probe_scheduler, "next_s", lambda check, fraction: 0.06)
    monkeypatch.setattr(ticker, "TICK_S", 0.01)
    node = await open_node(NodeConfig(), on_fatal=lambda error: None)
    members, registry = TwoMembers(node), NodeRegistry(node)
    monkeypatch.setattr(node.freshness, "is_cut_off", lambda: members.is_cut_off)
    members.runner.start()
    try:
        await registry.register(Instance("orders", "o-1", "192.0.2.1", 80), ttl_ms=0)
        await registry.write([PutCheck("orders", "o-1", "", CHECK, "", "")])
        await wait_until(lambda: members.runner.mine == 1, "the check is assigned")
        await wait_until(
            lambda: members.runner._roster.entries[KEY].state.status == "passing",
            "the check passes",
        )
        yield members
    finally:
        await members.runner.stop()
        await node.stop()


async def test_probes_that_began_in_an_outage_are_discarded(members: TwoMembers) -> None:
    timed_out = asyncio.Event()

    async def times_out() -> ProbeResult:
        await timed_out.wait()
        return await fails()

    probe_count, members.local.result, members.is_cut_off = (
        members.local.probe_count,
        times_out,
        True,
    )
    await wait_until(
        lambda: members.local.probe_count > probe_count and members.runner._is_cut_off,
        "a probe runs during the outage",
    )
    members.local.result, members.is_cut_off = passes, False
    await wait_until(lambda: not members.runner._is_cut_off, "the outage has ended")
    timed_out.set()
    await members.expect_no_write(members.local)


async def test_failures_just_before_an_outage_is_noticed_are_discarded(
    members: TwoMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(members.node, "barrier", asyncio.Future)
    probed, members.local.result = members.runner._scheduler.probed, fails
    await wait_until(lambda: members.runner._scheduler.probed > probed, "a probe has failed")
    members.is_cut_off = True
    await wait_until(lambda: members.runner._is_cut_off, "the outage is noticed")
    assert members.runner._roster.entries[KEY].streak == 0
    members.local.result, members.is_cut_off = passes, False
    await members.expect_no_write(members.local)
    assert members.health() == "passing"


@pytest.mark.parametrize("result", [fails, hangs])
async def test_check_is_critical_only_if_two_members_fail(
    members: TwoMembers, monkeypatch: pytest.MonkeyPatch, result: Any
) -> None:
    members.add_member(monkeypatch)
    members.local.result = result
    await members.expect_no_write(members.remote)

    members.local.result = members.remote.result = fails
    await wait_until(lambda: members.health() == "critical", "the check is critical")
    members.remote.result = passes
    await wait_until(lambda: members.health() == "passing", "the check passes")


async def test_timeout_is_confirmed_after_the_probing_member_leaves(
    members: TwoMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def times_out() -> ProbeResult:
        await asyncio.sleep(2 * confirmation_delay_s(CHECK))
        return await fails()

    members.add_member(monkeypatch)
    members.runner._roster.entries[KEY].probing_member = "departed"
    members.local.result = times_out
    await members.expect_no_write(members.remote)


async def test_error_response_needs_no_confirmation(
    members: TwoMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def responds_with_error() -> ProbeResult:
        return ProbeResult("critical", "500")

    members.add_member(monkeypatch)
    revision, members.local.result = members.node.revision, responds_with_error
    await wait_until(lambda: members.node.revision > revision, "the failure is written")


async def test_failure_is_detected_if_the_other_member_cannot_probe(
    members: TwoMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_unavailable() -> ProbeResult:
        raise Unavailable("The node is gone.")

    members.add_member(monkeypatch)
    members.local.result, members.remote.result = fails, is_unavailable
    await wait_until(lambda: members.health() == "critical", "the check is critical")
    assert members.remote.probe_count


async def test_member_probes_only_checks_in_its_own_catalog(
    members: TwoMembers, monkeypatch: pytest.MonkeyPatch
) -> None:
    members.add_member(monkeypatch)
    other = Check("tcp", kind="tcp", target="192.0.2.2:22", interval_ms=1_000)
    assert await members.runner._prober.peer_probes.request("other", KEY, other) is None
    assert not members.remote.probe_count
