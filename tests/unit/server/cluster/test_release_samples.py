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
from tests.support.release_sample import PARTS, token_of
from tests.support.secured import bearer
from waypost._base.protocol.access.holder_certificates import holder_key, holder_stamps
from waypost._base.protocol.versions import V1, V2, V3
from waypost._server.cluster.data_directory import DirectoryIdentity
from waypost._server.cluster.inspection import inspect_directory, inspect_snapshot
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore
from waypost._server.engine.etcd.layout import Current

pytestmark = pytest.mark.slow

WITHOUT_APPLICATIONS = "1.0.0-09805811"
"""The sample of the release whose registry did not yet store the records of applications."""


@pytest.fixture(params=sorted(path.name for path in SAMPLES.glob("*.zip")))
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


def test_current_version_has_a_sample() -> None:
    assert list(SAMPLES.glob(f"{waypost.__version__}*.zip"))


def test_replayed_log_gives_the_state_of_the_backup(sample: Path) -> None:
    directory = inspect_directory(sample / "data").directory
    _, saved = inspect_snapshot(sample / "backup.snap")

    assert saved is not None
    assert (saved.instances, saved.sessions, saved.checks, saved.keys) == (8, 2, 4, 2)
    assert max(each.index for each in directory.snapshots) < saved.revision
    assert (directory.damage, directory.contents) == ([], saved)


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

        assert (server.node.catalog.version == V1) == sample.name.startswith("1.0.")


@pytest.mark.parametrize(
    ("sample", "version"), [("1.1.0.zip", V2), ("1.2.0.zip", V3)], indirect=["sample"]
)
def test_new_registry_has_its_initial_cluster_version(sample: Path, version: int) -> None:
    identity = (sample / "data/identity.json").read_bytes()
    current = msgspec.json.decode((sample / "etcd-current.json").read_bytes(), type=Current)

    assert msgspec.json.decode(identity, type=DirectoryIdentity).initial_version == version
    assert (current.initial_version, current.has_log) == (version, False)
