from collections.abc import AsyncIterator

import pytest

from tests.unit.server.api.rest.world import World, opened
from waypost._server.registry.operations.services import NodeRegistry


@pytest.fixture
def registry_class() -> type[NodeRegistry]:
    """Return the registry class of ``world``. Parametrize this fixture to inject faults."""
    return NodeRegistry


@pytest.fixture
async def world(registry_class: type[NodeRegistry]) -> AsyncIterator[World]:
    """Start an in-memory node that serves only the REST API."""
    async with opened(registry_class) as world:
        yield world
