"""The first deploys after those of format 1, whose files are in a frozen sample.

There, r1 and r2 were accepted, and r3 was rejected after its migration. The job seed has the
version 1 in r1 and 2 afterward, and only r1 has the job cleanup.
"""

import os
import re
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.unit.apps.deploy import sample
from tests.unit.apps.deploy.fleet import Fleet
from waypost._apps.deploy.on_machine import migration
from waypost._apps.deploy.operate.inventory import programs_on
from waypost._apps.deploy.operate.one_off_unit import start_command
from waypost._base.protocol.native.applications import ApplicationRecord, RecordedRelease
from waypost.errors import Invalid, Rejected

pytestmark = pytest.mark.slow


@pytest.fixture
def old(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Return running machines of format 1, whose user has moved the key ``run.mtls``."""
    sample.boot_format_1(fleet, monkeypatch)
    return fleet


def copy(fleet: Fleet, name: str, new_name: str) -> Path:
    return Path(shutil.copytree(fleet.folder / "srv" / name, fleet.folder / "srv" / new_name))


def change_secret(fleet: Fleet, name: str) -> None:
    (fleet.folder / "srv" / name / ".env").write_text("PASSWORD=changed\n")


def started(fleet: Fleet) -> set[str]:
    return {event.split()[1] for event in fleet.events if event.startswith("start ")}


@pytest.mark.parametrize("is_dry", [False, True])
def test_same_release_starts_nothing(old: Fleet, is_dry: bool) -> None:
    assert old.deploy("r2", is_dry=is_dry), old.output

    assert old.events == ([] if is_dry else ["apply"])
    results = {line.partition(": ")[2] for line in old.output[:6]}
    assert results == {"unchanged.", "done before."}
    assert (old.m1.private / "format").exists() != is_dry


def test_kept_units_get_the_new_build_and_keep_their_ports(old: Fleet) -> None:
    patterns = "shop-db@*", "shop-api@*-1.service", "shop-api@*-2.service"

    def ports() -> list[str]:
        return [old.m1.values(pattern, "Environment")[-1] for pattern in patterns]

    before = ports()
    assert old.deploy("r2"), old.output

    assert ports() == before == ["PORT=20000", "PORT=20003", "PORT=20004"]
    for pattern in *patterns, "shop-report@*.service":
        command = old.m1.values(pattern, "ExecStart")
        assert command[0] == "/python/python"
        assert "--confirmation" in command

    assert old.registry.record is not None
    assert old.registry.record.programs["db"].machines["m1"].build == old.build
    (saved,) = old.m1.private.glob("db@*.toml")
    assert "run.mtls" not in saved.read_text()


def test_service_that_ignores_its_port_is_refused_until_it_names_it(
    old: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(migration, "listening_process", {5432: 1}.get)

    with pytest.raises(Invalid, match=r"does not listen on \$PORT.*systemctl stop shop-db.target"):
        old.deploy("r2")
    assert not old.m1.operations + old.m2.operations

    file = old.folder / "srv/r2/services.toml"
    file.write_text(f"{file.read_text()}services.db.run.port = 5432\n")
    assert old.deploy("r2"), old.output
    assert started(old) == {"db"}


def test_application_gains_its_ids(old: Fleet) -> None:
    assert old.deploy("r2"), old.output

    assert old.registry.record is not None
    assert old.registry.record.id
    assert old.registry.record.programs["db"].machines["m1"].machine_id


def test_new_release_and_rollback_repeat_no_job(old: Fleet) -> None:
    copy(old, "r2", "r4")
    assert old.deploy("r4"), old.output
    assert started(old) == {"migrate", "api", "mail", "report"}

    assert old.deploy("r1"), old.output
    assert "This is an earlier release" in old.output[0]
    assert started(old) == {"api", "mail", "report"}


def test_first_deploy_can_be_a_rollback_or_a_restart(old: Fleet) -> None:
    assert old.deploy("r2", restart="db", is_dry=True), old.output
    assert "db 7.restart1: would restart. On m1. The old version stops first." in old.output

    assert old.deploy("r1"), old.output
    assert "This is an earlier release" in old.output[0]
    assert started(old) == {"api", "mail", "report"}


def test_earlier_folder_whose_path_is_unknown_is_a_rollback(old: Fleet) -> None:
    # As with /srv/DATE/app, the name in a version does not lead to its folder.
    assert old.deploy("r2"), old.output
    assert old.registry.record is not None
    old.registry.record = replace(old.registry.record, releases=old.registry.record.releases[1:])
    (old.m1.private / "record.json").unlink()

    assert old.deploy("r1"), old.output
    assert "This is an earlier release" in old.output[0]


def test_rejection_and_its_migration_are_remembered(old: Fleet) -> None:
    with pytest.raises(Rejected, match="rejected before"):
        old.deploy("r3")

    assert old.deploy("r3", now=True), old.output
    assert "migrate r3: done before." in old.output


def test_changed_secret_repeats_no_job_of_the_last_release(old: Fleet) -> None:
    change_secret(old, "r2")

    assert old.deploy("r2"), old.output
    assert started(old) == {"db"}


def test_script_that_was_changed_in_place_is_not_skipped_silently(old: Fleet) -> None:
    for target in old.m1.units.glob("*.target"):
        os.utime(target, (1, 1))
    (old.folder / "srv/r2/migrate.sh").write_text("echo more\n")

    with pytest.raises(Rejected, match="may or may not have run migrate"):
        old.deploy("r2")


def test_history_that_format_2_has_overwritten_is_not_guessed(old: Fleet) -> None:
    target = old.m1.units / "shop-migrate.target"
    target.write_text(re.sub(r'"history":\[.*?\]', '"build":"1.0.0"', target.read_text()))
    (old.m1.private / "migrate.owner").write_text('{"source":"shop","program":"migrate"}')

    with pytest.raises(Rejected, match="may or may not have run migrate"):
        old.deploy("r1")


def test_record_of_a_failed_deploy_gains_the_history(old: Fleet) -> None:
    failed = RecordedRelease(folder=str(old.folder / "srv/r2"))
    old.registry.record = ApplicationRecord(source="shop", deploy=5, releases=(failed,))

    assert old.deploy("r1"), old.output
    assert "This is an earlier release" in old.output[0]


def test_job_that_may_have_run_is_refused_by_name(old: Fleet) -> None:
    change_secret(old, "r1")

    with pytest.raises(Rejected, match=r"m2: .* may or may not have run seed for version 1"):
        old.deploy("r1")
    assert not old.m1.operations + old.m2.operations


def test_other_folder_with_a_known_name_is_new_only_if_it_is_younger(old: Fleet) -> None:
    folder = copy(old, "r2", "other/r2")
    target = old.m1.units / "shop-migrate.target"
    filled_ns = folder.stat().st_ctime_ns

    os.utime(target, ns=(filled_ns, filled_ns))
    with pytest.raises(Rejected, match="may or may not have run migrate"):
        old.deploy("other/r2")

    for target in old.m1.units.glob("*.target"):
        os.utime(target, (1, 1))
    assert old.deploy("other/r2"), old.output
    assert "migrate" in started(old)


def test_run_of_an_interrupted_deploy_is_awaited_and_then_counts(old: Fleet) -> None:
    # Without its entry in the history, only the unit shows that r3's migration has run.
    target = old.m1.units / "shop-migrate.target"
    mark = target.read_text().replace(',"r3-c1b10e"]', "]").replace("/r3", "/r2")
    target.write_text(mark.replace("r3-c1b10e", "r2-fe496a"))
    for file in old.m1.private.glob("migrate@*"):
        shutil.copy(file, file.with_stem("migrate@r2-fe496a"))

    unit = "shop-migrate@r3-c1b10e-1.service"
    text = next(old.m1.units.glob("shop-report@*.service")).read_text()
    text = text.replace("report", "migrate").replace("r2-f010bb", "r3-c1b10e")
    (old.m1.units / unit).write_text(text.replace("RemainAfterExit=no", "RemainAfterExit=yes"))
    old.m1.boot()

    old.m1.states[unit] = "activating"
    with pytest.raises(Rejected, match="has left migrate running"):
        old.deploy("r3", now=True)

    old.m1.states[unit] = "active"
    assert old.deploy("r3", now=True), old.output
    assert "migrate" not in started(old)


def test_machine_cannot_be_left_out_by_mistake(old: Fleet) -> None:
    file = copy(old, "r2", "r4") / "services.toml"
    file.write_text(file.read_text().replace('["m2"]', '["m1"]'))

    with pytest.raises(Rejected, match="on m2, and they do not stop by themselves"):
        old.deploy("r4", "m1")
    assert old.deploy("r4", "m1", without="m2"), old.output


def test_data_on_a_machine_that_is_left_out_needs_consent(old: Fleet) -> None:
    (old.m1.private / "placement.json").write_text('{"db": ["m3"]}')

    with pytest.raises(Invalid, match="db has data on m1, m3"):
        old.deploy("r2", without="m3")


def test_command_needs_the_first_deploy(old: Fleet) -> None:
    def start_commands() -> list[list[str]]:
        programs = [program for program in programs_on(old.m2.root) if program.version]
        return [start_command(old.m2.root, program, "a.service", "/run/a") for program in programs]

    with pytest.raises(Rejected, match="Deploy the current release again"):
        start_commands()

    assert old.deploy("r2"), old.output
    assert [command[-2] for command in start_commands()] == ["api", "mail", "seed"]


def test_power_cut_at_any_point_of_the_adoption_loses_nothing(old: Fleet) -> None:
    for operation in range(1, 40):
        old.cut_at = operation
        has_succeeded = old.deploy("r2")
        assert not started(old) & {"migrate", "seed"}
        for host in old.hosts.values():
            host.boot()
        old.now_s += 100
        if has_succeeded:
            break

    assert old.deploy("r1"), old.output
    assert started(old) == {"api", "mail", "report"}
