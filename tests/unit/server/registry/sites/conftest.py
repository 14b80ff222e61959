from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.server.registry.sites.world import World


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provide a factory for sites and clients, and stop them after the test."""
    async with World() as world:
        world.folder = tmp_path
        yield world
