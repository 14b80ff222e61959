"""Tests for an old version that needs long to stop."""

import threading

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of
from tests.unit.apps.deploy.tables import database, service, worker
from waypost._apps.deploy.on_machine import installation


@pytest.mark.parametrize(
    "text",
    [worker("mail"), worker("mail", "m2"), service("api")],
    ids=["replaced", "moved", "removed"],
)
def test_killed_version_is_named_once(
    fleet: Fleet, capsys: pytest.CaptureFixture[str], text: str
) -> None:
    fleet.install("r1", worker("mail"))
    fleet.m1.modes["mail r1"] = "stubborn"

    fleet.install("r2", text)

    [line] = fleet.plain(capsys.readouterr().err).splitlines()
    assert "m1: mail r1 was killed, because it had not stopped within its drain" in line


def test_version_that_stops_in_time_is_not_named(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.install("r1", worker("mail"))

    fleet.install("r2", worker("mail"))

    assert not capsys.readouterr().err


@pytest.mark.parametrize(("drain", "timeout"), [("5m", "301"), ("5s", "61")])
def test_old_version_gets_the_longer_drain(fleet: Fleet, drain: str, timeout: str) -> None:
    fleet.install("r1", worker("mail", drain="60s"))
    fleet.release("r2", worker("mail", drain=drain))
    fleet.after["start mail r2 m1"] = fleet.kill

    assert not fleet.deploy("r2")

    assert fleet.m1.values("shop-mail@r1*", "TimeoutStopSec") == [timeout]


def test_killed_version_is_named_although_its_successor_fails(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.install("r1", database())
    fleet.m1.modes["db 7"] = "stubborn"
    fleet.release("r2", database(version="8"), db="unhealthy")

    assert not fleet.deploy("r2")

    assert "m1: db 7 was killed" in fleet.plain(capsys.readouterr().err)


def test_record_allows_for_the_longest_stop(fleet: Fleet) -> None:
    fleet.install("r1", service("api") + worker("mail", "m2", drain="5m"))

    assert record_of(fleet).stop_ms == 301_000


@pytest.mark.parametrize(
    "text",
    [worker("mail"), worker("mail", "m2"), service("api")],
    ids=["replaced", "moved", "removed"],
)
def test_slow_stop_shows_its_progress(fleet: Fleet, text: str) -> None:
    fleet.install("r1", worker("mail"))
    fleet.m1.modes["mail r1"] = "slow stop"

    fleet.install("r2", text)

    assert [line.partition("] ")[2] for line in fleet.output if "to stop" in line] == [
        "mail r1: Waiting for it to stop on m1 (10 s).",
        "mail r1: Waiting for it to stop on m1 (20 s).",
    ]


def test_data_moves_only_after_its_slow_stop(fleet: Fleet) -> None:
    fleet.install("r1", database())
    fleet.m1.modes["db 7"] = "slow stop"
    fleet.release("r2", database("m2"))

    assert fleet.deploy("r2", leaves="db")

    assert fleet.events[:2] == ["stop db 7 m1", "start db 7 m2"]


def test_cleanup_after_an_interruption_shows_its_progress(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = list[str]()
    has_told = threading.Event()

    def warn(line: str) -> None:
        lines.append(fleet.plain(line))
        has_told.set()

    def drain() -> None:
        has_told.wait(10)

    fleet.install("r1", worker("mail"))
    fleet.release("r2", worker("mail"))
    fleet.after["start mail r2 m1"] = fleet.kill
    fleet.after["stop mail r2 m1"] = drain
    monkeypatch.setattr(installation, "PROGRESS_S", 0.01)
    monkeypatch.setattr(installation, "warn", warn)

    assert not fleet.deploy("r2")

    assert "m1: Waiting for mail r2 to stop (0.01 s)." in lines
