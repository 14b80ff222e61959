"""Tests for the jobs that run again: after a rollback or a removal, and with ``--restart``."""

from pathlib import PurePosixPath

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of, started
from tests.unit.apps.deploy.tables import job, service
from tests.unit.apps.deploy.team import Team
from waypost.errors import Rejected

SHOP = job("migrate") + job("seed", version="1") + service("api")
USER = job("user", version="$NAME", **{"env.SECRET": "$PASSWORD"}) + service("api")


@pytest.fixture
def team(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Team:
    return Team(fleet, monkeypatch)


def jobs(fleet: Fleet) -> list[str]:
    return [name for name in started(fleet) if name != "api"]


@pytest.mark.parametrize("machine", ["m1", "m2"])
@pytest.mark.parametrize(
    "history",
    [
        "r1* r2* r1 r1 r2* r2 r1 r2*",
        "r1* r2* r3* r1 r2 r3* r2",
        "r1* r2* r1 r3* r2 r3*",
        "r1* r2* r1 r2*! r2",
        "r1* r2*! r2! r1 r2*",
        "r1* r2*! r1 r3* r2*! r3 r2*",
        "r1* r2*! r3* r4* r3 r4*",
        "r1* r2* r3*! r1 r2 r3*",
        "r1* remove r1* r1",
        "r1* r2* r3* remove r1* r2* r3*",
        "r1* r2* remove r2* r1 r1 r2*",
        "r1* remove r1*! r1",
    ],
)
def test_job_runs_again_when_the_deploys_move_forward(
    fleet: Fleet, history: str, machine: str
) -> None:
    """In a history, "*" marks a deploy that migrates, and "!" one whose service crashes."""
    text = job("migrate", machine) + service("api")
    name = ""
    for position, word in enumerate(history.split()):
        if word == "remove":
            assert fleet.deploy(name, remove=True)
            continue

        name = word.rstrip("*!")
        fleet.release(name, text, api="crash" if "!" in word else "")
        assert fleet.deploy(name) == ("!" not in word), position
        assert jobs(fleet) == ["migrate"] * word.count("*"), position


def test_copy_that_has_missed_a_removal_brings_no_success_back(fleet: Fleet) -> None:
    fleet.m2.has_node = True
    fleet.m2.grants = None
    fleet.install("r1", job("migrate", "m2") + service("api"))
    fleet.m2.cut_power()
    assert fleet.deploy("r1", "m1", remove=True)
    fleet.m2.boot()

    assert fleet.deploy("r1")

    assert jobs(fleet) == ["migrate"]


def test_success_that_was_never_recorded_is_forgotten_too(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.release("r2", SHOP)
    fleet.after["start migrate r2 m1"] = fleet.kill
    assert not fleet.deploy("r2")
    assert fleet.deploy("r1")

    assert fleet.deploy("r2")

    assert jobs(fleet) == ["migrate"]


def test_restart_between_two_attempts_repeats_no_job(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.release("r2", SHOP, api="crash")
    assert not fleet.deploy("r2")
    assert fleet.deploy("r1", restart="api")

    assert not fleet.deploy("r2")

    assert jobs(fleet) == []


@pytest.mark.parametrize(("name", "repeated"), [("migrate", ["migrate"]), ("seed", [])])
def test_restart_of_a_migration_forgets_the_failed_releases_run(
    team: Team, name: str, repeated: list[str]
) -> None:
    team.ship("a", SHOP)
    team.write("b", SHOP)
    team.fail("api")
    assert not team.deploy()
    team.fleet.modes = {}
    assert team.deploy(restarted=[name])

    assert team.deploy()

    assert jobs(team.fleet) == repeated


def test_repetition_keeps_the_keys_that_earlier_builds_know(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    fleet.release("r2", SHOP, api="crash")
    assert not fleet.deploy("r2")
    fleet.install("r3", SHOP)
    assert fleet.deploy("r3")

    fleet.install("r4", SHOP)

    assert record_of(fleet).current in record_of(fleet).successes["migrate"]


def test_restart_with_the_file_follows_a_failed_deploy_with_new_values(team: Team) -> None:
    text = job("migrate") + service("api", **{"env.P": "$P"}) + service("web", calls=["api"])
    team.ship("a", text, "P=1")
    first = PurePosixPath(record_of(team.fleet).current).name
    team.write("b", text)
    team.fail("web")
    assert not team.deploy("P=2")
    team.fleet.modes = {}
    assert team.deploy(rollback=True, to=first)

    assert team.deploy("P=2", restarted=["migrate"])

    assert (team.code, jobs(team.fleet)) == ({"a"}, ["migrate"])


@pytest.mark.parametrize("name", ["migrate", "seed", "purge"])
def test_restart_runs_a_job_each_time(fleet: Fleet, name: str) -> None:
    fleet.install("r1", SHOP + job("purge", after=["api"]))

    for _ in range(2):
        assert fleet.deploy("r1", restart=name)
        assert started(fleet) == [name]

    assert fleet.deploy("r1")
    assert started(fleet) == []


def test_deploy_after_a_removal_names_the_skipped_job_and_can_run_it(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)
    assert fleet.deploy("r1", remove=True)

    assert fleet.deploy("r1", is_dry=True)
    (warning,) = [line for line in fleet.output if line.startswith("Warning")]
    assert "add --restart seed" in warning

    assert fleet.deploy("r1", restart="seed")
    assert started(fleet) == ["migrate", "seed", "api"]


def test_rollback_to_the_current_release_forgets_the_failed_ones_run(team: Team) -> None:
    team.ship("a", SHOP)
    team.write("b", SHOP)
    team.fail("api")
    assert not team.deploy()
    assert team.deploy(rollback=True, to=PurePosixPath(record_of(team.fleet).current).name)
    assert jobs(team.fleet) == []
    team.fleet.modes = {}

    team.ship("b", SHOP)

    assert jobs(team.fleet) == ["migrate"]


def test_rollback_to_the_newest_release_moves_forward(team: Team) -> None:
    for code in "aba":
        team.ship(code, SHOP)

    assert team.deploy(rollback=True)

    assert (team.code, jobs(team.fleet)) == ({"b"}, ["migrate"])


def test_shipped_job_can_be_restarted_after_a_removal(team: Team) -> None:
    team.ship("a", SHOP)
    assert team.deploy(is_removal=True)

    assert team.deploy(restarted=["seed"])

    assert jobs(team.fleet) == ["migrate", "seed"]


def test_earlier_user_is_refused_unless_it_has_its_latest_password(team: Team) -> None:
    team.ship("a", USER, "NAME=a\nPASSWORD=1")
    assert team.deploy("NAME=b\nPASSWORD=2")

    with pytest.raises(Rejected, match=r"may have a new value for SECRET.*--restart user"):
        team.deploy("NAME=a\nPASSWORD=3")
    assert not team.fleet.events

    assert team.deploy("NAME=a\nPASSWORD=1")
    assert jobs(team.fleet) == []
    assert team.deploy("NAME=a\nPASSWORD=3", restarted=["user"])
    assert jobs(team.fleet) == ["user"]
    assert team.deploy("NAME=b\nPASSWORD=2")
    with pytest.raises(Rejected, match="--restart user"):
        team.deploy("NAME=a\nPASSWORD=1")


def test_rollback_to_an_earlier_user_is_never_refused(fleet: Fleet) -> None:
    for name, user in ("r1", "a"), ("r2", "b"):
        fleet.release(name, USER, env=f"NAME={user}\nPASSWORD=1")
        assert fleet.deploy(name)
    fleet.release("r1", USER, env="NAME=a\nPASSWORD=3")

    assert fleet.deploy("r1")


def test_key_that_the_job_has_never_had_blocks_no_other_secret(team: Team) -> None:
    text = USER + 'services.api.run.env = { K = "$K", M = "$M" }\n'
    team.ship("a", text, "NAME=a\nPASSWORD=1\nM=x\nK=1")
    team.ship("b", text + 'jobs.user.env.M = "${M:-y}"\n')

    assert team.deploy("NAME=a\nPASSWORD=1\nM=x\nK=2")

    assert started(team.fleet) == ["api"]


def test_password_alone_is_refused_in_staging_too(team: Team) -> None:
    team.write("a", USER)
    assert team.deploy("NAME=a\nPASSWORD=old", environment="staging")

    with pytest.raises(Rejected, match="user has a new value for SECRET"):
        team.deploy("NAME=a\nPASSWORD=new", environment="staging")


def test_shipped_password_alone_is_refused_until_its_job_runs(team: Team) -> None:
    team.ship("a", USER, "NAME=a\nPASSWORD=old")

    with pytest.raises(Rejected, match="user has a new value for SECRET"):
        team.deploy("NAME=a\nPASSWORD=new")

    assert team.deploy("NAME=a\nPASSWORD=new", restarted=["user"])
    assert jobs(team.fleet) == ["user"]


def test_new_first_machine_repeats_no_shipped_job_after_a_rotation(team: Team) -> None:
    fleet = team.fleet
    fleet.m2.has_node = True
    fleet.m2.grants = None
    team.write("a", 'build = "make $MODE"\n' + SHOP)
    assert team.deploy("MODE=fast", hosts="m1")
    fleet.registry.key = "another key"

    assert team.deploy("MODE=fast", hosts="m2 m1")

    assert started(fleet) == []
