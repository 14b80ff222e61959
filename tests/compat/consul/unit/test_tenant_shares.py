"""A tenant leaves room for the blocking queries of other tenants."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import LocalServer, secured_config
from tests.support.secured import bearer, subject
from tests.support.waiting import wait_until
from waypost._compat.consul import blocking_queries

pytestmark = pytest.mark.slow

SUBJECTS = [f"s{number}@guest" for number in range(100)]


@pytest.fixture
def server_options(tmp_path: Path) -> dict[str, Any]:
    return {"node": secured_config(tmp_path)}


@pytest.fixture
def four_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocking_queries, "WAITING_MAX", 4)
    monkeypatch.setattr(blocking_queries, "CROWDED_WAIT_S", 0)


@pytest.mark.usefixtures("four_waiting")
async def test_tenant_has_a_share_of_the_blocking_queries(server: LocalServer) -> None:
    tokens = [await subject(server, name) for name in SUBJECTS[:4]]
    path = f"/v1/health/service/web?index={server.node.revision}&wait=1m"
    queries = [asyncio.create_task(server.client.get(path, headers=bearer(t))) for t in tokens]

    await wait_until(lambda: sum(each.done() for each in queries) == 2, "two queries have returned")
    await server.client.put(
        "/v1/agent/service/register", headers=bearer(tokens[0]), json={"Name": "web", "Port": 9}
    )
    assert sorted(len(each.json()) for each in await asyncio.gather(*queries)) == [0, 0, 1, 1]
