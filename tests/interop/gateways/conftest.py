from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.interop.gateways.setups import Setup
from tests.support.clients.xds.secured_cluster import SecuredCluster


@pytest.fixture
def setup(tmp_path: Path) -> Iterator[Setup]:
    with SecuredCluster(tmp_path) as cluster:
        yield Setup(cluster)
