"""Tests for the way in which ``waypost deploy`` treats programs with data."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import may_run
from tests.unit.apps.deploy.tables import database, service
from waypost.errors import Invalid


@pytest.mark.parametrize("mode", ["faulty", "crash"])
def test_program_with_data_stops_first_and_is_restored(fleet: Fleet, mode: str) -> None:
    fleet.install("r1", database())
    fleet.release("r2", database(version="8"), db=mode)

    assert not fleet.deploy("r2")

    assert fleet.events[:2] == ["stop db 7 m1", "start db 8 m1"]
    assert fleet.running["m1"] == ["db 7"]
    assert any(line.startswith("db 7 runs again.") for line in fleet.output)
    assert fleet.registry.requests["prepare"] == [[]]


@pytest.mark.parametrize(
    ("text", "change"),
    [
        (database("m2"), "run on m2"),
        (service("db"), "stop using that folder"),
        (service("api"), "be removed while its folder stays"),
    ],
    ids=["moved", "dropped", "removed"],
)
def test_data_is_left_only_with_the_option(fleet: Fleet, text: str, change: str) -> None:
    fleet.install("r1", database())
    fleet.release("r2", text)

    with pytest.raises(Invalid, match=f"db has data on m1, and would {change}.*--leave-data db"):
        fleet.deploy("r2")

    assert fleet.deploy("r2", leaves="db")


def test_moving_data_leaves_before_it_starts(fleet: Fleet) -> None:
    fleet.install("r1", database("m1"))
    fleet.release("r2", database("m2"))

    assert fleet.deploy("r2", leaves="db")

    assert fleet.events == ["stop db 7 m1", "start db 7 m2", "apply"]
    assert fleet.output[1] == "db: removed. From m1. Its data stays."
    assert fleet.m1.booted == []


def test_moving_data_returns_after_a_failure(fleet: Fleet) -> None:
    fleet.install("r1", database("m1"))
    fleet.release("r2", database("m2"), db="faulty")

    assert not fleet.deploy("r2", leaves="db")

    assert fleet.events == ["stop db 7 m1", "start db 7 m2", "stop db 7 m2", "start db 7 m1"]
    assert may_run(fleet.m1, "db")


def test_moving_data_stays_stopped_while_its_trial_may_run(fleet: Fleet) -> None:
    fleet.install("r1", database("m1"))
    fleet.release("r2", database("m2"))
    fleet.after["start db 7 m2"] = fleet.m2.disconnect

    assert not fleet.deploy("r2", leaves="db")

    assert fleet.running == {"m1": [], "m2": ["db 7"]}


def test_data_is_not_accepted_until_its_old_machine_has_removed_it(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.release("r2", database("m1"))
    fleet.after["start db 7 m1"] = fleet.m2.disconnect

    assert not fleet.deploy("r2", leaves="db")

    assert fleet.m1.booted == []


def test_data_that_was_stopped_for_copying_is_not_started(fleet: Fleet) -> None:
    fleet.install("r1", database("m1"))
    fleet.m1.stop("shop-db.target")
    fleet.release("r2", database("m2"))

    assert fleet.deploy("r2", leaves="db")

    assert fleet.events == ["start db 7 m2", "apply"]


def test_data_on_a_missing_machine_is_not_replaced_silently(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.cut_power()
    fleet.release("r2", database("m1"))

    with pytest.raises(Invalid, match="db has data on m2, and would run on m1"):
        fleet.deploy("r2", "m1")

    assert fleet.deploy("r2", "m1", leaves="db")


def test_copied_data_is_adopted_only_with_the_option(fleet: Fleet) -> None:
    fleet.release("r1", database())
    (fleet.m1.root / "var/lib/shop-db").mkdir()

    with pytest.raises(Invalid, match=r"/var/lib/shop-db exists.*--leave-data db"):
        fleet.deploy("r1")

    assert fleet.deploy("r1", leaves="db")
    assert fleet.deploy("r1")


def test_one_refusal_names_every_program_that_needs_the_option(fleet: Fleet) -> None:
    missing = service("cache", data=True, version="1")
    removed = service("queue", data=True, version="1")
    fleet.install("r1", database() + missing + removed + service("web", volumes=["storage"]))
    (fleet.m1.root / "var/lib/shop-cache").rmdir()
    (fleet.m1.root / "var/lib/shop-search").mkdir()
    adopted = service("search", data=True, version="1")
    moved = database("m2") + service("web", "m2", volumes=["storage"])
    fleet.release("r2", moved + missing + adopted)
    names = "cache db queue search web"
    options = " ".join(f"--leave-data {name}" for name in names.split())

    with pytest.raises(Invalid, match=f"add {options}"):
        fleet.deploy("r2")

    assert fleet.deploy("r2", leaves=names)


def test_missing_data_folder_is_refused_but_an_empty_one_is_not(fleet: Fleet) -> None:
    fleet.install("r1", database())
    folder = fleet.m1.root / "var/lib/shop-db"
    folder.rmdir()

    with pytest.raises(Invalid, match=r"m1: db had its data in /var/lib/shop-db.*--leave-data db"):
        fleet.deploy("r1")

    folder.mkdir()
    assert fleet.deploy("r1")


def test_replaced_machine_starts_without_its_data_only_with_the_option(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.erase()

    with pytest.raises(Invalid, match="m2: db had its data in"):
        fleet.deploy("r1")

    assert fleet.deploy("r1", leaves="db")
    assert fleet.running["m2"] == ["db 7"]


def test_old_machine_may_not_run_moving_data_while_it_is_on_trial(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.cut_power()
    fleet.release("r2", database("m1"))
    fleet.after["start db 7 m1"] = fleet.kill

    assert not fleet.deploy("r2", "m1", leaves="db")

    assert not may_run(fleet.m2, "db")


def test_stale_data_of_a_returning_machine_is_removed_without_the_option(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.cut_power()
    fleet.release("r2", database("m1"))
    assert fleet.deploy("r2", "m1", leaves="db")
    fleet.m2.is_on = True

    assert fleet.deploy("r2")

    assert fleet.events == ["apply"]
    assert fleet.m2.booted == []


def test_data_does_not_move_while_its_old_machine_runs_it(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.m2.disconnect()
    fleet.release("r2", database("m1"))

    assert not fleet.deploy("r2", "m1", leaves="db", without="m2")

    assert fleet.output[1].startswith("db 7: failed. It has not stopped on m2 within 3 s")
    assert fleet.events == []
    assert ("db", "m2") not in fleet.registry.tokens


def test_repeated_move_still_waits_for_the_old_machine(fleet: Fleet) -> None:
    fleet.install("r1", database("m2"))
    fleet.release("r2", database("m1"))
    fleet.on_sleep = fleet.kill
    assert not fleet.deploy("r2", "m1", leaves="db", without="m2")
    fleet.on_sleep = lambda: None

    assert not fleet.deploy("r2", "m1", leaves="db", without="m2")

    assert fleet.events == []


def test_second_machine_for_data_is_not_called_a_move(fleet: Fleet) -> None:
    fleet.install("r1", database("m1"))
    fleet.release("r2", database("m1 m2"))

    with pytest.raises(Invalid, match="has data on m1, and would also run on m2"):
        fleet.deploy("r2")


def test_data_runs_again_after_a_timeout_although_its_folder_has_changed(fleet: Fleet) -> None:
    folder = fleet.release("r1", database())
    (folder / "app.py").write_text("old")
    assert fleet.deploy("r1")
    (folder / "app.py").write_text("edited")
    fleet.release("r2", database(version="8"), db="unhealthy")

    assert not fleet.deploy("r2")

    assert fleet.m1.running == ["db 7"]


@pytest.mark.parametrize(("file", "restarts"), [("app.py", True), ("added.py", False)])
def test_corrected_folder_restarts_data_only_for_a_changed_file(
    fleet: Fleet, file: str, restarts: bool
) -> None:
    folder = fleet.release("r1", database() + service("web", calls=["db"]), web="crash")
    (folder / "app.py").write_text("old")
    assert not fleet.deploy("r1")
    (folder / file).write_text("new")
    assert not fleet.deploy("r1")

    assert ("start db 7 m1" in fleet.events) == restarts
    assert any("have changed, so db restarts" in line for line in fleet.output) == restarts
