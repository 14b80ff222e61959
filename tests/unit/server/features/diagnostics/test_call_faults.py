"""A service whose usable instances serve no calls is not shown as healthy."""

import asyncio
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.nodes import running_server
from tests.support.traffic import TrafficHarness, traffic_harness
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.tally import Tally
from waypost._server.features.diagnostics.call_faults import ROUND_S

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def report(harness: TrafficHarness, service: str, statuses: dict[str, int]) -> None:
    await asyncio.sleep(1)  # The period of a report must not precede the node's first slot.
    tally = Tally()
    for status, count in statuses.items():
        tally.add(service, "o-1", "1", status, None, count)
    harness.traffic.report("", *tally.take_reports("python", "shop", 1))
    await harness.close_slots()


@pytest.mark.parametrize(
    ("statuses", "cause"),
    [
        ({"400": 5}, "rejecting"),
        ({"400": 4}, None),
        ({"404": 19}, None),
        ({"404": 20}, "rejecting"),
        ({"400": 90, "": 10}, None),
        ({"500": 1}, None),
        ({"500": 2, "": 1}, None),
        ({"500": 9}, "failing"),
        ({"connect": 2}, "unreachable"),
        ({"connect": 2, "": 9}, None),
    ],
)
async def test_calls_decide_the_state(statuses: dict[str, int], cause: str | None) -> None:
    async with traffic_harness() as harness:
        await report(harness, "orders", statuses)

        (shown,) = (await harness.get("overview"))["services"]
        state = "degraded" if cause else "registered" if statuses == {"500": 1} else "healthy"
        assert (shown["state"], shown["cause"]) == (state, cause)
        assert (shown["pickable"], shown["versions"]) == (1, {"1": 1})
        (listed,) = await harness.server.features.diagnostics.states()
        assert listed.state == shown["state"]


@pytest.mark.parametrize(
    ("status", "state", "error_rate"),
    [("", "registered", None), ("reset", "registered", 1), ("connect", "degraded", 1)],
)
async def test_tunnel_shows_only_its_failed_connections(
    status: str, state: str, error_rate: float | None
) -> None:
    async with traffic_harness() as harness:
        tally = Tally()
        tally.add("orders", "o-1", "1", status, 1_000_000, 20)
        tally.calls["orders", "failed" if status else "answered"] += 20
        harness.traffic.report("", *tally.take_reports("tcp", "shop", 1))
        await harness.close_slots()
        list(harness.traffic.judge_calls(bool))

        (shown,) = (await harness.get("overview"))["services"]
        series = (await harness.get("traffic/orders"))["series"]
    assert (shown["state"], shown["traffic"]["error_rate"]) == (state, error_rate)
    assert (shown["traffic"]["p99_ms"], series["error_rate"][-1]) == (None, error_rate)


@pytest.mark.parametrize("repair", ["the port opens", "a call succeeds"])
async def test_failed_address_test_shows_until(
    repair: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(_address: str, _port: int) -> None:
        if not is_open:
            raise ConnectionRefusedError

    async def cause_after(seconds: float) -> str | None:
        await asyncio.sleep(seconds)
        return (await server.features.diagnostics.details("orders")).health.cause

    is_open = False
    monkeypatch.setattr("waypost._server.features.checks.reachability._connect", connect)
    async with running_server() as server:
        body = {"host": "127.0.0.1", "port": 80, "version": "1", "ttl": 0}
        await server.request("/api/v1/services/orders/instances/o-1", 201, method="PUT", json=body)
        assert await cause_after(2 * ROUND_S) == "unreachable"

        if not (is_open := repair == "the port opens"):
            await report(TrafficHarness(server), "orders", {"": 1})
        assert await cause_after(60) is None


async def test_all_nodes_show_a_failed_address_test_while_its_node_runs(tmp_path: Path) -> None:
    async def causes() -> set[str | None]:
        await asyncio.sleep(4 * ROUND_S)
        diagnostics = [server.features.diagnostics for server in cluster.up.values()]
        return {(await each.details("orders")).health.cause for each in diagnostics}

    async with Cluster(tmp_path) as cluster:
        cluster.server_options["a"] = {"http_port": 0}
        await cluster.start()
        path = "/api/v1/services/orders/instances/o-1"
        body = {"host": "127.0.0.1", "port": 80, "ttl": 0}
        await cluster.up["a"].request(path, 201, method="PUT", json=body)
        assert await causes() == {"unreachable"}

        await cluster.stop("a")
        assert await causes() == {None}


async def test_problems_have_a_service_and_a_command_and_are_bounded() -> None:
    async with running_server() as server:
        for name in "a", "b/web", *"cdefg":
            await server.register(name, "1", health="critical")
        await wait_until(lambda: server.node.problems.of_service("g"))
        first, second, *_, others = problems = server.node.problems.current()

    assert (first.service, first.command) == ("a", "waypost describe /a")
    assert (second.service, second.command) == ("b/web", "waypost describe b/web")
    assert (len(problems), others.service, "of f, g," in others.message) == (6, "", True)
