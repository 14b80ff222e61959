"""Test the conditions for starting a rollout."""

import pytest

from tests.support.nodes import running_server
from waypost._protocol.rollouts import RolloutRequest
from waypost.errors import Rejected
from waypost.model import Instance


async def test_node_without_traffic_reports_starts_no_rollout() -> None:
    async with running_server(traffic=False) as server:
        await server.registry.register(Instance("web", "w", "127.1.0.1", 9, version="1"), ttl_ms=0)

        with pytest.raises(Rejected, match="--no-traffic"):
            await server.features.rollouts.handle(RolloutRequest("web", "start", "2"))
