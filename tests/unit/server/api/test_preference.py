"""A version that gets no calls stays visible to those who request it."""

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.split_versions import deploy

pytestmark = pytest.mark.slow


async def test_spare_is_scraped_and_can_be_requested_by_version(server: LocalServer) -> None:
    await deploy(server, "stable bad")

    assert len((await server.request("/prometheus/sd")).json()) == 2
    assert len((await server.request("/api/v1/services/web?version=bad")).json()["instances"]) == 1
