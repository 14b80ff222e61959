"""Fixtures that run a node in the test's process. A ``conftest.py`` imports those that it needs."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server, server_in_thread


@pytest.fixture
def server_options() -> dict[str, Any]:
    """Return the options of ``server``. Parametrize this fixture to change them."""
    return {}


@pytest.fixture
async def server(server_options: dict[str, Any]) -> AsyncIterator[LocalServer]:
    """Start an in-memory server with the native API and the APIs of the HTTP port."""
    async with running_server(**server_options) as server:
        yield server


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Yield the native address of a registry that the tests of one module share."""
    with server_in_thread(http_port=None) as thread:
        yield thread.server.native_address
