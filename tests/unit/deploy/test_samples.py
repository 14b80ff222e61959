"""This build understands the files that the deploys of every release have left on a machine."""

import shutil
from pathlib import Path

import pytest

import waypost
from tests.support.paths import SAMPLES
from tests.unit.deploy import sample
from tests.unit.deploy.fleet import Fleet
from tests.unit.deploy.host import Host
from tests.unit.deploy.tables import service
from waypost._deploy import units
from waypost._deploy.manifests import Comparison
from waypost._deploy.on_machine.installation import Installation
from waypost._deploy.on_machine.survey import read_release
from waypost._deploy.on_machine.volumes import Volumes
from waypost._deploy.operate.inventory import programs_on
from waypost._deploy.operate.one_off_unit import start_command
from waypost._deploy.state import FORMAT, MachineState, stored_programs
from waypost._protocol.native.applications import ApplicationRecord, supersession_of
from waypost._supervisor import standing
from waypost.errors import Rejected

pytestmark = pytest.mark.slow


_WITH_RECORD = sorted(set(SAMPLES.glob("deploy-*")) - {SAMPLES / "deploy-09805811"})
"""``test_adoption.py`` has the tests of format 1, which had no record."""


@pytest.fixture(params=_WITH_RECORD, ids=lambda path: path.name)
def frozen(request: pytest.FixtureRequest, fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    """Return the fleet with a sample on its disks."""
    sample.load(request.param, fleet, monkeypatch)
    return fleet


def installation_on(host: Host) -> Installation:
    release = read_release(str(host.fleet.folder / "srv/r2"), host.name)
    return Installation(release, host.name, host.root)


def record_of(fleet: Fleet) -> ApplicationRecord:
    record = MachineState(fleet.m1.root, "shop").record_copy()
    assert record is not None
    return record


def test_current_version_has_a_sample() -> None:
    name = "5aa4e646" if waypost.__version__ == "1.0.0" else waypost.__version__
    assert (SAMPLES / f"deploy-{name}").exists()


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
