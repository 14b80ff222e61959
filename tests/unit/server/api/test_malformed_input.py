"""Replace each part of a valid request with malformed values. No API may fail on any of them."""

import asyncio
import contextlib
import gzip
import json
import re
from collections.abc import AsyncIterator, Iterator
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
import pytest

from tests.support.extensions import marks_for
from tests.support.nacos_peer import Peer as NacosPeer
from tests.support.native_harness import native_harness
from tests.support.nodes import LocalServer
from tests.support.standings import confirmation
from waypost._base.net import protobuf
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.standing import StandingRequest

pytestmark = pytest.mark.slow

FEW: list[Any] = [2**64, -(2**63), "9" * 400, "a\x00\ud800", [[]], 10**400, "http://["]
MANY: list[Any] = [
    *(None, True, 0, -1, 2**31, 2**63 - 1, 2**63, 1e308, -1e308, 1e-320, 0.5, {}, [None]),
    *(float("nan"), float("inf"), {"a": None}, "", " ", "0", "-1", "NaN", "inf", "1e999", "1e308"),
    *(
        "9" * 18,
        "9" * 19,
        "9" * 5_000,
        "9" * 18 + "h",
        "-5s",
        "\N{SUPERSCRIPT TWO}",
        "\x00",
        "\r\n",
    ),
    *("\N{ARABIC-INDIC DIGIT THREE}", "\N{GRINNING FACE}", "\ufffe", "\u0130" * 2_000, "%", "%ff"),
    *("/", "..", "[", "http://[::1", "{}", "[]", "null", "[" * 2_000, "a" * 70_000),
    *("0001-01-01T00:00:00+23:59", "9999-12-31T23:59:59-23:59", "@@", "*", "a." * 130),
]
# Some of the strings are valid host names, which the node looks up to test an instance's address.
looks_up = pytest.mark.blocked_hosts(*(each.lower() for each in MANY if isinstance(each, str)))
values = pytest.mark.parametrize(
    "values", [FEW, pytest.param(MANY, marks=[pytest.mark.prove, looks_up])], ids=["few", "many"]
)

