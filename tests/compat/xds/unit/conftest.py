from collections.abc import Iterator

import pytest

from tests.compat.xds.unit.grpc_client import Registry, xds_registry


@pytest.fixture
def registry() -> Iterator[Registry]:
    with xds_registry() as registry:
        yield registry
