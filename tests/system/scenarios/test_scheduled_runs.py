"""A scheduled run waits for its dependencies, but neither for ever nor for an absent registry."""

import asyncio
from pathlib import Path

import pytest

from tests.virtual.deployment import Deployment, advance
from waypost._apps.run import dependencies
from waypost._apps.run.dependencies import QUORUM_S, SETTLE_S, WAIT_S, wait_for_services
from waypost._base.protocol.access.identities import Grants

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def _booted_long_ago(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(dependencies, "_BOOT_FOLDER", tmp_path / "missing")


async def prepare(deployment: Deployment, nodes: str = "a", *, has_db: bool = False) -> str:
    """Start a registry that is no longer new, and return the job's connection string."""
    await deployment.start_cluster(nodes)
    if has_db:
        await deployment.deploy("db")
    server = await deployment.identity("backup", Grants(calls=("db",)))
    await advance(QUORUM_S)
    return server


async def waited_s(server: str, service: str = "db") -> float:
    now = asyncio.get_running_loop().time
    began_s = now()
    await wait_for_services([service], server)
    return now() - began_s


async def test_healthy_service_causes_no_delay(deployment: Deployment) -> None:
    server = await prepare(deployment, has_db=True)

    assert await waited_s(server) < 1


async def test_wait_ends_when_the_service_is_healthy(
    deployment: Deployment, capsys: pytest.CaptureFixture[str]
) -> None:
    waiting = asyncio.create_task(waited_s(await prepare(deployment)))

    await advance(90)
    await deployment.deploy("db")

    assert 90 < await waiting < 100
    assert capsys.readouterr().err.count("Waiting up to 300 s for db.") == 1


async def test_wait_is_bounded(deployment: Deployment) -> None:
    server = await prepare(deployment)

    assert WAIT_S <= await waited_s(server) < WAIT_S + 5


async def test_service_without_a_grant_is_not_awaited(deployment: Deployment) -> None:
    server = await prepare(deployment)

    assert await waited_s(server, "other") < 1


@pytest.mark.parametrize("fault", ["killed", "powered_off", "paused"])
async def test_registry_that_is_down_is_not_awaited(deployment: Deployment, fault: str) -> None:
    server = await prepare(deployment)

    with getattr(deployment, fault)(*deployment.nodes):
        assert await waited_s(server) < 5


async def test_registry_that_has_lost_its_quorum_is_not_awaited(deployment: Deployment) -> None:
    server = await prepare(deployment, "abc")

    with deployment.powered_off(*deployment.nodes[1:]):
        await advance(10)
        assert await waited_s(server) < 10


@pytest.mark.parametrize("nodes", ["a", "abc"])
async def test_instance_from_before_a_power_cut_does_not_count(
    deployment: Deployment, nodes: str
) -> None:
    server = await prepare(deployment, nodes, has_db=True)
    first, *others = deployment.nodes

    with deployment.powered_off(*deployment.providers("db")):
        with deployment.powered_off(*others):
            with deployment.powered_off(first):
                await advance(5)
            await advance(1)
            waiting = asyncio.create_task(waited_s(server))
            await advance(30)

        await advance(3 * SETTLE_S)
        assert not waiting.done()

    assert await waiting < WAIT_S
