"""Fixtures that start one etcd per module, and give each test its own key prefix.

With ``$TEST_ETCD_VERSION``, etcd requires a login, and the nodes have only the documented user.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.etcd import REQUESTED_VERSION, EtcdServer, enable_auth, start_three
from waypost._server.etcd_client.settings import EtcdSettings


@contextlib.contextmanager
def _in_use(*members: EtcdServer) -> Iterator[None]:
    """Enable authentication on a requested version of etcd, and stop its members at the end."""
    try:
        if REQUESTED_VERSION:
            enable_auth(*members)
        yield
    finally:
        for member in members:
            member.stop()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path_factory.mktemp("etcd")).start()
    with _in_use(server):
        yield server


@pytest.fixture
def server(tmp_path: Path) -> Iterator[EtcdServer]:
    """An etcd for one test, which the test may break."""
    server = EtcdServer(tmp_path).start()
    with _in_use(server):
        yield server


@pytest.fixture
def members(tmp_path: Path) -> Iterator[list[EtcdServer]]:
    """An etcd cluster of three members for one test, which the test may break."""
    members = start_three(tmp_path)
    with _in_use(*members):
        yield members


@pytest.fixture
def settings(etcd: EtcdServer, request: pytest.FixtureRequest) -> EtcdSettings:
    return etcd.settings(f"/waypost/{request.node.name}")
