"""Every operation of every API, in an order that can be run repeatedly.

Writes go to the service ``s0`` and the node ``big``, which grow with the registry. Reads query the
service ``ten`` and the node ``small``, so that the responses have a constant size.
"""

import http.client
import json
import re
import socket
import struct
from collections.abc import Callable, Iterator
from functools import partial
from math import isqrt
from queue import SimpleQueue
from typing import Any

from dns import message, query

from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    PutCheck,
    PutNode,
    Register,
    SetHealth,
)
from waypost._base.protocol.native.frames import encode_frame
from waypost._server.api.rest.routes import OPERATIONS
from waypost.model import Instance

ONE = "/api/v1/services/s0/instances/one"
APP = "/eureka/apps/S0"
AGENT = "/v1/agent"
ON_BIG = {"Node": "big", "Address": "127.250.0.1"}
SERVICE = {"Service": "s0", "ID": "one", "Port": 1, "Address": "127.1.0.1"}
CHECK = {"Node": "big", "CheckID": "c", "Name": "c", "Status": "passing", "ServiceID": "one"}
INFO = {"app": "S0", "instanceId": "one", "hostName": "h", "ipAddr": "127.1.0.1", "status": "UP"}
INFO_REST = {"port": {"$": 80, "@enabled": "true"}, "dataCenterInfo": {"name": "MyOwn"}}
ROLLOUT = "/api/v1/rollouts/ten"
ITEM = {"service": "s0", "id": "one"}
REPORT = {"attempts": [{"service": "ten", "address": "127.251.0.1:80", "status": 200}] * 200}

