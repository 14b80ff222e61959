"""The failing routes that a node keeps, and the readers that may see them."""

import msgspec
import pytest

from tests.support.traffic import TrafficHarness, described, fail_on, traffic_harness
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import Deregister
from waypost._base.protocol.reports.attempt_keys import FAILED
from waypost._base.protocol.reports.routes import FIRST_ROUTES_MAX, ROUTES_PER_REPORT_MAX
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import (
    Counts,
    InstanceCounts,
    TrafficReport,
    TrafficSource,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.features.diagnostics.bundle import node_bundle
from waypost._server.features.traffic.failing_routes import (
    COUNTED_MAX,
    RETAINED_S,
    ROUTES_MAX,
    FailingRoutes,
)
from waypost._server.features.traffic.report_limits import validate_report
from waypost._server.features.traffic.slots import Reporter
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

PAY = "POST /users/alice/pay"


def fail(
    harness: TrafficHarness,
    route: str,
    count: int,
    status: str = "503",
    source: TrafficSource = "proxy",
) -> None:
    tally = Tally()
    for _ in range(count):
        tally.count_failure(("orders", "o-1", "1", status, FAILED), route)
    tally.calls["orders", "failed"] += count
    harness.traffic.accept(None, *tally.take_reports(source, "shop", 1))


def shown(harness: TrafficHarness) -> list[tuple[str, int]]:
    return [(each.route, each.failures) for each in harness.traffic.routes_of("orders")]


@pytest.mark.grants("operate")
async def test_attempt_that_both_sides_report_counts_once() -> None:
    async with traffic_harness() as harness:
        fail(harness, PAY, 4, "500")
        fail(harness, PAY, 4, "exception", "provider")
        fail(harness, "GET /", 9, "connect")

        (route,) = (await harness.get("traffic/orders"))["routes"]
        assert (route["route"], route["statuses"]) == (PAY, {"500": 4})
        assert (route["instances"], route["version"]) == (["o-1"], "1")
        assert (await harness.get("overview"))["routes"] == [route]


async def test_rare_routes_count_as_others() -> None:
    async with traffic_harness() as harness:
        fail(harness, PAY, 5)
        for number in range(100):
            fail(harness, f"GET /{number}/{number}", 1)

        routes = shown(harness)
        assert (routes[0], routes[-1]) == ((PAY, 5), ("", 101 - ROUTES_MAX))
        assert len(routes) == ROUTES_MAX + 1


async def test_slugs_are_merged_without_hiding_a_frequent_sibling() -> None:
    async with traffic_harness() as harness:
        for number in range(100):
            fail(harness, f"POST /blog/post-{number}/like", 1)
            harness.traffic._clock._offset_s += 0.1
        fail(harness, "POST /blog/feed/like", 5)

        assert shown(harness)[:2] == [("POST /blog/*/like", 92), ("POST /blog/feed/like", 5)]


@pytest.mark.grants("operate")
@pytest.mark.parametrize("rounds_per_report", [1, 4, 12])
@pytest.mark.parametrize("instances", [1, 4])
async def test_worst_routes_keep_their_names_and_counts(
    instances: int, rounds_per_report: int
) -> None:
    failures = {f"GET /api/page{number}": 5 for number in range(20)}
    worst = {"GET /api/pay": 12, "GET /api/*": 11, "GET /api/cart": 10}
    failures |= worst
    async with traffic_harness() as harness:
        tally = Tally()
        for number in range(12):
            for route in (route for route, count in failures.items() if number < count):
                tally.count_failure(
                    ("orders", f"o-{number % instances}", "1", "503", FAILED), route
                )
            if (number + 1) % rounds_per_report == 0:
                (report,) = tally.take_reports("proxy", "shop", 1)
                assert sum(len(row.routes) for row in report.services["orders"]) <= FIRST_ROUTES_MAX
                validate_report(report)
                harness.traffic.accept(None, report)

        *named, others = shown(harness)
        assert named[:3] == list(worst.items())
        assert named == [(route, failures[route]) for route, _ in named]
        assert others == ("", 13 * 5)
        assert "GET /api/pay: 12 " in await described(harness.address, "orders")


@pytest.mark.grants("operate")
async def test_flood_of_routes_stays_bounded_and_hides_no_frequent_one() -> None:
    worst = [f"GET /blog/{name}" for name in ("feed", "new", "top")]
    async with traffic_harness() as harness:
        for number in range(400):
            fail(harness, f"GET /blog/post-{number}", 1)
            if number % 20 == 0:
                for route in worst:
                    fail(harness, route, 1)

        routes = harness.traffic._routes
        assert len(routes.services["orders"]) == routes._limit.total <= COUNTED_MAX
        assert sum(count for _, count in shown(harness)) == 460
        pattern, *named = (await harness.get("overview"))["routes"]
        assert (pattern["route"], pattern["is_remainder"]) == ("GET /blog/*", True)
        assert {row["route"]: row["failures"] for row in named} == dict.fromkeys(worst, 20)


@pytest.mark.grants("operate")
async def test_route_of_a_rejected_version_outlasts_later_failures() -> None:
    async with traffic_harness() as harness:
        fail(harness, PAY, 2)
        harness.server.node.catalog.routing_rules["orders"] = RoutingRule(rejected=("1",))
        await harness.server.register("orders", "o-2", version="2", host="127.1.0.2")
        harness.traffic._clock._offset_s += RETAINED_S / 2
        for number in range(2 * ROUTES_MAX):
            row = InstanceCounts("o-2", "2", Counts(9, 9), routes=[(f"GET /{number}", "500", 9)])
            harness.traffic.accept(None, TrafficReport("shop", 1, {"orders": [row]}))

        assert PAY in [each["route"] for each in (await harness.get("overview"))["routes"]]


@pytest.mark.grants("operate")
@pytest.mark.parametrize("count", [7, 25])
async def test_cut_list_has_both_versions_of_each_route(count: int) -> None:
    async with traffic_harness() as harness:
        await harness.server.register("orders", "o-2", version="2", host="127.1.0.2")
        for version in "1212":
            fail_on(harness.traffic, version, [f"GET /page{number}" for number in range(count)])
            harness.traffic._clock._offset_s += 1

        full = (await harness.get("traffic/orders"))["routes"]
        cut = (await harness.get("overview"))["routes"]
        text = await described(harness.address, "orders")

    for rows in full, cut:
        routes = {row["route"] for row in rows} - {""}
        pairs = {(row["route"], row["version"]) for row in rows if row["route"]}
        assert pairs == {(route, version) for route in routes for version in "12"}
    assert sum(row["failures"] for row in full) == 20 * count
    assert sum(not row["is_remainder"] for row in cut) == 6
    assert cut[0]["more"] == len(full) - len(cut)
    assert all(row["is_remainder"] is ("page" not in row["route"]) for row in full)
    assert text.count("(version ") == sum(bool(row["route"]) for row in full)
    assert ("other routes like GET /*" in text) is (count > ROUTES_MAX)


@pytest.mark.grants("operate")
async def test_version_that_is_gone_only_explains_its_rejection() -> None:
    async with traffic_harness() as harness:
        for version in "23":
            await harness.server.register(
                "orders", f"o-{version}", version=version, host="127.1.0.2"
            )
        for version in "123":
            fail_on(harness.traffic, version, [f"GET /{version}"])
        harness.server.node.catalog.routing_rules["orders"] = RoutingRule(rejected=("3",))
        await harness.server.registry.write([Deregister("orders", f"o-{n}") for n in "23"])
        harness.traffic._clock._offset_s += 1

        assert [row["route"] for row in (await harness.get("overview"))["routes"]] == ["GET /1"]
        listed = [(row.route, row.is_gone) for row in harness.traffic.routes_of("orders")]
        assert listed == [("GET /1", False), ("GET /3", True)]


async def test_current_fault_comes_before_a_larger_one_that_has_ended() -> None:
    async with traffic_harness() as harness:
        fail(harness, "GET /old", 1000)
        harness.traffic._clock._offset_s += 40
        fail(harness, PAY, 3)
        assert shown(harness) == [(PAY, 3), ("GET /old", 1000)]


async def test_new_fault_comes_first_and_an_old_one_expires() -> None:
    async with traffic_harness() as harness:
        fail(harness, "GET /old", 1000)
        harness.traffic._clock._offset_s += RETAINED_S - 10
        fail(harness, PAY, 3)
        assert shown(harness) == [(PAY, 3), ("GET /old", 1000)]

        harness.traffic._clock._offset_s += 20
        list(harness.traffic.judge_calls(bool))
        assert shown(harness) == [(PAY, 3)]


@pytest.mark.parametrize(
    ("grants", "may_see"),
    [
        (Grants(resolve=("*",), register=("orders",)), False),
        (Grants(resolve=("*",), operate=("billing",)), False),
        (Grants(resolve=("orders",), operate=("orders",)), True),
        (Grants(viewer=True), True),
    ],
)
async def test_only_operators_and_viewers_see_routes(grants: Grants, may_see: bool) -> None:
    async with traffic_harness() as harness:
        fail(harness, PAY, 9)
        await enforce(harness.server, {"reader": grants})

        for path in "traffic/orders", "overview":
            assert ("alice" in str(await harness.get(path, token=token_for("reader")))) is may_see


async def test_route_reaches_no_problem_metric_or_bundle() -> None:
    async with traffic_harness() as harness:
        fail(harness, PAY, 9)
        await harness.close_slots()
        list(harness.traffic.judge_calls(bool))
        server, features = harness.server, harness.server.features

        problems = str(server.node.problems.current())
        metrics = (await server.request("/metrics", 200)).text
        bundle = msgspec.json.encode(await node_bundle(features.registry, features.config))
    assert "CallsFailing" in problems
    assert "alice" not in f"{problems}{metrics}{bundle}"


@pytest.mark.parametrize(
    "routes",
    [
        [("GET /\x1b", "503", 1)],
        [("x" * 201, "503", 1)],
        [(PAY, "404", 1)],
        [(PAY, "503", 2)],
        [(PAY, "503", 1)] * (ROUTES_PER_REPORT_MAX + 1),
    ],
)
def test_invalid_route_is_refused(routes: list[tuple[str, str, int]]) -> None:
    row = InstanceCounts("o-1", "1", Counts(1, 1), routes=routes)
    with pytest.raises(Invalid, match="routes are invalid"):
        validate_report(TrafficReport("shop", 1, {"orders": [row]}))


def test_services_with_many_routes_leave_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("waypost._server.features.traffic.failing_routes.ROWS_MAX", 2000)
    routes = FailingRoutes()
    reporter = Reporter("shop", "c", is_own=True, kind="client", machine="")
    rare = [(f"GET /a{n}/b{n}", "500", 1) for n in range(90)]

    for number in range(60):
        for listed in rare, [(PAY, "500", 50)]:
            errors = sum(count for *_, count in listed)
            row = InstanceCounts("i", "1", Counts(errors, errors), listed)
            routes.add(reporter, f"s{number}", row, None, 0)

    assert len(routes.services["s0"]) == 91
    for counted in routes.services.values():
        assert len(counted) > ROUTES_MAX
        assert (PAY, "1") in counted
