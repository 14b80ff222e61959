"""Traffic reports from real clients, and the APIs that show them."""

import asyncio
import re
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack, suppress

import msgspec
import pytest

import waypost
from tests.support.nodes import running_server
from tests.support.traffic import described, traffic_harness
from tests.support.waiting import wait_until
from tests.unit.server.api.exposition import parse_metrics
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.diagnostics import ServiceTraffic
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import CallCounts, Counts, InstanceCounts, TrafficReport
from waypost._base.protocol.routing.rollouts import VersionShare
from waypost._cli import describe
from waypost._client.registry import core_of
from waypost.model import Instance

pytestmark = pytest.mark.slow


async def make_calls(registry: waypost.Registry, good: int, bad: int = 0) -> None:
    for number in range(good + bad):
        with suppress(KeyError):
            async with registry.service("orders").call():
                if number >= good:
                    raise KeyError


@pytest.mark.grants("operate")
async def test_rollout_counts_only_the_calls_that_began_after_it() -> None:
    async with traffic_harness() as harness, AsyncExitStack() as stack:
        harness.traffic.shortest_s = 600
        registry = await stack.enter_async_context(waypost.connect(harness.address, cache_dir=None))
        reporter = core_of(registry).traffic
        assert reporter is not None
        await make_calls(registry, 1, bad=2)
        # A node knows the start of a report only to within the report's time on the network.
        await wait_until(lambda: reporter._timer, "the report's period has begun")
        reporter._began_s -= 60

        with suppress(KeyError):
            async with registry.service("orders").call():
                await harness.server.register("orders", "o-2", version="2", host="127.1.0.2")
                await registry.start_rollout("orders", "2", steps=[50], hold=600)
                await wait_until(
                    lambda: sum(row.counts.errors for row in harness.rows) == 2,
                    "the client has ended its report early",
                )
                raise KeyError
        await make_calls(registry, 4)
        reporter.end_period()
        await wait_until(
            lambda: sum(row.counts.requests for row in harness.rows) == 8, "all calls are reported"
        )

        assert sum(row.counts.errors for row in harness.rows) == 3
        status = await registry.rollout("orders")
        assert status.new is not None
        assert status.old is not None
        assert status.new.requests + status.old.requests == 4
        assert status.new.errors + status.old.errors == 0


