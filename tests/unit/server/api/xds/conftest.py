from collections.abc import Iterator

import pytest

from tests.unit.server.api.xds.grpc_client import Registry, xds_registry


@pytest.fixture
def registry() -> Iterator[Registry]:
    with xds_registry() as registry:
        yield registry
