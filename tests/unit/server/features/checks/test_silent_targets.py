"""Probes that cannot connect or that time out make their instances silent.

The tests run on virtual time with the default interval, and replace only the TCP connection.
"""

import asyncio
import errno
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from tests.support.routing import rejecting_rule
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import Apply, OpenLockSession, PutCheck, SetRouting
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.routing.offers import serving
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.probes import probe
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import NoPeers
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ALL = ["1", "2", "3"]
DETECTION_S = 20
"""The default interval plus the default timeout."""


class Targets:
    """A node, and instances whose ids are their ports."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.registry = NodeRegistry(node)
        self.faults: dict[str, str] = {}

    async def exchange(self, check: Check, address: str, port: int, *rest: Any) -> ProbeResult:
        fault = self.faults.get(str(port))
        if fault == "reject":
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        rest[-1].has_connected = fault != "drop"
        if fault in ("drop", "hang"):
            await asyncio.Future()
        return ProbeResult("critical" if fault else "passing", fault or "fine")

    async def add(
        self,
        *names: str,
        service: str = "web",
        host: str = "192.0.2.1",
        version: str = "",
        ttl_ms: int = 0,
        checks: int = 1,
        of_node: bool = False,
        **fields: Any,
    ) -> None:
        """Register instances whose probes are spread over the interval."""
        for name in names:
            instance = Instance(service, name, host, int(name), version=version, node=f"m{name}")
            await self.registry.register(instance, ttl_ms=ttl_ms)
            owner = ("", "", instance.node) if of_node else (service, name, "")
            for number in range(checks):
                check = Check(f"c{number}", kind="tcp", target=f"{host}:{name}", **fields)
                await self.registry.write([PutCheck(*owner, check)])
            await asyncio.sleep(2)

    async def fail(self, fault: str, *names: str, seconds: float = DETECTION_S) -> None:
        self.faults |= dict.fromkeys(names, fault)
        await asyncio.sleep(seconds)

    def usable(self) -> list[str]:
        return sorted(each.instance.id for each in serving(self.node.catalog.records("web"), None))

    def states(self) -> list[str]:
        """Return the source of each instance's silence, or else its health."""
        records = self.node.catalog.records("web")
        return [each.silence.source if each.silence else each.health for each in records]

    def track(self, measure: Callable[[], int]) -> list[int]:
        """Return a list that receives a measurement after every log entry."""
        values: list[int] = []
        self.node.observers.on_applied.append(lambda *_: values.append(measure()))
        return values


@pytest.fixture
async def targets(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Targets]:
    node = await open_node(NodeConfig(), on_fatal=lambda error: None)
    targets, runner = Targets(node), CheckRunner(node, probe.Probes(Dialer()))
    runner.attach(NoPeers())
    monkeypatch.setattr(probe, "_exchange", targets.exchange)
    monkeypatch.setattr("waypost._server.features.checks.runner.SCAN_SHARE", 0)
    runner._random.seed(0)
    runner.start()
    try:
        yield targets
    finally:
        await runner.stop()
        await node.stop()


@pytest.mark.parametrize(
    ("fault", "options"),
    [
        ("drop", {}),
        ("drop", {"of_node": True}),
        ("drop", {"ttl_ms": 15_000}),
        ("reject", {"ttl_ms": 15_000}),
    ],
    ids=str,
)
async def test_service_stays_usable_without_a_route(
    targets: Targets, fault: str, options: dict[str, Any]
) -> None:
    await targets.add(*ALL, deregister_after_ms=1_000, **options)
    counts = targets.track(lambda: len(targets.usable()))

    await targets.fail(fault, *ALL, seconds=2 * DETECTION_S)

    assert targets.usable() == ALL
    assert min(counts) > 0
    assert len(targets.node.catalog.services.suspects) == 3


async def test_single_instance_with_many_checks_fails_on_time(targets: Targets) -> None:
    await targets.add("1", checks=3)

    await targets.fail("reject", "1")

    assert targets.usable() == []


