"""Tests for new replicas that crash after their successful start, but before the deploy ends."""

from collections.abc import Callable

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.tables import service, worker

pytestmark = pytest.mark.slow


def crash(host: Host, program: str) -> None:
    for unit in host.states:
        if unit.startswith(f"shop-{program}@r2"):
            host.states[unit] = "failed"


@pytest.mark.parametrize("table", [service, worker])
def test_restart_of_an_accepted_replica_fails_the_deploy(
    fleet: Fleet, table: Callable[[str], str]
) -> None:
    fleet.install("r1", table("api"))
    fleet.release("r2", table("api"))
    fleet.after["stop api r1 m1"] = lambda: fleet.m1.restarts.update({"api r2": 1})

    assert not fleet.deploy("r2")

    assert fleet.output[-2] == (
        "api r2: not healthy. It was killed by signal 11 on m1 after its successful start. "
        "Deploy a fix, or roll back. Log: waypost logs api"
    )
    assert fleet.running["m1"] == ["api r2"]


def test_crash_during_a_later_step_fails_the_deploy(fleet: Fleet) -> None:
    fleet.release("r2", service("api") + worker("mail"))
    fleet.after["start mail r2 m1"] = lambda: crash(fleet.m1, "api")

    assert not fleet.deploy("r2")

    assert fleet.output[-2].startswith("api r2: not healthy. It exited with code 3 on m1")


def test_acceptance_does_not_hide_a_crash(fleet: Fleet) -> None:
    fleet.install("r1", worker("mail", "all"))
    fleet.release("r2", worker("mail", "all"))
    fleet.after["stop mail r1 m1"] = lambda: crash(fleet.m2, "mail")

    assert not fleet.deploy("r2")

    assert fleet.output[-2].startswith("mail r2: not healthy. It exited with code 3 on m2")


def test_crash_in_an_earlier_batch_keeps_the_old_version(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.release("r2", service("api", "all"))
    fleet.after["start api r2 m2"] = lambda: crash(fleet.m1, "api")

    assert not fleet.deploy("r2")

    assert fleet.running == {"m1": ["api r1"], "m2": ["api r1"]}
