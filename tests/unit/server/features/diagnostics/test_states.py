"""Every display shows the same state, and a problem names the faulty instance."""

import asyncio
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.nodes import LocalServer, running_server
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    Apply,
    Deregister,
    Expire,
    PutCheck,
    SetRouting,
    Suspect,
)
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS
from waypost._server.features.diagnostics.crashes import LOST_MS
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def report(server: LocalServer, service: str, consumer: str = "shop", **statuses: str) -> None:
    """Report three attempts on each instance. No call fails in the end."""
    tally = Tally()
    for instance_id, status in statuses.items():
        tally.add(service, instance_id, "", status, None, 3)
    server.features.traffic.report("", *tally.take_reports("python", consumer, 1))


async def state(server: LocalServer) -> str:
    """Return the state of web, on which the displays must agree after the next survey."""
    await asyncio.sleep(3)
    details = await server.features.diagnostics.details("web")
    shown = details.health.state
    metrics = (await server.request("/metrics")).text
    assert f'waypost_service_state{{service="web",state="{shown}"}} 1' in metrics
    assert bool(details.problems) == (shown in ("degraded", "down"))
    return shown


@pytest.mark.parametrize("proof", ["check", "call"])
async def test_service_is_only_registered_without_proof(proof: str) -> None:
    async with running_server() as server:
        await server.register("web", "a")
        await server.register("web", "b", health="starting")
        assert await state(server) == "registered"
        if proof == "call":
            report(server, "web", a="")
        else:
            check = Check("own", "", kind="manual")
            await server.registry.write([PutCheck("web", "a", "", check, "passing")])
        assert await state(server) == "healthy"


