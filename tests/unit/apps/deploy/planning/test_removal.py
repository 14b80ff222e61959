"""Tests for ``waypost deploy --remove``, and for the removal of a service that others call."""

import itertools
import re

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import is_rollback, may_run, record_of, started
from tests.unit.apps.deploy.tables import database, job, service, timer, worker
from waypost.errors import Rejected

SHOP = (
    database()
    + job("migrate", calls=["db"])
    + service("api", "all", calls=["db"])
    + service("web", "m2", calls=["api"])
    + timer("report", calls=["db"])
)


def assert_removed(fleet: Fleet) -> None:
    for host in fleet.hosts.values():
        assert not host.states
        assert not host.remains
    assert not fleet.registry.tokens
    assert not record_of(fleet).programs


def test_callers_stop_first_and_only_data_and_users_stay(fleet: Fleet) -> None:
    fleet.install("r1", SHOP)

    assert fleet.deploy("r1", remove=True)

    stopped = [event.split()[1] for event in fleet.events]
    assert stopped.index("web") < stopped.index("api")
    assert stopped[-1] == "db"
    assert_removed(fleet)
    assert (fleet.m1.root / "var/lib/shop-db").is_dir()
    assert "shop-db" in fleet.m1.users


@pytest.mark.parametrize("is_dry", [False, True])
def test_data_that_stays_is_named(fleet: Fleet, is_dry: bool) -> None:
    fleet.install("r1", SHOP + worker("mail", volumes=["storage"]))

    assert fleet.deploy("r1", remove=True, is_dry=is_dry)

    assert "The data of db stays in /var/lib/shop-db on m1." in fleet.output[0]
    assert re.search("The volume storage stays in /var/lib/.*storage on m1", fleet.output[1])


def test_dry_run_lists_the_namespace_and_the_programs(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))

    assert fleet.deploy("r1", remove=True, is_dry=True)

    assert fleet.output[:2] == [
        "This ends the whole application shop, in the default namespace.",
        "api: would be removed. From m1, m2.",
    ]
    assert not fleet.events


@pytest.mark.parametrize("folder", ["r1", "r3"])
def test_folder_must_be_the_current_release(fleet: Fleet, folder: str) -> None:
    fleet.install("r1", service("api"))
    fleet.install("r2", service("api"))
    fleet.release("r3", service("api"))

    with pytest.raises(Rejected, match=r"ends the whole application\. If you want that, name .*r2"):
        fleet.deploy(folder, remove=True)


def test_application_that_was_never_deployed_is_refused(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))

    with pytest.raises(Rejected, match="never been deployed"):
        fleet.deploy("r1", remove=True)


def test_failed_first_deploy_can_be_removed(fleet: Fleet) -> None:
    fleet.release("r0", service("api"))
    fleet.release("r1", service("api") + worker("mail"), mail="crash")
    assert not fleet.deploy("r1")

    with pytest.raises(Rejected, match="not the current release"):
        fleet.deploy("r0", remove=True)
    assert fleet.deploy("r1", remove=True)

    assert_removed(fleet)


def test_release_that_could_no_longer_start_can_be_removed(fleet: Fleet) -> None:
    folder = fleet.release("r1", service("api", "m1", **{"env.A": "$A"}), env="A=1")
    (folder / "app.py").touch()
    assert fleet.deploy("r1")
    (folder / "app.py").unlink()
    (folder / ".env").unlink()

    assert fleet.deploy("r1", remove=True)


def test_running_job_ends_before_its_callee_stops(fleet: Fleet) -> None:
    fleet.install("r1", service("api") + timer("report", calls=["api"]))
    (file,) = fleet.m1.units.glob("shop-report@*.service")
    fleet.m1.states[file.name] = "activating"

    def end_run() -> None:
        assert fleet.m1.running == ["api r1"]
        if fleet.elapsed_s > 60:
            del fleet.m1.states[file.name]

    fleet.on_sleep = end_run
    assert fleet.deploy("r1", remove=True)

    assert fleet.elapsed_s > 60
    assert_removed(fleet)


def test_returning_machine_stops_and_a_second_removal_cleans_it(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))
    fleet.m2.cut_power()

    assert fleet.deploy("r1", "m1", remove=True)

    fleet.m2.boot()
    assert not may_run(fleet.m2, "api")
    assert fleet.deploy("r1", remove=True)
    assert_removed(fleet)


@pytest.mark.parametrize("folder", ["r1", "r2"])
def test_removed_application_can_be_deployed_again(fleet: Fleet, folder: str) -> None:
    fleet.install("r1", SHOP)
    fleet.install("r2", SHOP)
    assert fleet.deploy("r2", remove=True)

    assert fleet.deploy(folder)

    assert started(fleet) == ["db", "migrate", "api", "api", "web", "report"]
    assert not is_rollback(fleet)
    assert may_run(fleet.m1, "db")


def test_killed_removal_can_be_repeated(fleet: Fleet) -> None:
    text = database() + service("api", "m2", calls=["db"])

    for request in itertools.count(1):
        fleet.install("r1", text)
        fleet.kill_at = request
        if fleet.deploy("r1", remove=True):
            break

        assert fleet.deploy("r1", remove=True)
        assert_removed(fleet)


def test_entries_that_remain_fail_the_removal(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.registry.failing = {"clear"}

    assert not fleet.deploy("r1", remove=True)

    assert "The removal of shop is not complete." in fleet.output[-1]


@pytest.mark.parametrize("is_whole", [True, False])
def test_service_that_another_application_calls_needs_anyway(fleet: Fleet, is_whole: bool) -> None:
    fleet.install("r1", service("api") + service("web"))
    fleet.release("r2", service("web"))
    fleet.registry.callers = {"api": ["feed of blog"]}
    folder = "r1" if is_whole else "r2"

    with pytest.raises(Rejected, match=r"api is called by feed of blog\..*add --anyway"):
        fleet.deploy(folder, remove=is_whole)

    assert fleet.deploy(folder, remove=is_whole, anyway=True)
    assert "api r1" not in fleet.m1.running
