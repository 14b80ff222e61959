"""A node with the xDS API on its own thread, and gRPC clients that decode its resources."""

import queue
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import grpc.aio
from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.endpoint.v3 import endpoint_pb2
from envoy.config.listener.v3 import listener_pb2
from envoy.config.route.v3 import route_pb2
from envoy.service.discovery.v3 import discovery_pb2
from google.rpc import status_pb2

from tests.support.nodes import LocalServer, server_in_thread
from tests.support.waiting import TIMEOUT_S
from waypost._compat.xds.resources import CDS, EDS, LDS, RDS
from waypost._compat.xds.server import SERVICE
from waypost._server.app import ServerThread
from waypost.model import Instance

RESOURCE_CLASSES: dict[str, Any] = {
    LDS: listener_pb2.Listener,
    RDS: route_pb2.RouteConfiguration,
    CDS: cluster_pb2.Cluster,
    EDS: endpoint_pb2.ClusterLoadAssignment,
}


class Registry:
    """A running node, with shortcuts for blocking tests."""

    def __init__(self, thread: ServerThread) -> None:
        self.thread = thread
        self.server = thread.server

    def register(self, service: str, id_: str, port: int = 80) -> None:
        instance = Instance(service, id_, "10.0.0.1", port)
        self.thread.submit(self.server.registry.register(instance, ttl_ms=0)).result()

    def metric(self, name: str) -> float:
        values = {
            m.name: m.samples[0][1] for m in self.server.registry.metrics.collect() if m.samples
        }
        return values[f"waypost_xds_{name}"]


@contextmanager
def xds_registry(**options: Any) -> Iterator[Registry]:
    with server_in_thread(http_port=None, **options) as thread:
        yield Registry(thread)


class Stream:
    """A gRPC stream that sends and receives one message at a time."""

    def __init__(
        self,
        registry: Registry,
        method: str = "StreamAggregatedResources",
        *metadata: tuple[str, str],
        channel: grpc.Channel | None = None,
    ) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._channel = channel or grpc.insecure_channel(registry.server.addresses["xds"])
        self.call = self._channel.stream_stream(f"/{SERVICE}/{method}")(
            iter(self._requests.get, None), timeout=TIMEOUT_S, metadata=metadata
        )

    def send_frame(self, data: bytes) -> None:
        self._requests.put(data)

    def request(self, kind: str, *names: str, **fields: Any) -> None:
        request = discovery_pb2.DiscoveryRequest(type_url=kind, resource_names=names, **fields)
        self.send_frame(request.SerializeToString())

    def receive(self) -> Any:
        return discovery_pb2.DiscoveryResponse.FromString(next(self.call))

    def respond(self, response: Any, *names: str, error: str = "") -> None:
        fields: dict[str, Any] = {"response_nonce": response.nonce}
        if error:
            fields["error_detail"] = status_pb2.Status(code=3, message=error)
        self.request(response.type_url, *names, **fields)

    def end(self) -> None:
        self._requests.put(None)
        self._channel.close()


def ports(response: Any) -> set[int]:
    (resource,) = response.resources
    assignment = endpoint_pb2.ClusterLoadAssignment.FromString(resource.value)
    return {
        each.endpoint.address.socket_address.port_value
        for locality in assignment.endpoints
        for each in locality.lb_endpoints
    }


async def xds_weights(server: LocalServer, name: str) -> dict[int, float]:
    """Return the weight of each port among the endpoints of a service."""
    async with grpc.aio.insecure_channel(server.addresses["xds"]) as channel:
        stream: Any = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")()
        request = discovery_pb2.DiscoveryRequest(type_url=EDS, resource_names=[name])
        await stream.write(request.SerializeToString())
        (resource,) = discovery_pb2.DiscoveryResponse.FromString(await stream.read()).resources
    return {
        each.endpoint.address.socket_address.port_value: each.load_balancing_weight.value
        for locality in endpoint_pb2.ClusterLoadAssignment.FromString(resource.value).endpoints
        for each in locality.lb_endpoints
    }
