"""How the figures combine the reports of the consumers' side and of providers."""

from collections.abc import Mapping

import msgspec
import pytest
from msgspec.structs import replace

from tests.unit.server.features.traffic.harness import TrafficHarness, counts, current_of
from waypost._base.protocol.native.diagnostics import ServiceTraffic
from waypost._base.protocol.reports.traffic import (
    CallCounts,
    Counts,
    InstanceCounts,
    TrafficReport,
    TrafficSource,
)
from waypost._server.features.traffic import views
from waypost._server.features.traffic.call_health import PROVIDERS
from waypost._server.features.traffic.sums import STATUSES_MAX
from waypost._server.runtime.chunking import at_once


def failing(requests: int, **statuses: int) -> Counts:
    labeled = {status.removeprefix("http_"): count for status, count in statuses.items()}
    return replace(counts(requests, sum(statuses.values())), statuses=labeled)


def send(harness: TrafficHarness, source: TrafficSource, each: Counts, s: float = 5) -> None:
    row = InstanceCounts("" if source == "grpc" else "i-1", "1", each)
    report = TrafficReport(source, round(s * 1000), {"orders": [row]}, source=source)
    harness.traffic.report(source, report)


async def steady(
    reports: Mapping[TrafficSource, Counts], harness: TrafficHarness | None = None
) -> ServiceTraffic:
    harness = harness or TrafficHarness()
    for _ in range(12):
        await harness.wait(5)
        for source, each in reports.items():
            send(harness, source, each)
    return await harness.read()


async def samples_of(harness: TrafficHarness, name: str, label: str) -> dict[str, float]:
    metrics = await views.traffic_metrics(harness.traffic, lambda _: True)
    samples = next(each.samples for each in metrics if each.name == f"waypost_traffic_{name}")
    return {labels[label]: value for labels, value in samples}


@pytest.mark.parametrize(
    ("reports", "rate", "statuses", "unaccounted"),
    [
        ({"log": counts(500, 50)}, 100, {"unknown": 300}, None),
        ({"provider": failing(500, exception=50)}, 100, {"exception": 300}, 1),
        (
            {"envoy": failing(500, http_500=50), "provider": failing(500, exception=50)},
            100, {"500": 300}, 0,
        ),
        ({"python": counts(100), "provider": failing(500, http_503=400)}, 100, {"503": 2400}, 0.8),
        ({"python": failing(500, connect=50), "provider": counts(500)}, 110, {"connect": 300}, 0.1),
        ({"python": counts(500), "provider": failing(500, canceled=25)}, 100, {}, 0),
        ({"log": counts(500), "provider": failing(500, reset=25)}, 100, {"reset": 150}, 0),
    ],
    ids=["log", "provider", "both", "unreported", "unreached", "abandoned", "broken streams"],
)  # fmt: skip
async def test_each_call_counts_once(
    reports: dict[TrafficSource, Counts],
    rate: float,
    statuses: dict[str, int],
    unaccounted: float | None,
) -> None:
    traffic = await steady(reports)

    for figures in traffic.current, traffic.versions[0].current, traffic.instances[0].current:
        assert figures is not None
        assert (figures.rate, figures.statuses, figures.unaccounted) == (
            rate,
            statuses,
            unaccounted,
        )
        assert (figures.errors, figures.sources) == (sum(statuses.values()), list(reports))
    assert traffic.series.rate[-1] == rate
    assert [row.consumer for row in traffic.consumers or ()] == list(reports.keys() - {"provider"})
    assert (traffic.providers is None) == (unaccounted is None)


async def test_load_reports_need_no_instance_and_take_the_latency_from_providers() -> None:
    alone = await steady({"grpc": Counts(500, 50)})
    both = await steady({"grpc": Counts(500, 50), "provider": counts(500, 50, ms=40)})

    assert (current_of(alone).error_rate, current_of(alone).p50_ms) == (0.1, None)
    assert (current_of(both).rate, current_of(both).error_rate) == (100, 0.1)
    assert current_of(both).p50_ms == pytest.approx(40, rel=0.26)
    assert [(each.current.rate, each.current.unaccounted) for each in both.instances] == [(100, 0)]


async def test_providers_correct_the_client_errors_in_load_reports() -> None:
    served = Counts(500, 10, {}, 200, 0, {"INTERNAL": 10, "NOT_FOUND": 200})
    traffic = await steady({"grpc": failing(500, unknown=210), "provider": served})

    assert current_of(traffic).error_rate == traffic.series.error_rate[-1] == 0.02
    assert current_of(traffic).statuses == {"unknown": 60, "NOT_FOUND": 1_200}


async def test_burst_counts_once_although_the_sides_report_different_periods() -> None:
    harness = TrafficHarness()
    await harness.wait(11)
    send(harness, "python", counts(100))
    await harness.wait(4)
    send(harness, "provider", counts(100))
    await harness.wait(15)

    assert current_of(await harness.read()).requests == 100