@pytest.mark.parametrize(
    ("fault", "host"),
    [("error", "192.0.2.1"), ("reject", "192.0.2.1")],
)
async def test_failures_with_a_route_are_no_silence(
    targets: Targets, fault: str, host: str
) -> None:
    await targets.add(*ALL, host=host)

    await targets.fail(fault, *ALL)

    assert targets.usable() == []


@pytest.mark.parametrize("fault", ["error", "reject"])
async def test_failure_ends_a_silence(targets: Targets, fault: str) -> None:
    await targets.add(*ALL)
    await targets.fail("drop", *ALL)

    await targets.fail(fault, "3", seconds=11)

    assert targets.usable() == ["1", "2"]


async def test_silent_instances_yield_to_a_healthy_one_but_stay_registered(
    targets: Targets,
) -> None:
    await targets.add(*ALL, "4", deregister_after_ms=1_000)

    await targets.fail("drop", *ALL, seconds=2 * DETECTION_S)
    assert targets.usable() == ["4"]

    await targets.fail("", *ALL, seconds=11)
    assert targets.usable() == [*ALL, "4"]
    assert len(targets.node.catalog.services.suspects) == 0


@pytest.mark.parametrize(("stable", "ttl_ms"), [(ALL, 0), (["1"], 5_000), (["1"], 0)])
async def test_stable_version_is_kept(targets: Targets, stable: list[str], ttl_ms: int) -> None:
    await targets.registry.write([SetRouting("web", RoutingRule({"old": 95, "new": 5}))])
    await targets.add("4", version="new")
    await targets.add(*stable, version="old", ttl_ms=ttl_ms)

    await targets.fail("drop", *stable, seconds=3 * DETECTION_S)

    health = {each.instance.id: each.health for each in targets.node.catalog.records("web")}
    assert {health[name] for name in stable} == {"passing"}


async def test_aliases_of_suspect_instances_keep_their_status(targets: Targets) -> None:
    await targets.add(*ALL, checks=0)
    for name in ALL:
        await targets.registry.register(Instance("app", name, "192.0.2.2", int(name)), ttl_ms=5_000)
        alias = Check("alias", kind="alias", target=f"app/{name}")
        await targets.registry.write([PutCheck("web", name, "", alias)])

    await asyncio.sleep(10)
    assert all(record.suspect for record in targets.node.catalog.records("app"))
    assert targets.usable() == ALL

    await targets.registry.deregister("app", "3")
    await asyncio.sleep(1)
    assert targets.usable() == ["1", "2"]


async def test_refusal_counts_once_the_session_has_outlasted_it(targets: Targets) -> None:
    await targets.add("1", ttl_ms=15_000)

    for _ in range(8):
        await targets.registry.renew("web", "1")
        await targets.fail("reject", "1", seconds=5)

    assert targets.usable() == []


async def test_lock_session_of_a_kept_instance_ends_on_time(targets: Targets) -> None:
    await targets.add(*ALL)
    await targets.registry.write([OpenLockSession("lock", "", "m3", 0, "release", 0, (), ("c0",))])
    assert targets.node.catalog.lock_sessions.find("lock") is not None

    await targets.fail("drop", *ALL)

    assert targets.node.catalog.lock_sessions.find("lock") is None


@pytest.mark.parametrize("names", [["1"], ALL])
@pytest.mark.parametrize(("fault", "host"), [("hang", "192.0.2.1"), ("drop", "127.0.0.1")])
async def test_busy_service_stays_usable(
    targets: Targets, names: list[str], fault: str, host: str
) -> None:
    await targets.add(*names, host=host, checks=2)
    counts = targets.track(lambda: len(targets.usable()))

    await targets.fail(fault, *names, seconds=3 * DETECTION_S)
    assert targets.states() == ["timeout"] * len(names)

    await targets.fail("", *names)
    assert targets.states() == ["passing"] * len(names)
    assert min(counts) > 0
    assert not targets.node.catalog.checks.timed_out


