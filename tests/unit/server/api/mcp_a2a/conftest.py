from collections.abc import AsyncIterator

import pytest

from tests.unit.server.api.mcp_a2a.scripted import Scene, until
from tests.unit.server.api.mounted import Mounted


@pytest.fixture
async def scenario(server: Mounted) -> AsyncIterator[Scene]:
    """Provide a server to which the test can add scripted agents."""
    scene = Scene(server)
    yield scene
    for replica in scene.replicas:
        replica.kill()
    await until(lambda: not any(replica.writers for replica in scene.replicas))