async def test_counters_of_all_sources_add_up_to_each_call_once() -> None:
    harness = TrafficHarness()
    await steady({"envoy": counts(100), "provider": failing(500, http_503=400)}, harness)
    assert await samples_of(harness, "unaccounted_ratio", "service") == {"orders": 0.8}
    await harness.wait(120)

    requests = await samples_of(harness, "requests_total", "source")
    assert requests == pytest.approx({"envoy": 1_200, "provider": 4_800})
    assert await samples_of(harness, "statuses_total", "status") == pytest.approx({"503": 4_800})


async def test_node_that_only_hears_of_a_provider_does_not_count_its_requests() -> None:
    harness = TrafficHarness()
    rows = {"orders": [InstanceCounts("i-1", "1", counts(300))]}
    relayed = [("peer", 0.0, TrafficReport("", 5_000, rows, source="provider"))]
    await harness.wait(5)
    send(harness, "provider", counts(100))
    send(harness, "python", counts(200))
    await harness.traffic._take_relayed(msgspec.msgpack.encode((0.0, relayed)))
    await harness.wait(120)

    # This node has received a quarter of the providers' requests, of which 200 are unaccounted.
    requests = await samples_of(harness, "requests_total", "source")
    assert requests == pytest.approx({"python": 200, "provider": 50})


@pytest.mark.parametrize("is_relayed", [False, True])
async def test_partial_report_marks_only_its_services_on_every_node(is_relayed: bool) -> None:
    harness = TrafficHarness()
    rows = {"orders": [InstanceCounts("i-1", "1", counts(100))]}
    report = TrafficReport("edge", 5_000, rows, source="log", is_partial=True)
    await harness.wait(5)
    if is_relayed:
        await harness.traffic._take_relayed(msgspec.msgpack.encode((0.0, [("edge", 0.0, report)])))
    else:
        harness.traffic.accept(None, report)
    await harness.wait(20)

    assert (await harness.read()).is_partial
    assert not (await views.traffic_list(harness.traffic, lambda _: True)).is_partial


@pytest.mark.parametrize("service", ["orders", "unknown"])
async def test_calls_without_an_instance_are_errors(service: str) -> None:
    harness = TrafficHarness()
    await harness.wait(5)
    harness.traffic.report("shop", TrafficReport("shop", 5_000, {}, {service: CallCounts(0, 9, 7)}))
    await harness.wait(20)

    traffic = await harness.read(service)
    assert (current_of(traffic).error_rate, current_of(traffic).statuses) == (1, {"no_instance": 7})
    assert (traffic.versions, traffic.is_partial) == ([], False)
    assert [(row.consumer, row.current.errors) for row in traffic.consumers or ()] == [("shop", 7)]
    assert await samples_of(harness, "errors_total", "service") == {service: 7}


@pytest.mark.parametrize(
    ("called", "errors", "is_failing"),
    [(counts(10), 200, True), (counts(10), 50, False), (counts(500, 200), 200, False)],
    ids=["unreported callers", "few errors", "retried by a reporting consumer"],
)
async def test_errors_that_only_providers_report_make_a_service_failing(
    called: Counts, errors: int, is_failing: bool
) -> None:
    harness = TrafficHarness()

    async def failing_after(served: Counts) -> dict[str, str]:
        await steady({"python": called, "provider": served}, harness)
        at_once(harness.traffic.judge_calls(lambda _: True))
        return harness.traffic.call_health.failing

    assert await failing_after(counts(500, errors)) == ({"orders": PROVIDERS} if is_failing else {})
    assert await failing_after(counts(500)) == {}


async def test_calls_in_a_provider_report_are_ignored() -> None:
    harness = TrafficHarness()
    await harness.wait(5)
    calls = {"orders": CallCounts(0, 900, 900)}
    harness.traffic.report("orders", TrafficReport("", 5_000, {}, calls, "provider"))
    at_once(harness.traffic.judge_calls(lambda _: True))

    assert not harness.traffic.call_health.failing


async def test_statuses_are_bounded_and_client_errors_displace_no_failure() -> None:
    statuses = dict.fromkeys(map(str, [*range(400, 420), *range(500, 520)]), 1)
    figures = current_of(await steady({"log": Counts(100, 20, {}, 20, 0, statuses)}))

    assert len(figures.statuses) == STATUSES_MAX + 1
    assert list(figures.statuses)[:2] == ["unknown", "500"]
    assert sum(count for status, count in figures.statuses.items() if status[0] != "4") == 120


async def test_claimed_successes_do_not_hide_failing_providers() -> None:
    harness = TrafficHarness()
    traffic = await steady({"log": counts(10**6), "provider": counts(500, 200)}, harness)
    at_once(harness.traffic.judge_calls(lambda _: True))

    assert traffic.providers is not None
    assert traffic.providers.error_rate == 0.4
    assert harness.traffic.call_health.failing == {"orders": PROVIDERS}
