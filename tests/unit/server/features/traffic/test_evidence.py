"""Idle instances, unaccounted calls and blame are claimed only with evidence."""

import random
from collections.abc import Callable, Iterator
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from tests.unit.server.features.traffic.harness import EPOCH_S, TrafficHarness, counts
from waypost._base.protocol.reports.traffic import InstanceCounts, TrafficReport, TrafficSource
from waypost._server.features.traffic.instance_calls import InstanceCalls
from waypost._server.features.traffic.report_limits import ReportQuota
from waypost._server.features.traffic.slots import Reporter
from waypost._server.runtime.chunking import at_once
from waypost.errors import Overloaded
from waypost.model import Record


class DrainedHarness(TrafficHarness):
    """The instance "i-1" is drained."""

    incarnation = 0

    def service(self, name: str) -> dict[str, Record] | None:
        records = super().service(name) or {}
        instance = replace(records["i-1"].instance, incarnation=self.incarnation)
        return records | {"i-1": replace(records["i-1"], health="draining", instance=instance)}

    async def send(self, seconds: int, *rows: tuple[TrafficSource, str]) -> None:
        """Let each source report calls to an instance every five seconds."""
        for _ in range(seconds // 5):
            await self.wait(5)
            for source, instance_id in rows:
                row = InstanceCounts(instance_id, instance_id[-1:] or "1", counts(50))
                self.traffic.report("", TrafficReport("", 5_000, {"orders": [row]}, source=source))

    async def drained(self) -> tuple[list[float], str | None, int | None]:
        traffic = await self.read()
        last = next(last for last in traffic.last_calls if last.id == "i-1")
        rates = [row.current.rate for row in traffic.instances if row.id == "i-1"]
        return rates, last.idle_by, last.time_ms


LAST_MS = (EPOCH_S + 60) * 1000


@pytest.mark.parametrize(("source", "witness"), [("python", "callers"), ("provider", "provider")])
async def test_drained_instance_shows_zero_soon_and_lastingly(
    source: TrafficSource, witness: str
) -> None:
    harness = DrainedHarness()
    await harness.send(60, (source, "i-1"), (source, "i-2"))
    assert await harness.drained() == ([pytest.approx(10)], None, LAST_MS)

    others: list[tuple[TrafficSource, str]] = [(source, "i-2")] if witness == "callers" else []
    for seconds in 10, 4_000:
        await harness.send(seconds, *others)
        at_once(harness.traffic.judge_calls(lambda _: True))
        assert await harness.drained() == ([0], witness, LAST_MS)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("python", []),
        ("python", [("provider", "i-2")]),
        ("python", [("python", "i-2"), ("grpc", "")]),
        ("tcp", [("python", "i-2")]),
        ("provider", []),
    ],
    ids=["silence", "other provider", "no ids", "open connection", "new process"],
)
async def test_zero_is_not_claimed_without_a_witness(
    before: TrafficSource, after: list[tuple[TrafficSource, str]]
) -> None:
    harness = DrainedHarness()
    await harness.send(60, (before, "i-1"))
    harness.incarnation += 1
    await harness.send(120, *after)
    assert await harness.drained() == ([], None, LAST_MS)


async def test_zero_is_not_claimed_without_a_quorum_or_just_after() -> None:
    harness = DrainedHarness()
    await harness.send(60, ("provider", "i-1"))
    harness.is_cut_off = True
    await harness.send(30)
    assert (await harness.drained())[1] is None

    harness.is_cut_off = False
    for witness in None, "provider":
        await harness.send(5)
        assert (await harness.drained())[1] == witness


async def test_silent_provider_does_not_rule_out_an_open_connection() -> None:
    harness = DrainedHarness()
    await harness.send(60, ("provider", "i-1"), ("tcp", "i-1"))
    await harness.send(120)
    assert await harness.drained() == ([], None, LAST_MS)


@pytest.mark.parametrize("is_dropped", [False, True], ids=["partial", "dropped"])
async def test_incomplete_report_restarts_the_quiet_period(*, is_dropped: bool) -> None:
    harness = DrainedHarness()
    await harness.send(60, ("python", "i-1"), ("python", "i-2"))
    for _ in range(6):
        await harness.send(5, ("python", "i-2"))
        rows = {"orders": [InstanceCounts("i-2", "2", counts(50))]}
        report = TrafficReport("", 5_000, rows, is_partial=not is_dropped)
        if is_dropped:
            no_room = patch.object(ReportQuota, "admits", return_value=False)
            with no_room, pytest.raises(Overloaded):
                harness.traffic.report("", report)
        else:
            harness.traffic.report("", report)
        assert (await harness.drained())[1] is None

    await harness.send(10, ("python", "i-2"))
    assert await harness.drained() == ([0], "callers", LAST_MS)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("rates", [(0, 200), (5, 200), (200, 5), (200, 0)])
