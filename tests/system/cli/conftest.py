from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.system.cli.programs import World
from waypost._client.blocking import BlockingRegistry
from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig


@pytest.fixture
def world(tmp_path: Path) -> World:
    return World(tmp_path)


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    """The native address of a registry that a module uses: each test has services of its own."""
    thread = ServerThread(ServerConfig(native_port=0, http_port=None)).start()
    yield thread.server.native_address
    thread.stop()


@pytest.fixture
def registry(server: str) -> Iterator[BlockingRegistry]:
    with waypost.connect(server, cache_dir=None) as client:
        yield client
