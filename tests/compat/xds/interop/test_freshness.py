"""An xDS client that moves to another node never receives an older state."""

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from envoy.service.discovery.v3 import discovery_pb2

from tests.interop.rest_client import Api
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import poll_until
from waypost._compat.xds.resources import EDS
from waypost._compat.xds.server import SERVICE

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path, "--xds-port", "0") as processes:
        yield processes


def version_received(address: str, version: str) -> str:
    """Request the endpoints as a client that has ``version``, and return the new version."""
    request = discovery_pb2.DiscoveryRequest(
        type_url=EDS, resource_names=["orders"], version_info=version
    )
    with grpc.insecure_channel(address) as channel:
        method = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")
        call = method(iter([request.SerializeToString()]), timeout=20)
        return str(discovery_pb2.DiscoveryResponse.FromString(next(call)).version_info)


def has_leader_contact(address: str) -> bool:
    """Return True if the node serves xDS. It rejects clients until it has reached a leader."""
    try:
        return bool(version_received(address, ""))
    except grpc.RpcError as error:
        if "no contact with a leader yet" not in str(error):
            raise
        return False


def test_node_behind_the_client_rejects_the_stream(cluster: ClusterProcesses, api: Api) -> None:
    api.register("orders", "a")
    nodes = [node.xds for node in cluster.nodes.values()]
    for node in nodes:
        poll_until(lambda node=node: has_leader_contact(node))  # type: ignore[misc]

    reported = version_received(nodes[0], "")
    name, _, revision = reported.rpartition(".")
    for node in nodes:  # Each node waits until it has that revision.
        assert int(version_received(node, reported).rpartition(".")[2]) >= int(revision)

    with pytest.raises(grpc.RpcError) as failed:
        version_received(nodes[1], f"{name}.{int(revision) + 1_000_000}")
    assert failed.value.code() is grpc.StatusCode.UNAVAILABLE  # type: ignore[attr-defined]
    assert "Try again in a moment, or use another node" in str(failed.value)

    # Revisions of different registries cannot be compared.
    assert version_received(nodes[1], f"feedfacefeedface.{int(revision) + 1_000_000}")
