"""Test a real Nacos client together with the other APIs."""

import re
from pathlib import Path
from queue import SimpleQueue

import dns.message
import dns.query
import grpc
import httpx2
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

import waypost
from tests.support.clients.nacos.programs import Client
from tests.support.nodes import server_in_thread
from tests.support.waiting import poll_until
from waypost._compat.xds.server import SERVICE

# The first run downloads and compiles the clients.
pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),
    pytest.mark.needs("consul", "nacos", "xds"),
]


@pytest.fixture
def node():
    with server_in_thread(dns_port=0) as thread:
        yield thread.server


def test_java_instances_are_shared_with_every_api(node, tmp_path: Path):
    with (
        Client("java", tmp_path, node.http_address, 8001) as java,
        waypost.connect(node.native_address, cache_dir=None) as native,
    ):
        java.command("register")

        (found,) = native.service("shop").instances
        assert (found.port, found.weight, found.zone, found.meta["colour"]) == (
            8001,
            3,
            "east",
            "red",
        )
        (entry,) = httpx2.get(f"http://{node.http_address}/v1/health/service/shop?passing").json()
        assert entry["Service"]["Weights"]["Passing"] == 3
        assert entry["Service"]["Meta"]["colour"] == "red"
        question = dns.message.make_query("shop.service.waypost", "SRV")
        reply = dns.query.tcp(question, "127.0.0.1", 30, int(node.addresses["dns"].split(":")[1]))
        assert reply.answer[0][0].port == 8001
        (locality,) = by_xds(node.addresses["xds"], "shop").endpoints
        assert locality.locality.zone == "east"
        assert locality.lb_endpoints[0].endpoint.address.socket_address.port_value == 8001

        native.register("shop", host="127.0.0.1", port=9, weight=7, zone="west", meta={"k": "v"})
        java.expect(8001, 9)
        logged = r"port=9, weight=7.0, .*clusterName='DEFAULT'.*k=v"  # Another thread logs it.
        poll_until(lambda: re.search(logged, java.log()), "the listener has logged the instance")


def by_xds(address: str, service: str) -> ClusterLoadAssignment:
    kind = f"type.googleapis.com/{ClusterLoadAssignment.DESCRIPTOR.full_name}"
    requests = SimpleQueue()
    requests.put(DiscoveryRequest(type_url=kind, resource_names=[service]).SerializeToString())
    with grpc.insecure_channel(address) as channel:
        call = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")
        response = DiscoveryResponse.FromString(next(call(iter(requests.get, None))))
        requests.put(None)
    return ClusterLoadAssignment.FromString(response.resources[0].value)