async def test_every_node_names_a_failing_instance_until_it_restarts(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        first = cluster.up["a"]
        for name in "ab":
            await first.register("web", name, node=f"machine-{name}")
        report(first, "web", a="", b="500")
        await asyncio.sleep(3)
        for server in cluster.up.values():
            (problem,) = server.node.problems.of_service("web")
            assert problem.is_failure
            assert "Instance b on machine-b fails many of its calls (status 500)" in problem.message

        await first.registry.write([Deregister("web", "b")])
        await first.register("web", "b")
        await asyncio.sleep(3)
        for server in cluster.up.values():
            assert not server.node.problems.of_service("web")


@pytest.mark.parametrize("status", ["500", "timeout", "connect"])
async def test_only_instance_degrades_its_service_while_it_fails(status: str) -> None:
    async with running_server() as server:
        await server.register("web", "a")
        report(server, "web", a=status)
        assert await state(server) == "degraded"
        report(server, "web", a="")
        assert await state(server) == "healthy"


@pytest.mark.parametrize(
    ("failures", "blamed"),
    [
        ({"a": 8, "b": 7, "c": 4}, ""),
        ({"a": 8, "b": 0, "c": 1}, "a"),
        ({"a": 60, "b": 55, "c": 45}, ""),
        ({"a": 90, "b": 8, "c": 8}, "a"),
        ({"a": 60, "b": 60, "c": 0}, "ab"),
        ({"a": 60}, ""),
    ],
)
async def test_instance_is_blamed_only_if_the_others_are_better(
    failures: dict[str, int], blamed: str
) -> None:
    async with running_server() as server:
        for name in failures:
            await server.register("web", name)
        for _ in range(4):
            tally = Tally()
            for name, count in failures.items():
                tally.add("web", name, "", "", None, 100 - count)
                if count:
                    tally.add("web", name, "", "500", None, count)
            server.features.traffic.report("", *tally.take_reports("python", "shop", 1))
            await asyncio.sleep(5)
        assert await state(server) == "degraded"
        details = await server.features.diagnostics.details("web")

    assert details.health.faulty == tuple(blamed)
    assert ("Instance " in details.problems[0].message) == bool(blamed)
    assert ("no instance stands out" in details.problems[0].message) != bool(blamed)


@pytest.mark.grants("operate")
async def test_rejected_version_does_not_count_toward_the_minimum() -> None:
    async with running_server() as server:
        await server.registry.write([Apply("git", {"web": DeclaredService(min_instances=2)})])
        await server.register("web", "a", version="1")
        await server.register("web", "b", version="2")
        assert await state(server) == "registered"

        await server.registry.write([SetRouting("web", RoutingRule(rejected=("2",)), cas=0)])
        assert await state(server) == "degraded"
        problem, _rollback = server.node.problems.of_service("web")
        assert "a rejected version do not count (1)" in problem.message

        await server.register("web", "c", version="1")
        assert (await server.features.diagnostics.details("web")).health.state == "registered"


async def test_crash_shows_until_a_replacement_stays() -> None:
    crash = Deregister("web", "b", crash="exit code 1")
    async with running_server() as server:
        for name in "ab":
            await server.register("web", name)
        for after_restart in "registered", "registered", "degraded":
            await server.registry.write([crash])
            assert await state(server) == "degraded"
            await server.register("web", "b")
            assert await state(server) == after_restart
        await asyncio.sleep(CRASH_GAP_MS / 1000)
        assert await state(server) == "registered"

        await server.registry.write([crash])
        await asyncio.sleep(LOST_MS / 1000)
        assert await state(server) == "registered"


async def crash_slowly(server: LocalServer) -> None:
    """Let version 1 of web crash three times, after six minutes each."""
    for _ in range(3):
        await server.register("web", "a", version="1")
        await asyncio.sleep(360)
        await server.registry.write([Deregister("web", "a", crash="exit code 1")])


async def test_slow_crash_loop_lasts_between_the_crashes() -> None:
    async with running_server() as server:
        await crash_slowly(server)
        await server.register("web", "a", version="1")
        await asyncio.sleep(360)

        assert await state(server) == "degraded"
        (problem,) = server.node.problems.of_service("web")
        assert "keeps crashing (crashed: exit code 1)" in problem.message


async def test_new_version_ends_a_crash_loop() -> None:
    async with running_server() as server:
        await crash_slowly(server)
        await server.register("web", "a", version="1")
        await server.register("web", "b", version="2")
        assert await state(server) == "degraded"

        await server.registry.write([Deregister("web", "a", crash="exit code 1")])
        assert await state(server) == "registered"


@pytest.mark.parametrize(
    ("new", "expected"), [("", "degraded"), ("d", "degraded"), ("de", "registered")]
)
async def test_replacements_may_register_before_the_eviction(new: str, expected: str) -> None:
    async with running_server() as server:
        await server.register("web", "a")
        for port, name in enumerate("bc", 1):
            await server.registry.register(Instance("web", name, "127.1.0.9", port), ttl_ms=600_000)
        sessions = [(each.id, each.attachment) for each in server.node.catalog.sessions]
        await server.registry.write([Suspect(*each) for each in sessions])
        assert await state(server) == "degraded"
        for name in new:
            await server.register("web", name)
        await server.registry.write([Expire(*each) for each in sessions])
        assert await state(server) == expected


async def test_root_cause_comes_first_and_only_operators_see_dependencies() -> None:
    async with running_server() as server:
        for consumer, service in ("shop", "api"), ("api", "orders"), ("orders", "stock"):
            await server.register(service, "a")
            report(server, service, consumer, a="500")
        await asyncio.sleep(4)
        problems = [each for each in server.node.problems.current() if each.service]
        ranked = (await server.features.diagnostics.overview(3)).services
        public = server.node.problems.current(with_private=False)

    assert [each.service for each in problems] == ["stock", "orders", "api"]
    assert problems[1].message.endswith("a failing dependency: stock.")
    assert [each.why.partition("dependency: ")[2] for each in ranked] == ["", "stock.", "orders."]
    assert not any("dependency" in each.message for each in public)
