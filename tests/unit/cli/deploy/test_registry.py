"""Tests for the stages in which a deploy applies its file to a real registry."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import connection_string_for
from tests.support.waiting import wait_until
from waypost._cli.apply.files import read_configuration
from waypost._cli.deploy.registry import DeployRegistry
from waypost._cli.deploy.survey import Release
from waypost._cli.run.records import Recorder
from waypost._client.admin import request_configuration
from waypost._protocol.native.commands import Apply
from waypost._protocol.native.configuration import ConfigurationRequest
from waypost.errors import Rejected

pytestmark = pytest.mark.slow

FIRST = """
services.api = { min_instances = 2, run = { command = "a", calls = ["db"] } }
services.db.run.command = "a"
jobs.migrate.command = "a"
"""
SECOND = """
services.api = { min_instances = 3, mtls = "enforced", run = { command = "a", calls = ["ads"] } }
services.ads.run.command = "a"
jobs.migrate.command = "a"
identities.ann.admin = true
"""


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    """Return a registry that has the first release."""
    async with running_server(secured_config(tmp_path / "node")) as server:
        await (await _begun(server, tmp_path, FIRST)).finish({})
        yield server


async def _begun(server: LocalServer, folder: Path, text: str, plain: str = "") -> DeployRegistry:
    (file := folder / "services.toml").write_text(f'source = "shop"\n{text}')
    configuration = read_configuration(file, "")
    names = {name: name for name in configuration.programs}
    registry = DeployRegistry(
        connection_string_for(server), Release(folder, text, configuration, {}, names, {}, {})
    )
    await registry.check({}, plain.split())
    await registry.prepare(["api"])
    return registry


async def _stored(server: LocalServer) -> Any:
    request = ConfigurationRequest("export", Apply(""))
    return (await request_configuration(connection_string_for(server), request)).stored


async def test_only_additions_precede_the_release(server: LocalServer, tmp_path: Path) -> None:
    registry = await _begun(server, tmp_path, SECOND)

    stored = await _stored(server)
    api, ads = stored.services["api"], stored.services["ads"]
    assert (api.min_instances, api.mtls, api.automatic, ads.min_instances) == (2, None, True, 0)
    assert (stored.identities["api"].calls, "ann" in stored.identities) == (("ads", "db"), False)

    assert not (await registry.finish({})).unenforced

    stored = await _stored(server)
    assert (stored.services.keys(), stored.services["api"].mtls) == ({"api", "ads"}, "enforced")
    assert (stored.identities["api"].calls, "ann" in stored.identities) == (("ads",), True)
    with pytest.raises(Rejected, match="waypost mtls api --back"):
        await _begun(server, tmp_path, FIRST, plain="api")


async def test_rejected_release_withdraws_its_entries(server: LocalServer, tmp_path: Path) -> None:
    before = await _stored(server)

    await (await _begun(server, tmp_path, SECOND)).withdraw([])
    assert await _stored(server) == before

    await (await _begun(server, tmp_path, SECOND)).withdraw(["ads"])
    stored = await _stored(server)
    assert (stored.services["ads"].min_instances, stored.identities["api"].calls) == (1, ("db",))


async def test_enforcement_is_never_forced(server: LocalServer, tmp_path: Path) -> None:
    async with (
        waypost.connect(connection_string_for(server), cache_dir=None) as client,
        client.register("api", host="127.0.0.1", port=9),
    ):
        outcome = await (await _begun(server, tmp_path, SECOND)).finish({})

    api = (await _stored(server)).services["api"]
    assert ("--mtls" in outcome.unenforced, api.mtls, api.min_instances) == (True, None, 3)


@pytest.mark.parametrize(("failed", "remains"), [("r1", True), ("abandoned", False)])
async def test_only_an_abandoned_failure_is_cleared(
    server: LocalServer, tmp_path: Path, failed: str, remains: bool
) -> None:
    options = {"server": connection_string_for(server), "namespace": None, "version": failed}
    (recorder := Recorder("migrate", "job", options)).open()
    await wait_until(lambda: server.node.catalog.declarations.runs, "the job runs")
    await recorder.end(1, "has failed")

    await (await _begun(server, tmp_path, FIRST)).finish({"migrate": ["r1"]})

    assert bool(server.node.catalog.declarations.runs.get("migrate")) == remains
    assert "migrate" in (await _stored(server)).jobs
