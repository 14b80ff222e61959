"""Fixtures for the tests that run the earlier releases."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.etcd import EtcdServer


@pytest.fixture
def etcd_endpoint(tmp_path: Path) -> Iterator[str]:
    server = EtcdServer(tmp_path).start()
    yield server.endpoint
    server.stop()
