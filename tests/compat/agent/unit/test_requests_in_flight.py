"""A change of grants fails no write through an agent that still has its grant."""

from pathlib import Path
from typing import Any

import pytest

from tests.compat.agent.running import running
from tests.support.nodes import LocalServer, secured_config
from tests.support.secured import allow, connection_string_for
from tests.unit.security.changing_grants import write_during_changes

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
def server_options(tmp_path: Path) -> dict[str, Any]:
    return {"node": secured_config(tmp_path)}


async def test_writes_survive_a_series_of_changes(server: LocalServer) -> None:
    token = await allow(server, "web", keys=("*",))
    own = connection_string_for(server, await allow(server, "m1", agent=("m1",)))
    async with running(own) as agent:
        await write_during_changes(server, lambda: agent.put("kv/a", 1, token=token))
