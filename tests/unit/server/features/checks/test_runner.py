"""Tests for scheduling checks and applying their results, on one node with real targets."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import msgspec
import pytest

from tests.unit.server.api.rest.world import until
from tests.unit.server.features.checks.servers import hangs, ok, target
from waypost._protocol.commands import Command, OpenLockSession, PutCheck
from waypost._protocol.health_checks import Check, CheckState
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.features.checks.operations import CheckOperations
from waypost._server.features.checks.probe import Probes
from waypost._server.features.checks.runner import CheckRunner
from waypost._server.registry.no_peers import NoPeers
from waypost._server.registry.node import Node
from waypost._server.registry.operations.services import NodeRegistry
from waypost._server.runtime import scheduler
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import Dialer
from waypost.model import Instance, Record


class World:
    def __init__(self, node: Node, runner: CheckRunner, dialer: Dialer) -> None:
        self.node = node
        self.registry = NodeRegistry(node)
        self.checks = CheckOperations(self.registry, runner, dialer.allowed)
        self.runner = runner
        self.dialer = dialer

    async def register(self, instance_id: str = "o-1", **fields: Any) -> None:
        instance = Instance("orders", instance_id, "127.0.0.1", 1, **fields)
        await self.registry.register(instance, ttl_ms=0)

    async def put(self, check: Check, instance_id: str = "o-1", **options: Any) -> None:
        await self.checks.put("orders", instance_id, check, **options)

    def state(self, instance_id: str = "o-1") -> CheckState:
        return self.registry.unfiltered.catalog.checks.own(("orders", instance_id))[0]

    def record(self, instance_id: str = "o-1") -> Record:
        return self.registry.unfiltered.record("orders", instance_id)

    async def until(self, condition: Callable[[], bool], within_s: float = 20) -> float:
        """Wait for a change of a check, and return how long it took."""
        began = time.monotonic()
        moved = asyncio.Event()
        stop = self.registry.unfiltered.on_checks(lambda revision, services: moved.set())
        try:
            async with asyncio.timeout(within_s):
                while not condition():
                    moved.clear()
                    await moved.wait()
        finally:
            stop()
        return time.monotonic() - began


@pytest.fixture
async def world() -> AsyncIterator[World]:
    node = await open_node(NodeConfig(), on_fatal=lambda error: None)
    dialer = Dialer()
    runner = CheckRunner(node, NoPeers(), Probes(dialer), slots=(20, 4))
    runner.start()
    try:
        yield World(node, runner, dialer)
    finally:
        await runner.stop()
        await node.stop()


def bound() -> socket.socket:
    """A port that is reserved and does not listen."""
    held = socket.socket()
    held.bind(("127.0.0.1", 0))
    return held


def http(port: int, **fields: Any) -> Check:
    return Check("http", kind="http", target=f"http://127.0.0.1:{port}/", **fields)


async def test_the_first_probe_of_a_new_check_decides_and_then_two_are_needed(
    world: World,
) -> None:
    await world.register()
    async with target(ok()) as there:
        await world.put(http(there.port, interval_ms=1_000))
        await world.until(lambda: world.record().health == "passing")
        assert there.request_count == 1

        there.conduct = ok(b"no", "500 Oh")
        took_s = await world.until(lambda: world.record().health == "critical")
        assert there.request_count == 3 or there.request_count == 4
        assert took_s < 1.5, "the second look does not wait for the interval"
        assert "500 Oh Output: no" in world.state().output
        there.conduct = ok()
        await world.until(lambda: world.record().health == "passing")


async def test_probes_that_find_what_is_known_cost_the_log_nothing(world: World) -> None:
    await world.register()
    words = [b"one", b"two"]

    async def conduct(reader: Any, writer: Any) -> None:
        words.reverse()
        await ok(words[0])(reader, writer)
        if there.request_count > 3:
            seen.set()

    seen = asyncio.Event()
    async with target(conduct) as there:
        await world.put(http(there.port, interval_ms=1_000))
        await world.until(lambda: world.record().health == "passing")
        revision = world.node.revision

        await asyncio.wait_for(seen.wait(), 20)

        assert world.node.revision == revision


async def test_targets_that_hang_delay_no_other_check(world: World) -> None:
    """There are more of them than slots in either lane: 60 for 20 and 4."""
    async with target(hangs) as bad, target(ok()) as good:
        for number in range(60):
            await world.register(f"bad-{number}")
            await world.put(http(bad.port, interval_ms=1_000), f"bad-{number}")
        await world.until(
            lambda: all("timed out" in world.state(f"bad-{n}").output for n in range(60)), 60
        )
        await world.register("good")
        await world.put(http(good.port, interval_ms=2_000), "good")
        assert await world.until(lambda: world.record("good").health == "passing", 30) < 2
        good.conduct = ok(b"", "500 Oh")
        assert await world.until(lambda: world.record("good").health == "critical", 30) < 4


async def test_a_target_that_hangs_is_known_within_the_interval_and_one_timeout(
    world: World,
) -> None:
    """For every kind that sends a request; a TCP check passes as soon as it has connected."""
    await world.register()
    async with target(ok()) as there:
        await world.put(http(there.port, interval_ms=2_000, timeout_ms=1_500))
        await world.until(lambda: world.record().health == "passing")

        request, there.conduct = there.request_count, hangs
        took_s = await world.until(lambda: world.record().health == "critical")

        assert there.request_count == request + 2, "two in a row, and one of them did not wait"
        assert took_s < 3.5
        assert "timed out after 1.5 s" in world.state().output


async def test_a_target_that_needs_most_of_its_time_stays_passing(world: World) -> None:
    """A single probe without an answer changes nothing either."""
    await world.register()
    lost = 0

    async def slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal lost
        if there.request_count % 4 == 2:
            lost += 1
            await hangs(reader, writer)
        await asyncio.sleep(0.7)
        await ok()(reader, writer)

    async with target(ok()) as there:
        await world.put(http(there.port, interval_ms=1_000, timeout_ms=1_000))
        await world.until(lambda: world.record().health == "passing")
        revision, there.conduct = world.node.revision, slowly

        await until(lambda: there.request_count >= 8)

        assert lost
        assert world.node.revision == revision, "it was passing all the time"


async def test_a_target_that_hung_for_a_whole_interval_is_looked_at_again(world: World) -> None:
    await world.register()
    async with target(hangs) as there:
        await world.put(http(there.port, interval_ms=1_000))
        await world.until(lambda: "timed out" in world.state().output)
        requests = there.request_count
        await until(lambda: there.request_count >= requests + 3)
        there.conduct = ok()
        await world.until(lambda: world.record().health == "passing")


async def test_a_ttl_check_is_critical_once_nothing_was_reported_for_so_long(
    world: World,
) -> None:
    await world.register()
    await world.put(Check("ttl", ttl_ms=300), status="passing")
    began = time.monotonic()
    await until(lambda: world.runner.mine == 1)
    revision = world.node.revision
    while time.monotonic() - began < 1.0:
        await world.checks.report("orders", "o-1", "ttl", "passing")
        await asyncio.sleep(0.05)
    assert world.record().health == "passing"
    assert world.node.revision == revision, "a report that says nothing new is no entry"

    took_s = await world.until(lambda: world.record().health == "critical")
    assert 0.2 < took_s < 1.0
    assert "TTL expired" in world.state().output
    await world.checks.report("orders", "o-1", "ttl", "passing")
    assert world.record().health == "passing"
    await world.until(lambda: world.record().health == "critical")


async def test_ttl_checks_that_fall_silent_together_keep_their_service_usable(world: World) -> None:
    names, pause = ("o-1", "o-2", "o-3", "locks"), world.node.eviction_pause
    check = Check("ttl", ttl_ms=600, deregister_after_ms=1)
    commands: list[Command] = []
    for name in names:
        await world.register(name, node=name)
        commands.append(PutCheck("orders", name, "", check, "passing"))
    lock_session = OpenLockSession("lock", "", "locks", 0, "release", 0, (), ("ttl",))
    await world.registry.write([*commands, lock_session])

    await until(lambda: pause.instances_kept == 4)
    assert [world.record(name).health for name in names] == ["passing"] * 3 + ["critical"]
    assert world.node.catalog.lock_sessions.find("lock") is None

    await world.checks.report("orders", "o-1", "ttl", "critical", "out of memory")
    await until(lambda: "o-1" not in (world.node.catalog.service("orders") or ()))
    assert pause.instances_kept == 3


async def test_silent_ttl_checks_expire_if_another_instance_is_usable(world: World) -> None:
    names = ("o-1", "o-2", "o-3")
    for name in (*names, "usable"):
        await world.register(name)
    check = Check("ttl", ttl_ms=300)
    await world.registry.write([PutCheck("orders", name, "", check, "passing") for name in names])

    await world.until(lambda: all(world.record(name).health == "critical" for name in names))


async def test_eviction_pause_learns_how_often_a_ttl_check_is_renewed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    intervals_ns: list[int] = []

    def keeps(_: object, *, interval_ns: int, **__: bool) -> bool:
        intervals_ns.append(interval_ns)
        return True

    monkeypatch.setattr(world.node.eviction_pause, "keeps", keeps)
    await world.register()
    await world.put(Check("ttl", ttl_ms=100), status="passing")
    await until(lambda: bool(intervals_ns))

    assert await world.runner.renew_ttl(world.state())

    await until(lambda: intervals_ns[-1] > intervals_ns[0])


async def test_restarted_node_waits_one_ttl_before_it_deregisters_an_instance(world: World) -> None:
    await world.runner.stop()
    for name, ttl_ms in (("long", 3_600_000), ("short", 100)):
        await world.register(name)
        check = Check("ttl", ttl_ms=ttl_ms, interval_ms=0, timeout_ms=0, deregister_after_ms=1)
        await world.registry.write([PutCheck("orders", name, "", check, "critical")])

    world.runner.start()

    await until(lambda: "short" not in (world.node.catalog.service("orders") or ()))
    assert world.record("long").health == "critical"


async def test_a_report_through_the_log_keeps_a_ttl_check_alive_too(world: World) -> None:
    await world.register()
    await world.put(Check("ttl", ttl_ms=300), status="passing")
    began = time.monotonic()
    number = 0
    while time.monotonic() - began < 1.0:
        number += 1
        await world.checks.report("orders", "o-1", "ttl", "passing", str(number))
        await asyncio.sleep(0.05)
    assert world.record().health == "passing"


async def test_an_alias_is_as_its_target_is(world: World) -> None:
    await world.register("o-1")
    await world.register("o-2")
    await world.put(Check("a", kind="alias", target="orders/o-2", interval_ms=1_000))
    await world.until(lambda: world.record().health == "passing")

    await world.registry.set_health("orders", "o-2", "critical", "said so")
    await world.until(lambda: world.record().health == "critical")
    assert world.state().output == "Instance orders/o-2 is critical."
    await world.registry.deregister("orders", "o-2")
    await world.checks.report("orders", "o-1", "a", "passing", "")
    await world.until(lambda: world.state().output == "Instance orders/o-2 is not registered.")


async def test_an_alias_waits_for_no_interval(world: World) -> None:
    await world.register("o-1")
    await world.put(Check("a", kind="alias", target="orders/o-2", interval_ms=86_400_000))
    for _ in range(2):
        await world.until(lambda: world.state().output == "Instance orders/o-2 is not registered.")
        await world.register("o-2")
        await world.until(lambda: world.record().health == "passing")
        for health in ("warning", "passing", "critical", "warning"):  # while it is being written
            await world.registry.set_health("orders", "o-2", health, "said so")
        await world.until(lambda: world.record().health == "warning")
        await world.registry.deregister("orders", "o-2")


async def test_aliases_of_one_service_are_updated_in_time_slices(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await world.register("o-1")
    await world.register("o-2")
    for number in range(8):
        await world.put(Check(f"a{number}", kind="alias", target="orders/o-2", interval_ms=60_000))
    await world.until(lambda: world.record().health == "passing")
    monkeypatch.setattr(scheduler, "TIME_SLICE_S", 0)
    scheduler.scheduler()._check_at_s = 0

    await world.registry.set_health("orders", "o-2", "critical")

    states = partial(world.node.catalog.checks.own, ("orders", "o-1"))
    await world.until(lambda: all(state.status == "critical" for state in states()))
    assert len({state.revision for state in states()}) > 1


async def test_target_of_a_removed_alias_is_forgotten(world: World) -> None:
    await world.register()
    await world.put(Check("a", kind="alias", target="stock/s-1"))
    await until(lambda: bool(world.runner._aliases))

    await world.registry.deregister("orders", "o-1")

    await until(lambda: not world.runner._aliases)


async def test_a_ttl_check_that_is_registered_again_has_its_whole_time(world: World) -> None:
    """Some clients register again instead of sending a heartbeat."""
    await world.register()
    check, began = Check("ttl", ttl_ms=500), time.monotonic()
    await world.put(check, status="passing")
    while time.monotonic() - began < 1.5:
        await world.put(check)
        await asyncio.sleep(0.05)
    assert world.record().health == "passing"


async def test_a_check_that_is_critical_is_looked_at_when_it_is_registered_again(
    world: World,
) -> None:
    """Its program was started again, and should not have to wait for the interval."""
    await world.register()
    with bound() as held:
        check = http(held.getsockname()[1], interval_ms=86_400_000)
        async with target(ok(), held) as there:
            await world.put(check)
            await world.until(lambda: world.record().health == "passing")
            world.runner._scan()  # the roster now says "passing", until its next scan
            await world.checks.report("orders", "o-1", "http", "critical", "killed")
            requests = there.request_count
            await world.put(check)
            await world.until(lambda: world.record().health == "passing")

            assert there.request_count == requests + 1


async def test_a_check_that_does_not_say_where_it_came_from_keeps_its_status(world: World) -> None:
    """An earlier version registered it, and a node beyond loopback may not connect for it."""
    await world.register()
    async with target(ok()) as there:
        check = http(there.port, interval_ms=1_000)
        await world.put(check)
        await world.until(lambda: world.record().health == "passing")
        world.dialer.allowed = AllowedAddresses(own_host="10.0.0.1")
        probed, request = world.runner.probed, there.request_count
        await until(lambda: world.runner.probed >= probed + 3)
        assert (world.record().health, there.request_count) == ("passing", request)

        await world.put(msgspec.structs.replace(check, registered_from="127.0.0.7"))
        await world.until(lambda: world.record().health == "critical")
        assert "may not connect to 127.0.0.1" in world.state().output
        await world.put(msgspec.structs.replace(check, registered_from="10.0.0.1"))
        await world.until(lambda: world.record().health == "passing")


async def test_an_instance_whose_check_stays_critical_is_deregistered(world: World) -> None:
    await world.register("o-1")
    await world.register("o-2")
    check = Check("m", kind="manual", deregister_after_ms=1_000)
    await world.put(check, "o-1", status="critical")
    await world.put(check, "o-2", status="critical")
    await world.checks.report("orders", "o-2", "m", "passing")

    took_s = await world.until(lambda: "o-1" not in (world.node.catalog.service("orders") or {}))

    assert 0.5 < took_s < 3
    assert world.record("o-2").health == "passing"


async def test_a_check_that_is_gone_or_another_is_looked_at_no_more(world: World) -> None:
    await world.register()
    async with target(ok()) as first, target(ok(b"", "500 Oh")) as second:
        await world.put(http(first.port, interval_ms=1_000))
        await world.until(lambda: world.record().health == "passing")
        await world.put(http(second.port, interval_ms=1_000))
        await world.until(lambda: world.record().health == "critical")
        request = first.request_count
        await world.checks.drop("orders", "o-1", "http")
        await until(lambda: world.runner.mine == 0)
        assert first.request_count == request
        assert world.record().health == "passing"


async def test_a_check_of_a_node_is_looked_at_like_any_other(world: World) -> None:
    await world.register(node="m-1")
    async with target(ok(b"full", "503 Oh")) as there:
        await world.checks.put("", "", http(there.port), node="m-1")
        await world.until(
            lambda: world.registry.unfiltered.catalog.checks.of_node("m-1")[0].output != ""
        )
        assert world.record().why == "check 'http' of node 'm-1' is critical"
        assert "full" in world.registry.unfiltered.catalog.checks.of_node("m-1")[0].output


async def test_an_alias_of_what_cannot_be_a_service_is_critical_and_harms_no_other(
    world: World,
) -> None:
    await world.register("o-1")
    await world.put(Check("a", kind="alias", target="a\0b/c"))
    await world.until(lambda: "is not registered" in world.state().output)

    await world.register("o-2")
    await world.put(Check("a", kind="alias", target="orders/o-3"), "o-2")
    await world.until(lambda: "o-3 is not registered" in world.state("o-2").output)


async def test_a_target_that_opens_after_its_registration_passes_soon_after(
    world: World,
) -> None:
    """One that is registered as passing stays so, without a moment of being critical."""
    shown = list[str]()
    with bound() as held:
        check = http(held.getsockname()[1], interval_ms=60_000, down_after=1)
        for name, status in (("new", ""), ("passing", "passing")):
            await world.register(name)
            await world.put(check, name, status=status)
        world.registry.unfiltered.on_checks(lambda *_: shown.append(world.record("passing").health))
        await world.until(lambda: "refused" in world.state("new").output)
        async with target(ok(), held):
            await world.until(lambda: world.record("new").health == "passing")
            await world.until(lambda: bool(world.state("passing").output))

    assert set(shown) == {"passing"}


async def test_a_target_that_never_opens_is_critical_when_its_interval_is_over(
    world: World,
) -> None:
    with bound() as held:
        await world.register()
        await world.put(http(held.getsockname()[1], interval_ms=1_000), status="passing")
        took_s = await world.until(lambda: world.record().health == "critical")

    assert took_s > 0.9
    assert "refused" in world.state().output


async def test_failures_after_the_second_are_probed_at_the_normal_interval(
    world: World,
) -> None:
    await world.register()
    async with target(ok()) as there:
        await world.put(http(there.port, interval_ms=1_000, down_after=4))
        await world.until(lambda: world.record().health == "passing")
        request, there.conduct = there.request_count, ok(b"no", "500 Oh")

        took_s = await world.until(lambda: world.record().health == "critical")

        assert there.request_count == request + 4
        assert took_s > 1.8, "two intervals between the second and the fourth"


async def test_a_timeout_may_be_longer_than_the_interval(world: World) -> None:
    async def slowly(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(1.2)
        await ok()(reader, writer)

    await world.register()
    async with target(slowly) as there:
        await world.put(http(there.port, interval_ms=1_000, timeout_ms=20_000, down_after=1))
        await world.until(lambda: world.record().health == "passing")
        revision, request = world.node.revision, there.request_count
        await until(lambda: there.request_count >= request + 2)

        assert world.node.revision == revision, "it stays passing"
