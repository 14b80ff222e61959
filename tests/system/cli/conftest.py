from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.nodes import server_in_thread
from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S
from waypost._client.blocking import BlockingRegistry


@pytest.fixture
def cli(tmp_path: Path) -> Cli:
    return Cli(tmp_path)


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    """Return the native address of a node that a module shares. Tests use different services."""
    with server_in_thread(http_port=None) as thread:
        yield thread.server.native_address


@pytest.fixture
def registry(server: str) -> Iterator[BlockingRegistry]:
    with waypost.connect(server, cache_dir=None, timeout=TIMEOUT_S) as client:
        yield client
