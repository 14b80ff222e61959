"""Tests for scheduling checks and applying their results, on one node.

The tests run on virtual time. The targets replace only the TCP connection of a probe, so the
probe's timeout, the allowed addresses and the HTTP parser are real.
"""

import asyncio
import errno
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import pytest

from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check, CheckState
from waypost._base.protocol.native.commands import Command, OpenLockSession, PutCheck, SetRouting
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.probes import pacer, probe
from waypost._client.probes.http_probe import HttpResponseReader
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.catalog.tables.ownership import Share
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.startup import open_node
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.registry.node import Node
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.peers import NoPeers
from waypost._server.runtime import scheduler
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import Dialer
from waypost.errors import Overloaded
from waypost.model import Instance, Record

pytestmark = pytest.mark.virtual_time

HANG_S = 1_000_000
"""A response delay that outlasts every timeout."""


@dataclass
class Target:
    """An HTTP server whose response a test can change at any time."""

    port: int
    status: str = "200 OK"
    body: str = "fine"
    delay_s: float = 0
    is_listening: bool = True
    requests_s: list[float] = field(default_factory=list)
    """The time of each request."""

    def check(self, **fields: Any) -> Check:
        return Check("http", kind="http", target=f"http://127.0.0.1:{self.port}/", **fields)

    async def respond(self, check: Check) -> ProbeResult:
        if not self.is_listening:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        self.requests_s.append(time.monotonic())
        await asyncio.sleep(self.delay_s)
        reader = HttpResponseReader(check)
        return reader.feed(f"HTTP/1.0 {self.status}\r\n\r\n{self.body}".encode()) or reader.end()

    async def wait_for_requests(self, count: int) -> None:
        total = len(self.requests_s) + count
        await wait_until(
            lambda: len(self.requests_s) >= total,
            f"{count} more probes have started",
            timeout_s=600,
        )


class RunnerHarness:
    """A node with a check runner, and the targets of its checks."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.registry = NodeRegistry(node)
        self.dialer = Dialer()
        self.runner = CheckRunner(node, probe.Probes(self.dialer), slots=(20, 4))
        self.runner.attach(NoPeers())
        self.runner._random.seed(0)
        self.checks = CheckOperations(self.registry, self.runner, self.dialer.policy)
        self._targets: list[Target] = []
        self._changed_s = 0.0
        node.observers.on_applied.append(self._record_change)

    def _record_change(self, *_: object) -> None:
        self._changed_s = time.monotonic()

    def target(self, **fields: Any) -> Target:
        self._targets.append(Target(len(self._targets) + 1, **fields))
        return self._targets[-1]

    async def exchange(self, check: Check, address: str, port: int, *_: object) -> ProbeResult:
        return await self._targets[port - 1].respond(check)

    async def register(self, instance_id: str = "o-1", **fields: Any) -> None:
        instance = Instance("orders", instance_id, "127.0.0.1", 1, **fields)
        await self.registry.register(instance, ttl_ms=0)

    async def put(self, check: Check, instance_id: str = "o-1", **options: Any) -> None:
        await self.checks.put("orders", instance_id, check, **options)

    async def passing_target(self, **check_fields: Any) -> Target:
        """Register an instance with a check of a new target, and wait until it passes."""
        await self.register()
        target = self.target()
        await self.put(target.check(**check_fields))
        await self.wait_for_health("passing")
        return target

    def state(self, instance_id: str = "o-1") -> CheckState:
        return self.node.catalog.checks.own(("orders", instance_id))[0]

    def record(self, instance_id: str = "o-1") -> Record:
        return self.registry.unfiltered.record("orders", instance_id)

    async def wait_for_health(self, health: str, instance_id: str = "o-1") -> float:
        """Wait for an instance's health, and return the seconds until the latest write."""
        began_s = time.monotonic()
        await wait_until(
            lambda: self.record(instance_id).health == health, f"{instance_id} is {health}"
        )
        return self._changed_s - began_s

    async def wait_for_output(self, text: str, instance_id: str = "o-1") -> None:
        await wait_until(
            lambda: text in self.state(instance_id).output,
            f"the output for {instance_id} contains {text!r}",
        )

    async def wait_for_removal(self, instance_id: str) -> None:
        await wait_until(
            lambda: instance_id not in (self.node.catalog.service("orders") or ()),
            f"{instance_id} is deregistered",
        )


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunnerHarness]:
    node = await open_node(NodeConfig(), on_fatal=lambda error: None)
    harness = RunnerHarness(node)
    monkeypatch.setattr(probe, "_exchange", harness.exchange)
    # The pause between scans otherwise depends on the real duration of the last scan.
    monkeypatch.setattr("waypost._server.features.checks.runner.SCAN_SHARE", 0)
    harness.runner.start()
    try:
        yield harness
    finally:
        await harness.runner.stop()
        await node.stop()


