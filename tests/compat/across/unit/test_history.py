"""The history records the API and the reason of each change."""

import pytest

from benchmarks.operations import INFO, INFO_REST
from tests.support.nodes import LocalServer
from waypost._server.catalog.rows import unpack

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka")]


async def test_history_distinguishes_apis_that_share_a_port(server: LocalServer) -> None:
    await server.request(
        "/v1/agent/service/register", method="PUT", json={"Name": "web", "Port": 1}
    )
    await server.request("/eureka/apps/S0", 204, method="POST", json={"instance": INFO | INFO_REST})
    await server.request("/api/v1/services/s0/instances/one", method="DELETE")

    changes = [
        each
        for entry in server.registry.unfiltered.catalog.history.entries()
        for each in entry.changes
    ]

    assert [(name, kind, by.protocol, unpack(row).why) for name, kind, by, row in changes] == [
        ("web", "up", "consul", ""),
        ("s0", "up", "eureka", ""),
        ("s0", "down", "http", "deregistered"),
    ]
