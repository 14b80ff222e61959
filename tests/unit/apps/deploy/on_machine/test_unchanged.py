"""Tests for the checks that ``waypost deploy`` makes before it calls a program unchanged."""

import shutil

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, job, service, timer, worker

RELOCATION = (
    "Warning: /srv/r1 no longer holds the release from which db runs, so db starts again from "
    "/srv/r2."
)


@pytest.mark.parametrize("damage", ["deleted", "recreated by systemd", "edited"])
def test_program_leaves_a_folder_that_has_lost_its_release(fleet: Fleet, damage: str) -> None:
    folder = fleet.release("r1", database())
    (folder / "app.py").write_text("old")
    assert fleet.deploy("r1")

    if damage == "edited":
        (folder / "app.py").write_text("edited")
    elif damage == "deleted":
        shutil.rmtree(folder)
    else:
        (folder / "services.toml").write_text("")
    fleet.install("r2", database())

    assert fleet.output[0] == RELOCATION
    assert fleet.events == ["stop db 7 m1", "start db 7 m1", "apply"]
    assert fleet.m1.values("*.service", "WorkingDirectory") == ["/srv/r2"]


def test_program_leaves_a_deleted_folder_only_once(fleet: Fleet) -> None:
    fleet.install("r1", database())
    shutil.rmtree(fleet.folder / "srv/r1")
    fleet.install("r2", database())

    fleet.install("r3", database())

    assert fleet.output == ["db 7: unchanged.", "Folders in use: /srv/r2"]


def test_stopped_program_is_not_started_in_a_deleted_folder(fleet: Fleet) -> None:
    fleet.install("r1", database())
    fleet.m1.stop("shop-db.target")
    shutil.rmtree(fleet.folder / "srv/r1")

    fleet.install("r2", database())

    assert fleet.events == ["start db 7 m1", "apply"]


@pytest.mark.parametrize(
    ("mode", "why"),
    [
        ("unhealthy", "Its check fails."),
        ("silent", "It has not registered."),
        ("faulty", "Its version gets no calls. See 'waypost describe db'."),
        ("crash", "It exited with code 3 on m1."),
    ],
)
@pytest.mark.slow
def test_unhealthy_program_fails_the_command_but_not_the_release(
    fleet: Fleet, mode: str, why: str
) -> None:
    fleet.install("r1", database())
    fleet.m1.modes["db 7"] = mode
    fleet.m1.boot()
    fleet.release("r2", database() + timer("report"))

    assert not fleet.deploy("r2")

    assert f"db 7: not healthy. {why} Log: waypost logs db" in fleet.output
    assert "report r2" in fleet.running["m1"]
    assert "apply" in fleet.events


@pytest.mark.slow
def test_worker_that_keeps_restarting_is_not_healthy(fleet: Fleet) -> None:
    fleet.install("r1", worker("mail"))
    fleet.m1.restarts["mail r1"] = 3
    fleet.m1.boot()
    fleet.on_sleep = fleet.m1.boot

    assert not fleet.deploy("r1")

    assert fleet.output[-2].startswith("mail r1: not healthy. It keeps restarting on m1.")


def test_program_that_is_still_starting_gets_time(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.registry.healthy_s = 8

    assert fleet.deploy("r1")

    assert fleet.elapsed_s == 8
    assert fleet.output[0] == "api r1: unchanged."


def test_program_with_a_new_token_is_called_restarted(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.registry.tokens.clear()

    assert fleet.deploy("r1")

    assert fleet.output[0] == "api r1: restarted. It needed a new token on m1."


def test_program_that_was_stopped_is_called_restarted(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.m1.stop("shop-api.target")

    assert fleet.deploy("r1")

    assert fleet.output[0] == "api r1: restarted. It was not running on m1."


def test_kept_program_may_lose_a_prerequisite(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate") + worker("mail", version="1", after=["migrate"]), "m1")

    fleet.install("r2", worker("mail", version="1"), "m1")

    assert "mail 1: unchanged." in fleet.output