OVER_HTTP: dict[str, Any] = {
    f"PUT {ONE}": {"host": "127.0.0.1", "port": 9, "ttl": 600},
    f"POST {ONE}/renew": None,
    "GET /api/v1/ready/s0?instance=one": None,
    f"POST {ONE}/drain": {"deadline": 0},
    f"POST {ONE}/health": {"health": "warning"},
    f"POST {ONE}/weight": {"weight": 2},
    f"PUT {ONE}/override": {"weight": 3},
    f"PUT {ONE}/drain": {"why": "new disk", "deadline": 0},
    "GET /api/v1/overrides": None,
    "PUT /api/v1/splits/s0": {"shares": {"1": 95, "2": 5}},
    "GET /api/v1/splits/s0": None,
    "GET /api/v1/splits": None,
    "DELETE /api/v1/splits/s0": None,
    f"DELETE {ONE}/drain": None,
    f"DELETE {ONE}/override": None,
    f"PUT {ROLLOUT}": {"version": "2"},
    f"GET {ROLLOUT}": None,
    "GET /api/v1/rollouts": None,
    f"POST {ROLLOUT}": {"action": "abort"},
    "POST /api/v1/reports": REPORT,
    "POST /api/v1/keys": {"key": "none", "value": None, "revision": 0},
    f"PUT {ONE}/checks/c": {"kind": "ttl", "ttl": 600},
    f"POST {ONE}/checks/c/report": {"status": "passing"},
    f"GET {ONE}/checks": None,
    f"GET {ONE}/checks/c": None,
    f"DELETE {ONE}/checks/c": None,
    "POST /api/v1/batch": {"items": [{"op": "set_health", **ITEM, "health": "critical"}]},
    f"DELETE {ONE}": None,
    f"POST {APP}": {"instance": INFO | INFO_REST},
    f"PUT {APP}/one": None,
    f"PUT {APP}/one/status?value=DOWN": None,
    f"DELETE {APP}/one/status?value=UP": None,
    f"PUT {APP}/one/metadata?a=b": None,
    f"GET {APP}/one": None,
    "GET /eureka/instances/one": None,
    f"DELETE {APP}/one": None,
    f"PUT {AGENT}/service/register?node=big": {"Name": "s0", "ID": "one", "Port": 1},
    f"PUT {AGENT}/check/register?node=big": {"Name": "c", "ServiceID": "one", "TTL": "600s"},
    f"PUT {AGENT}/check/warn/c?node=big": None,
    f"PUT {AGENT}/check/fail/c?node=big": None,
    f"PUT {AGENT}/check/update/c?node=big": {"Status": "warning"},
    f"PUT {AGENT}/check/pass/c?node=big": None,
    f"GET {AGENT}/service/one?node=big": None,
    f"GET {AGENT}/health/service/id/one?node=big": None,
    f"PUT {AGENT}/check/deregister/c?node=big": None,
    f"PUT {AGENT}/service/maintenance/one?node=big&enable=true": None,
    f"PUT {AGENT}/service/maintenance/one?node=big&enable=false": None,
    f"PUT {AGENT}/service/deregister/one?node=big": None,
    f"PUT {AGENT}/maintenance?node=small&enable=true": None,
    f"PUT {AGENT}/maintenance?node=small&enable=false": None,
    "PUT /v1/catalog/register": {**ON_BIG, "Service": SERVICE, "Check": CHECK},
    "PUT /v1/catalog/deregister?of=check": {"Node": "big", "CheckID": "c"},
    "PUT /v1/txn": [
        {"Service": {"Verb": "set", "Node": "big", "Service": SERVICE | {"Port": 2}}},
        {"Check": {"Verb": "set", "Check": CHECK}},
        {"KV": {"Verb": "set", "Key": "k"}},
    ],
    "PUT /v1/catalog/deregister": {"Node": "big", "ServiceID": "one"},
    "PUT /v1/session/create": {"Node": "big", "TTL": "600s", "LockDelay": "0s"},
    "PUT /v1/session/renew/{lock}": None,
    "GET /v1/session/info/{lock}": None,
    "PUT /v1/kv/k?acquire={lock}": "value",
    "GET /v1/kv/k": None,
    "PUT /v1/session/destroy/{lock}": None,
    "DELETE /v1/kv/k": None,
    "PUT /v1/event/fire/deploy": None,
    "DELETE /api/v1/session": None,
}
_READS = f"""
    /api/v1/services/ten /api/v1/services/ten?zone=a /api/v1/watch?service=ten&service=other
    /prometheus/sd?service=ten /console/main.js /api/v1/history?limit=2 /api/v1/keys?prefix=none
    /api/v1/traefik?service=ten
    /eureka/apps/TEN /eureka/vips/ten /eureka/svips/ten
    {AGENT}/self {AGENT}/members {AGENT}/version {AGENT}/services?node=small
    {AGENT}/checks?node=small {AGENT}/health/service/name/ten?node=big
    /v1/status/leader /v1/status/peers /v1/catalog/datacenters /v1/catalog/service/ten
    /v1/catalog/node/small /v1/catalog/node-services/small /v1/health/service/ten
    /v1/health/node/small /v1/health/checks/ten /v1/health/state/critical
    /v1/session/node/big /v1/session/list /v1/event/list
"""
OVER_HTTP |= {f"GET {path}": None for path in _READS.split()}
LONG_OVER_HTTP = (
    *("/api/v1/services", "/api/v1/watch", "/api/v1/snapshot", "/prometheus/sd"),
    *("/v1/catalog/services", "/v1/catalog/nodes", "/v1/health/state/any"),
    *("/eureka/apps", "/eureka/apps/delta", "/api/v1/overview", "/metrics"),
    *("/api/v1/search", "/api/v1/graph"),
)
"""The paths whose responses grow with the registry."""
# Every other read of the REST API is measured with the service ``ten`` and no query.
_LISTED = [line.removeprefix("GET ").partition("?")[0] for line in (*OVER_HTTP, *LONG_OVER_HTTP)]
OVER_HTTP |= {
    f"GET {route.path.format(service='ten', id='t0')}": None
    for route in OPERATIONS
    if route.method == "GET"
    and not any(re.fullmatch(re.sub(r"{\w+}", "[^/]+", route.path), path) for path in _LISTED)
}
NATIVE: dict[str, tuple[int, object]] = {
    "attach": (wire.ATTACH, provider_wire.AttachSession("mine", 3_600_000, 0)),
    "register": (wire.WRITE, [Register(Instance("s0", "one", "127.0.0.1", 9), "mine")]),
    "set health": (wire.WRITE, [SetHealth("s0", "one", "warning")]),
    "verify": (wire.VERIFY, provider_wire.Verify("s0", "one")),
    "drain": (wire.DRAIN, provider_wire.Drain("s0", "one", 0)),
    "deregister": (wire.WRITE, [Deregister("s0", "one")]),
    "detach": (wire.DETACH, "mine"),
    "resolve": (wire.RESOLVE, wire.Resolve("ten")),
    "watch": (wire.WATCH, wire.Watch("ten")),
    "traffic": (wire.TRAFFIC, ("b", 5_000, {"s0": [("i0", "", (9, 1, {9: 8}))] * 200})),
    "attempts": (wire.ATTEMPTS, REPORT),
    "checks": (wire.CHECKS, "ten"),
    "status": (wire.STATUS, None),
}
DNS = ("ten.service.waypost A", "ten.service.waypost SRV", "small.node.waypost A")
DNS += ("2.0.250.127.in-addr.arpa PTR",)
Operations = Iterator[tuple[str, Callable[[], object]]]


