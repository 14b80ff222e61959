"""Tests for the tables and verdicts of the benchmarks."""

import shutil
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks import results
from benchmarks.deployed import report
from benchmarks.deployed.report import ON_ETCD, OURS, Key, Run
from benchmarks.results.headline import headline_pages
from benchmarks.results.sections import CHART, RESULTS, SECTIONS, throughput_pages
from benchmarks.soak.hosted import Usage, levels_off
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow


def run_of(*speeds: tuple[float, float], commit: str = "old") -> Run:
    """Return a run with one round for each pair of Waypost's figure and the others' figure."""
    rounds = [
        {
            Key(row, setup, side): ours if side == OURS else theirs
            for row in ("register", "renew", "resolve")
            for setup, side in (("3", OURS), (ON_ETCD, OURS), ("3", "etcd 3.4"), ("3", commit))
        }
        | {Key("idle: alone", "1", OURS): ours, Key("idle: alone", "1", commit): theirs}
        for ours, theirs in speeds
    ]
    return Run(rounds, commit, ["etcd 3.4"])


def test_ratio_is_the_median_of_the_ratios_within_each_round() -> None:
    table = report.table(run_of((400, 100), (1000, 500), (600, 50)))

    assert "| 600 (400 to 1,000) | 100 (50 to 500)<br>ratio 4.00 (2.00 to 12.00) |" in table


def test_rates_must_exceed_their_targets_and_costs_must_stay_below() -> None:
    missed = [(row.kind, row.setup) for row in report.rows(run_of((180, 100))) if not row.is_met]

    assert missed == [("register", "3"), ("idle", "1")]


@pytest.mark.parametrize(("commit", "is_met"), [(report.BASELINE, False), ("main", True)])
def test_speedup_is_required_only_against_the_baseline(commit: str, is_met: bool) -> None:
    row, *_ = report.rows(run_of((100, 100), commit=commit))

    assert row.meets(commit) == is_met


def test_writing_replaces_only_the_figures_of_its_section(tmp_path: Path) -> None:
    pages = throughput_pages(run_of((987_600, 100)))
    (tmp_path / "benchmarks").mkdir()
    for page in pages:
        shutil.copy(ROOT / page, tmp_path / page)
    for section in SECTIONS:
        results.write(section, {RESULTS: "Earlier figures"}, tmp_path)

    results.write("throughput", pages, tmp_path)
    results.write("throughput", throughput_pages(run_of((876_500, 100))), tmp_path)

    for page in pages:
        assert "876,500" in (tmp_path / page).read_text()
        assert "987,600" not in (tmp_path / page).read_text()
    assert (tmp_path / RESULTS).read_text().count("Earlier figures") == len(SECTIONS) - 1
    assert "876,500" in "".join(ElementTree.parse(tmp_path / CHART).getroot().itertext())


def test_headline_has_the_medians_of_three_nodes_and_of_etcd() -> None:
    measured = (ROOT / RESULTS).read_text()
    newer = (
        "| Register over HTTPS, per second | 1 | 1 (1 to 1) | 2 (2 to 2) |\n"
        "| Register over HTTPS, per second | 3 | 9,432 (1 to 2) | 4,281 (3 to 4) |\n"
        "| Paused leader | 27.9 (1 to 2) | 30 (1 to 2) | 1,351 (1 to 2) |\n"
    )

    table = headline_pages(newer + measured)["README.md"]

    assert "| Registrations per second | 9,400 | 4,300 |" in table
    assert "| Outage if the leader freezes, ms | 28 | 1,400 |" in table


@pytest.mark.parametrize("field", Usage._fields)
def test_soak_fails_only_if_growth_continues(field: str) -> None:
    growing = [Usage(0, 0, 0)._replace(**{field: second // 100}) for second in range(1800)]

    assert not levels_off("proxy", growing)
    assert levels_off("proxy", growing[:900] + [growing[900]] * 900)


@pytest.mark.parametrize(
    ("steps", "is_flat"), [({1350: 0.9}, True), ({1200: 0.5, 1500: 0.5}, False), ({1350: 2}, False)]
)
def test_soak_allows_only_one_small_step(steps: dict[int, float], is_flat: bool) -> None:
    sizes = (sum(mib for at, mib in steps.items() if at <= second) for second in range(1800))

    assert levels_off("proxy", [Usage(mib, 0, 0) for mib in sizes]) == is_flat


def test_soak_fails_after_a_large_rise_in_the_first_half() -> None:
    assert not levels_off("proxy", [Usage(60, 0, 0)] * 500 + [Usage(3000, 0, 0)] * 1300)


def test_peak_does_not_hide_a_leak_from_the_soak() -> None:
    sizes = [second / 1000 for second in range(1800)]
    sizes[1350] += 1

    assert not levels_off("proxy", [Usage(mib, 0, 0) for mib in sizes])
