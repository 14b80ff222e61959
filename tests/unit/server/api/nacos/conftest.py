from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.server.api.mounted import mounted
from tests.unit.server.api.nacos.world import World
from waypost._server.cluster.startup import NodeConfig


@pytest.fixture
def is_secured() -> bool:
    """Return whether ``world`` requires authentication. Parametrize this fixture to change it."""
    return False


@pytest.fixture
async def world(
    is_secured: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[World]:
    """Start a server whose clock the test can advance, and fail if it logs an error."""
    world, options = World(), {}
    if is_secured:
        config = NodeConfig(data_dir=str(tmp_path), must_be_secured=True)
        options = {"config": config, "https_port": 0}
    async with mounted(clock=world.clock, **options) as world.server:
        yield world
        for peer in world.peers:
            peer.transport.abort()
    records = [*caplog.get_records("setup"), *caplog.get_records("call"), *caplog.records]
    assert not [record for record in records if record.levelname == "ERROR"]
