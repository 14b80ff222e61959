"""This build reads the data directory and the backup of every release."""

import shutil
import time
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

import waypost
from tests.support.nodes import LocalServer, running_server
from tests.support.paths import SAMPLES
from tests.support.release_sample import CLAIMED_S, PARTS, token_of
from tests.support.secured import bearer
from waypost._apps.deploy.planning.record import cleared
from waypost._apps.run import claims
from waypost._base.protocol.access.holder_certificates import holder_key, holder_stamps
from waypost._base.protocol.native.programs import singleton_key
from waypost._base.protocol.versions import V1, V2, V3, V4
from waypost._consensus.storage.disk import ReadOnlyDisk
from waypost._consensus.storage.snapshots import chunks_of
from waypost._server.catalog.clock_counts import count_at
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost._server.catalog.snapshot_format import load
from waypost._server.catalog.state import Catalog, Due
from waypost._server.cluster.data_directory import DirectoryIdentity
from waypost._server.cluster.inspection import catalog_at, inspect_directory, inspect_snapshot
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.engine.etcd.layout import Current
from waypost._server.features.notifier import rounds

pytestmark = pytest.mark.slow

WITHOUT_APPLICATIONS = "1.0.0-09805811"
"""The sample of the release whose registry did not yet store the records of applications."""

ARCHIVES = sorted(path.name for path in SAMPLES.glob("*.zip"))
WITH_VERSION_4 = [name for name in ARCHIVES if not name.startswith(("1.0.", "1.1.", "1.2."))]