async def test_first_probe_decides_and_later_changes_need_two(harness: RunnerHarness) -> None:
    target = await harness.passing_target(interval_ms=1_000)
    assert len(target.requests_s) == 1

    target.status, target.body = "500 Oh", "no"
    assert await harness.wait_for_health("critical") < 1
    assert len(target.requests_s) == 3
    assert "500 Oh Output: no" in harness.state().output

    target.status = "200 OK"
    await harness.wait_for_health("passing")
    assert len(target.requests_s) == 5


async def test_pending_results_of_one_tenant_leave_room(harness: RunnerHarness) -> None:
    node, ends = harness.node, []
    with pytest.raises(Overloaded):
        while True:
            ends.append(node.pending_results.begin("evil", 1, 0))
    for owner in "evil", "web":
        await harness.register(owner)
        node.catalog.owners.put(("orders", owner), Share(owner))
        await harness.put(harness.target().check(interval_ms=3_600_000), owner)

    await harness.wait_for_health("passing", "web")
    await harness._targets[0].wait_for_requests(2)
    assert harness.record("evil").health == "starting"
    for end in ends:
        end()
    await harness.wait_for_health("passing", "evil")
    assert node.pending_results._bytes.total == 0


async def test_probes_that_confirm_the_status_write_nothing(harness: RunnerHarness) -> None:
    target = await harness.passing_target(interval_ms=1_000)
    revision = harness.node.revision

    for number in range(4):
        target.body = f"body {number}"
        await target.wait_for_requests(1)

    assert harness.node.revision == revision


@pytest.mark.slow
async def test_hung_targets_delay_no_other_check(harness: RunnerHarness) -> None:
    """The 60 hung checks outnumber the slots of both lanes, which are 20 and 4."""
    hung, good = harness.target(delay_s=HANG_S), harness.target()
    for number in range(60):
        await harness.register(f"hung-{number}")
        await harness.put(hung.check(interval_ms=1_000), f"hung-{number}")
    for number in range(60):
        await harness.wait_for_output("timed out", f"hung-{number}")

    await harness.register("good")
    await harness.put(good.check(interval_ms=2_000), "good")
    assert await harness.wait_for_health("passing", "good") < 2
    good.status = "500 Oh"
    assert await harness.wait_for_health("critical", "good") < 2


@pytest.mark.slow
async def test_slow_targets_of_one_tenant_delay_no_other_tenant(harness: RunnerHarness) -> None:
    slow, good = harness.target(delay_s=9), harness.target()

    async def add(name: str, check: Check, owner: str) -> None:
        await harness.register(name)
        harness.node.catalog.owners.put(("orders", name), Share(owner, 1))
        await harness.put(check, name)

    for number in range(60):
        check = slow.check(interval_ms=10_000, timeout_ms=10_000)
        await add(f"slow-{number}", check, f"s{number}@guest")
    await asyncio.sleep(1)
    await add("good", good.check(interval_ms=2_000), "web")

    assert await harness.wait_for_health("passing", "good") < 1
    await slow.wait_for_requests(100)
    assert harness.record("slow-59").health == "passing"


