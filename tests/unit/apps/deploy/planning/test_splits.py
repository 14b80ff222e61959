"""Tests for the deploy of a service whose calls an operator has split."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import record_of
from tests.unit.apps.deploy.planning.caller import Caller
from tests.unit.apps.deploy.tables import job, service
from waypost.errors import Rejected

API = service("api")


def split(fleet: Fleet) -> None:
    """Share the calls between the deployed version and one that 'waypost run' has started."""
    version = record_of(fleet).programs["api"].machines["m1"].version
    fleet.registry.shares["api"] = {version: 90, "other": 10}


def shares(fleet: Fleet) -> dict[str, float]:
    return {fleet.plain(version): share for version, share in fleet.registry.shares["api"].items()}


@pytest.mark.parametrize("is_dry", [False, True])
def test_new_version_is_refused_before_any_change(fleet: Fleet, is_dry: bool) -> None:
    fleet.install("r1", API)
    split(fleet)
    fleet.release("r2", job("migrate") + API)

    with pytest.raises(Rejected, match="First run 'waypost split api --remove'"):
        fleet.deploy("r2", is_dry=is_dry)

    assert fleet.events == []
    assert "prepare" not in fleet.registry.requests


def test_service_that_keeps_its_version_keeps_its_split(fleet: Fleet) -> None:
    fleet.install("r1", service("api", version="1") + service("web"))
    split(fleet)

    fleet.install("r2", service("api", "all", version="1", replicas=2) + service("web"))
    assert fleet.deploy("r1", now=True)

    assert shares(fleet) == {"1": 90, "other": 10}


@pytest.mark.parametrize(("release", "now"), [("r1", False), ("r3", True)])
def test_rollback_and_now_end_the_split(fleet: Fleet, release: str, now: bool) -> None:
    fleet.install("r1", API)
    fleet.install("r2", API)
    fleet.release("r3", API)
    split(fleet)

    assert fleet.deploy(release, now=now, is_dry=True)
    assert shares(fleet)
    assert fleet.deploy(release, now=now)

    assert not shares(fleet)
    assert "The split of api has ended, because this deploy replaces its version." in fleet.output


def test_restart_is_judged_with_half_of_the_share_and_then_gets_all(fleet: Fleet) -> None:
    fleet.install("r1", API)
    split(fleet)

    assert fleet.deploy("r1", restart="api")

    assert fleet.registry.requests["split"] == [
        ("api", {"r1": 45, "r1.restart1": 45, "other": 10}),
        ("api", {"r1.restart1": 90, "other": 10}),
    ]


def test_failed_restart_returns_the_share(fleet: Fleet) -> None:
    fleet.install("r1", API)
    split(fleet)
    caller = Caller(fleet, "api")
    caller.fails = lambda title: title != "api r1"
    caller.run()

    assert not fleet.deploy("r1", restart="api")

    assert shares(fleet) == {"r1": 90, "other": 10}


def test_next_deploy_repairs_the_shares_of_an_interrupted_restart(fleet: Fleet) -> None:
    fleet.install("r1", API)
    split(fleet)
    fleet.after["stop api r1 m1"] = fleet.kill
    assert not fleet.deploy("r1", restart="api")

    assert fleet.deploy("r1")

    assert shares(fleet) == {"r1.restart1": 90, "other": 10}
