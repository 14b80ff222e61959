"""Fixtures that start one etcd per module, and give each test its own key prefix."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.etcd import EtcdServer
from waypost._server.etcd_client.settings import EtcdSettings


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path_factory.mktemp("etcd")).start()
    yield server
    server.stop()


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EtcdServer]:
    """An etcd for one test, which the test may break."""
    server = EtcdServer(tmp_path).start()
    yield server
    server.stop()


@pytest.fixture
def settings(etcd: EtcdServer, request: pytest.FixtureRequest) -> EtcdSettings:
    return EtcdSettings(endpoints=(etcd.endpoint,), prefix=f"/test/{request.node.name}")
