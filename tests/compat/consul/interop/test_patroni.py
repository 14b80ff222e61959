"""A short run of the Patroni test. Run the ``primaries`` module for a longer one."""

import pytest

from tests.compat.consul.interop import primaries
from tests.support.process_cluster import ClusterProcesses

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


@pytest.mark.timeout(600)  # The first run installs Patroni, and a takeover takes a minute.
def test_paused_patroni_never_becomes_a_second_primary(cluster: ClusterProcesses) -> None:
    nodes = [node.http for node in cluster.nodes.values()]

    (took_s,) = primaries.run(nodes, rounds=1)

    assert took_s > 15, "The takeover must wait for the watchdog."
