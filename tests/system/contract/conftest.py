"""Fixtures with two clusters per engine: a stable one, and one for injecting faults."""

import itertools
from collections.abc import Iterator

import pytest

from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import ENGINES, Engine
from waypost._consensus.core.settings import Settings

STABLE = Settings(election=1_000_000_000, heartbeat=100_000_000)
"""No node of the stable cluster fails, and a busy machine must not cause an election."""
FAULTY = Settings(election=600_000_000, heartbeat=100_000_000)
"""A killed leader closes its connections, so it is replaced without waiting for this timeout."""
_numbers = itertools.count(1)


@pytest.fixture(scope="session", params=ENGINES, ids=str)
def engine(request: pytest.FixtureRequest) -> Engine:
    return request.param


@pytest.fixture(scope="session")
def shared_stable(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from _run_cluster(engine, tmp_path_factory, STABLE)


@pytest.fixture(scope="session")
def shared_faulty(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from _run_cluster(engine, tmp_path_factory, FAULTY)


@pytest.fixture
def cluster(shared_stable: Cluster) -> Iterator[Cluster]:
    """A cluster whose nodes all stay up."""
    shared_stable.run(shared_stable.clear())
    yield shared_stable
    assert shared_stable.fatal_errors == []


@pytest.fixture
def faulty(shared_faulty: Cluster) -> Iterator[Cluster]:
    """A cluster that the test may break. It is repaired before each test."""
    shared_faulty.run(shared_faulty.heal())
    shared_faulty.run(shared_faulty.clear())
    yield shared_faulty
    assert shared_faulty.fatal_errors == []


@pytest.fixture
def fresh(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster for one synchronous test. A shared one reports earlier tests' lost services."""
    for cluster in _run_cluster(engine, tmp_path_factory, FAULTY):
        yield cluster
        assert cluster.fatal_errors == []


@pytest.fixture
def async_runner(request: pytest.FixtureRequest) -> Cluster:
    """Run async tests on the loop of their cluster, which is shared by the whole session."""
    return request.getfixturevalue("faulty" if "faulty" in request.fixturenames else "cluster")


@pytest.fixture
def service() -> str:
    """A service name that no other test uses."""
    return f"orders-{next(_numbers)}"


def _run_cluster(
    engine: Engine, paths: pytest.TempPathFactory, settings: Settings
) -> Iterator[Cluster]:
    cluster = Cluster(engine, paths.mktemp(str(engine)), settings)
    cluster.run(cluster.start())
    yield cluster
    cluster.close()
