"""How a node aggregates traffic reports: rates, limits and pacing."""

import random
from unittest.mock import Mock

import msgspec
import pytest

from tests.unit.server.features.traffic.harness import EPOCH_S, TrafficHarness, counts, current_of
from waypost._base.protocol.reports.traffic import (
    Counts,
    InstanceCounts,
    TrafficReport,
)
from waypost._server.features.traffic import report_limits, store, views
from waypost._server.features.traffic.report_limits import validate_report
from waypost.errors import Invalid, Overloaded


@pytest.mark.parametrize("phase_s", [0.0, 0.01, 2.5, 4.99])
async def test_rate_is_steady_whenever_it_is_reported_or_read(phase_s: float) -> None:
    harness, rng, rates = TrafficHarness(), random.Random(1), list[float]()
    await harness.wait(phase_s)
    for _ in range(30):
        await harness.wait(early_s := rng.uniform(0, 4))
        if summary := harness.traffic.store.summary("orders"):
            rates.append(summary.rate)
        await harness.wait(rest_s := rng.uniform(4.8, 5.2) - early_s)
        period_s = early_s + rest_s
        harness.report("shop", counts(round(2_000 * period_s)), s=period_s)

    assert len(rates) > 24
    assert rates == pytest.approx([2_000] * len(rates), rel=0.002)
    assert (await harness.read()).instances[0].current.rate == pytest.approx(2_000, rel=0.002)
    series = [rate for rate in (await harness.read()).series.rate if rate][1:]
    assert series == pytest.approx([2_000] * len(series), rel=0.002)


async def test_figures_by_version_instance_and_consumer() -> None:
    figures = await TrafficHarness().run(shop={"1": counts(900), "2": counts(100, 20, ms=50)})

    assert (
        current_of(figures).rate,
        current_of(figures).error_rate,
        current_of(figures).requests,
    ) == (200, 0.02, 6_000)
    assert current_of(figures).p50_ms == pytest.approx(10, rel=0.26)
    assert current_of(figures).p99_ms == pytest.approx(50, rel=0.26)
    assert [(v.version, v.series.rate[-1], v.series.error_rate[-1]) for v in figures.versions] == [
        ("1", 180, 0),
        ("2", 20, 0.2),
    ]
    assert [(i.id, i.current.rate) for i in figures.instances] == [("i-1", 180), ("i-2", 20)]
    assert [(c.consumer, c.current.rate) for c in figures.consumers or ()] == [("shop", 200)]
    assert figures.series.rate[-6:] == [None, 200, 200, 200, 200, 200]
    assert figures.start_ms + figures.step_ms * (len(figures.series.rate) - 5) == EPOCH_S * 1000


async def test_figures_are_null_without_reports_and_expire_after_an_hour() -> None:
    harness = TrafficHarness()
    await harness.run(shop=counts(50))

    await harness.wait(60)
    figures = await harness.read()
    assert (figures.current, figures.instances, figures.series.rate[-1]) == (None, [], None)
    assert 10 in figures.series.rate

    await harness.wait(3_600)
    assert not any((await harness.read()).series.rate)
    assert not harness.traffic.store.services


async def test_report_of_a_long_stall_is_no_spike() -> None:
    harness = TrafficHarness()
    await harness.wait(300)
    harness.report("shop", counts(30_000), s=300)
    await harness.wait(20)

    assert {rate for rate in (await harness.read()).series.rate if rate} == {100}


async def test_unknown_names_are_ignored_but_removed_versions_count() -> None:
    harness, figures = TrafficHarness(), list[tuple[str, list[str]]]()
    harness.traffic.on_counts.append(
        lambda _, name, rows, *_rest: figures.append((name, [row.version for row in rows]))
    )
    await harness.wait(5)
    harness.report("shop", counts(5), "unknown")
    harness.report("shop", {"2": counts(5), "invented": counts(5)})
    harness.versions.remove("2")
    harness.report("shop", {"2": counts(5, 5)})
    await harness.wait(20)

    assert figures == [("orders", ["2"])] * 2
    traffic = await harness.read()
    assert (current_of(traffic).requests, current_of(traffic).errors) == (10, 5)
    assert [(each.id, each.current.requests) for each in traffic.instances] == [("i-2", 5)]


@pytest.mark.parametrize("limit", ["SERIES_MAX", "ROWS_MAX"])
async def test_many_subjects_leave_room_for_another_tenant(
    limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, limit, 20)
    harness = TrafficHarness()
    await harness.wait(5)
    for number in range(100):
        harness.report(f"s{number}@guest", counts(5), f"s-{number}")
    harness.report("late", counts(5))
    await harness.wait(20)

    assert current_of(await harness.read()).requests == 5


async def test_figures_are_plain_sums_with_a_row_per_caller() -> None:
    figures = await TrafficHarness().run(a=counts(50), b=counts(50), gateway=counts(4_900, 2_450))

    assert (current_of(figures).rate, current_of(figures).error_rate) == (1_000, 0.49)
    assert figures.versions[0].series.error_rate[-1] == 0.49
    assert figures.instances[0].current.error_rate == 0.49
    rows = {row.consumer: row.current.error_rate for row in figures.consumers or ()}
    assert rows == {"a": 0, "b": 0, "gateway": 0.5}


