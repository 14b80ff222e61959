"""Fixtures with two clusters per engine: a stable one, and one for injecting faults."""

import itertools
from collections.abc import Iterator

import pytest

from tests.system.contract.clusters import Cluster, until
from tests.system.contract.engines import ENGINES, Engine, params
from waypost._consensus.core.settings import Settings
from waypost._protocol.versions import NEWEST

CALM = Settings(election=1_000_000_000, heartbeat=100_000_000)
"""Nobody is lost there, and whoever else uses this machine should not make it seem so."""
PATIENT = Settings(election=600_000_000, heartbeat=100_000_000)
"""Whoever closes its connections is replaced at once; who only waits for a processor is not."""
_numbers = itertools.count(1)


@pytest.fixture(scope="session", params=params(ENGINES))
def engine(request: pytest.FixtureRequest) -> Engine:
    found: Engine = request.param
    return found


@pytest.fixture(scope="session")
def steady(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from _opened(engine, tmp_path_factory, CALM)


@pytest.fixture(scope="session")
def knocked(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from _opened(engine, tmp_path_factory, PATIENT)


@pytest.fixture
def cluster(steady: Cluster) -> Iterator[Cluster]:
    """A registry in which all nodes stay up."""
    steady.run(steady.clear())
    yield steady
    assert steady.failures == []


@pytest.fixture
def rough(knocked: Cluster) -> Iterator[Cluster]:
    """A registry to be broken: it is whole when a test begins."""
    knocked.run(knocked.heal())
    knocked.run(knocked.clear())
    yield knocked
    assert knocked.failures == []


@pytest.fixture
def async_runner(request: pytest.FixtureRequest) -> Cluster:
    """Run async tests on the loop of their cluster, which is shared by the whole session."""
    return request.getfixturevalue("rough" if "rough" in request.fixturenames else "cluster")


@pytest.fixture
def service() -> str:
    """A name that no other test has."""
    return f"orders-{next(_numbers)}"


def _opened(engine: Engine, paths: pytest.TempPathFactory, settings: Settings) -> Iterator[Cluster]:
    cluster = Cluster(engine, paths.mktemp(str(engine)), settings)
    cluster.run(cluster.start())
    # A new cluster commits its version just after it has started.
    nodes = [server.node for server in cluster.up.values()]
    cluster.run(until(lambda: all(node.catalog.version == NEWEST for node in nodes)))
    yield cluster
    cluster.close()
