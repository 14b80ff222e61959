"""Tests for the release of workers and scheduled jobs with ``singleton``."""

import zoneinfo
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host, title_of
from tests.unit.apps.deploy.outcomes import may_run, record_of
from tests.unit.apps.deploy.process import read_confirmation
from tests.unit.apps.deploy.tables import timer, worker
from waypost._apps.deploy.messages import ActiveRun
from waypost._base.protocol.native.applications import supersession_of
from waypost.errors import Invalid

pytestmark = pytest.mark.slow


def single(on: str = "all", **keys: object) -> str:
    return worker("mail", on, singleton=True, **keys)


def plain(on: str) -> str:
    return worker("mail", on)


CHANGES = {
    "new version": (single(), single()),
    "added": (plain("m2"), single()),
    "added on several": (plain("all"), single()),
    "added with a move": (plain("m2"), single("m1")),
    "removed": (single(), plain("m2")),
    "removed with a move": (single("m2"), plain("m1")),
    "move": (single("m2"), single("m1")),
}
each_change = pytest.mark.parametrize(("old", "new"), CHANGES.values(), ids=CHANGES)


@pytest.fixture(autouse=True)
def _three_nodes(fleet: Fleet) -> None:
    fleet.registry.nodes = 3


def working(fleet: Fleet) -> set[str]:
    """Return the versions whose program runs, unlike that of a standby or a superseded unit."""
    holders = {(run.machine, run.id.split()[0]) for run in fleet.registry.holders.values()}
    return {
        title_of(unit)
        for host in fleet.hosts.values()
        for unit, state in host.states.items()
        if state in ("active", "deactivating")
        and (not host.is_singleton(unit) or (host.name, unit) in holders)
        and not _is_superseded(host, unit)
    }


def _is_superseded(host: Host, unit: str) -> bool:
    command = host.setting(unit, "ExecStart")
    own = read_confirmation(Path(command[command.index("--confirmation") + 1]))
    assert own is not None
    return supersession_of(record_of(host.fleet), own) is not None


