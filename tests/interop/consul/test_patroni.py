"""A short run of the Patroni test. Run the ``primaries`` module for a longer one."""

from pathlib import Path

from tests.interop.consul import primaries
from tests.support.process_cluster import ClusterProcesses


def test_patroni_never_has_two_primaries_though_one_is_stopped_and_resumed(
    cluster: ClusterProcesses, tmp_path: Path
) -> None:
    nodes = [node.http for node in cluster.nodes.values()]

    (took_s,) = primaries.run(nodes, tmp_path, rounds=1)

    assert took_s > 15, "the watchdog's time"
