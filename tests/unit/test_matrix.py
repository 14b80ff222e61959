"""Tests for the selection, the accounting and the table of the benchmarks' matrix."""

import sys
from collections.abc import Iterator
from functools import partial

import pytest

from benchmarks.matrix import GROUPS
from benchmarks.matrix.bench import Bench, Row
from benchmarks.matrix.runner import Cost, choose, format_costs, measure
from benchmarks.rounds import OURS

pytestmark = pytest.mark.slow


@pytest.fixture
def bench() -> Iterator[Bench]:
    with Bench(sys.executable) as bench:
        yield bench


def spend(bench: Bench, seconds: float) -> None:
    bench.commands_s += seconds


def test_failed_row_does_not_stop_the_next_and_a_failed_setup_is_reported(bench: Bench) -> None:
    def rows() -> Iterator[Row]:
        yield Row("broken", partial(bench.run, "false"))
        yield Row("good", partial(spend, bench, 2), units=4, repeats=5)
        raise RuntimeError("No server.")

    broken, good, setup = measure(rows(), "", 1, bench)

    assert "false" in broken.error
    assert (good.cpu_s, good.error) == (pytest.approx(0.5), "")
    assert "No server." in setup.error


def test_step_runs_once_even_if_it_is_not_selected(bench: Bench) -> None:
    calls: list[str] = []
    rows = [
        Row("Load", partial(calls.append, "load"), is_step=True),
        Row("Other", partial(calls.append, "other")),
        Row("Read", partial(calls.append, "read"), before=partial(spend, bench, 9)),
    ]

    assert list(measure(iter(rows), "read", 1, bench)) == [Cost("Read", OURS, 1, 0)]
    assert calls == ["load", "read", "read", "read"]


def test_only_selects_by_name_before_description() -> None:
    chosen = choose(GROUPS, ["proxy:upload", "Eureka"])

    assert [(group.name, word) for group, word in chosen] == [("proxy", "upload"), ("polls", "")]


def test_table_marks_growth_and_the_ratio_to_a_peer() -> None:
    costs = [Cost("Get", OURS, 1, 2e-6), Cost("Get", OURS, 9, 8e-6), Cost("Get", "etcd", 9, 1e-6)]

    table = format_costs([*costs, Cost("Put", OURS, 9, error="404")], [Cost("Get", OURS, 9, 16e-6)])

    assert "| Get | 2 | 8 | **4.00** | **8.00** \N{MULTIPLICATION SIGN} etcd | 0.50 |" in table
    assert "FAILED: Put (Waypost, N = 9): 404" in table
