"""Tests for arbitrary requests, and for selecting the agent by the client's address."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.server.api.direct import DirectClient
from waypost._server.api.consul.app import ConsulApi
from waypost._server.api.consul.routes import ROUTES
from waypost._server.app import build_features
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.registry.operations.services import NodeRegistry


@contextlib.asynccontextmanager
async def api() -> AsyncIterator[DirectClient]:
    node = await open_node(NodeConfig(), on_fatal=print)
    try:
        registry = NodeRegistry(node)
        yield DirectClient(
            ConsulApi(build_features(registry), registry.unfiltered, "10.0.0.1:8300")
        )
    finally:
        await node.stop()


async def test_the_node_is_the_callers_address_this_server_or_as_it_is_called() -> None:
    async with api() as client:
        body = json.dumps({"Name": "web", "Port": 80, "Check": {"TTL": "1m"}}).encode()
        path = "/v1/agent/service/register"
        for host in ("10.0.0.9", "127.0.0.1", "::1", "::ffff:10.0.0.7", "2001:db8::1"):
            assert await client.request("PUT", path, body=body, host=host) == (200, b"")
        await client.request("PUT", path, body=body, headers={"x-waypost-node": "m1"})
        _, reported = await client.request("GET", "/v1/health/service/web")
        nodes = {each["Node"]["Node"]: each["Node"]["Address"] for each in json.loads(reported)}
        assert nodes == {
            "10.0.0.9": "10.0.0.9",
            "local": "10.0.0.1",
            "::ffff:10.0.0.7": "::ffff:10.0.0.7",
            "2001:db8::1": "2001:db8::1",
            "m1": "10.0.0.9",
        }
        _, reported = await client.request("GET", "/v1/agent/services", host="127.0.0.2")
        assert list(json.loads(reported)) == ["web"]
        _, reported = await client.request("GET", "/v1/agent/services", host="10.0.0.8")
        assert json.loads(reported) == {}


_PATHS = sorted({operation.path for operation in ROUTES})
_words = st.sampled_from(
    ["web", "consul", "", "a/b", "é", "%", "..", "x" * 300, "service:web", "local", "any"]
)
_GIVEN = """
    index=1 index=x wait=1ms wait= filter=a== filter=Node==x stale near=_agent tag= tag=A&tag=b
    node-meta=a passing passing=2 dc=dc1 dc=x pretty hash=x enable=true cas=0 acquire=x recurse
    keys raw flags=x token=t node=%00 node=m1 %ff=%ff peer=p cached max_stale=1h consistent
    separator=/ release=x reason=r name=x format=text replace-existing-checks
"""
_NAMES = """
    Name ID Node Address Port Tags Meta Check Checks TTL HTTP Interval Status Service Weights
    Passing ServiceID KV Key Verb Value Session LockDelay Header TaggedAddresses CheckID
"""
_parameters = st.sampled_from([*_GIVEN.split(), "note=" + "n" * 5000])
_names = st.sampled_from(_NAMES.split())
_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.text(max_size=5)
    | st.sampled_from(["web", "10s", "passing", "http://x/", "10.0.0.1", "set", "_a/b"]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_names, inner, max_size=5),
    max_leaves=12,
)
_bodies = _values.map(lambda value: json.dumps(value).encode()) | st.binary(max_size=20)
_requests = st.tuples(
    st.sampled_from(["GET", "PUT", "DELETE", "OPTIONS", "HEAD", "POST"]),
    st.sampled_from(_PATHS),
    _words,
    # Who waits for a change of what nobody changes waits for minutes, unless told otherwise first.
    st.lists(_parameters, max_size=3).map(
        lambda given: "&".join([*(["wait=1ms"] if "index=1" in given else []), *given])
    ),
    _bodies,
)


@settings(max_examples=40)
@given(st.lists(_requests, min_size=5, max_size=25))
async def test_arbitrary_request_causes_no_internal_error(
    requests: list[tuple[str, str, str, str, bytes]],
) -> None:
    async with api() as client, asyncio.timeout(60):
        for method, path, rest, query, body in requests:
            request = "/v1/" + path.replace("{rest}", rest)
            status, reported = await client.request(method, request, query=query, body=body)
            assert 200 <= status < 600
            assert not reported.startswith(b"internal error"), (method, request, query, body)


async def test_a_body_nested_without_end_is_refused() -> None:
    async with api() as client:
        for body in (b"[" * 100_000, b'{"Check":' * 100_000, b'{"Meta":{"a":1}}'):
            status, reported = await client.request("PUT", "/v1/agent/service/register", body=body)
            assert status == 400, reported
