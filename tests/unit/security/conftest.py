from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.unit.server.api.mounted import Mounted, mounted
from waypost._server.app import Server
from waypost._server.cluster.startup import NodeConfig


@pytest.fixture
def server_options() -> dict[str, Any]:
    """Return the options of ``server``. Parametrize this fixture to change them."""
    return {}


@pytest.fixture
async def server(tmp_path: Path, server_options: dict[str, Any]) -> AsyncIterator[Mounted]:
    """Start a server that requires authentication."""
    config = NodeConfig(data_dir=str(tmp_path), must_be_secured=True)
    async with mounted(config, **server_options) as server:
        yield server


@pytest.fixture
def node(server: Mounted) -> Server:
    return server.server
