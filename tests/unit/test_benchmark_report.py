"""Tests for the report of ``python -m benchmarks deployed``."""

import shutil
from pathlib import Path
from xml.etree import ElementTree

from benchmarks.deployed import report
from benchmarks.deployed.report import ON_ETCD, OURS, Key, Run


def run_of(*speeds: tuple[float, float]) -> Run:
    """Return a run with one round for each pair of Waypost's figure and the others' figure."""
    rounds = [
        {
            Key(row, setup, side): ours if side == OURS else theirs
            for row in ("register", "renew", "resolve")
            for setup, side in (("3", OURS), (ON_ETCD, OURS), ("3", "etcd 3.4"), ("3", "old"))
        }
        | {Key("idle: alone", "1", OURS): ours, Key("idle: alone", "1", "old"): theirs}
        for ours, theirs in speeds
    ]
    return Run(rounds, "old", ["etcd 3.4"])


def test_ratio_is_the_median_of_the_ratios_within_each_round() -> None:
    row, *_ = report.rows(run_of((400, 100), (1000, 500), (600, 50)))

    assert (row.values[OURS], row.values["etcd 3.4"], row.ratios["etcd 3.4"]) == (600, 100, 4)


def test_rates_must_exceed_their_targets_and_costs_must_stay_below() -> None:
    missed = [(row.kind, row.setup) for row in report.rows(run_of((180, 100))) if not row.is_met]

    assert missed == [("register", "3"), ("idle", "1")]


def test_writing_replaces_the_previous_figures_on_both_pages(tmp_path: Path) -> None:
    pages = [tmp_path / "README.md", tmp_path / "benchmarks/RESULTS.md"]
    pages[1].parent.mkdir()
    for page in pages:
        shutil.copy(report.ROOT / page.relative_to(tmp_path), page)

    report.write(run_of((987_600, 100)), 2, tmp_path)
    report.write(run_of((876_500, 100)), 2, tmp_path)

    for page in pages:
        assert "876,500" in page.read_text()
        assert "987,600" not in page.read_text()
    assert (
        "876,500 Waypost"
        in ElementTree.parse(tmp_path / "benchmarks/deployed.svg").getroot().itertext()
    )
