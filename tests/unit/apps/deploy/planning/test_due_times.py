"""Tests for the due times with which a deploy lets the registry notice a missed run."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of
from tests.unit.apps.deploy.tables import job, timer
from waypost._apps.deploy.messages import Due
from waypost._base.protocol.versions import V3, V4

pytestmark = pytest.mark.slow
HOUR_MS = 3_600_000


def due(fleet: Fleet) -> Due:
    placement = record_of(fleet).programs["report"].machines["m1"]
    return Due(placement.due_in_ms, placement.gap_ms)


def test_only_a_new_timer_gets_a_new_time(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    assert due(fleet) == Due(3 * HOUR_MS, 24 * HOUR_MS)

    fleet.now_s = 3600
    assert fleet.deploy("r1")
    assert "report r1: unchanged." in fleet.output
    assert due(fleet).due_in_ms == 3 * HOUR_MS

    fleet.install("r2", timer("report", schedule="05:00"))
    assert due(fleet).due_in_ms == 4 * HOUR_MS


def test_pause_expects_no_run(fleet: Fleet) -> None:
    fleet.install("r1", timer("report", version="1"))
    fleet.install("r2", timer("report", version="1", replicas=0))
    assert due(fleet) == Due()

    fleet.now_s = 3600
    fleet.install("r3", timer("report", version="1"))
    assert due(fleet).due_in_ms == 2 * HOUR_MS


def test_time_of_a_copy_is_measured_again(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    fleet.registry.record = None
    fleet.now_s = 4 * 3600

    assert fleet.deploy("r1")

    assert due(fleet).due_in_ms == 23 * HOUR_MS


def test_times_begin_with_cluster_version_4(fleet: Fleet) -> None:
    fleet.registry.version = V3
    fleet.install("r1", timer("report"))
    assert due(fleet) == Due()

    fleet.registry.version = V4
    fleet.now_s = 3600
    assert fleet.deploy("r1")
    assert due(fleet).due_in_ms == 2 * HOUR_MS


def test_unit_of_an_earlier_build_gets_no_time(fleet: Fleet) -> None:
    fleet.registry.version = V3
    fleet.install("r1", timer("report"))
    fleet.registry.version = V4
    fleet.build = "2.0.0"
    fleet.release("r2", timer("report") + job("migrate"), migrate="crash")

    assert not fleet.deploy("r2")

    assert due(fleet) == Due()
