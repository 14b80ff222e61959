"""Generated histories of deploys and accidents. See ``oracle`` for the checks."""

import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.unit.deploy.histories import History
from tests.unit.deploy.oracle import Violation
from waypost._deploy.planning import plan, record_writer
from waypost._deploy.planning.release import Releaser
from waypost._deploy.planning.schedule import Schedule
from waypost._deploy.state import MachineState
from waypost._protocol.native import applications
from waypost._protocol.native.applications import (
    ApplicationRecord,
    Confirmation,
    Supersession,
    supersession_of,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform == "win32", reason="The machines run Linux."),
]

SEEDS = range(12)
"""A history takes about a second."""
SEARCHED_SEEDS = range(60)
"""Only some histories show a given fault. The search ends at the first one."""


def run_history(seed: int, folder: Path) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        History(seed, folder / str(seed), monkeypatch).run()


def assert_found(violation: str, folder: Path) -> None:
    """Run the histories until one fails with a certain message. A fault can also cause others."""
    for seed in SEARCHED_SEEDS:
        try:
            run_history(seed, folder)
        except Violation as error:
            if str(error).startswith(violation):
                return
    pytest.fail("No history has found the fault.")


@pytest.mark.parametrize("seed", SEEDS)
def test_history_passes_the_checks(seed: int, tmp_path: Path) -> None:
    run_history(seed, tmp_path)


def test_stale_data_is_found_if_nothing_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The deploy must not wait for a stop either, or it would fail before any harm is done.
    monkeypatch.setattr(applications, "supersession_of", lambda *_: None)
    monkeypatch.setattr(Releaser, "await_left_out_machines", lambda *_: iter(()))

    assert_found("db takes calls", tmp_path)


def test_wrong_stop_is_found_if_numbers_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def without_numbers(record: ApplicationRecord, own: Confirmation) -> Supersession | None:
        # A running deploy is spared, so that it takes a stale node or a restore to do harm.
        return supersession_of(record, own if record.is_deploying else replace(own, deploy=0))

    monkeypatch.setattr(applications, "supersession_of", without_numbers)

    assert_found("An accepted program was stopped", tmp_path)


def test_repeated_job_is_found_without_successes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in plan, record_writer:
        monkeypatch.setattr(module, "with_success", lambda record, *_: record)

    assert_found("A job has run again", tmp_path)


def test_repeated_job_is_found_without_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MachineState, "record_copy", lambda _: None)

    assert_found("A job has run again", tmp_path)


def test_older_callee_is_found_if_services_ignore_their_prerequisites(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Schedule, "_must_follow", lambda _, step, earlier: earlier.name != "api")

    assert_found("A new caller has met", tmp_path)
