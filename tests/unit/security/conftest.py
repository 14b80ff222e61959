from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server, secured_config


@pytest.fixture
def server_options() -> dict[str, Any]:
    """Return the options of ``server``. Parametrize this fixture to change them."""
    return {}


@pytest.fixture
async def server(tmp_path: Path, server_options: dict[str, Any]) -> AsyncIterator[LocalServer]:
    """Start a server that requires authentication."""
    async with running_server(secured_config(tmp_path), **server_options) as server:
        yield server