@pytest.mark.open_registry("A secured node names a caller by its identity.")
async def test_calls_appear_in_every_view(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_SERVICE", "shop")
    async with (
        traffic_harness() as harness,
        waypost.connect(harness.address, cache_dir=None) as registry,
    ):
        assert (await harness.get("overview"))["services"][0]["traffic"] is None
        assert (await harness.get("traffic/orders"))["current"] is None
        assert (await harness.get("overview"))["without_reports"] == 1
        await make_calls(registry, 15, 5)
        core = core_of(registry)
        assert core.traffic is not None
        core._client_loop.call(core.traffic.report)
        await wait_until(lambda: harness.seen, "the node has a report")
        await harness.close_slots()

        overview, graph = await harness.get("overview"), await harness.get("graph")
        service = await harness.get("traffic/orders")
        for figures in (
            (await harness.get("traffic"))["services"]["orders"],
            overview["services"][0]["traffic"],
            graph["dependencies"][0]["traffic"],
            *(service[rows][0]["current"] for rows in ("versions", "instances", "consumers")),
        ):
            assert (figures["requests"], figures["error_rate"]) == (20, 0.25)
        assert service["consumers"][0]["consumer"] == graph["dependencies"][0]["consumer"] == "shop"

        screen = await described(harness.address, "Orders")
        assert re.findall(r"(\S+) \S+ req/s, 25.0%", screen) == ["Traffic", "1:", "o-1:", "shop:"]

        text = (await harness.server.request("/metrics")).text
        samples = {
            k: v for family in parse_metrics(text).values() for k, v in family.samples.items()
        }
        labels = frozenset({"service": "orders", "version": "1", "source": "python"}.items())
        names = ("requests_total", "errors_total", "latency_seconds_count")
        assert [samples[f"waypost_traffic_{name}", labels] for name in names] == [20, 5, 15]
        if promtool := shutil.which("promtool"):
            own = "".join(line for line in text.splitlines(True) if "waypost_traffic_" in line)
            check = [promtool, "check", "metrics"]
            await asyncio.to_thread(subprocess.run, check, input=own.encode(), check=True)


@pytest.mark.virtual_time
@pytest.mark.grants("operate")
async def test_views_say_why_calls_fail_and_who_reports_them() -> None:
    async with traffic_harness() as harness:
        await harness.server.register("silent", "s-1", host="127.1.0.1")
        await asyncio.sleep(1)  # The period of a report must not precede the node's first slot.
        tally = Tally()
        tally.add("orders", "o-1", "1", "exception", None, 40)
        harness.traffic.report("", *tally.take_reports("provider", "orders", 1))
        tally.add("orders", "", "1", "unknown", None, 10)
        tally.calls["ghost", "no_instance"] += 7
        harness.traffic.report("", *tally.take_reports("grpc", "shop", 1))
        await harness.close_slots()
        await wait_until(lambda: harness.traffic.call_health.failing, "the service is failing")

        for name, words in (
            ("orders", "(reported by its providers) fail. The most frequent error is exception."),
            ("orders", "grpc, provider, 75% unaccounted statuses: exception (30), unknown (10)"),
            ("ghost", "statuses: no_instance (7)"),
            ("silent", "no consumer or provider has reported calls"),
        ):
            assert words in await described(harness.address, name)

        await enforce(harness.server, {"shop": Grants(resolve=("orders",))})
        listed = (await harness.get("overview", 200, token_for("shop")))["services"]
        assert [each["service"] for each in listed] == ["orders"]


async def test_client_reports_at_node_pace_and_only_after_calls() -> None:
    async with traffic_harness() as harness:
        harness.traffic.shortest_s = 0.01
        async with waypost.connect(harness.address, cache_dir=None) as registry:
            reporter = core_of(registry).traffic
            assert reporter is not None
            await registry.service("orders").ready()
            assert reporter._timer is None

            await make_calls(registry, 1)
            await wait_until(
                lambda: harness.seen and reporter._interval_s == 0.01,
                "the client adopts the interval",
            )
            assert (reporter._timer, reporter.is_scheduled) == (None, False)

            reporter._interval_s = 3_600
            await make_calls(registry, 2)
        await wait_until(
            lambda: len(harness.seen) == 2, "the node has both reports"
        )  # Closing the client sends the rest.
        assert [row.counts.requests for row in harness.rows] == [1, 2]


async def test_attempt_counts_for_the_version_at_its_start() -> None:
    async with (
        traffic_harness() as harness,
        waypost.connect(harness.address, cache_dir=None) as registry,
    ):
        service, reporter = registry.service("orders"), core_of(registry).traffic
        assert reporter is not None
        await make_calls(registry, 1)  # The first call is reported immediately.
        await wait_until(lambda: harness.seen, "the node has a report")
        async with service.call():
            await harness.server.register(
                "orders", "o-1", version="2", host="127.1.0.1", incarnation=7
            )
            await wait_until(
                lambda: service.instances[0].version == "2", "the client sees the new version"
            )

        assert [version for _, _, version, *_ in reporter.tally.attempts] == ["1"]


async def test_describe_shows_the_reported_calls_beside_the_wanted_share() -> None:
    async with traffic_harness() as harness:
        for version in "12":
            await harness.server.register("orders", f"o-{version}", version=version)
        rows = [InstanceCounts("o-1", "1", Counts(411)), InstanceCounts("o-2", "2", Counts(1))]
        harness.traffic.report("", TrafficReport("edge", 1, {"orders": rows}))
        await harness.close_slots()

        screen = await described(harness.address, "orders")

    assert "50% of the calls wanted, 1 of 412 reported." in screen


async def test_describe_warns_of_calls_to_a_version_without_a_share() -> None:
    async with traffic_harness() as harness:
        rows = [InstanceCounts("o-1", "1", Counts(20))]
        harness.traffic.report("", TrafficReport("edge", 1, {"orders": rows}))
        await harness.close_slots()
        seen = msgspec.convert(await harness.get("traffic/orders"), ServiceTraffic)

    for version, share, is_stray in ("1", 100, False), ("1", 0, True), ("2", 0, False):
        lines = describe._report_lines(seen, [VersionShare(version, "rejected", 1, share, "")])
        assert ("no share, but got calls recently: 1." in lines[-1]) == is_stray


@pytest.mark.parametrize("is_long_poll", [False, True])
async def test_long_polls_reach_only_the_rollouts(is_long_poll: bool) -> None:
    async with traffic_harness() as harness:
        counts = Counts(20, 20, overdue=20, statuses={"canceled": 20})
        rows = [InstanceCounts("o-1", "1", counts, is_long_poll=is_long_poll)]
        harness.traffic.report("", TrafficReport("worker", 1, {"orders": rows}))
        await harness.close_slots()

        assert harness.seen
        assert ("overdue" in await described(harness.address, "orders")) != is_long_poll


async def test_open_attempt_is_reported_once_as_overdue(monkeypatch: pytest.MonkeyPatch) -> None:
    async with traffic_harness() as harness:
        harness.traffic.shortest_s = 0.01
        monkeypatch.setattr("waypost._client.consumer.traffic.OVERDUE_S", 0.05)
        async with (
            waypost.connect(harness.address, cache_dir=None) as registry,
            registry.service("orders").call(),
        ):
            await wait_until(lambda: harness.seen, "the node has a report")
            await harness.close_slots()
            assert (await described(harness.address, "orders")).count("1 overdue") >= 3
            assert (
                "waypost_traffic_overdue_total{" in (await harness.server.request("/metrics")).text
            )
            await harness.server.register("billing", "b-1")
            billing = [InstanceCounts("b-1", "", Counts(1))]
            harness.traffic.report("", TrafficReport("shop", 1, {"billing": billing}))
            harness.seen.pop()
            await harness.close_slots()
            services = (await harness.get("overview"))["services"]
            assert [each["traffic"]["overdue"] for each in services] == [1, 0]
        await wait_until(lambda: len(harness.seen) == 2, "the node has both reports")
        counts = [row.counts for row in harness.rows]
        assert [(each.requests, each.overdue) for each in counts] == [(0, 1), (1, 0)]


async def test_counts_from_an_outage_are_dropped() -> None:
    async with waypost.connect("127.0.0.1:1", cache_dir=None) as registry:
        core = core_of(registry)
        assert core.traffic is not None
        core.traffic.tally.attempts["orders", "o-1", "1", "", 9] += 1

        core._client_loop.call(core.traffic.report)

        assert not core.traffic.tally.attempts


FORKS = """
import os, sys, waypost

def call():
    with waypost.connect(sys.argv[1], cache_dir=None).blocking().service("orders").call():
        pass

call()
call() if os.fork() == 0 else os.wait()
"""


async def test_parent_and_child_report_their_own_calls_at_exit() -> None:
    async with traffic_harness() as harness:
        command = [sys.executable, "-W", "ignore", "-c", FORKS, harness.address]
        await asyncio.to_thread(subprocess.run, command, check=True)
        await wait_until(
            lambda: not harness.server.node.clients.connections, "all clients have disconnected"
        )

        assert [row.counts.requests for row in harness.rows] == [1, 1]


@pytest.mark.parametrize("by", ["option", "variable"])
async def test_reports_can_be_switched_off(by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if by == "variable":
        monkeypatch.setenv("WAYPOST_REPORT_TRAFFIC", "0")
    async with traffic_harness() as harness:
        received = list[object]()
        monkeypatch.setattr(harness.traffic, "report", lambda *report, **_: received.append(report))
        option = False if by == "option" else None
        async with waypost.connect(
            harness.address, cache_dir=None, report_traffic=option
        ) as registry:
            await make_calls(registry, 3)
        await wait_until(
            lambda: not harness.server.node.clients.connections, "the client has disconnected"
        )

        assert not received


async def test_failing_calls_are_shown_only_to_principals_that_may_resolve_the_service() -> None:
    grants = {name: Grants(resolve=("orders", "typo")) for name in ("shop", "web")}
    async with traffic_harness() as harness:
        await enforce(harness.server, grants | {"other": Grants(resolve=("billing",))})
        peer = await harness.peer(token_for("shop"))
        for counts in (CallCounts(-1, 9), CallCounts()):
            fault = await peer.fault(peer.request(wire.TRAFFIC, ("", 1, {}, {"orders": counts})))
            assert fault.code == "invalid"
        calls = dict.fromkeys(("Orders", "typo", "billing"), CallCounts(0, 9))
        assert (await peer.fault(peer.request(wire.TRAFFIC, ("", 1, {}, calls)))).code == "denied"
        peer.abort()
        health = harness.traffic.call_health
        await wait_until(lambda: health.failing, "the service is failing")

        assert health.failing == {"orders": "shop"}
        for name, is_shown in {"ann": True, "web": True, "other": False}.items():
            status = await harness.get("status", 200, token_for(name))
            headers = {"authorization": f"Bearer {token_for(name)}"}
            metrics = (await harness.server.request("/metrics", headers=headers)).text
            problems = str(status["problems"])
            assert ("calls to orders" in problems) == is_shown
            assert ("shop" in problems) == (name == "ann")
            assert ('calls_failing{service="orders"} 1' in metrics) == is_shown
            assert "typo" not in metrics
            assert status["writable"]


@pytest.mark.virtual_time
async def test_calls_to_a_service_that_has_lost_its_instances_are_failing() -> None:
    async with running_server() as server:
        await server.registry.register(Instance("gone", "one", "127.1.0.1", 80), ttl_ms=1)
        await wait_until(lambda: not server.node.catalog.service("gone"), "the lease expires")
        traffic = server.features.traffic
        traffic.report("shop", TrafficReport("shop", 1, {}, {"gone": CallCounts(0, 9)}))

        await wait_until(lambda: traffic.call_health.failing, "the service is failing")


async def test_reporting_and_reading_follow_the_grants() -> None:
    grants = {
        "shop": Grants(resolve=("orders",)),
        "oncall": Grants(operate=("orders",)),
        "other": Grants(resolve=("billing",)),
    }
    tokens = {name: token_for(name) for name in ("ann", *grants)}
    async with traffic_harness() as harness:
        await harness.server.register("billing", "b-1", host="127.1.0.1")
        await enforce(harness.server, grants)

        peer = await harness.peer(tokens["shop"])
        rows = {"billing": [("b-1", "", Counts(7))], "Orders": [("o-1", "1", Counts(9))]}
        fault = await peer.fault(peer.request(wire.TRAFFIC, ("claimed", 1, rows)))
        peer.abort()
        assert fault.code == "denied"
        assert harness.seen == [("shop", "orders", [InstanceCounts("o-1", "1", Counts(9))])]
        await harness.close_slots()

        async def consumers(name: str) -> list[str] | None:
            rows = (await harness.get("traffic/orders", 200, tokens[name]))["consumers"]
            return rows and [row["consumer"] for row in rows]

        assert [await consumers(name) for name in ("ann", "oncall", "shop")] == [
            ["shop"],
            ["?"],
            None,
        ]
        await harness.get("traffic/orders", 403, tokens["other"])
        assert not (await harness.get("traffic", 200, tokens["other"]))["services"]
        headers = {"authorization": f"Bearer {tokens['other']}"}
        assert "orders" not in (await harness.server.request("/metrics", headers=headers)).text
