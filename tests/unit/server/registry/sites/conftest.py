from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.server.registry.sites.network import SiteNetwork


@pytest.fixture
async def network(tmp_path: Path) -> AsyncIterator[SiteNetwork]:
    """Provide a factory for sites and clients, and stop them after the test."""
    async with SiteNetwork(tmp_path) as network:
        yield network
