"""Tests for the totals in a node's status, as identities with different grants see them."""

from pathlib import Path

import pytest

from tests.support.nodes import running_server, secured_config
from tests.support.secured import allow, bearer

pytestmark = pytest.mark.slow


async def test_identity_in_a_namespace_counts_only_what_it_may_see(tmp_path: Path) -> None:
    async with running_server(secured_config(tmp_path)) as server:
        admin = await allow(server, "ann", admin=True)
        for service, count in {"qa/web": 2, "qa/db": 1, "qa2/web": 4, "web": 8}.items():
            for number in range(count):
                path = f"/api/v1/services/{service.replace('/', '%2F')}/instances/i-{number}"
                body = {"host": "127.0.0.2", "port": 1 + number, "ttl": 0}
                await server.request(path, 201, method="PUT", json=body, headers=bearer(admin))

        async def totals(token: str) -> tuple[int, int]:
            status = (await server.request("/api/v1/status", headers=bearer(token))).json()
            overview = (await server.request("/api/v1/overview", headers=bearer(token))).json()
            assert overview["status"]["instances"] == status["instances"]
            return status["services"], status["instances"]

        viewer = await allow(server, "vic", viewer=True, namespace="qa", register=(), resolve=())
        program = await allow(server, "pat", namespace="qa", register=(), resolve=("qa/db",))
        global_viewer = await allow(server, "gil", viewer=True, register=(), resolve=())
        assert await totals(viewer) == (2, 3)
        assert await totals(program) == (1, 1)
        assert await totals(global_viewer) == await totals(admin) == (4, 15)
