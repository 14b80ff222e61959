"""Tests for a database that a machine has accepted, although the record does not say so."""

import sys
from pathlib import Path

import pytest

from tests.unit.apps.deploy.supervised import SupervisedFleet
from tests.unit.apps.deploy.tables import database, service
from waypost.errors import Rejected

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="The machines run Linux."),
]


def move_unrecorded(fleet: SupervisedFleet, others: str) -> None:
    """Move db from the lost m2 to m3, whose power fails just after it has accepted db."""
    fleet.install("r1", database("m2") + others)
    fleet.m2.cut_power()
    fleet.release("r2", database("m3") + others)

    m3 = fleet.machines["m3"]
    fleet.after["start db 7 m3"] = lambda: m3.failing.append("systemctl start -- shop-db.target")
    assert not fleet.deploy("r2", "m1 m3", leaves="db")

    m3.failing.clear()
    m3.boot()
    assert "db" in m3.alive


def test_data_stops_before_it_starts_elsewhere(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = SupervisedFleet(tmp_path, monkeypatch)
    move_unrecorded(fleet, service("api", "all", version="1"))
    fleet.release("r3", database("m1") + service("api", "all", version="1"))

    assert fleet.deploy("r3", "m1", leaves="db", without="m3"), fleet.output


def test_machine_is_not_left_out_by_accident(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet = SupervisedFleet(tmp_path, monkeypatch)
    move_unrecorded(fleet, "")
    fleet.release("r3", database("m1"))

    with pytest.raises(Rejected, match="m3 still runs db"):
        fleet.deploy("r3", "m1", leaves="db")
