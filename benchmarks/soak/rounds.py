"""One round of requests, which creates, reads and removes new names through every API of a node."""

import contextlib
import http.client
import json
import queue
import socket
import struct
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import grpc
from envoy.service.discovery.v3 import ads_pb2_grpc, discovery_pb2

import waypost
from waypost._base.net.host_port import split_host_port

TIMEOUT_S = 10.0
"""The time limit for one request, with a wide margin for a busy machine."""
REPLICAS = 12
"""The number of instances that each round registers natively. They fill the history in an hour."""
_ENDPOINTS = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
_HOST = "127.0.0.1"


@contextlib.contextmanager
def counted(results: Counter[str], operation: str) -> Iterator[None]:
    """Count the block as "ok", or suppress its exception and count that instead."""
    try:
        yield
    except Exception as error:  # noqa: BLE001
        results[f"{operation}: {type(error).__name__}"] += 1
    else:
        results["ok"] += 1


class Rounds:
    """Runs rounds against one node. ``listeners`` maps each of its APIs to an address."""

    def __init__(self, listeners: Mapping[str, str]) -> None:
        self.results = Counter[str]()
        self._listeners = listeners
        self._http = http.client.HTTPConnection(listeners["http"], timeout=TIMEOUT_S)
        self._channel = grpc.insecure_channel(listeners["xds"])

    def close(self) -> None:
        self._http.close()
        self._channel.close()

    def run(self, name: str) -> None:
        """Run a round. Everything that it leaves behind expires within a minute."""
        for api in (self._rest, self._consul, self._keys, self._eureka, self._nacos, self._native):
            with counted(self.results, api.__name__.lstrip("_")):
                api(name)
        for lookup in (self._dns, self._xds):
            for service in (f"rest-{name}", f"unknown-{name}"):
                with counted(self.results, lookup.__name__.lstrip("_")):
                    lookup(service)

    def _request(self, method: str, path: str, body: object = None) -> None:
        content = None if body is None else json.dumps(body)
        try:
            self._http.request(method, path, content, {"Content-Type": "application/json"})
            response = self._http.getresponse()
            text = response.read()
        except OSError, http.client.HTTPException:
            self._http.close()
            raise
        if response.status >= 400:
            raise RuntimeError(f"{method} {path} failed with {response.status}: {text!r}")

    def _rest(self, name: str) -> None:
        path = f"/api/v1/services/rest-{name}"
        instance = {"host": _HOST, "port": 9, "ttl": 5, "tags": [name], "meta": {name: name}}
        self._request("PUT", f"{path}/instances/{name}", instance)
        self._request("GET", path)
        self._request("GET", f"{path}?tag={name}")
        self._request("GET", f"/prometheus/sd?service=rest-{name}")

    def _consul(self, name: str) -> None:
        checks = [{"TTL": "30s"}, {"TCP": f"{_HOST}:9", "Interval": "10s"}]
        service = {"Name": f"consul-{name}", "Address": _HOST, "Port": 9, "Tags": [name]}
        node = {"Node": name, "Address": _HOST, "Service": {"Service": f"on-{name}", "Port": 9}}
        try:
            self._request("PUT", "/v1/agent/service/register", service | {"Checks": checks})
            self._request("PUT", "/v1/catalog/register", node)
            self._request("GET", f"/v1/health/service/consul-{name}?index=1&wait=10ms")
            self._request("GET", f"/v1/catalog/service/consul-{name}?tag={name}")
            self._request("GET", f"/v1/catalog/node/{name}")
            self._request("GET", "/v1/catalog/services")
        finally:
            self._request("PUT", "/v1/catalog/deregister", {"Node": name})
            self._request("PUT", f"/v1/agent/service/deregister/consul-{name}")

    def _keys(self, name: str) -> None:
        self._request("PUT", "/v1/session/create", {"TTL": "10s", "Name": name})
        for key in (f"{name}/a", f"{name}/b"):
            self._request("PUT", f"/v1/kv/{key}", name)
            self._request("GET", f"/v1/kv/{name}?recurse")
            self._request("DELETE", f"/v1/kv/{key}")

    def _eureka(self, name: str) -> None:
        path = f"/eureka/apps/eureka-{name}"
        instance = {
            "instanceId": name,
            "hostName": _HOST,
            "app": f"eureka-{name}",
            "ipAddr": _HOST,
            "port": {"$": 9, "@enabled": "true"},
            "vipAddress": name,
            "dataCenterInfo": {"name": "MyOwn"},
        }
        self._request("POST", path, {"instance": instance})
        for read in (path, f"/eureka/vips/{name}", "/eureka/apps/delta"):
            self._request("GET", read)
        self._request("DELETE", f"{path}/{name}")

    def _nacos(self, name: str) -> None:
        service = f"serviceName=nacos-{name}"
        self._request("POST", f"/nacos/v1/ns/instance?{service}&ip={_HOST}&port=9")
        self._request("GET", f"/nacos/v1/ns/instance/list?{service}")

    def _native(self, name: str) -> None:
        with waypost.connect(self._listeners["native"], cache_dir=None) as registry:
            for port in range(1, REPLICAS + 1):
                registry.register(f"native-{name}", port=port, wait=TIMEOUT_S)
            registry.service(f"native-{name}").pick()

    def _dns(self, service: str) -> None:
        labels = (service, "service", "waypost", "")
        question = b"".join(bytes([len(label)]) + label.encode() for label in labels)
        query = struct.pack(">6H", 1, 0, 1, 0, 0, 0) + question + struct.pack(">2H", 33, 1)  # SRV
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
            udp.settimeout(TIMEOUT_S)
            udp.sendto(query, split_host_port(self._listeners["dns"]))
            udp.recv(4096)

    def _xds(self, service: str) -> None:
        request = discovery_pb2.DiscoveryRequest(resource_names=[service], type_url=_ENDPOINTS)
        request.node.id = service
        requests = queue.SimpleQueue[Any]()
        requests.put(request)
        stub: Any = ads_pb2_grpc.AggregatedDiscoveryServiceStub(self._channel)
        stream = stub.StreamAggregatedResources(iter(requests.get, None), timeout=TIMEOUT_S)
        try:
            next(stream)
        finally:
            requests.put(None)
            stream.cancel()
