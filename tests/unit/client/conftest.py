from collections.abc import Iterator

import pytest

from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Yield the native address of a registry that the tests of one module share."""
    thread = ServerThread(ServerConfig(native_port=0, http_port=None)).start()
    yield thread.server.native_address
    thread.stop()
