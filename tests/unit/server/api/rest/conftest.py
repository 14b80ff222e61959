import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.rest.harness import RestHarness


@pytest.fixture
def rest(server: LocalServer) -> RestHarness:
    return RestHarness(server)