async def test_relayed_service_without_rows_is_ignored() -> None:
    harness = TrafficHarness()
    await harness.run(shop=counts(500))
    report = TrafficReport("empty", 5_000, {"orders": [], "invented": []})

    await harness.traffic._take_relayed(msgspec.msgpack.encode((0.0, [("", 0.0, report)])))
    figures = await harness.run(3, shop=counts(500))

    assert [row.consumer for row in figures.consumers or ()] == ["shop"]
    assert list(harness.traffic.store.services) == ["orders"]


async def test_series_of_one_identity_leave_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SERIES_MAX", 20)
    harness = TrafficHarness()
    await harness.wait(5)
    harness.report("early", counts(5), "first")
    for number in range(100):
        harness.report("greedy", counts(5), f"s-{number}")
    harness.report("late", counts(5), "last")
    await harness.wait(20)

    listed = await views.traffic_list(harness.traffic, lambda _: True)
    assert {"first", "last"} < set(listed.services)
    assert len(listed.services) == 7
    assert listed.is_partial
    assert (await harness.read("s-99")).is_partial


async def test_first_reporter_cannot_hide_a_crashed_canary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SERIES_MAX", 20)
    harness = TrafficHarness()
    for service in ("orders", *(f"s-{number}" for number in range(20))):
        harness.report("greedy", counts(5), service)
    harness.report("shop", {"2": counts(5)})
    harness.versions.remove("2")
    harness.traffic.on_counts.append(rollout := Mock())

    harness.report("shop", {"2": counts(5, 5)})

    rollout.assert_called_once()


async def test_first_reporter_cannot_expire_others_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SERIES_MAX", 20)
    harness = TrafficHarness()
    await harness.wait(5)
    for service in ("orders", *(f"s-{number}" for number in range(20))):
        harness.report("greedy", counts(5), service)
    harness.report("shop", {"2": counts(5)})

    await harness.wait(120)

    assert list(harness.traffic.store.services["orders"].versions) == ["2"]


async def test_idle_versions_of_a_shared_service_give_way(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SERIES_MAX", 20)
    harness = TrafficHarness()
    await harness.wait(5)
    for number in range(5):
        harness.report(f"first-{number}", {"1": counts(5)}, f"s-{number}")
    for number in range(5):
        harness.report("shop", {"2": counts(5)}, f"s-{number}")
    await harness.wait(60)
    harness.report("shop", counts(5))
    await harness.wait(20)

    assert current_of(await harness.read()).requests == 5


async def test_idle_series_give_way_to_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "SERIES_MAX", 20)
    harness = TrafficHarness()
    await harness.wait(5)
    for number in range(20):
        harness.report("shop", counts(5), f"s-{number}")
    await harness.wait(60)
    harness.report("shop", counts(5))
    await harness.wait(20)

    assert current_of(await harness.read()).requests == 5


async def test_rows_of_one_identity_leave_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "ROWS_MAX", 20)
    harness = TrafficHarness()
    await harness.wait(5)
    for number in range(100):
        harness.report("greedy", counts(5), f"s-{number}")
    harness.report("late", counts(5))
    await harness.wait(20)

    figures = await harness.read()
    assert [row.id for row in figures.instances if row.current.requests] == ["i-1"]
    assert (current_of(figures).requests, figures.is_partial) == (5, False)
    assert current_of(await harness.read("s-9")).is_partial
    assert (await harness.read("s-99")).is_partial


async def test_new_version_replaces_the_oldest_idle_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "VERSIONS_MAX", 2)
    harness = TrafficHarness()
    harness.versions.append("3")
    figures = await harness.run(shop=dict.fromkeys("123", counts(5)))
    assert ([each.version for each in figures.versions], current_of(figures).rate) == (
        ["1", "2"],
        3,
    )
    assert figures.is_partial

    figures = await harness.run(24, shop=dict.fromkeys("23", counts(5)))
    assert [each.version for each in figures.versions] == ["2", "3"]
    assert not figures.is_partial


async def test_reports_slow_down_under_load(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report_limits, "ROWS_PER_S", 5)
    harness = TrafficHarness()
    await harness.run(3, **dict.fromkeys("abcdefghijklmnop", counts(5)))
    assert harness.traffic.interval_ms == 15_000

    await harness.run()
    assert harness.traffic.interval_ms == 5_000


async def test_flood_is_rejected_for_its_identity_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report_limits, "ROWS_PER_SLOT_MAX", 200)
    harness = TrafficHarness()
    await harness.wait(5)
    for _ in range(6):
        harness.report("flood", counts(1))

    with pytest.raises(Overloaded):
        harness.report("flood", counts(1))
    harness.report("shop", counts(1))

    await harness.wait(20)
    assert current_of(await harness.read()).is_partial
    harness.report("flood", counts(1))


@pytest.mark.parametrize(
    "rows",
    [
        [Counts(0)],
        [Counts(2**63)],
        [Counts(1, 2)],
        [Counts(1, -1)],
        [Counts(1, 1, client_errors=1)],
        [Counts(2, overdue=-1)],
        [Counts(2, 1, {1: 2})],
        [Counts(2, 0, {1: 5, 2: -3})],
        [Counts(1, 0, {64: 1})],
        [Counts(1, 0, {-1: 1})],
        [Counts(1)] * 201,
    ],
)
def test_inconsistent_or_large_report_is_invalid(rows: list[Counts]) -> None:
    report = TrafficReport("shop", 5_000, {"orders": [InstanceCounts("i", "", c) for c in rows]})

    with pytest.raises(Invalid):
        validate_report(report)
