"""This build understands the files that the deploys of every release have left on a machine."""

import shutil
from pathlib import Path

import msgspec
import pytest

import waypost
from tests.support.paths import SAMPLES
from tests.unit.apps.deploy import sample
from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.host import Host
from tests.unit.apps.deploy.outcomes import started
from tests.unit.apps.deploy.tables import database, service
from tests.unit.apps.deploy.team import Team
from waypost._apps.deploy import units
from waypost._apps.deploy.manifests import Comparison
from waypost._apps.deploy.on_machine import neighbors
from waypost._apps.deploy.on_machine.installation import Installation
from waypost._apps.deploy.on_machine.survey import read_release
from waypost._apps.deploy.on_machine.volumes import Volumes
from waypost._apps.deploy.operate.inventory import programs_on
from waypost._apps.deploy.operate.one_off_unit import start_command
from waypost._apps.deploy.planning.record import cleared
from waypost._apps.deploy.shipping.receiver import Receiver, Unfinished
from waypost._apps.deploy.shipping.releases import Releases
from waypost._apps.deploy.shipping.variables import Share, StoredShares
from waypost._apps.deploy.state import FORMAT, MachineState, stored_programs
from waypost._apps.file.files import read_program
from waypost._apps.file.schedules import AWAITED_VARIABLE
from waypost._apps.run import standing
from waypost._base.protocol.native.applications import ApplicationRecord, supersession_of
from waypost.errors import Rejected

pytestmark = pytest.mark.slow


_WITH_RECORD = sorted(set(SAMPLES.glob("deploy-*")) - {SAMPLES / "deploy-09805811"})
"""``test_adoption.py`` has the tests of format 1, which had no record."""