async def test_change_of_the_rate_leaves_no_calls_unaccounted(
    rates: tuple[int, int], seed: int
) -> None:
    harness, rng = TrafficHarness(), random.Random(seed)
    change_s = rng.randrange(40, 50)
    phases: dict[TrafficSource, int] = {"python": rng.randrange(5), "provider": rng.randrange(5)}
    shares = list[float]()
    for second in range(5, 110):
        await harness.wait(second - harness.now_s)
        calls = sum(rates[at >= change_s] for at in range(max(10, second - 5), second))
        for source, phase in phases.items():
            if calls and second % 5 == phase:
                rows = {"orders": [InstanceCounts("i-1", "1", counts(calls))]}
                harness.traffic.report("", TrafficReport("", 5_000, rows, source=source))

        traffic = await harness.read()
        for figures in traffic.current, *(row.current for row in traffic.instances):
            if figures and figures.unaccounted is not None:
                shares.append(figures.unaccounted)
    assert max(shares) < 0.005


def blamed(
    source: TrafficSource, calls: int, share_of: Callable[[str], float], seed: int
) -> Iterator[set[str]]:
    """Let three instances begin to fail, and yield those that stand out after each report."""
    instance_calls, rng = InstanceCalls(), random.Random(seed)
    reporter = Reporter("shop", "shop", True, source, "m1")
    for began_s in range(0, 100, 5):
        for offset_s, instance_id in enumerate("abc"):
            share = share_of(instance_id) if began_s >= 50 else 0
            errors = sum(rng.random() < share for _ in range(calls))
            row = InstanceCounts(instance_id, "", counts(calls, errors))
            now_s = began_s + (offset_s if source == "provider" else 0)
            instance_calls.add(reporter, "web", [row], now_s)
            if source == "provider" or instance_id == "c":
                faults = at_once(instance_calls.faults("web"))
                yield {name for name, fault in faults.items() if fault.stands_out}


@pytest.mark.parametrize("source", ["python", "provider"])
@pytest.mark.parametrize("calls", [4, 15, 200])
@pytest.mark.parametrize("share", [0.1, 0.3, 0.6])
def test_route_that_fails_everywhere_is_blamed_on_no_instance(
    source: TrafficSource, calls: int, share: float
) -> None:
    wrong = sum(any(blamed(source, calls, lambda _: share, seed)) for seed in range(40))
    assert wrong <= 1


@pytest.mark.parametrize("source", ["python", "provider"])
@pytest.mark.parametrize(
    ("calls", "own", "others", "within_s"),
    [(1, 1, 0, 25), (4, 1, 0, 10), (15, 1, 0.1, 10), (200, 0.3, 0.02, 10), (200, 0.9, 0.3, 5)],
)
def test_faulty_instance_is_named(
    source: TrafficSource, calls: int, own: float, others: float, within_s: int
) -> None:
    for seed in range(10):
        named = list(blamed(source, calls, lambda name: own if name == "a" else others, seed))
        first = len(named) * (50 + within_s) // 100 - 1
        assert named[first:] == [{"a"}] * (len(named) - first)


def test_good_calls_to_one_instance_do_not_blame_the_other() -> None:
    instance_calls, reporter = InstanceCalls(), Reporter("shop", "shop", True)
    for now_s in range(0, 100, 5):
        rows = [InstanceCounts("a", "", counts(35, 18)), InstanceCounts("b", "", counts(75, 17))]
        instance_calls.add(reporter, "web", rows, now_s)
        faults = at_once(instance_calls.faults("web"))
        assert not any(fault.stands_out for fault in faults.values())
    assert "a" in faults


@pytest.mark.parametrize(("successes", "is_named"), [(60, True), (5, False)])
def test_ejected_instance_is_named_unless_the_others_fail_often(
    successes: int, is_named: bool
) -> None:
    instance_calls, reporter = InstanceCalls(), Reporter("shop", "shop", True)
    for now_s in range(0, 20, 5):
        rows = [InstanceCounts(name, "", counts(successes + 1, 1)) for name in "bc"]
        if not now_s:
            rows.append(InstanceCounts("a", "", counts(successes + 3, 3)))
        instance_calls.add(reporter, "web", rows, now_s)
    assert at_once(instance_calls.faults("web"))["a"].stands_out == is_named
