"""Tests for the changes that give a program a new version."""

import re

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import database, service


def test_version_is_the_folder_with_a_short_hash(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))

    (unit,) = fleet.m1.states
    assert re.fullmatch(r"shop-api@r1-[0-9a-f]{6}-1\.service", unit)


@pytest.mark.parametrize(("folder", "label"), [("v1+b=2", "v1_b_2"), ("x" * 60, "x" * 48)])
def test_label_is_plain_and_short(fleet: Fleet, folder: str, label: str) -> None:
    fleet.install(folder, service("api"))

    assert fleet.running["m1"] == [f"api {label}"]


@pytest.mark.parametrize(("folder", "command"), [("r1", "true again"), ("build2/r1", "true")])
def test_other_release_with_an_earlier_name_is_new(fleet: Fleet, folder: str, command: str) -> None:
    fleet.install("r1", service("api"))

    fleet.install(folder, service("api", command=command))

    assert fleet.events == ["start api r1 m1", "stop api r1 m1", "apply"]
    assert fleet.registry.requests["prepare"] == [["api"]]


def test_new_replica_runs_from_the_accepted_folder(fleet: Fleet) -> None:
    fleet.install("r1", service("api", version="1"))

    fleet.install("r2", service("api", version="1", replicas=2))

    assert fleet.events == ["start api 1 m1", "apply"]
    assert fleet.m1.values("shop-api@*-2.service", "WorkingDirectory") == ["/srv/r1"]
    assert "replicas" not in next(fleet.m1.private.glob("api@*.toml")).read_text()


def test_fewer_replicas_restart_nothing(fleet: Fleet) -> None:
    fleet.install("r1", service("api", replicas=2))

    fleet.install("r1", service("api"))

    assert fleet.events == ["stop api r1 m1", "apply"]


def test_failure_without_a_new_replica_has_no_log(fleet: Fleet) -> None:
    fleet.install("r1", service("api", replicas=2))
    fleet.release("r1", service("api"), api="unhealthy")

    assert not fleet.deploy("r1")

    assert fleet.output[1:] == ["api r1 still runs. Log: waypost logs api"]


def test_new_machine_restarts_nothing(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))

    fleet.install("r1", service("api", "all"))

    assert fleet.events == ["start api r1 m2", "apply"]
    assert fleet.registry.requests["prepare"] == [[]]


@pytest.mark.parametrize(
    ("path", "padding", "restarts"),
    [
        ("db.conf", "", True),
        ("db.conf", "x" * (2**20 - 2), True),
        ("db.conf", "x" * (2**20 - 1), False),
        ("db.conf", "\0", False),
        (".venv/db.conf", "", False),
        ("node_modules/db.conf", "", False),
        ("../db.conf", "", False),
    ],
    ids=["script", "largest", "too large", "binary", "venv", "node_modules", "outside"],
)
def test_script_in_the_command_is_part_of_the_version(
    fleet: Fleet, path: str, padding: str, restarts: bool
) -> None:
    for name in "r1", "r2":
        folder = fleet.release(name, database(command=f"true {'x' * 300} --config={path}"))
        (folder / path).parent.mkdir(exist_ok=True)
        (folder / path).write_text(name + padding)
        assert fleet.deploy(name)

    assert ("start db 7 m1" in fleet.events) == restarts


@pytest.mark.parametrize(("env", "restarts"), [("A=2\nB=1", True), ("A=1\nB=2", False)])
def test_only_its_own_variables_restart_a_program(fleet: Fleet, env: str, restarts: bool) -> None:
    text = service("api", **{"env.A": "$A"})
    fleet.release("r1", text, env="A=1\nB=1")
    assert fleet.deploy("r1")
    fleet.release("r1", text, env=env)

    assert fleet.deploy("r1")

    assert ("start api r1 m1" in fleet.events) == restarts


def test_rotation_of_the_cluster_secret_restarts_nothing(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.registry.key = "another key"

    assert fleet.deploy("r1")

    assert fleet.events == ["apply"]


def test_variable_that_only_counts_replicas_makes_no_new_version(fleet: Fleet) -> None:
    text = service("api", replicas="$COUNT")
    fleet.release("r1", text, env="COUNT=1")
    assert fleet.deploy("r1")
    fleet.release("r1", text, env="COUNT=2")

    assert fleet.deploy("r1")

    assert fleet.events == ["start api r1 m1", "apply"]
    assert fleet.running["m1"] == ["api r1", "api r1"]


@pytest.mark.parametrize("has_other_key", [False, True])
def test_machine_that_joins_after_a_rotation_may_come_first(
    fleet: Fleet, has_other_key: bool
) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.install("r1", database() + service("api"), "m1")
    fleet.registry.key = "another key"
    if has_other_key:  # An earlier release has let it store the key that it derived.
        assert fleet.deploy("r1", "m1 m2")
        (fleet.m2.private / "key").write_text("another key")

    assert fleet.deploy("r1", "m2 m1")

    assert fleet.events == ["apply"]
    assert (fleet.m2.private / "key").read_text() == (fleet.m1.private / "key").read_text()


def test_machine_without_a_node_never_gets_the_key(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))

    assert not (fleet.m2.private / "key").exists()
