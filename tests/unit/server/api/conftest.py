from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server


@pytest.fixture
def server_options() -> dict[str, Any]:
    """Return the options of ``server``. Parametrize this fixture to change them."""
    return {}


@pytest.fixture
async def server(server_options: dict[str, Any]) -> AsyncIterator[LocalServer]:
    """Start an in-memory server with the native API and the APIs of the HTTP port."""
    async with running_server(**server_options) as server:
        yield server
