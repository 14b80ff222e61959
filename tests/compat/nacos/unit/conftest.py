from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.node_fixtures import server, server_options  # noqa: F401
from tests.support.nodes import running_server, secured_config


@pytest.fixture
def is_secured() -> bool:
    """Return whether ``nacos`` requires authentication. Parametrize this fixture to change it."""
    return False


@pytest.fixture
async def nacos(
    is_secured: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> AsyncIterator[NacosHarness]:
    """Start a server whose clock the test can advance, and fail if it logs an error."""
    nacos = NacosHarness()
    options = {"node": secured_config(tmp_path), "https_port": 0} if is_secured else {}
    async with running_server(clock=nacos.clock, **options) as nacos.server:
        yield nacos
        for peer in nacos.peers:
            peer.transport.abort()
    records = [*caplog.get_records("setup"), *caplog.get_records("call"), *caplog.records]
    assert not [record for record in records if record.levelname == "ERROR"]
