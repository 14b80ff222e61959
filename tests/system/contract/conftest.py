"""The clusters of the contract tests.

A test gets its own cluster on virtual time, with the default timeouts. Blocking tests and etcd need
real time. They share two clusters per engine: a stable one, and one for injecting faults.
"""

import asyncio
import inspect
import itertools
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.support import access
from tests.system.contract.clusters import Cluster, ThreadedCluster
from tests.system.contract.engines import ENGINES, Engine
from waypost._consensus.core.settings import Settings

STABLE = Settings(election=1_000_000_000, heartbeat=100_000_000)
"""No node of the stable cluster fails, and a busy machine must not cause an election."""
FAULTY = Settings(election=600_000_000, heartbeat=100_000_000)
"""A killed leader closes its connections, so it is replaced without waiting for this timeout."""
_numbers = itertools.count(1)


def pytest_itemcollected(item: pytest.Function) -> None:
    if inspect.iscoroutinefunction(item.function) and item.callspec.params["engine"].name != "etcd":
        item.add_marker("virtual_time")


@pytest.fixture(scope="package", params=ENGINES, ids=str)
def engine(request: pytest.FixtureRequest) -> Engine:
    return request.param


@pytest.fixture(scope="package")
def shared_stable(
    engine: Engine, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ThreadedCluster]:
    yield from _run_cluster(engine, tmp_path_factory, STABLE)


@pytest.fixture(scope="package")
def shared_faulty(
    engine: Engine, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[ThreadedCluster]:
    yield from _run_cluster(engine, tmp_path_factory, FAULTY)


@pytest.fixture
async def virtual_cluster(engine: Engine, tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(engine, tmp_path) as cluster:
        await cluster.start()
        yield cluster


@pytest.fixture
def cluster(request: pytest.FixtureRequest, engine: Engine) -> Iterator[Cluster]:
    """A cluster whose nodes all stay up."""
    yield from _own_or_shared(request, "shared_stable")


@pytest.fixture
def faulty(request: pytest.FixtureRequest, engine: Engine) -> Iterator[Cluster]:
    """A cluster that the test may break."""
    yield from _own_or_shared(request, "shared_faulty")


@pytest.fixture
def async_runner(request: pytest.FixtureRequest) -> asyncio.Runner | ThreadedCluster:
    """Run an async test on the loop of its cluster."""
    if request.node.get_closest_marker("virtual_time"):
        return request.getfixturevalue("async_runner")  # The fixture that this one overrides.
    return request.getfixturevalue("faulty" if "faulty" in request.fixturenames else "cluster")


@pytest.fixture
def fresh(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ThreadedCluster]:
    """A cluster for one test on real time. A shared one reports earlier tests' lost services."""
    for cluster in _run_cluster(engine, tmp_path_factory, FAULTY):
        yield cluster
        assert cluster.fatal_errors == []


@pytest.fixture
def service() -> str:
    """A service name that no other test uses."""
    return f"orders-{next(_numbers)}"


def _own_or_shared(request: pytest.FixtureRequest, shared_fixture: str) -> Iterator[Cluster]:
    if request.node.get_closest_marker("virtual_time"):
        yield request.getfixturevalue("virtual_cluster")
        return
    if request.node.get_closest_marker("needs"):  # A shared cluster lacks the test's APIs.
        yield request.getfixturevalue("fresh")
        return
    cluster = request.getfixturevalue(shared_fixture)
    if shared_fixture == "shared_faulty":
        cluster.run(cluster.heal())
    cluster.run(cluster.clear())
    yield cluster
    assert cluster.fatal_errors == []


def _run_cluster(
    engine: Engine, paths: pytest.TempPathFactory, settings: Settings
) -> Iterator[ThreadedCluster]:
    cluster = ThreadedCluster(engine, paths.mktemp(str(engine)), settings)
    cluster.run(cluster.start())
    yield cluster
    with access.left_open():  # A shared cluster can close during the setup of a secured test.
        cluster.close()