async def test_timeout_is_a_failure_only_beside_a_healthy_instance(targets: Targets) -> None:
    await targets.add("1", "2")
    await targets.fail("hang", "1", seconds=3 * DETECTION_S)
    assert targets.states() == ["critical", "passing"]

    await targets.fail("hang", "2")
    assert targets.states() == ["timeout", "timeout"]

    await targets.fail("", "2")
    assert targets.states() == ["critical", "passing"]

    await targets.registry.deregister("web", "2")
    assert targets.states() == ["timeout"]


@pytest.mark.parametrize(("fault", "verdict"), [("hang", "accepted"), ("drop", "canary")])
async def test_fix_needs_no_canary_beside_a_timeout_but_beside_a_suspect(
    targets: Targets, fault: str, verdict: str
) -> None:
    await targets.registry.write([Apply("git", {"web": DeclaredService(automatic=True)})])
    await targets.add("1", version="old")
    await targets.fail(fault, "1")
    assert targets.usable() == ["1"]

    await targets.add("2", version="fix", checks=0)

    assert targets.node.catalog.rule_of("web").verdict_on("fix") == verdict


async def test_rejected_version_replaces_no_busy_instance(targets: Targets) -> None:
    await targets.add("1", version="old")
    await targets.add("2", version="new")
    await targets.fail("hang", "1")
    assert targets.states() == ["critical", "passing"]

    revision = targets.node.catalog.rule_of("web").revision
    await targets.registry.write([SetRouting("web", rejecting_rule("new"), revision)])

    assert targets.states() == ["timeout", "passing"]


@pytest.mark.parametrize("faults", ["error hang", "hang error", "hang reject", "hang error hang"])
async def test_timeout_excuses_no_failure(targets: Targets, faults: str) -> None:
    await targets.add("1")

    for fault in faults.split():
        await targets.fail(fault, "1")

    (state,) = targets.node.catalog.checks.own(("web", "1"))
    assert targets.states() == ["critical"]
    assert ("timed out" in state.output) == faults.endswith("hang")


async def test_check_that_never_passed_fails_by_timeout(targets: Targets) -> None:
    targets.faults["1"] = "hang"
    await targets.add("1")

    await asyncio.sleep(2 * DETECTION_S)

    assert targets.states() == ["critical"]


async def test_full_backlog_continues_a_timeout(targets: Targets) -> None:
    await targets.add("1")
    await targets.fail("hang", "1")

    await targets.fail("drop", "1")

    assert targets.states() == ["timeout"]


async def test_evicted_instance_stays_critical_while_it_times_out(targets: Targets) -> None:
    await targets.add("2")
    await targets.fail("hang", "2")
    await targets.registry.register(Instance("other", "2", "192.0.2.1", 2), ttl_ms=0)
    await asyncio.sleep(1)  # The table evicts an instance whose address is reused.

    await targets.add("3")
    await targets.registry.deregister("web", "3")

    assert targets.states() == ["critical"]


async def test_repeated_timeout_is_not_written(targets: Targets) -> None:
    await targets.add("1")
    await targets.fail("hang", "1")
    writes = targets.track(lambda: 1)

    await asyncio.sleep(2 * DETECTION_S)

    assert not writes


async def test_snapshot_keeps_the_timeouts(targets: Targets) -> None:
    await targets.add("1", "2")
    await targets.fail("hang", "1")

    assert load(dump(targets.node.catalog)).checks.timed_out == {"web": {"1": True}}


@pytest.mark.parametrize("outage_s", [11, 14, 33])
async def test_only_instance_returns_within_three_seconds(targets: Targets, outage_s: int) -> None:
    await targets.add("1")
    await targets.fail("error", "1", seconds=outage_s)
    assert targets.states() == ["critical"]

    await targets.fail("", "1", seconds=3)

    assert targets.states() == ["passing"]