def forbid_overlaps(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    record = fleet.record

    def checked(event: str) -> None:
        record(event)
        assert len(working(fleet)) <= 1, fleet.events

    monkeypatch.setattr(fleet, "record", checked)


def test_standbys_stop_first_and_the_active_replica_is_the_proof(fleet: Fleet) -> None:
    fleet.install("r1", single())
    fleet.install("r2", single())

    assert fleet.events == [
        "stop mail r1 m2",
        "stop mail r1 m1",
        "start mail r2 m1",
        "activate mail r2 m1",
        "start mail r2 m2",
        "apply",
    ]
    assert "mail r2: running, not measured. It has been active on m1 for 10 s." in fleet.output


@each_change
def test_release_and_rollback_never_run_two_versions(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    fleet.release("r1", old, mail="slow stop")
    fleet.release("r2", new, mail="slow stop")
    forbid_overlaps(fleet, monkeypatch)

    for name in "r1", "r2", "r1":
        assert fleet.deploy(name), fleet.output
        assert working(fleet) == {f"mail {name}"}


@each_change
def test_broken_code_is_withdrawn(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    fleet.install("r1", old)
    before = fleet.running
    fleet.release("r2", new, mail="crash")
    forbid_overlaps(fleet, monkeypatch)

    assert not fleet.deploy("r2")

    assert fleet.output[-1].startswith("mail r1 runs again.")
    assert fleet.running == before
    assert working(fleet) == {"mail r1"}


@each_change
def test_interruption_runs_at_most_one_version(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, old: str, new: str
) -> None:
    fleet.install("r1", old)
    before = fleet.running
    fleet.release("r2", new)
    fleet.on_sleep = fleet.kill
    forbid_overlaps(fleet, monkeypatch)

    assert not fleet.deploy("r2")
    assert fleet.running == before

    fleet.on_sleep = lambda: None
    assert fleet.deploy("r2")
    assert working(fleet) == {"mail r2"}


def test_late_crash_of_the_active_replica_is_seen(fleet: Fleet) -> None:
    fleet.release("r1", single(), mail="late crash")

    assert not fleet.deploy("r1")

    assert "mail r1: failed. It exited with code 3 on m1." in fleet.output


def test_standbys_are_no_proof(fleet: Fleet) -> None:
    fleet.install("r1", single())
    fleet.release("r2", single())
    fleet.registry.grants_locks = False

    assert not fleet.deploy("r2", timeout_s=30)

    assert any("failed. No replica of it has got the lock within 30 s" in x for x in fleet.output)
    assert fleet.running == {"m1": ["mail r1"], "m2": ["mail r1"]}


def test_ten_seconds_begin_with_the_lock(fleet: Fleet) -> None:
    fleet.release("r1", single())
    fleet.registry.grants_locks = False
    fleet.on_sleep = lambda: setattr(fleet.registry, "grants_locks", fleet.now_s >= 20)

    assert fleet.deploy("r1", timeout_s=25)

    assert fleet.times_s["apply"] == fleet.times_s["activate mail r1 m1"] + 10


def test_holder_of_another_version_is_no_proof(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def active_run(_: str) -> ActiveRun:
        return ActiveRun("1", "m3", "r0-123456")

    monkeypatch.setattr(fleet.registry, "active_run", active_run)
    fleet.release("r1", single())

    assert not fleet.deploy("r1")


def test_lost_lock_is_not_blamed_on_the_code(fleet: Fleet) -> None:
    fleet.release("r1", single(), mail="code 76")

    assert not fleet.deploy("r1")

    assert "mail r1: failed. It was stopped, because it had lost its lock on m1." in fleet.output


def test_added_machine_leaves_the_active_replica_alone(fleet: Fleet) -> None:
    fleet.install("r1", single("m2", version="1"))
    fleet.install("r2", single(version="1"))

    assert fleet.events == ["start mail 1 m1", "apply"]
    assert "mail 1: running, not measured. It has been active on m2 for 10 s." in fleet.output


def test_version_of_one_machine_is_proved_there(fleet: Fleet) -> None:
    text = single(version="$V")
    folder = fleet.release("r1", text, "V=1")
    assert fleet.deploy("r1")
    fleet.m1.on_survey = lambda: (folder / ".env").write_text("V=1")
    fleet.m2.on_survey = lambda: (folder / ".env").write_text("V=2")

    assert fleet.deploy("r1")

    assert any(line.endswith("active on m2 for 10 s.") for line in fleet.output)
    assert fleet.running == {"m1": ["mail 1"], "m2": ["mail 2"]}


def test_restart_stops_first(fleet: Fleet) -> None:
    fleet.install("r1", single())

    assert fleet.deploy("r1", restart="mail")

    assert fleet.events[:3] == ["stop mail r1 m2", "stop mail r1 m1", "start mail r1.restart1 m1"]
    assert "mail r1.restart1: restarted. It has been active on m1 for 10 s." in fleet.output


def test_unchanged_singleton_needs_an_active_replica(fleet: Fleet) -> None:
    fleet.install("r1", single())
    assert fleet.deploy("r1")
    assert fleet.events == ["apply"]
    assert "mail r1: unchanged." in fleet.output

    fleet.registry.grants_locks = False
    fleet.registry.holders.clear()

    assert not fleet.deploy("r1")
    assert any(
        line.startswith("mail r1: not healthy. No replica is active") for line in fleet.output
    )


@pytest.mark.parametrize(
    "text", [single(replicas=0), worker("web", replicas=0)], ids=["pause", "removal"]
)
def test_pause_or_removal_lets_no_standby_take_over(fleet: Fleet, text: str) -> None:
    fleet.install("r1", single())
    fleet.install("r2", text)

    assert fleet.events == ["stop mail r1 m2", "stop mail r1 m1", "apply"]
    assert fleet.deploy("r2")


@pytest.mark.parametrize("stops", [True, False])
def test_left_out_machine_must_stop_before_any_other(fleet: Fleet, stops: bool) -> None:
    def obey_record() -> None:
        if stops and not may_run(fleet.m2, "mail"):
            fleet.m2.cut_power()

    fleet.install("r1", single())
    fleet.release("r2", single())
    fleet.on_sleep = obey_record

    assert fleet.deploy("r2", "m1", without="m2") == stops

    assert working(fleet) == {"mail r2" if stops else "mail r1"}
    assert stops or not fleet.events


@pytest.mark.parametrize(("on", "nodes", "count"), [("all", 2, 1), ("all", 3, 0), ("m1", 1, 0)])
def test_warning_about_the_quorum(fleet: Fleet, on: str, nodes: int, count: int) -> None:
    fleet.registry.nodes = nodes
    fleet.install("r1", single(on) + timer("report", on, singleton=True))

    assert sum("no machine runs mail, report" in line for line in fleet.output) == count


def test_timers_with_and_without_the_lock_never_run_together(fleet: Fleet) -> None:
    fleet.install("r1", timer("report", "m2"))

    fleet.install("r2", timer("report", "all", singleton=True))
    assert fleet.events[:3] == ["stop report r1 m2", "start report r2 m1", "start report r2 m2"]

    fleet.install("r3", timer("report", "m1"))
    assert fleet.events[:3] == ["stop report r2 m1", "stop report r2 m2", "start report r3 m1"]


def _set_zone(host: Host, name: str) -> None:
    files = [file for folder in zoneinfo.TZPATH if (file := Path(folder, name)).exists()]
    if not files:
        pytest.skip("This machine has no time zones.")
    (host.root / "etc/localtime").write_bytes(files[0].read_bytes())


def test_machines_in_different_zones_need_a_zone_in_the_schedule(fleet: Fleet) -> None:
    _set_zone(fleet.m1, "Etc/UTC")
    fleet.install("r1", timer("report", "all", singleton=True))
    _set_zone(fleet.m2, "Europe/London")

    with pytest.raises(Invalid, match=r"\(m1: UTC\+00:00, m2: UTC\+00:00/UTC\+01:00\)"):
        fleet.deploy("r1")

    fleet.install("r2", timer("report", "all", singleton=True, schedule="03:00 Europe/Berlin"))
    fleet.install("r3", timer("report", "all"))


def _begin_runs(fleet: Fleet, mode: str) -> None:
    """Let m2 get the job's lock, and m1 wait for it."""
    fleet.release("r1", timer("report", "all", singleton=True), report=mode)
    assert fleet.deploy("r1")
    for host in fleet.m2, fleet.m1:
        [unit] = host.units.glob("shop-report@*.service")
        host.start(unit.name)


def test_job_that_waits_for_the_lock_is_no_ongoing_run(fleet: Fleet) -> None:
    _begin_runs(fleet, "hung")

    fleet.install("r2", timer("report", "all", singleton=True))

    [warning] = [line for line in fleet.output if line.startswith("Warning")]
    assert "A run of report r1 is still going on m2" in warning


def test_removal_names_the_run_that_holds_the_lock(fleet: Fleet) -> None:
    _begin_runs(fleet, "slow")

    assert fleet.deploy("r1", remove=True)

    waits = [line for line in fleet.output if "Waiting for its run" in line]
    assert waits
    assert all("to end on m2" in line for line in waits)
