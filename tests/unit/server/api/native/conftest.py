from collections.abc import AsyncIterator

import pytest

from tests.unit.server.api.native.world import World, opened


@pytest.fixture
async def world() -> AsyncIterator[World]:
    """Start an in-memory node that serves the native protocol on a fake clock."""
    async with opened() as world:
        yield world
