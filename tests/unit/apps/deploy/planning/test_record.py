"""Tests for the record of an application: its releases, its numbers, its copies and its size."""

from typing import Any

import msgspec
import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.outcomes import is_rollback, may_run, record_of, started
from tests.unit.apps.deploy.tables import job, service, timer, worker
from waypost._apps.deploy.planning.record import bounded, repaired, with_success
from waypost._apps.deploy.state import MachineState
from waypost._base.protocol.native.applications import (
    RECORD_BYTES_MAX,
    ApplicationRecord,
    Placement,
    RecordedProgram,
    RecordedRelease,
)
from waypost.errors import Rejected

PLACEMENT = Placement(version="r1", folder="/r1", replicas=1, build="1", deploy=1)


@pytest.mark.slow
def test_earlier_folder_is_a_rollback_whatever_its_env_says(fleet: Fleet) -> None:
    text = service("api", **{"env.A": "$A"})
    for name in "r1", "r2":
        fleet.release(name, text, env="A=1")
        assert fleet.deploy(name)
    fleet.release("r1", text, env="A=2")

    assert fleet.deploy("r1")

    assert is_rollback(fleet)
    assert fleet.registry.requests["prepare"] == [[]]


@pytest.mark.parametrize("mode", ["crash", "faulty"])
def test_corrected_folder_is_a_new_release(fleet: Fleet, mode: str) -> None:
    folder = fleet.release("r1", service("api"), api=mode)
    assert not fleet.deploy("r1")
    fleet.install("r2", service("api"))
    fleet.release("r1", service("api"), api="")
    (folder / "fix.py").touch()

    assert fleet.deploy("r1")

    assert not is_rollback(fleet)
    assert fleet.registry.requests["prepare"] == [["api"]]
    assert _accepted_folders(fleet) == ["/srv/r2", "/srv/r1"]


def test_rollback_keeps_the_order_of_the_releases(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    fleet.install("r2", timer("report"))

    assert fleet.deploy("r1")

    assert _accepted_folders(fleet) == ["/srv/r1", "/srv/r2"]
    assert fleet.plain(record_of(fleet).current) == "/srv/r1"


@pytest.mark.parametrize(("failing", "expected"), [("api", False), ("mail", True)])
def test_return_from_a_failed_release_is_a_rollback_if_part_of_it_runs(
    fleet: Fleet, failing: str, expected: bool
) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api") + worker("mail"), **{failing: "crash"})
    assert not fleet.deploy("r2")

    assert fleet.deploy("r1")

    assert is_rollback(fleet) == expected
    assert record_of(fleet).unfinished == ()


def test_record_says_what_runs_where(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "m2", replicas=2) + timer("report"))

    record = record_of(fleet)
    placement = record.programs["api"].machines["m2"]
    assert fleet.plain(f"{placement.version} in {placement.folder}") == "r1 in /srv/r1"
    assert placement.replicas == 2
    assert placement.build == "1.0.0"
    assert placement.holder == "machine-m2"
    assert placement.deploy == record.completed == record.deploy
    assert record.programs["report"].is_scheduled
    assert not record.programs["api"].is_scheduled
    assert not record.is_deploying


def test_record_holds_no_secret(fleet: Fleet) -> None:
    fleet.registry.key = "hunter1"
    fleet.release("r1", service("api", **{"env.A": "$A"}), env="A=hunter2")

    assert fleet.deploy("r1")

    text = msgspec.json.encode(record_of(fleet))
    assert b"hunter" not in text
    assert b"token1" not in text


def test_only_a_machine_with_a_node_keeps_a_copy(fleet: Fleet) -> None:
    fleet.install("r1", service("api", "all"))

    assert MachineState(fleet.m1.root, "shop").record_copy() == record_of(fleet)
    assert MachineState(fleet.m2.root, "shop").record_copy() is None


