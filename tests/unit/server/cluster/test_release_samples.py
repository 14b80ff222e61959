"""This build reads the data directory and the backup of every release."""

import shutil
import time
from pathlib import Path

import pytest

import waypost
from tests.support.nodes import LocalServer, running_server
from tests.support.paths import SAMPLES
from tests.support.release_sample import PARTS, token_of
from tests.support.secured import bearer
from waypost._server.cluster.inspection import inspect_directory, inspect_snapshot
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.restore import restore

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
