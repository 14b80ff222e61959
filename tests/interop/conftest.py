from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.interop.over_http import Api
from tests.support.process_cluster import ClusterProcesses


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    """A three-node cluster with all APIs enabled."""
    with ClusterProcesses(tmp_path) as processes:
        yield processes


@pytest.fixture
def api(cluster: ClusterProcesses) -> Iterator[Api]:
    """What changes the registry, at whichever node is there."""
    there = Api(cluster)
    try:
        yield there
    finally:
        there.close()
