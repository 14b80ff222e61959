"""Tests for a rollback to a release whose file names a lost machine."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of
from tests.unit.apps.deploy.tables import database, job, service, worker
from tests.unit.apps.deploy.team import API, WEB, Team
from waypost.errors import Invalid, Rejected


def test_rollback_names_the_option_and_works_with_it(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "m1 m2"))
    fleet.install("r2", service("api", "m1 m2"))
    fleet.m2.cut_power()

    with pytest.raises(Invalid, match="add --without m2"):
        fleet.deploy("r1", "m1")

    for _ in range(2):
        assert fleet.deploy("r1", "m1", without="m2")
        assert fleet.m1.running == ["api r1"]


def test_new_release_must_name_its_machines(fleet: Fleet) -> None:
    fleet.release("r1", service("api", "m1 m2"))

    with pytest.raises(Invalid, match="remove it from 'machines'"):
        fleet.deploy("r1", "m1", without="m2")


def test_programs_that_have_moved_are_rolled_back_where_they_are(fleet: Fleet) -> None:
    fleet.install("r1", database("m2") + worker("mail", "m2") + job("migrate", "m2"))
    fleet.m2.cut_power()
    fleet.release("r2", database() + worker("mail") + job("migrate"))
    assert fleet.deploy("r2", "m1", leaves="db")

    assert fleet.deploy("r1", "m1", without="m2")

    assert fleet.m1.running == ["db 7", "mail r1"]
    assert not any("db" in event or "migrate" in event for event in fleet.events)


def test_program_without_a_machine_is_skipped_and_keeps_its_data(fleet: Fleet) -> None:
    text = database("m2") + service("api", calls=["db"]) + service("web", "m2")
    text += job("warm", after=["web"])
    fleet.install("r1", text)
    fleet.install("r2", text)
    fleet.m2.cut_power()

    assert not fleet.deploy("r1", "m1", without="m2")

    assert fleet.m1.running == ["api r1"]
    assert "Warning: db is skipped, because it has no machine left." in fleet.output
    assert "Warning: warm is skipped, because it runs after web." in fleet.output
    assert record_of(fleet).programs["db"].data == ("m2",)

    fleet.m2.boot()
    assert fleet.deploy("r1")
    assert fleet.m2.running == ["db 7", "web r1"]


@pytest.mark.parametrize("env", [None, "PASSWORD=a\nKEY=b"])
def test_shipped_program_that_has_moved_keeps_its_variables(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, env: str | None
) -> None:
    team = Team(fleet, monkeypatch)
    team.ship("one", env="PASSWORD=a\nKEY=b")
    version = record_of(fleet).programs["web"].machines["m2"].version
    fleet.m2.cut_power()
    team.write("two", API + WEB.replace("m2", "m1"))
    assert team.deploy("PASSWORD=a\nKEY=b", "m1")

    assert team.deploy(env, "m1", rollback=True, without=["m2"])

    assert team.code == {"one"}
    assert record_of(fleet).programs["web"].machines["m1"].version == version


def test_shipped_program_that_has_moved_gets_no_default_for_a_variable_that_is_set(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    team = Team(fleet, monkeypatch)
    team.ship("one", env="PASSWORD=a\nKEY=b")
    fleet.m2.cut_power()
    team.write("two", API + service("web"))
    assert team.deploy(None, "m1")

    with pytest.raises(Rejected, match=r"lacks KEY for web\. Add --env-file"):
        team.deploy(None, "m1", rollback=True, without=["m2"])
