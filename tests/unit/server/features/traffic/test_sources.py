"""How figures and rollouts combine the reports of the consumers' side and of providers."""

import random
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec
import pytest
from msgspec.structs import replace

from tests.unit.server.features.traffic.simulation import (
    FAILING,
    GOOD,
    NEW,
    OLD,
    SLOW,
    Reporter,
    Run,
    Service,
    Version,
)
from tests.unit.server.features.traffic.test_progress import FAST, fixed, quick
from tests.unit.server.features.traffic.test_traffic import TrafficHarness, counts, current_of
from waypost._protocol.diagnostics import ServiceTraffic
from waypost._protocol.routing import RoutingRule
from waypost._protocol.traffic import (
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
    ids=["log", "provider", "both", "unreported", "unreached", "lost hedges", "broken streams"],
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
    assert not current_of(traffic).is_disputed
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
    assert await samples_of(harness, "no_instance_total", "service") == {service: 7}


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


async def test_invented_names_leave_room_for_those_of_another_tenant() -> None:
    harness = TrafficHarness()
    await harness.wait(5)
    for identity, names in ("liar", [f"s-{n}" for n in range(50)]), ("shop", ["ratings"]):
        calls = dict.fromkeys(names, CallCounts(0, 1, 1))
        harness.traffic.report(identity, TrafficReport(identity, 5_000, {}, calls))
    await harness.wait(20)

    listed = await views.called_but_unknown(harness.traffic, lambda _: True)
    assert ("ratings" in listed, len(listed)) == (True, views.UNKNOWN_LISTED_MAX)


async def test_statuses_are_bounded_and_client_errors_displace_no_failure() -> None:
    statuses = dict.fromkeys(map(str, [*range(400, 420), *range(500, 520)]), 1)
    figures = current_of(await steady({"log": Counts(100, 20, {}, 20, 0, statuses)}))

    assert len(figures.statuses) == STATUSES_MAX + 1
    assert list(figures.statuses)[:2] == ["unknown", "500"]
    assert sum(count for status, count in figures.statuses.items() if status[0] != "4") == 120


def only(version: str, reporter: Reporter) -> Reporter:
    return lambda rule, seconds: {version: reporter(rule, seconds)[version]}


def untimed(reporter: Reporter) -> Reporter:
    def report(rule: RoutingRule, seconds: float) -> dict[str, Counts]:
        return {name: replace(each, latency={}) for name, each in reporter(rule, seconds).items()}

    return report


def reporters(service: Service, source: str, rate: float = 200) -> list[tuple[str, Reporter]]:
    if source == "provider":
        halves = [(version, service.consumer(rate / 2)) for version in (OLD, OLD, NEW, NEW)]
        return [(f"provider:{version}", only(version, each)) for version, each in halves]
    reporter = service.consumer(rate)
    return [(f"{source}:shop", untimed(reporter) if source == "grpc" else reporter)]


def run_with(new: Version, sources: Sequence[str], seed: int = 0) -> Run:
    service = Service(rng := random.Random(seed), new)
    return Run(rng, [each for source in sources for each in reporters(service, source)])


@pytest.mark.parametrize("count", [10, pytest.param(500, marks=pytest.mark.prove)])
@pytest.mark.parametrize(
    ("new", "sources"),
    [
        *((new, [source]) for new in (FAILING, SLOW) for source in ("provider", "log", "envoy")),
        (FAILING, ["grpc"]),
        (SLOW, ["grpc", "provider"]),
    ],
)
def test_each_source_rolls_back_within_60_s(new: Version, sources: list[str], count: int) -> None:
    runs = [run_with(new, sources, seed).until(60) for seed in range(count)]
    whys = [run.rollout.why for run in runs if run.rollout.state == "rolled_back"]

    print(len(whys), "of", count)
    assert len(whys) >= 0.98 * count
    assert all(why.endswith(f"Reported by: {sources[-1]}.") for why in whys)


@pytest.mark.parametrize("count", [2, pytest.param(300, marks=pytest.mark.prove)])
def test_good_version_completes_with_provider_reports(count: int) -> None:
    whys = Counter(run_with(GOOD, ["provider"], n).until(900).rollout.why for n in range(count))

    print(whys)
    assert whys["Every step passed."] >= 0.99 * count


def test_completed_rollout_says_that_it_has_not_compared_the_latency() -> None:
    assert "latency was not compared" in run_with(SLOW, ["grpc"]).until(900).rollout.why


def test_providers_roll_back_although_the_reporting_consumer_sees_no_fault() -> None:
    run = run_with(FAILING, ["provider"])
    run = Run(run.rng, [*run.consumers, ("shop", fixed(quick(100), quick(1_000)))])

    assert run.until(60).rollout.state == "rolled_back"


def test_overruling_an_identity_does_not_silence_it_as_a_provider() -> None:
    run = run_with(FAILING, ["provider"])
    run.write(replace(run.rule, rollout=replace(run.rollout, overruled=(OLD, NEW))))

    assert run.until(60).rollout.state == "rolled_back"


def test_call_that_both_sides_report_counts_once_toward_a_step() -> None:
    both = fixed(quick(2), quick(2))
    run = Run(random.Random(0), [("shop", both), ("provider:", both)], steps=(50, 100), hold_s=0)

    assert "Too little traffic" in run.until(100).waiting
    figures = run.progress.status("orders", 0).new
    assert figures is not None
    assert (figures.requests, figures.unaccounted) == (40, 0)
    assert figures.sources == ("python", "provider")


@pytest.mark.parametrize("new", [FAILING, SLOW], ids=["failing", "slow"])
def test_probes_do_not_hide_a_fault(new: Version) -> None:
    run = run_with(new, ["provider"])
    run = Run(run.rng, [*run.consumers, ("provider:", fixed(quick(10), quick(10)))])

    assert run.until(60).rollout.state == "rolled_back"


def test_probes_do_not_pass_the_first_step() -> None:
    run = Run(random.Random(0), [("provider:", fixed(quick(5), quick(5)))]).until(600)

    assert run.rollout.step == 0
    assert "Too little traffic" in run.waiting


@pytest.mark.parametrize("begins_s", range(20, 25))
@pytest.mark.parametrize("phases", [(0, 4), (4, 0), (1, 3), (3, 1)])
def test_shared_outage_causes_no_rollback_whenever_providers_report(
    begins_s: int, phases: tuple[int, int]
) -> None:
    def provider(version: str) -> Reporter:
        def report(_rule: RoutingRule, _seconds: float) -> dict[str, Counts]:
            errors = 100 * sum(0 < run.second - ago - begins_s <= 12 for ago in range(5))
            return {version: Counts(1_000, errors, {FAST: 1_000 - errors})}

        return report

    run = Run(random.Random(0), [("provider:", provider(OLD)), ("provider:", provider(NEW))])
    run._phases = list(phases)

    assert run.until(60).rollout.state == "running"


@pytest.mark.parametrize(
    ("claimed", "served", "is_disputed"),
    [
        (counts(10**6), failing(500, http_500=100), True),
        (failing(10**6, http_500=100), failing(500, http_500=100), True),
        (counts(10**6), failing(500, http_500=4), False),
        (counts(500), failing(500, canceled=100), False),
        (failing(510, http_500=5), failing(500, http_500=5), False),
    ],
    ids=["successes", "also the errors", "few errors", "lost hedges", "borderline"],
)
async def test_claimed_successes_cannot_make_failing_providers_look_healthy(
    claimed: Counts, served: Counts, *, is_disputed: bool
) -> None:
    now = current_of(await steady({"log": claimed, "provider": served}))

    assert now.error_rate < 0.01
    assert now.is_disputed == now.has_bad_calls == is_disputed
