"""Tests for a ``waypost deploy`` that is killed, or whose machines lose their power."""

import shutil

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import SLOW_S
from tests.unit.apps.deploy.tables import database, job, service, timer, worker

SHOP = (
    worker("mail", "m2")
    + timer("report", "m2")
    + service("web", "m2", calls=["api"])
    + service("api", "all", calls=["db"], after=["migrate"])
    + job("migrate", calls=["db"])
)


def test_boot_starts_the_accepted_version_and_no_trial(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"))
    fleet.after["start api r2 m1"] = fleet.m1.disconnect
    assert not fleet.deploy("r2")

    fleet.m1.boot()

    assert fleet.running["m1"] == ["api r1"]


def test_next_deploy_removes_an_abandoned_trial_first(fleet: Fleet) -> None:
    fleet.install("r1", service("api", port=8000))
    fleet.release("r2", service("api", port=8000))
    fleet.after["start api r2 m1"] = fleet.m1.disconnect
    assert not fleet.deploy("r2")
    fleet.m1.is_reachable = True

    assert fleet.deploy("r1")

    assert fleet.events == ["stop api r2 m1", "start api r1 m1", "apply"]


@pytest.mark.parametrize("mode", ["", "slow", "queued"])
def test_interrupted_job_is_neither_stopped_nor_repeated(fleet: Fleet, mode: str) -> None:
    fleet.release("r1", job("migrate"), migrate=mode)
    fleet.after["start migrate r1 m1"] = fleet.kill
    assert not fleet.deploy("r1")
    cleanup = [] if mode else ["stop migrate r1 m1"]  # The unit of a job that has ended
    assert fleet.events == ["start migrate r1 m1", *cleanup]

    assert fleet.deploy("r1")

    assert fleet.events == (["apply"] if cleanup else ["stop migrate r1 m1", "apply"])


def test_unrecorded_job_is_removed_by_its_next_version(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate"))
    fleet.release("r2", job("migrate"), migrate="slow")
    fleet.after["start migrate r2 m1"] = fleet.kill
    assert not fleet.deploy("r2")
    assert fleet.events == ["start migrate r2 m1"]
    fleet.sleep(SLOW_S)

    fleet.install("r3", job("migrate"))

    assert fleet.m1.states == {}


def test_new_timer_waits_for_a_run_of_the_old_one(fleet: Fleet) -> None:
    fleet.install("r1", timer("report") + timer("mail", version="1"))
    (run,) = fleet.m1.units.glob("shop-report@*.service")
    fleet.m1.states[run.name] = "activating"

    fleet.install("r2", timer("report") + timer("mail", version="1"))

    assert fleet.m1.states[run.name] == "activating"
    assert fleet.m1.values("shop-report@r2*.service", "After")[2:] == ["shop-report@r1-1.service"]
    assert "report@r1.toml" in fleet.m1.files


def test_release_is_on_the_disk_before_it_is_accepted(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))

    accepted = fleet.m1.operations.index("write shop-api.target")
    assert fleet.m1.operations[accepted - 2 : accepted] == [
        "sync --file-system /srv/r1",
        "sync /m1/etc/systemd/system/multi-user.target.wants",
    ]


@pytest.mark.slow
def test_moving_data_never_runs_twice(fleet: Fleet) -> None:
    fleet.install("r1", database("m1"))
    fleet.release("r2", database("m2"), db="crash")
    assert not fleet.deploy("r2", leaves="db")

    for number in range(1, fleet.counts["requests"]):
        fleet.kill_at = number
        assert not fleet.deploy("r2", leaves="db")  # The fleet checks the number of databases.
        assert fleet.deploy("r1")
        assert fleet.running == {"m1": ["db 7"], "m2": []}


@pytest.mark.slow
@pytest.mark.timeout(900)  # It computes for over a minute, and far longer on a busy machine.
@pytest.mark.parametrize("fault", ["kill", "power cut"])
def test_every_interruption_leaves_accepted_versions_and_converges(
    fleet: Fleet, fault: str
) -> None:
    shop = SHOP + service("ads", "m2", calls=["api"])  # It starts together with web.
    fleet.m2.grants = "ads", "api", "db", "mail", "migrate", "report", "web"
    fleet.install("r1", shop + database())
    record = fleet.registry.record
    for name, host in fleet.hosts.items():
        shutil.copytree(host.root, fleet.folder / "copies" / name, symlinks=True)

    fleet.install("r2", shop + database(version="8"))
    expected = {
        "m1": ["api r2", "db 8"],
        "m2": ["ads r2", "api r2", "mail r2", "report r2", "web r2"],
    }
    count = fleet.counts["requests" if fault == "kill" else "operations"]
    assert count > 40

    for number in range(1, count + 1):
        fleet.registry.record = record
        for name, host in fleet.hosts.items():
            shutil.rmtree(host.root)
            shutil.copytree(fleet.folder / "copies" / name, host.root, symlinks=True)
            host.cut_power()
        for host in fleet.hosts.values():
            host.boot()
        setattr(fleet, "kill_at" if fault == "kill" else "cut_at", number)

        # The last operation only notes that the deploy has ended.
        assert fleet.deploy("r2") == (fault == "power cut" and number == count), number

        migrations = fleet.events.count("start migrate r2 m1")
        for name, host in fleet.hosts.items():
            if not host.is_on:
                host.boot()
            assert host.running == host.booted, number
            assert len(host.running) == len(expected[name]), number

        assert fleet.deploy("r2")
        assert fleet.running == expected, number
        assert not list(fleet.folder.glob("m?/**/*@r1-*")), number
        assert fault != "kill" or migrations + fleet.events.count("start migrate r2 m1") == 1