@pytest.mark.slow
async def test_node_with_too_many_checks_probes_later_and_reports_it(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def problems() -> list[str]:
        return [problem.kind for problem in harness.node.problems.current()]

    monkeypatch.setattr(pacer, "_ROUND_S", 5)  # That leaves 4 probes per second.
    good, hung = harness.target(), harness.target()
    names = [f"o-{number}" for number in range(40)]
    for name, target in zip(names, [hung] + [good] * 39, strict=True):
        await harness.register(name)
        await harness.put(target.check(interval_ms=1_000, deregister_after_ms=2_000), name)
    await asyncio.sleep(30)
    assert [harness.record(name).health for name in names] == ["passing"] * 40
    assert len(good.requests_s) <= 140
    assert problems() == ["ChecksBehind"]

    hung.delay_s = HANG_S
    await harness.wait_for_health("critical", "o-0")

    monkeypatch.setattr(pacer, "_ROUND_S", 0.01)
    await asyncio.sleep(30)
    assert problems() == []


async def test_hang_is_detected_within_interval_plus_timeout(harness: RunnerHarness) -> None:
    target = await harness.passing_target(interval_ms=2_000, timeout_ms=1_500)
    await harness.registry.register(Instance("orders", "healthy", "127.0.0.1", 2), ttl_ms=0)

    target.delay_s = HANG_S

    assert await harness.wait_for_health("critical") < 3.5
    _, first_s, second_s = target.requests_s
    assert second_s - first_s < 1.5, "the second probe must not wait for the first"
    assert "timed out after 1.5 s" in harness.state().output


async def test_slow_responses_and_single_timeouts_keep_passing(harness: RunnerHarness) -> None:
    target = await harness.passing_target(interval_ms=1_000, timeout_ms=1_000)
    revision, respond = harness.node.revision, target.respond

    async def hang_on_every_fourth(check: Check) -> ProbeResult:
        target.delay_s = HANG_S if len(target.requests_s) % 4 == 1 else 0.7
        return await respond(check)

    target.respond = hang_on_every_fourth
    await target.wait_for_requests(12)

    assert harness.node.revision == revision


async def test_target_that_hangs_for_a_whole_interval_is_probed_again(
    harness: RunnerHarness,
) -> None:
    await harness.register()
    target = harness.target(delay_s=HANG_S)
    await harness.put(target.check(interval_ms=1_000))
    await harness.wait_for_output("timed out")
    await target.wait_for_requests(3)

    target.delay_s = 0

    await harness.wait_for_health("passing")


async def test_ttl_check_expires_one_ttl_after_its_last_report(harness: RunnerHarness) -> None:
    await harness.register()
    await harness.put(Check("ttl", ttl_ms=300), status="passing")
    await wait_until(lambda: harness.runner.mine == 1, "the check is assigned")
    revision = harness.node.revision
    for _ in range(10):
        await asyncio.sleep(0.1)
        await harness.checks.report("orders", "o-1", "ttl", "passing")
    assert harness.record().health == "passing"
    assert harness.node.revision == revision, "an unchanged report must not be written"

    assert 0.3 <= await harness.wait_for_health("critical") < 0.6  # The table follows the check.
    assert "TTL expired" in harness.state().output
    await harness.checks.report("orders", "o-1", "ttl", "passing")
    assert harness.record().health == "passing"
    await harness.wait_for_health("critical")


@pytest.mark.slow
async def test_ttl_checks_that_fall_silent_together_stay_passing(harness: RunnerHarness) -> None:
    names = "o-1", "o-2", "o-3", "locks"
    check = Check("ttl", ttl_ms=600, deregister_after_ms=1)
    commands: list[Command] = []
    for name in names:
        await harness.register(name, node=name)
        commands.append(PutCheck("orders", name, "", check, "passing"))
    lock_session = OpenLockSession("lock", "", "locks", 0, "release", 0, (), ("ttl",))
    await harness.registry.write([*commands, lock_session])

    await asyncio.sleep(5)
    assert [harness.record(name).health for name in names] == ["passing"] * 4
    assert harness.node.catalog.lock_sessions.find("lock") is None

    await harness.checks.report("orders", "o-1", "ttl", "critical", "out of memory")
    await harness.wait_for_removal("o-1")
    assert len(harness.node.catalog.services.suspects) == 3


async def test_silent_ttl_checks_are_evicted_if_half_are_heard(
    harness: RunnerHarness,
) -> None:
    names = ("o-1", "o-2", "o-3")
    for name in (*names, "a", "b", "c"):
        await harness.register(name)
    check = Check("ttl", ttl_ms=300)
    await harness.registry.write([PutCheck("orders", name, "", check, "passing") for name in names])

    for name in names:
        await harness.wait_for_health("critical", name)


async def test_ttl_check_of_the_last_stable_instance_stays_passing(harness: RunnerHarness) -> None:
    await harness.registry.write([SetRouting("orders", RoutingRule({"old": 95, "new": 5}))])
    for version in ("old", "new"):
        await harness.register(version, version=version)
    await harness.registry.write(
        [PutCheck("orders", "old", "", Check("ttl", ttl_ms=100), "passing")]
    )

    await asyncio.sleep(5)
    assert harness.record("old").health == "passing"

    await harness.register("replacement", version="old")
    await harness.wait_for_health("critical", "old")


async def test_restarted_node_waits_one_ttl_before_deregistering(harness: RunnerHarness) -> None:
    await harness.runner.stop()
    for name, ttl_ms in (("long", 3_600_000), ("short", 100)):
        await harness.register(name)
        check = Check("ttl", ttl_ms=ttl_ms, interval_ms=0, timeout_ms=0, deregister_after_ms=1)
        await harness.registry.write([PutCheck("orders", name, "", check, "critical")])

    harness.runner.start()

    await harness.wait_for_removal("short")
    assert harness.record("long").health == "critical"


async def test_time_without_a_member_does_not_count_toward_deregistration(
    harness: RunnerHarness,
) -> None:
    harness.runner._reaper._lacks_member = lambda: True
    await harness.register()
    await harness.put(Check("ttl", ttl_ms=1_000, deregister_after_ms=5_000), status="passing")
    await asyncio.sleep(10)

    harness.runner._reaper._lacks_member = lambda: False
    await asyncio.sleep(3)

    assert harness.record().health == "critical"
    await harness.wait_for_removal("o-1")


async def test_report_with_new_output_renews_a_ttl_check(harness: RunnerHarness) -> None:
    await harness.register()
    await harness.put(Check("ttl", ttl_ms=300), status="passing")

    for number in range(10):
        await harness.checks.report("orders", "o-1", "ttl", "passing", str(number))
        await asyncio.sleep(0.1)
        assert harness.record().health == "passing"


async def test_registering_a_ttl_check_again_renews_it(harness: RunnerHarness) -> None:
    """Some clients register again instead of sending a heartbeat."""
    await harness.register()
    check = Check("ttl", ttl_ms=500)
    await harness.put(check, status="passing")

    for _ in range(15):
        await harness.put(check)
        await asyncio.sleep(0.1)

    assert harness.record().health == "passing"


async def test_alias_mirrors_the_health_of_its_target(harness: RunnerHarness) -> None:
    await harness.register("o-1")
    await harness.register("o-2")
    await harness.put(Check("a", kind="alias", target="orders/o-2", interval_ms=1_000))
    await harness.wait_for_health("passing")

    await harness.registry.set_health("orders", "o-2", "critical", "set by the test")
    await harness.wait_for_health("critical")
    assert harness.state().output == "Instance orders/o-2 is critical."
    await harness.registry.deregister("orders", "o-2")
    await harness.checks.report("orders", "o-1", "a", "passing", "")
    await harness.wait_for_output("Instance orders/o-2 is not registered.")


async def test_alias_is_updated_without_waiting_for_its_interval(harness: RunnerHarness) -> None:
    await harness.register("o-1")
    await harness.put(Check("a", kind="alias", target="orders/o-2", interval_ms=86_400_000))
    for _ in range(2):
        await harness.wait_for_output("Instance orders/o-2 is not registered.")
        await harness.register("o-2")
        await harness.wait_for_health("passing")
        # The target changes again while the alias's update is being written.
        for health in ("warning", "passing", "critical", "warning"):
            await harness.registry.set_health("orders", "o-2", health, "set by the test")
        await harness.wait_for_health("warning")
        await harness.registry.deregister("orders", "o-2")


async def test_aliases_of_one_service_are_updated_in_time_slices(
    harness: RunnerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await harness.register("o-1")
    await harness.register("o-2")
    for number in range(8):
        alias = Check(f"a{number}", kind="alias", target="orders/o-2", interval_ms=60_000)
        await harness.put(alias)
    await harness.wait_for_health("passing")
    monkeypatch.setattr(scheduler, "TIME_SLICE_S", 0)
    scheduler.scheduler()._check_at_s = 0

    await harness.registry.set_health("orders", "o-2", "critical")

    def states() -> tuple[CheckState, ...]:
        return harness.node.catalog.checks.own(("orders", "o-1"))

    await wait_until(lambda: {s.status for s in states()} == {"critical"}, "all aliases fail")
    assert len({state.revision for state in states()}) > 1


async def test_target_of_a_removed_alias_is_forgotten(harness: RunnerHarness) -> None:
    await harness.register()
    await harness.put(Check("a", kind="alias", target="stock/s-1"))
    await wait_until(lambda: harness.runner._aliases._by_service, "the alias is assigned")

    await harness.registry.deregister("orders", "o-1")

    await wait_until(lambda: not harness.runner._aliases._by_service, "the target is forgotten")


async def test_alias_of_an_invalid_name_affects_no_other_alias(harness: RunnerHarness) -> None:
    await harness.register("o-1")
    await harness.put(Check("a", kind="alias", target="a\0b/c"))
    await harness.wait_for_output("is not registered")

    await harness.register("o-2")
    await harness.put(Check("a", kind="alias", target="orders/o-3"), "o-2")
    await harness.wait_for_output("o-3 is not registered", "o-2")


async def test_critical_check_is_probed_when_registered_again(harness: RunnerHarness) -> None:
    """Its program has probably restarted, and should not have to wait for the interval."""
    target = await harness.passing_target(interval_ms=86_400_000)
    harness.runner._scan()  # The roster has the status "passing" until its next scan.
    await harness.checks.report("orders", "o-1", "http", "critical", "killed")

    await harness.put(target.check(interval_ms=86_400_000))

    await harness.wait_for_health("passing")
    assert len(target.requests_s) == 2


async def test_check_of_a_forbidden_address_is_critical(harness: RunnerHarness) -> None:
    target = await harness.passing_target(interval_ms=1_000)
    harness.dialer.policy = AllowedAddresses(own_host="10.0.0.1")

    await harness.put(target.check(interval_ms=1_000, registered_from="127.0.0.7"))
    await harness.wait_for_health("critical")
    assert "may not connect to 127.0.0.1" in harness.state().output
    await harness.put(target.check(interval_ms=1_000, registered_from="10.0.0.1"))
    await harness.wait_for_health("passing")


async def test_instance_that_stays_critical_is_deregistered(harness: RunnerHarness) -> None:
    check, began_s = Check("m", kind="manual", deregister_after_ms=1_000), time.monotonic()
    for name in ("o-1", "o-2"):
        await harness.register(name)
        await harness.put(check, name, status="critical")
    await harness.checks.report("orders", "o-2", "m", "passing")

    await harness.wait_for_removal("o-1")

    assert 1 <= time.monotonic() - began_s < 1.1
    assert harness.record("o-2").health == "passing"


async def test_replaced_or_dropped_check_is_no_longer_probed(harness: RunnerHarness) -> None:
    first, second = await harness.passing_target(interval_ms=1_000), harness.target(status="500 Oh")
    await harness.put(second.check(interval_ms=1_000))
    await harness.wait_for_health("critical")
    counts = len(first.requests_s), len(second.requests_s)

    await harness.checks.drop("orders", "o-1", "http")
    await asyncio.sleep(5)

    assert (len(first.requests_s), len(second.requests_s)) == counts
    assert (harness.runner.mine, harness.record().health) == (0, "passing")


async def test_node_check_sets_the_health_of_its_instances(harness: RunnerHarness) -> None:
    await harness.register(node="m-1")
    target, checks = harness.target(status="503 Oh", body="full"), harness.node.catalog.checks

    await harness.checks.put("", "", target.check(), node="m-1")

    assert "full" in await wait_until(lambda: checks.of_node("m-1")[0].output, "it is probed")
    assert harness.record().why == "check 'http' of node 'm-1' is critical"


async def test_new_target_passes_soon_after_it_starts_listening(harness: RunnerHarness) -> None:
    """A check that is registered as passing does not become critical in the meantime."""
    target, healths = harness.target(is_listening=False), list[str]()
    for name, status in (("new", ""), ("passing", "passing")):
        await harness.register(name)
        await harness.put(target.check(interval_ms=60_000, down_after=1), name, status=status)
    harness.registry.unfiltered.on_checks(
        lambda *_: healths.append(harness.record("passing").health)
    )
    await harness.wait_for_output("refused", "new")

    target.is_listening = True

    assert await harness.wait_for_health("passing", "new") < 1
    await harness.wait_for_output("200 OK", "passing")
    assert set(healths) == {"passing"}


async def test_new_target_that_never_listens_fails_after_one_interval(
    harness: RunnerHarness,
) -> None:
    await harness.register()
    await harness.put(harness.target(is_listening=False).check(interval_ms=1_000), status="passing")

    assert await harness.wait_for_health("critical") == pytest.approx(1, abs=0.01)
    assert "refused" in harness.state().output


async def test_only_the_second_failed_probe_starts_early(harness: RunnerHarness) -> None:
    target = await harness.passing_target(interval_ms=1_000, down_after=4)

    target.status = "500 Oh"
    await harness.wait_for_health("critical")

    gaps_s = [later - earlier for earlier, later in pairwise(target.requests_s[1:])]
    assert gaps_s == pytest.approx([0.05, 0.92, 0.92], abs=0.03)


async def test_timeout_may_be_longer_than_the_interval(harness: RunnerHarness) -> None:
    await harness.register()
    target = harness.target(delay_s=1.2)
    await harness.put(target.check(interval_ms=1_000, timeout_ms=20_000, down_after=1))
    await harness.wait_for_health("passing")
    revision = harness.node.revision

    await target.wait_for_requests(3)

    assert harness.node.revision == revision
