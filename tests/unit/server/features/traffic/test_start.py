"""Test the conditions for starting a rollout."""

import pytest

from tests.unit.server.api.mounted import mounted
from waypost._protocol.rollouts import RolloutRequest
from waypost.errors import Rejected
from waypost.model import Instance


async def test_node_without_traffic_reports_starts_no_rollout() -> None:
    async with mounted(traffic=False) as server:
        await server.registry.register(Instance("web", "w", "127.1.0.1", 9, version="1"), ttl_ms=0)

        with pytest.raises(Rejected, match="--no-traffic"):
            await server.features.rollouts.handle(RolloutRequest("web", "start", "2"))
