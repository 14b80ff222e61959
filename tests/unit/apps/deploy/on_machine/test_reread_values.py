"""Tests for deploys over the values that an earlier build has read from ``.env``."""

import os

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import service
from waypost._apps.file.saved_variables import read_saved
from waypost.errors import Rejected

API = service("api", "m2", **{"env.A": "$A"})


def _deploy_as_an_earlier_build(fleet: Fleet, line: str, saved: str) -> None:
    folder = fleet.release("r1", API, env="A=placeholder")
    assert fleet.deploy("r1")

    (folder / ".env").write_text(f"OWNER=shop\n{line}\n")
    os.utime(folder / ".env", (0, 0))
    (file,) = fleet.m2.private.glob("api@r1*.env")
    file.write_text(f"{saved}\n")
    file.with_suffix(".grammar").unlink()


def _value_in(fleet: Fleet, version: str) -> str:
    (file,) = fleet.m2.private.glob(f"api@{version}*.env")
    return read_saved(file, {})["A"]


@pytest.mark.parametrize(
    ("line", "saved"),
    [
        ("A='hunter2${x}Q'", "A='hunter2Q'"),
        (r'A="hunter2\$word"', r"A='hunter2\\$word'"),
        (r"A='hunter2\\Q'", r"A='hunter2\\Q'"),
        ("A=hunter2$OWNER", "A='hunter2$OWNER'"),
        ("A=hunter2${ABSENT-5432}", "A='hunter2'"),
        ("A=hunter2${ABSENT:-${OWNER}}", "A='hunter2${OWNER}'"),
        (r'A="hunter2\$word@new-host"', r"A='hunter2\\$word@old-host'"),
    ],
)
def test_value_that_the_grammar_changes_is_refused(fleet: Fleet, line: str, saved: str) -> None:
    _deploy_as_an_earlier_build(fleet, line, saved)
    fleet.release("r2", API, env=f"OWNER=shop\n{line}")
    before = dict(fleet.m2.loaded)

    with pytest.raises(Rejected, match="api would get another value for A than") as caught:
        fleet.deploy("r2")

    assert "hunter2" not in caught.value.message
    assert fleet.m2.loaded == before


def test_url_of_a_webhook_is_checked_too(fleet: Fleet) -> None:
    _deploy_as_an_earlier_build(fleet, "A=a", "A='a'")
    text = API + 'services.api.rollout.notify_url_env = "HOOK"\n'
    fleet.release("r2", text, env="A=a\nHOOK='http://127.0.0.1:9/${A}'")
    fleet.release("r3", text, env="A=a\nHOOK='http://127.0.0.1:9/a'")

    with pytest.raises(Rejected, match="another URL from HOOK"):
        fleet.deploy("r2")
    assert fleet.deploy("r3")


def test_renamed_program_is_checked_too(fleet: Fleet) -> None:
    _deploy_as_an_earlier_build(fleet, "A='a${x}'", "A='a'")
    fleet.release("r2", API.replace("api", "web"), env="A='a${x}'")

    with pytest.raises(Rejected, match="web would get another value for A than"):
        fleet.deploy("r2")


@pytest.mark.parametrize("value", [r"pa\$word", "n3w$ecret"])
def test_kept_or_unambiguous_value_is_deployed(fleet: Fleet, value: str) -> None:
    _deploy_as_an_earlier_build(fleet, r'A="pa\$word"', r"A='pa\\$word'")
    fleet.release("r2", API, env=f"A='{value}'")

    assert fleet.deploy("r2")

    assert _value_in(fleet, "r2") == value


def test_later_deploy_may_change_the_value_but_a_rollback_may_not(fleet: Fleet) -> None:
    _deploy_as_an_earlier_build(fleet, "A='k9${x}Q'", "A='k9Q'")
    fleet.release("r2", API, env="A='k9Q'")
    assert fleet.deploy("r2")

    with pytest.raises(Rejected, match="another value for A"):
        fleet.deploy("r1")

    fleet.release("r3", API, env="A='k9${x}Q'")
    assert fleet.deploy("r3")
    assert _value_in(fleet, "r3") == "k9${x}Q"