@pytest.fixture(params=ARCHIVES)
def sample(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    folder = tmp_path / Path(request.param).stem
    shutil.unpack_archive(SAMPLES / request.param, folder)
    return folder


async def check_lasting_state(server: LocalServer, part: str) -> None:
    catalog = server.node.catalog
    records = {each.instance.id: each for each in catalog.records(part)}
    assert records["owned"].instance.meta == {"team": "a"}
    assert (records["drained"].health, records["drained"].instance.weight) == ("draining", 3)
    assert catalog.routing_rules[part].shares == {"1": 90, "2": 10}
    assert "0" in catalog.routing_rules[f"{part}-canary"].rejected
    assert catalog.declarations.services[part].min_instances == 2
    assert catalog.declarations.workers[f"{part}-mail"].min_instances == 2
    assert [run.exit_code for run in catalog.declarations.runs[f"{part}-report"]] == [3]
    assert part in catalog.identities.rules
    assert (pair := catalog.keys.find(f"/{part}")) is not None
    assert pair.value == b"value"

    path, token = f"/api/v1/services/{part}", bearer(token_of(part))
    await server.request(path, 401)
    await server.request(path, 200, headers=bearer(token_of(f"{part}-on-m1")))
    await server.request("/api/v1/services/other", 403, headers=token)
    (await server.client.delete(f"{path}/instances/owned", headers=token)).raise_for_status()


async def check_state_of_version_2(server: LocalServer, part: str) -> None:
    catalog = server.node.catalog
    record = catalog.applications[part].record
    placement = record.programs[part].machines["m1"]
    assert (record.id, record.origin, record.variables) == ("2e" * 8, "shop", "3f" * 8)
    assert record.releases[0].previous == f"/var/lib/waypost-releases/{part}/aaaaaaaaaaaa"
    assert (placement.machine_id, placement.former_names) == ("1d" * 8, ("m0",))

    # The tokens of m2 and m3 have ended, but only m2 was left out, which ends its certificates.
    identity = catalog.identities.by_name[part]
    keys = [holder_key(replace(identity.credentials[0], holder=name)) for name in ("m2", "m3")]
    left_out, moved = (identity.former_holders[key] for key in keys)
    assert 0 < left_out.ended_ms == left_out.departed_ms == moved.departed_ms
    ends = [int(stamp.rpartition("/")[2]) for stamp in holder_stamps(identity).values()]
    assert sorted(ends) == [0, 0, left_out.ended_ms]
    for machine in "m2", "m3":
        token = bearer(token_of(f"{part}-on-{machine}"))
        await server.request(f"/api/v1/services/{part}", 401, headers=token)


def check_state_of_version_4(catalog: Catalog, part: str) -> None:
    """Check the state that outlasts a restore."""
    assert catalog.declarations.workers[f"{part}-beat"].singleton
    assert catalog.declarations.jobs[f"{part}-report"].singleton
    assert (claim := catalog.keys.find(f"/{singleton_key(f'{part}-report')}")) is not None
    assert claims._parse(claim.value) == (CLAIMED_S, "m2m2m2m2")

    record = catalog.applications[part].record
    timer = record.programs["report"].machines["m1"]
    assert (timer.due_in_ms, timer.gap_ms) == (86_400_000, 7 * 86_400_000)
    assert (record.failed_folders, cleared(record)) == ((record.current,), {"report"})

    assert [each.instance.id for each in catalog.records(f"{part}-grouped")] == ["whole"]


def check_locks_and_due_runs(catalog: Catalog, part: str) -> None:
    """Check the state of cluster version 4 that a restore ends."""
    stored = catalog.applications[part]
    due_ms = stored.written_ms + 86_400_000
    assert stored.dues == {"report": {"m1": Due(due_ms), "m2": Due(due_ms, is_missed=True)}}

    queues = {f"/{singleton_key(f'{part}-report')}": ["m2", "m3", "m5"], f"/{part}-emptied": ["m6"]}
    for key, machines in queues.items():
        queue = catalog.lock_sessions.queue(key)
        assert [session.node for session in queue] == machines
        assert all(catalog.sessions.find(session_of(session.id)) for session in queue)

        assert (pair := catalog.keys.find(key)) is not None
        assert pair.holder == queue[0].id
        assert pair.lock_index > count_at(stored.written_ms / 1000) > 0
        assert pair.is_only_lock == key.endswith("emptied")


def test_current_version_has_a_sample() -> None:
    assert list(SAMPLES.glob(f"{waypost.__version__}*.zip"))


def test_replayed_log_gives_the_state_of_the_backup(sample: Path) -> None:
    directory = inspect_directory(sample / "data").directory
    _, saved = inspect_snapshot(sample / "backup.snap")

    assert saved is not None
    counts = (10, 10, 6, 6) if f"{sample.name}.zip" in WITH_VERSION_4 else (8, 2, 4, 2)
    assert (saved.instances, saved.sessions, saved.checks, saved.keys) == counts
    assert max(each.index for each in directory.snapshots) < saved.revision
    assert (directory.damage, directory.contents) == ([], saved)


@pytest.mark.parametrize("sample", WITH_VERSION_4, indirect=True)
def test_snapshot_log_and_backup_have_the_state_of_version_4(sample: Path) -> None:
    inspection = inspect_directory(sample / "data")
    directory = inspection.directory
    disk, file = ReadOnlyDisk(sample / "data"), directory.snapshots[0].file
    replayed = catalog_at(disk, file, inspection.boot, directory.last)
    backup = load(chunks_of(ReadOnlyDisk(sample), "backup.snap"))

    assert load(chunks_of(disk, file)).applications.keys() == {"snapshot"}
    for catalog in replayed, backup:
        for part in PARTS:
            check_state_of_version_4(catalog, part)
            check_locks_and_due_runs(catalog, part)


@pytest.mark.parametrize("sample", WITH_VERSION_4, indirect=True)
def test_notifier_remembers_what_it_has_announced(sample: Path) -> None:
    quorum, others = rounds._load(sample / "data" / rounds.LEDGERS_FILE)

    (new,), (old,) = quorum.entries, others.entries
    assert (quorum.version, others.version) == (4_000, 3_000)
    assert (new.key, new.present_rounds, new.is_announced) == (
        (("NoQuorum", ""), ""),
        1,
        False,
    )
    assert (old.problem.service, old.absent_rounds, old.is_announced) == ("log-report", 1, True)


@pytest.mark.parametrize("directory", ["data", "restored"])
async def test_node_serves_the_sample_years_later(
    sample: Path, directory: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_ns, decade_ns = time.time_ns, 10 * 365 * 86_400 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: now_ns() + decade_ns)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
    restore(sample / "backup.snap", sample / "restored", name="local")

    async with running_server(NodeConfig(data_dir=str(sample / directory))) as server:
        for part in PARTS:
            await check_lasting_state(server, part)
            if sample.name != WITHOUT_APPLICATIONS:
                assert server.node.catalog.applications[part].record.deploy == 1
            if not sample.name.startswith("1.0."):
                await check_state_of_version_2(server, part)
            if f"{sample.name}.zip" in WITH_VERSION_4:
                check_state_of_version_4(server.node.catalog, part)

        assert (server.node.catalog.version == V1) == sample.name.startswith("1.0.")


@pytest.mark.parametrize(
    ("sample", "version"),
    [("1.1.0.zip", V2), ("1.2.0.zip", V3), ("1.3.0.zip", V4)],
    indirect=["sample"],
)
def test_new_registry_has_its_initial_cluster_version(sample: Path, version: int) -> None:
    identity = (sample / "data/identity.json").read_bytes()
    current = msgspec.json.decode((sample / "etcd-current.json").read_bytes(), type=Current)

    assert msgspec.json.decode(identity, type=DirectoryIdentity).initial_version == version
    assert (current.initial_version, current.has_log) == (version, False)