@pytest.fixture(params=_WITH_RECORD, ids=lambda path: path.name)
def frozen(request: pytest.FixtureRequest, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Return the fleet with a sample on its disks."""
    sample.load(request.param, fleet, monkeypatch)
    return fleet


@pytest.fixture(params=sorted(SAMPLES.glob("shipped-*")), ids=lambda path: path.name)
def team(request: pytest.FixtureRequest, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Team:
    """Return running machines that had the code a and b, before the deploy of c was killed."""
    boot(request.param, fleet, monkeypatch)
    team = Team(fleet, monkeypatch)
    shutil.copytree(release_with(fleet, "c"), team.project, dirs_exist_ok=True)
    return team


@pytest.fixture(params=sorted(SAMPLES.glob("interrupted-*")), ids=lambda path: path.name)
def interrupted(
    request: pytest.FixtureRequest, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> Fleet:
    """Return running machines with r1, on which the deploy of r2 was killed during its job."""
    boot(request.param, fleet, monkeypatch)
    return fleet


@pytest.fixture(params=sorted(SAMPLES.glob("failed-*")), ids=lambda path: path.name)
def failed(request: pytest.FixtureRequest, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Team:
    """Return running machines with the code b, which has followed a and failed its final check."""
    boot(request.param, fleet, monkeypatch)
    (fleet.m1.root / "var/lib/shop-db").mkdir()
    team = Team(fleet, monkeypatch)
    shutil.copytree(release_with(fleet, "b"), team.project, dirs_exist_ok=True)
    return team


def boot(path: Path, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a sample, with the record, the users and the tokens that its files imply."""
    sample.load(path, fleet, monkeypatch)
    fleet.registry.record = record_of(fleet)
    for host in fleet.hosts.values():
        for mark in stored_programs(host.root):
            name = mark.program
            host.users[f"shop-{name}"] = (f"{name} of shop", f"/var/cache/shop-{name}")
            token = MachineState(host.root, "shop").token(name)
            fleet.registry.tokens[name, host.name] = token.partition("@")[0]
        host.boot()


def release_with(fleet: Fleet, code: str) -> Path:
    files = fleet.m1.root.glob("releases/shop/*/code")
    (folder,) = [file.parent for file in files if file.read_text() == code]
    return folder


def installation_on(host: Host) -> Installation:
    release = read_release(str(host.fleet.folder / "srv/r2"), host.name)
    return Installation(release, host.name, host.root)


def record_of(fleet: Fleet) -> ApplicationRecord:
    record = MachineState(fleet.m1.root, "shop").record_copy()
    assert record is not None
    return record


@pytest.mark.parametrize(
    "kind", ["deploy", "adopted", "rolled-back", "shipped", "interrupted", "failed"]
)
def test_current_version_has_a_sample(kind: str) -> None:
    assert (SAMPLES / f"{kind}-{waypost.__version__}").exists()


def test_every_unit_has_its_owner_and_its_ports(frozen: Fleet) -> None:
    ports = list[int]()
    for file in frozen.m1.units.glob("shop-*"):
        mark = units.mark_in(file.read_text())

        assert mark is not None
        assert file.name.startswith(mark.account)
        assert mark.runs_to_end == ("Type=oneshot" in file.read_text())
        ports += mark.ports

    assert len(set(ports)) == 3


def test_targets_give_the_accepted_versions(frozen: Fleet) -> None:
    accepted = installation_on(frozen.m1).accepted.versions()

    folders = {name: Path(version.folder).name for name, version in accepted.items()}
    assert folders == {"api": "r2", "db": "r1", "mail": "r2", "migrate": "r1", "report": "r2"}
    assert accepted["api"].replicas == 2
    assert accepted["api"].prerequisites == ("db", "migrate")
    assert accepted["db"].has_data
    assert accepted["db"].build
    assert accepted["mail"].kind == "worker"
    assert accepted["migrate"].job_key == "version 1"
    assert accepted["report"].is_scheduled


def test_copy_of_the_record_has_the_history(frozen: Fleet) -> None:
    record = record_of(frozen)

    releases = {Path(release.folder).name: release.is_accepted for release in record.releases}
    assert releases == {"r1": True, "r2": True, "r3": False}
    assert Path(record.current).name == "r2"
    assert record.successes == {"migrate": {"version 1": ("m1",)}}
    assert record.rejections["api"][0].startswith("r3-")
    assert len(record.programs["api"].history) == 2
    assert record.programs["db"].data == ("m1",)
    assert record.programs["report"].machines.keys() == {"m1"}
    assert record.programs["report"].retired["m2"].holder == "machine-m2"


def test_confirmations_stop_only_the_machine_that_was_left_out(frozen: Fleet) -> None:
    record = record_of(frozen)
    version = installation_on(frozen.m2).accepted.versions()["report"].version
    left_out = MachineState(frozen.m2.root, "shop").confirmation("report", version)

    confirmations = installation_on(frozen.m1).accepted.confirmations()
    confirmed = {name: confirmation.deploy for name, confirmation in confirmations.items()}
    assert confirmed == dict.fromkeys(("api", "db", "mail", "report"), record.deploy)
    assert left_out is not None
    assert supersession_of(record, left_out) == "left out"


def test_volume_is_found_with_its_user(frozen: Fleet) -> None:
    volumes = Volumes(read_release(str(frozen.folder / "srv/r2"), "m1"), frozen.m1.root)

    assert record_of(frozen).programs["mail"].volumes == {"m1": ("spool",)}
    assert not volumes.missing("mail")
    assert [volumes.user_of("mail")] == list(frozen.m1.values("shop-mail@*", "User"))


def test_every_program_has_a_log_and_can_run_a_command(frozen: Fleet) -> None:
    owners = [mark.program for mark in stored_programs(frozen.m1.root)]
    assert owners == ["api", "db", "mail", "migrate", "report"]

    for program in programs_on(frozen.m1.root):
        command = start_command(frozen.m1.root, program, "exec.service", "/run/socket")
        assert command[-2:] == [program.name, "--one-off"]


def test_manifest_notices_a_changed_file(frozen: Fleet) -> None:
    (frozen.folder / "srv/r2/code.txt").write_text("Other code\n")
    manifests = MachineState(frozen.m1.root, "shop").manifests

    assert manifests.compare(frozen.folder / "srv/r1") == Comparison(0)
    assert manifests.compare(frozen.folder / "srv/r2") == Comparison(0, "code.txt")


async def test_remembered_verdict_skips_a_job_during_an_outage(
    frozen: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    (confirmation,) = frozen.m2.root.glob("etc/waypost-deploy/shop/report@*")
    monkeypatch.setenv("CACHE_DIRECTORY", str(frozen.m2.root / "var/cache/shop-report"))
    monkeypatch.setattr(standing, "START_WAIT_S", 0)

    assert not await standing.may_start(confirmation, "127.0.0.1:1", is_job=True)


def test_next_deploy_neither_restarts_the_database_nor_repeats_the_job(frozen: Fleet) -> None:
    state = MachineState(frozen.m1.root, "shop")
    for name in "api", "db", "mail", "migrate", "report":
        frozen.m1.users[f"shop-{name}"] = (f"{name} of shop", f"/var/cache/shop-{name}")
        frozen.registry.tokens[name, "m1"] = state.token(name).partition("@")[0]
    (frozen.m1.root / "var/lib/shop-db").mkdir()
    frozen.registry.key = "rotated"  # Only the stored key gives the database its old version.
    frozen.m1.boot()
    shutil.copytree(frozen.folder / "srv/r2", frozen.folder / "srv/r4")

    assert frozen.deploy("r4", "m1"), frozen.output

    assert "db 7: unchanged." in frozen.output
    assert "migrate 1: done before." in frozen.output
    assert frozen.m1.running == ["api r4", "api r4", "db 7", "mail r4", "report r4"]
    assert frozen.m1.values("shop-db@*", "ExecStart")[0] == "/python/python"


def test_later_format_is_refused_untouched(fleet: Fleet) -> None:
    fleet.install("r1", service("api"), "m1")
    (fleet.m1.private / "format").write_text(f"{FORMAT + 1}\n")

    with pytest.raises(Rejected, match="A later Waypost has written"):
        fleet.deploy("r1", "m1")
    assert not fleet.m1.operations


@pytest.mark.parametrize("path", sorted(SAMPLES.glob("adopted-*")), ids=lambda path: path.name)
def test_inheritance_has_the_history_of_format_1(
    path: Path, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    sample.load(path, fleet, monkeypatch)
    r1, r2, r3 = (str(fleet.folder / "srv" / name) for name in ("r1", "r2", "r3"))

    inheritance = MachineState(fleet.m1.root, "shop").inheritance()

    assert inheritance is not None
    assert inheritance.versions["api"] == ("r1-1ccb43", "r2-bca093")
    assert inheritance.job_keys == {"migrate": (r1, r2, r3)}
    assert (inheritance.releases, inheritance.running) == ((r1, r2), (r2,))
    assert inheritance.machines["api"] == ("m1", "m2")
    assert inheritance.rejections == {"api": ("r3-3fa9fc",)}
    assert inheritance.ended_ns > 0


@pytest.mark.parametrize("path", sorted(SAMPLES.glob("rolled-back-*")), ids=lambda path: path.name)
@pytest.mark.parametrize(("release", "runs_job"), [("r1", False), ("r2", True)])
def test_job_runs_again_only_in_a_forward_deploy_after_the_stored_rollback(
    path: Path, release: str, runs_job: bool, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    boot(path, fleet, monkeypatch)

    assert fleet.deploy(release), fleet.output

    assert any("migrate" in event for event in fleet.events) == runs_job


def test_units_and_targets_tell_the_singletons(interrupted: Fleet) -> None:
    accepted = installation_on(interrupted.m1).accepted.versions()
    marks = [
        units.mark_in(file.read_text()) for file in interrupted.m1.units.glob("shop-*.service")
    ]

    assert {name for name, each in accepted.items() if each.is_singleton} == {"mail", "report"}
    assert {mark.program for mark in marks if mark and mark.is_singleton} == {"mail", "report"}


def test_scheduled_job_has_its_times_and_its_callees(interrupted: Fleet) -> None:
    placement = record_of(interrupted).programs["report"].machines["m2"]

    assert (placement.due_in_ms, placement.gap_ms) == (3 * 3_600_000, 24 * 3_600_000)
    assert units.schedule_in(interrupted.m2.text("shop-report@*.timer")) == "03:00"
    assert f"{AWAITED_VARIABLE}=api" in interrupted.m2.values(
        "shop-report@*.service", "Environment"
    )


def test_saved_files_have_the_memory_and_the_inherited_settings(interrupted: Fleet) -> None:
    files = {name: next(interrupted.m1.private.glob(f"{name}@*.toml")) for name in ("api", "mail")}
    api, mail = (read_program(file, name).table for name, file in files.items())

    assert (api.memory, mail.memory) == ("500M", msgspec.UNSET)
    assert mail.env == {"REGION": "eu", "QUEUE": "mail"}
    assert (list(mail.keys), list(mail.keys_read)) == (["shop/*"], ["flags"])


def test_next_deploy_restarts_nothing_and_runs_only_the_replica_without_a_success(
    interrupted: Fleet,
) -> None:
    (success,) = MachineState(interrupted.m1.root, "shop").successes.marks().values()
    assert (success.program, success.job_key) == ("migrate", "version 1")

    assert interrupted.deploy("r2"), interrupted.output

    assert started(interrupted) == ["migrate"]
    assert interrupted.m1.values("shop-api@*", "MemoryMax") == [str(500 << 20)]
    assert list(interrupted.m1.private.glob("runs/*")) == []


# The files of --from


def test_record_and_mark_name_the_shipped_releases(team: Team) -> None:
    a, b, c = (f"{units.RELEASES}/shop/{release_with(team.fleet, code).name}" for code in "abc")
    record = record_of(team.fleet)
    mark = (team.fleet.m1.private / "unfinished.json").read_bytes()

    assert record.origin == "shop"
    assert {release.folder: release.previous for release in record.releases} == {a: "", b: a}
    assert msgspec.json.decode(mark, type=Unfinished) == Unfinished(c, b, record.completed)


def test_confirmation_has_the_ids_of_its_machine_and_its_record(team: Team) -> None:
    record = record_of(team.fleet)
    placement = record.programs["web"].machines["m2"]

    own = MachineState(team.fleet.m2.root, "shop").confirmation("web", placement.version)

    assert own is not None
    assert own.record_id == record.id != ""
    assert own.machine_id == placement.machine_id != ""


def test_claims_tell_which_releases_are_complete(team: Team) -> None:
    names = [release_with(team.fleet, code).name for code in "abc"]
    root = team.fleet.m1.root
    shutil.copytree(root / "releases", root / "var/lib/waypost-releases")
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(units, "RELEASES", Path("/var/lib/waypost-releases"))
        releases = Releases(root, "shop")

    assert [releases.holds(name) for name in names] == [True, True, False]
    assert [len(releases.commit_of(name)) for name in names] == [7, 7, 7]


def test_each_machine_has_its_share_of_the_variables(team: Team) -> None:
    fleet = team.fleet
    in_force = record_of(fleet).variables
    names = frozenset(("KEY", "PASSWORD", "UNUSED"))

    assert [StoredShares(host.private).read(in_force) for host in (fleet.m1, fleet.m2)] == [
        Share({"PASSWORD": "sample"}, names, ("secrets",)),
        Share({"KEY": "sample-key"}, names, ("secrets",)),
    ]


def test_rollback_stays_at_the_current_release_and_names_the_previous(team: Team) -> None:
    previous = release_with(team.fleet, "a").name
    with pytest.raises(Rejected, match=f"would change nothing.* --to {previous}$"):
        team.deploy(rollback=True)

    assert team.deploy(rollback=True, to=previous), team.fleet.output
    assert (team.code, team.builds) == ({"a"}, [])


def test_record_names_the_failed_release_and_machines_the_attempt(failed: Team) -> None:
    fleet = failed.fleet
    a, b = (f"{units.RELEASES}/shop/{release_with(fleet, code).name}" for code in "ab")
    record = record_of(fleet)
    receiver = Receiver("m2", fleet.m2.root)
    receiver.open_application("shop")

    assert (record.current, record.failed_folders, record.last_good) == (b, (b,), a)
    assert cleared(record) == {"db"}
    assert receiver._unfinished() == Unfinished()


def test_rollback_skips_the_stored_failed_release(failed: Team) -> None:
    failed.ship("c", database() + service("web", "m2"))

    assert failed.deploy(rollback=True), failed.fleet.output

    assert failed.code == {"a"}


def test_incomplete_release_is_shipped_again_with_the_stored_variables(team: Team) -> None:
    assert team.deploy(), team.fleet.output

    assert (team.code, len(team.builds)) == ({"c"}, 2)
    (variables,) = team.fleet.m2.private.glob("web@*.env")
    assert "sample-key" in variables.read_text()


def test_shipped_manifest_notices_a_changed_file(team: Team) -> None:
    (release_with(team.fleet, "b") / "code").write_text("edited")

    with pytest.raises(Rejected, match=r"Somebody has changed .*/code on the machine"):
        team.deploy(rollback=True)


def test_units_and_a_running_command_give_the_stored_firewall_rules(team: Team) -> None:
    host = team.fleet.current = team.fleet.m2
    file = host.root / "etc/waypost-neighbors.nft"
    stored = file.read_text()
    file.unlink()

    neighbors.protect(host.root)

    assert file.read_text() == stored
    assert stored.count(" . 900") == 2