INSTANCE = "/api/v1/services/web/instances/a"
WHERE = {"host": "127.0.0.1", "port": 9, "ttl": 0}
CHECK = {"id": "c", "kind": "http", "target": "http://127.0.0.1:9/", "interval": 9, "timeout": 1}
SERVICE = {"Service": "web", "ID": "c", "Port": 1, "Tags": ["a"], "Weights": {"Passing": 1}}
CONSUL_CHECK = {"CheckID": "k", "Name": "k", "Status": "passing", "Notes": "n", "Output": "o"}
NODE = {"Node": "n", "Address": "127.0.0.1"}
EUREKA = {
    "app": "WEB",
    "instanceId": "e",
    "hostName": "localhost",
    "ipAddr": "127.0.0.1",
    "port": {"$": 1, "@enabled": "true"},
    "status": "UP",
    "countryId": 1,
    "vipAddress": "web",
    "leaseInfo": {"durationInSecs": 90, "renewalIntervalInSecs": 30},
    "metadata": {"a": "b"},
    "dataCenterInfo": {"name": "MyOwn"},
    "lastDirtyTimestamp": "1",
}
HOST = {"serviceName": "web", "groupName": "g", "namespaceId": "n", "ip": "127.0.0.1", "port": 1}
REQUESTS: list[tuple[str, dict[str, Any], Any]] = [
    (f"PUT {INSTANCE}", {}, WHERE | {"weight": 1, "tags": ["a"], "meta": {"a": "b"}, "why": "w"}),
    (f"PUT {INSTANCE}", {}, WHERE | {"ports": {"a": 1}, "incarnation": 0, "checks": [CHECK]}),
    (f"POST {INSTANCE}/renew", {"incarnation": 0}, None),
    (f"POST {INSTANCE}/weight", {}, {"weight": 1}),
    (f"PUT {INSTANCE}/drain", {}, {"why": "disk", "deadline": 0}),
    (f"PUT {INSTANCE}/override", {}, {"weight": 1, "meta": {"a": "b"}}),
    ("PUT /api/v1/splits/web", {}, {"shares": {"a": 100}}),
    ("PUT /api/v1/rollouts/web", {}, {"version": "2", "steps": [1, 50], "hold_ms": 5}),
    (f"POST {INSTANCE}/health", {}, {"health": "passing", "why": "w"}),
    (f"PUT {INSTANCE}/checks/c", {}, {"kind": "ttl", "ttl": 9, "notes": "n"}),
    (f"POST {INSTANCE}/checks/c/report", {}, {"status": "passing", "output": "o"}),
    (f"POST {INSTANCE}/drain", {}, {"deadline": 0}),
    (f"DELETE {INSTANCE}", {"incarnation": 1}, None),
    ("GET /api/v1/services/web", {"tag": "a", "max_stale": "2s", "meta.a": "b"}, None),
    ("GET /api/v1/history", {"since": "2h", "limit": 5, "before": 9, "service": "web"}, None),
    ("GET /api/v1/past/web", {"at": "2026-01-01T00:00"}, None),
    ("GET /api/v1/overview", {"limit": 5, "name": "w"}, None),
    ("GET /api/v1/keys", {"prefix": "a"}, None),
    ("POST /api/v1/keys", {}, {"key": "a", "value": "x", "revision": 0}),
    ("GET /prometheus/sd", {"service": "web", "port": "a"}, None),
    (
        "PUT /v1/agent/service/register",
        {"node": "n"},
        {"Name": "web", "Port": 1, "Meta": {"a": "b"}, "Weights": {"Passing": 1, "Warning": 1}}
        | {"TaggedAddresses": {"lan": {"Address": "a", "Port": 1}}, "Check": {"TTL": "9s"}},
    ),
    (
        "PUT /v1/agent/check/register",
        {},
        {"Name": "k", "HTTP": "http://127.0.0.1:9/", "Interval": "9s", "Timeout": "1s"}
        | {"Header": {"a": ["b"]}, "DeregisterCriticalServiceAfter": "1m", "Method": "GET"},
    ),
    ("PUT /v1/agent/maintenance", {"enable": "false", "reason": "r"}, None),
    (
        "PUT /v1/catalog/register",
        {},
        NODE
        | {"ID": "", "NodeMeta": {"a": "b"}, "Service": SERVICE}
        | {"Check": CONSUL_CHECK | {"Definition": {"Interval": "1s", "Header": {"a": ["b"]}}}},
    ),
    ("PUT /v1/catalog/deregister", {}, {"Node": "n", "ServiceID": "c", "CheckID": "k"}),
    ("GET /v1/health/service/web", {"wait": "1ms", "filter": "Service.Port == 1"}, None),
    ("GET /v1/catalog/nodes", {"index": 1, "wait": "1ms", "node-meta": "a:b", "near": "n"}, None),
    ("GET /v1/agent/service/c", {"hash": "a", "wait": "1ms"}, None),
    ("PUT /v1/kv/a", {"flags": 1, "cas": 0}, "x"),
    ("GET /v1/kv/a", {"keys": "", "separator": "/"}, None),
    ("DELETE /v1/kv/a", {"cas": 1}, None),
    ("PUT /v1/session/create", {}, {"TTL": "10s", "LockDelay": "1s", "Behavior": "delete"}),
    ("PUT /v1/session/destroy/a", {}, None),
    ("PUT /v1/event/fire/a", {"node": "n", "service": "s", "tag": "t"}, "x"),
    ("PUT /v1/txn", {}, [{"KV": {"Verb": "cas", "Key": "b", "Value": "", "Flags": 1, "Index": 0}}]),
    ("PUT /v1/txn", {}, [{"Node": {"Verb": "cas", "Node": NODE | {"ModifyIndex": 0}}}]),
    ("PUT /v1/txn", {}, [{"Service": {"Verb": "set", "Node": "n", "Service": SERVICE}}]),
    ("PUT /v1/txn", {}, [{"Check": {"Verb": "set", "Check": CONSUL_CHECK | {"Node": "n"}}}]),
    ("POST /eureka/apps/WEB", {}, {"instance": EUREKA}),
    ("PUT /eureka/apps/WEB/a", {"status": "UP", "lastDirtyTimestamp": 1}, None),
    ("PUT /eureka/apps/WEB/a/status", {"value": "UP"}, None),
    ("PUT /eureka/apps/WEB/a/metadata", {"a": "b"}, None),
    ("POST /nacos/v1/auth/login", {"username": "a", "password": "b"}, None),
    (
        "POST /nacos/v1/ns/instance",
        HOST | {"weight": 1, "metadata": "{}", "clusterName": "c"},
        None,
    ),
    ("PUT /nacos/v1/ns/instance/beat", HOST | {"beat": '{"ip":"127.0.0.1","port":1}'}, None),
    ("GET /nacos/v1/ns/instance/list", HOST | {"clusters": "c", "healthyOnly": "true"}, None),
    ("GET /nacos/v3/admin/ns/service/list", {"pageNo": 1, "pageSize": 5}, None),
]
HEADERS = (
    *("accept", "accept-encoding", "authorization", "cache-control", "content-encoding"),
    *("content-type", "host", "if-none-match", "origin", "x-consul-token", "x-waypost-node"),
)


