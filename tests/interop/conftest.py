from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.interop.rest_client import Api
from tests.support.process_cluster import ClusterProcesses


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    """A three-node cluster with all APIs enabled."""
    with ClusterProcesses(tmp_path, "--nacos") as processes:
        yield processes


@pytest.fixture
def api(cluster: ClusterProcesses) -> Iterator[Api]:
    """A REST client that uses any running node of the cluster."""
    with closing(Api(cluster)) as api:
        yield api
