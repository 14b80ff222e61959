"""The dependency graph has the consumers that report calls without watching the service."""

import asyncio

import pytest

from tests.support.traffic import TrafficHarness, traffic_harness
from tests.unit.server.api.tokens import ADMIN_TOKEN, enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import TrafficSource
from waypost._server.features.traffic.instance_faults import RETAINED_S

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def report(
    harness: TrafficHarness, consumer: str, service: str, source: TrafficSource = "log"
) -> None:
    tally = Tally()
    tally.add(service, "o-1", "1", "unknown", None, 10)
    harness.traffic.report("", *tally.take_reports(source, consumer, 1))


async def edges(harness: TrafficHarness, query: str = "", token: str = "") -> list[tuple[str, str]]:
    graph = await harness.get(f"graph{query}", token=token)
    return [(each["consumer"], each["service"]) for each in graph["dependencies"]]


@pytest.mark.grants("operate")
async def test_edge_begins_with_the_first_report_and_outlasts_its_figures() -> None:
    async with traffic_harness() as harness:
        await asyncio.sleep(1)  # The period of a report must not precede the node's first slot.
        report(harness, "gateway", "orders")
        report(harness, "provider", "orders", "provider")
        assert await edges(harness) == [("gateway", "orders")]

        await harness.close_slots()
        graph = await harness.get("graph")
        (edge,) = graph["dependencies"]
        assert (edge["processes"], edge["traffic"]["requests"]) == (0, 10)
        assert "orders" in [each["service"] for each in graph["services"]]

        await asyncio.sleep(120)
        (edge,) = (await harness.get("graph"))["dependencies"]
        assert edge["traffic"] is None

        await asyncio.sleep(RETAINED_S)
        assert await edges(harness) == []


@pytest.mark.grants("operate")
async def test_graph_has_every_consumer_that_the_service_lists() -> None:
    async with traffic_harness() as harness:
        await asyncio.sleep(1)
        for number in range(150):  # More than a service retains beyond its current figures.
            report(harness, f"job-{number}", "orders")
        await harness.close_slots()

        listed = [each["consumer"] for each in (await harness.get("traffic/orders"))["consumers"]]
        assert len(listed) == 150
        assert await edges(harness) == [(name, "orders") for name in listed]


async def test_reported_edges_follow_grants_and_namespaces() -> None:
    async with traffic_harness() as harness:
        await harness.server.register("a/db", "o-1", version="1")
        await asyncio.sleep(1)
        everything = [("a/web", "a/db"), ("a/web", "orders"), ("gateway", "orders")]
        for consumer, service in everything:
            report(harness, consumer, service)
        await harness.close_slots()
        grants = {"reader": Grants(resolve=("*",)), "owner": Grants(operate=("orders",))}
        await enforce(harness.server, grants)

        assert await edges(harness, token=ADMIN_TOKEN) == everything
        assert await edges(harness, "?namespace=a", ADMIN_TOKEN) == everything[:2]
        assert await edges(harness, token=token_for("reader")) == []
        assert await edges(harness, token=token_for("owner")) == [("?", "orders")]
        assert await edges(harness, "?namespace=a", token_for("owner")) == []