@pytest.fixture(autouse=True)
def _logs_no_error(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    yield
    errors = [each for each in caplog.get_records("call") if each.levelname == "ERROR"]
    assert not {repr(each.exc_info and each.exc_info[1])[:200] for each in errors}


def variants(value: Any, values: list[Any]) -> Iterator[Any]:
    """Yield copies of a value in which one part is replaced."""
    yield from values
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from (value | {key: each} for each in variants(inner, values))
    elif isinstance(value, list):
        for at, inner in enumerate(value):
            yield from ([*value[:at], each, *value[at + 1 :]] for each in variants(inner, values))


def encoded(line: str, query: dict[str, Any], body: Any, header: str = "") -> bytes:
    content = (
        body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
    )
    head = f"{line}?{urlencode(query, errors='surrogatepass')} HTTP/1.1\r\n{header}"
    head += "host: localhost\r\ncontent-type: application/json\r\nconnection: close\r\n"
    head += f"content-length: {len(content)}\r\n\r\n"
    return head.encode(errors="surrogatepass") + content


def malformed(line: str, query: dict[str, Any], body: Any, values: list[Any]) -> Iterator[bytes]:
    yield encoded(line, query, body)
    for value in values:
        segment = quote(str(value), safe="%", errors="surrogatepass")
        yield encoded(f"{line.rpartition('/')[0]}/{segment}", query, body)
        yield from (encoded(line, query | {name: value}, body) for name in query)
        if (
            isinstance(value, str)
            and "\n" not in value
            and line.startswith(("GET /v1/h", "POST /e", "GET /api/v1/s"))
        ):
            yield from (encoded(line, query, body, f"{name}: {value}\r\n") for name in HEADERS)
    if body is not None:
        yield from (encoded(line, query, each) for each in variants(body, values))
        yield encoded(line, query, b"[" * 100_000)
        yield encoded(line, query, b'{"Unknown":')
        yield encoded(line, query, b'{"Unknown":' + b'{"a":' * 50_000)
        yield encoded(line, query, b'{"\xff":"\xff"}')
        compressed = gzip.compress(json.dumps(body).encode())
        for content in (compressed, compressed[:-9], b"x"):
            yield encoded(line, query, content, "content-encoding: gzip\r\n")


@contextlib.asynccontextmanager
async def sent(server: LocalServer, request: bytes) -> AsyncIterator[asyncio.StreamReader]:
    reader, writer = await asyncio.open_connection(*server.host_and_port("http"))
    with contextlib.closing(writer):
        writer.write(request)
        yield reader


@values
@pytest.mark.parametrize(
    ("line", "query", "body"),
    [pytest.param(*each, id=each[0], marks=marks_for(each[0])) for each in REQUESTS],
)
async def test_http_apis_never_respond_with_500(
    server: LocalServer, line: str, query: dict[str, Any], body: Any, values: list[Any]
) -> None:
    await server.register("web", "a", host="127.0.0.1", node="n")
    failures = []
    for request in malformed(line, query, body, values):
        if re.search(rb"wait=(?!1ms)", request) and b"index=" in request:
            continue  # A valid wait would block.
        async with sent(server, request) as reader:
            response = await reader.read()
        # Consul clients expect 500 if a request names a datacenter or node that does not exist.
        # Patroni expects 500 for an invalid session TTL. Nacos responds to unknown paths with 501.
        is_failure = not re.match(rb"HTTP/1.1 ([234]|501)", response) or (
            response.startswith(b"HTTP/1.1 4") and len(response) > 8_192
        )
        if is_failure and not re.search(rb"Missing node|Invalid Session TTL", response):
            failures.append((request[:100], request[-150:], response[:12], response[-150:]))

    assert not failures[:3]


NACOS_HOST = {"ip": "127.0.0.1", "port": 1, "weight": 1, "clusterName": "c", "metadata": {"a": "b"}}
CONFIG = {"tenant": "", "group": "g", "dataId": "d"}


@pytest.mark.needs("nacos")
@values
@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (
            "InstanceRequest",
            {"serviceName": "a", "type": "registerInstance", "instance": NACOS_HOST},
        ),
        ("BatchInstanceRequest", {"serviceName": "a", "instances": [NACOS_HOST]}),
        ("SubscribeServiceRequest", {"serviceName": "a", "groupName": "g", "clusters": "c"}),
        ("ServiceListRequest", {"pageNo": 1, "pageSize": 2, "namespace": "n", "groupName": "g"}),
        ("ConfigPublishRequest", CONFIG | {"content": "x", "additionMap": {"type": "json"}}),
        ("ConfigBatchListenRequest", {"configListenContexts": [CONFIG | {"md5": ""}]}),
    ],
)
async def test_nacos_grpc_never_responds_with_500(
    server: LocalServer, kind: str, body: dict[str, Any], values: list[Any]
) -> None:
    peer = await NacosPeer.connect(server.addresses["nacos"])
    with contextlib.closing(peer.transport):
        for variant in variants(body, values):
            metadata = protobuf.message(2, protobuf.message(3, kind.encode()))
            content = protobuf.message(3, protobuf.message(2, json.dumps(variant).encode()))
            response = await peer.call(metadata + content)
            assert response["errorCode"] != 500, (str(variant)[:300], response)