def test_copy_repairs_a_restored_registry(fleet: Fleet) -> None:
    fleet.install("r1", job("migrate"))
    backup = record_of(fleet)
    fleet.install("r2", job("migrate"))
    latest = record_of(fleet)
    fleet.registry.record = backup

    assert fleet.deploy("r1")

    assert fleet.output[0].startswith("The registry's record is out of date")
    assert is_rollback(fleet)
    assert record_of(fleet).deploy > latest.deploy
    assert record_of(fleet).successes["migrate"] == latest.successes["migrate"]


def test_restored_record_stops_no_newer_program(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    backup = record_of(fleet)
    fleet.install("r2", service("api"))

    fleet.registry.record = backup

    assert may_run(fleet.m1, "api")


def test_rollback_outranks_a_backup_of_the_later_release(fleet: Fleet) -> None:
    fleet.install("r1", timer("report"))
    fleet.install("r2", timer("report"))
    backup = record_of(fleet)
    assert fleet.deploy("r1")

    fleet.registry.record = backup

    assert may_run(fleet.m1, "report")


def test_number_rises_after_the_loss_of_the_record_and_its_copies(fleet: Fleet) -> None:
    fleet.now_s = 1000
    fleet.install("r1", service("api"))
    lost = record_of(fleet)
    fleet.registry.record = None
    (fleet.m1.private / "record.json").unlink()
    fleet.now_s += 1

    assert fleet.deploy("r1")

    assert record_of(fleet).deploy > lost.deploy
    assert started(fleet) == []


def test_number_rises_although_the_clock_goes_back(fleet: Fleet) -> None:
    fleet.now_s = 1000
    fleet.install("r1", service("api"))
    earlier = record_of(fleet)
    fleet.now_s = 0

    assert fleet.deploy("r1")

    assert record_of(fleet).deploy == earlier.deploy + 1


def test_acceptance_that_the_record_has_missed_is_adopted(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r2", service("api"))
    fleet.after["stop api r1 m1"] = fleet.kill
    assert not fleet.deploy("r2")
    assert may_run(fleet.m1, "api")

    assert fleet.deploy("r2")

    assert fleet.events == ["apply"]
    assert fleet.plain(record_of(fleet).programs["api"].machines["m1"].version) == "r2"


def test_each_acceptance_is_recorded_at_once(fleet: Fleet) -> None:
    fleet.release("r1", service("api") + worker("mail"))
    fleet.after["start mail r1 m1"] = fleet.kill

    assert not fleet.deploy("r1")

    programs = record_of(fleet).programs
    assert (programs["api"].machines.keys(), programs["mail"].machines) == ({"m1"}, {})
    assert programs["mail"].retired.keys() == {"m1"}  # Its trial was recorded before its start.


def test_deploy_that_another_has_overtaken_changes_nothing(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def overtake(*_: object) -> list[str]:
        fleet.registry.record = _record(deploy=5)
        return []

    monkeypatch.setattr(fleet.registry, "check", overtake)
    fleet.release("r1", service("api"))

    with pytest.raises(Rejected, match="Another deploy has begun"):
        fleet.deploy("r1")

    assert fleet.m1.operations == []


def test_waiting_deploy_writes_the_record_every_thirty_seconds(fleet: Fleet) -> None:
    writes = dict[float, int]()

    def count_writes() -> None:
        assert record_of(fleet).is_deploying
        writes[fleet.now_s] = len(fleet.registry.requests["write record"])

    fleet.on_sleep = count_writes
    fleet.release("r1", service("api"), api="unhealthy")

    assert not fleet.deploy("r1", timeout_s=35)

    assert writes[1] == writes[30] == writes[35] - 1


def test_latest_copy_wins_and_all_successes_count() -> None:
    stored = _record(deploy=1, serial=9, successes={"seed": {"/r1": ("m1",)}})
    latest = _record(deploy=2, serial=2, current="/r2", successes={"seed": {"/r1": ("m2",)}})
    earlier = _record(deploy=2, serial=1, successes={"seed": {"/r2": ("m1",)}})

    record = repaired(stored, [latest, earlier])

    assert record.current == "/r2"
    assert record.successes == {"seed": {"/r1": ("m1", "m2"), "/r2": ("m1",)}}


def test_failed_attempts_push_out_no_accepted_release() -> None:
    accepted = [RecordedRelease(folder=f"/{name}", is_accepted=True) for name in _names(101)]
    failed = [RecordedRelease(folder=f"/failed/{name}") for name in _names(101)]

    record = bounded(_record(releases=(*accepted, *failed)))

    assert record.releases == (*accepted[1:], *failed[1:])


def test_success_is_forgotten_only_with_its_folder_or_after_a_hundred_versions() -> None:
    versions = [f"version {name}" for name in _names(101)]
    successes = {
        "migrate": dict.fromkeys(["/kept", "/forgotten", *versions], ("m1",)),
        "seed": {"/forgotten": ("m1",)},
    }

    record = bounded(_record(releases=(RecordedRelease(folder="/kept"),), successes=successes))

    assert record.successes == {"migrate": dict.fromkeys(["/kept", *versions[1:]], ("m1",))}


def test_job_with_the_oldest_success_is_forgotten_first() -> None:
    names = _names(201)
    record = _record(successes={name: {"version 1": ("m1",)} for name in names})

    record = bounded(with_success(record, names[0], "version 2", ["m1"]))

    assert list(record.successes) == [*names[2:], names[0]]


def test_record_keeps_only_the_latest_versions_machines_and_rejections() -> None:
    names = _names(101)
    program = _program(history=names, retired=dict.fromkeys(names, PLACEMENT))
    rejections = dict.fromkeys(names, names)

    record = bounded(_record(programs={"api": program}, rejections=rejections, unfinished=names))

    assert record.programs["api"].history == names[-100:]
    assert tuple(record.programs["api"].retired) == names[-50:]
    assert record.rejections == dict.fromkeys(names[-50:], names[-10:])
    assert record.unfinished == names[-100:]


def test_only_removed_programs_are_forgotten() -> None:
    names = _names(51)
    programs = {
        "api": _program(machines={"m1": PLACEMENT}),
        "db": _program(data=("m1",)),
        **dict.fromkeys(names, _program(retired={"m1": PLACEMENT})),
        "gone": _program(),
    }

    record = bounded(_record(programs=programs))

    assert list(record.programs) == ["api", "db", *names[1:]]


def test_large_record_gives_up_half_of_its_history() -> None:
    history = tuple(name.ljust(RECORD_BYTES_MAX // 80) for name in _names(100))

    record = bounded(_record(programs={"db": _program(data=("m1",), history=history)}))

    assert record.programs["db"].history == history[-50:]


def test_record_that_cannot_fit_keeps_its_latest_facts() -> None:
    history = "r1", "r2".ljust(RECORD_BYTES_MAX)

    record = bounded(_record(programs={"db": _program(data=("m1",), history=history)}))

    assert record.programs["db"].history == history[-1:]


def _accepted_folders(fleet: Fleet) -> list[str]:
    releases = record_of(fleet).releases
    return [fleet.plain(release.folder) for release in releases if release.is_accepted]


def _names(count: int) -> tuple[str, ...]:
    return tuple(f"n{number}" for number in range(count))


def _record(**fields: Any) -> ApplicationRecord:
    return ApplicationRecord(source="shop", **fields)


def _program(**fields: Any) -> RecordedProgram:
    return RecordedProgram(service="api", kind="service", **fields)


def test_success_that_only_an_older_copy_knows_is_kept() -> None:
    def record(deploy: int, *folders: str) -> ApplicationRecord:
        releases = tuple(RecordedRelease(folder=folder, is_accepted=True) for folder in folders)
        successes = {"migrate": dict.fromkeys(folders, ("m1",))}
        return ApplicationRecord(
            source="shop", deploy=deploy, releases=releases, successes=successes
        )

    merged = bounded(repaired(record(3, "/r1", "/r3"), [record(2, "/r1", "/r2")]))

    assert merged == record(3, "/r1", "/r2", "/r3")