def contents(count: int) -> Iterator[Command]:
    """Yield the commands that fill a registry with about ``count`` instances.

    The number of services equals the number of instances per service. A tenth of the instances are
    on one node, and some have a health check.
    """
    yield PutNode(NodeEntry("big", "127.250.0.1"))
    yield PutNode(NodeEntry("small", "127.250.0.2"))
    for n in range(10):
        node = "small" if n else "big"
        yield Register(Instance("ten", f"t{n}", f"127.251.0.{n}", 80, tags=("http",), node=node))
    for n in range(count):
        service, machine = f"s{n // isqrt(count)}", n // 20
        node = "big" if n % 10 == 0 else f"m{machine}" if n % 2 else ""
        host = f"127.1.{machine >> 8}.{machine & 255}"
        yield Register(Instance(service, f"i{n}", host, 80, tags=("http",), node=node))
        if n % 50 == 0:
            yield PutCheck(service, f"i{n}", "", Check(f"c{n}", kind="manual"), "passing")


class ApiClients:
    """Clients for all APIs of one registry. An operation raises an exception if it fails."""

    def __init__(self, native: str, web: str, dns: str, xds: str = "") -> None:
        self._native_address, self._dns, self._xds = _split(native), _split(dns), xds
        self._http = http.client.HTTPConnection(web, timeout=600)
        self._lock = ""
        self._last_id = 0

    def __enter__(self) -> ApiClients:
        self._socket = socket.create_connection(self._native_address)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._frames = self._socket.makefile("rb")
        self.native(wire.HELLO, wire.Hello(1))
        return self

    def __exit__(self, *_: object) -> None:
        for each in (self._frames, self._socket, self._http):
            each.close()

    def short(self) -> Operations:
        for name, request in NATIVE.items():
            yield f"native {name}", partial(self.native, *request)
        for line, body in OVER_HTTP.items():
            yield line, partial(self.http, line, body)
        for question in DNS:
            yield f"DNS {question}", partial(self.look_up, question)
        if self._xds:
            yield "xDS endpoints", self._endpoints

    def long(self) -> Operations:
        yield "native list", partial(self.native, wire.LIST, 0)
        yield "native watch of all services", partial(self.native, wire.WATCH, wire.Watch(""))
        for path in LONG_OVER_HTTP:
            yield f"GET {path}", partial(self.http, f"GET {path}")

    def native(self, kind: int, request: object) -> None:
        self._last_id += 1
        self._socket.sendall(encode_frame(kind, self._last_id, wire.encode(request)))
        while True:
            size, reported, frame_id = struct.unpack(">IBI", self._frames.read(9))
            body = self._frames.read(size - 5)
            assert reported != wire.FAULT, body
            has_more = reported == wire.SNAPSHOT and body.endswith(wire.encode(True))
            if reported == wire.PING:
                self._socket.sendall(encode_frame(wire.PONG, frame_id))
            elif frame_id == self._last_id and not has_more:
                break
        if reported == wire.OUTCOMES:
            assert all(
                type(each) is int for each in provider_wire.decode_outcomes(body).outcomes
            ), body
        if kind == wire.WATCH:
            self._socket.sendall(encode_frame(wire.UNWATCH, frame_id))
            self.native(wire.PING, None)

    def http(self, line: str, body: Any = None) -> None:
        method, path = line.format(lock=self._lock).split()
        headers = {"Accept": "application/json", "Content-Type": "application/json"}
        self._http.request(method, path, body and json.dumps(body), headers)
        response = self._http.getresponse()
        assert response.status < 300, (line, response.status, response.read())
        if "/watch" in path:
            seen = b""
            while b"]}\n\n" not in seen:
                seen = seen[-4:] + response.read1()
            self._http.close()
            self.http("GET /healthz")
        elif path.endswith("/session/create"):
            self._lock = json.load(response)["ID"]
        else:
            while response.read(1 << 20):
                pass

    def look_up(self, question: str) -> None:
        host, port = self._dns
        request = message.make_query(*question.split(), use_edns=0)
        for send in (query.udp, query.tcp):
            assert send(request, host, 60, port).answer, question

    def _endpoints(self) -> None:
        import grpc
        from envoy.service.discovery.v3 import ads_pb2_grpc, discovery_pb2

        kind = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
        request = discovery_pb2.DiscoveryRequest(type_url=kind, resource_names=["ten"])
        requests: SimpleQueue[object] = SimpleQueue()
        requests.put(request)
        with grpc.insecure_channel(self._xds) as channel:
            stub = ads_pb2_grpc.AggregatedDiscoveryServiceStub(channel)
            assert next(stub.StreamAggregatedResources(iter(requests.get, None))).resources
        requests.put(None)


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)