NATIVE_INSTANCE = ["web", "a", "127.0.0.1", 1, 1.0, "z", "v", ["t"], {"a": "b"}, {"p": 1}, 0, "n"]
NATIVE_CHECK = ["c", "", "http", "http://127.0.0.1:9/", 9_000, 0, 0, "GET", {"a": "b"}, "", False]


@values
@pytest.mark.parametrize(
    ("kind", "body"),
    [
        (wire.WRITE, [[15, [1, NATIVE_INSTANCE, "", "passing", ""], [NATIVE_CHECK]]]),
        (wire.WRITE, [[3, "web", "a", "passing", "", 0], [12, ["n", "a", "", {}, {}, 0]]]),
        (wire.RESOLVE, ["web", ["any", ["t"], "", "", {}], "default", -1]),
        (wire.WATCH, ["web", 1, True, "c"]),
        (wire.DRAIN, ["web", "b", 0, 0]),
        (wire.LOAD, ["web", "a", 1, 0, 0.5, 0.5, 0]),
        (wire.INSPECT, ["history", "web", "a", 1, 1, 5, ""]),
        (wire.INSPECT, ["history", "", "", 0, 0, 5]),
        (wire.INSPECT, ["rollouts"]),
        (wire.READY, ["web", "2", "a"]),
        (wire.ROLLOUT, ["web", "start", "2", {"steps": [1, 50], "witnesses": ["a"]}]),
        (wire.CONFIGURE, ["apply", [71, "git", {"web": {"rollout": {"steps": [1]}}}, {"a": {}}]]),
        (wire.CONFIGURE, ["diff", [71, "git", {}, {}, True, {"a": [["web"]]}, {}, "a", True]]),
        (wire.ACCESS, ["allow", "a", [["web"]], b"x" * 32, 1, True]),
        (wire.ACCESS, ["rotate", "a", [], b"y" * 32, 1]),
        (wire.APPLICATION, "shop"),
        (
            wire.APPLICATION,
            [75, {"source": "a", "programs": {"web": {"service": "web", "kind": "job"}}}, 0, []],
        ),
        (wire.AUDIT, 1),
        (wire.CERTIFICATE, b"x"),
        (wire.SIGN, [b"x", "web"]),
        (
            wire.ADMISSION,
            ["web", b"", "a", [{"name": "b", "verdict": "verified", "ago_s": 1}], [1]],
        ),
        (wire.PROTECTION, ["web", True, True]),
        (wire.STANDING, msgspec.to_builtins(StandingRequest(confirmation(), True, "a"))),
    ],
)
async def test_native_api_responds_to_every_request(
    kind: int, body: Any, values: list[Any]
) -> None:
    async with native_harness() as native:
        peer = await native.connect()
        await peer.register("web", "a")
        for variant in variants(body, values):
            try:
                frame_id = peer.request(kind, msgspec.Raw(wire.encode(variant)))
            except OverflowError, UnicodeEncodeError:
                continue  # MessagePack cannot represent the value.
            while (await peer.frame())[1] != frame_id:
                pass
