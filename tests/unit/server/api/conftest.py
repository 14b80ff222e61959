from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.unit.server.api.mounted import Mounted, mounted


@pytest.fixture
def server_options() -> dict[str, Any]:
    """Return the options of ``server``. Parametrize this fixture to change them."""
    return {}


@pytest.fixture
async def server(server_options: dict[str, Any]) -> AsyncIterator[Mounted]:
    """Start an in-memory server with all its APIs."""
    async with mounted(**server_options) as server:
        yield server
