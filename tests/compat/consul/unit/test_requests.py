"""Tests for arbitrary requests, and for selecting the agent by the client's address."""

import contextlib
import json
from collections.abc import AsyncIterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support.nodes import running_server
from tests.unit.server.api.direct import DirectClient
from waypost._compat.consul.app import ConsulApi
from waypost._compat.consul.routes import ROUTES

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def api() -> AsyncIterator[DirectClient]:
    async with running_server(http_port=None) as server:
        registry = server.registry
        yield DirectClient(ConsulApi(server.features, registry.unfiltered, "10.0.0.1:8300"))


async def test_node_is_chosen_by_header_or_client_address() -> None:
    async with api() as client:
        body = json.dumps({"Name": "web", "Port": 80, "Check": {"TTL": "1m"}}).encode()
        path = "/v1/agent/service/register"
        for host in ("10.0.0.9", "127.0.0.1", "::1", "::ffff:10.0.0.7", "2001:db8::1"):
            assert await client.request("PUT", path, body=body, host=host) == (200, b"")
        await client.request("PUT", path, body=body, headers={"x-waypost-node": "m1"})
        _, content = await client.request("GET", "/v1/health/service/web")
        nodes = {each["Node"]["Node"]: each["Node"]["Address"] for each in json.loads(content)}
        assert nodes == {
            "10.0.0.9": "10.0.0.9",
            "local": "10.0.0.1",
            "::ffff:10.0.0.7": "::ffff:10.0.0.7",
            "2001:db8::1": "2001:db8::1",
            "m1": "10.0.0.9",
        }
        _, content = await client.request("GET", "/v1/agent/services", host="127.0.0.2")
        assert list(json.loads(content)) == ["web"]
        _, content = await client.request("GET", "/v1/agent/services", host="10.0.0.8")
        assert json.loads(content) == {}


_PATHS = sorted({operation.path for operation in ROUTES})
_words = st.sampled_from(
    ["web", "consul", "", "a/b", "é", "%", "..", "x" * 300, "service:web", "local", "any"]
)
_PARAMETERS = """
    index=1 index=x wait=1ms wait= filter=a== filter=Node==x stale near=_agent tag= tag=A&tag=b
    node-meta=a passing passing=2 dc=dc1 dc=x pretty hash=x enable=true cas=0 acquire=x recurse
    keys raw flags=x token=t node=%00 node=m1 %ff=%ff peer=p cached max_stale=1h consistent
    separator=/ release=x reason=r name=x format=text replace-existing-checks
"""
_NAMES = """
    Name ID Node Address Port Tags Meta Check Checks TTL HTTP Interval Status Service Weights
    Passing ServiceID KV Key Verb Value Session LockDelay Header TaggedAddresses CheckID
"""
_parameters = st.sampled_from([*_PARAMETERS.split(), "note=" + "n" * 5000])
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
    # Without a short wait, a query with an index would block for minutes.
    st.lists(_parameters, max_size=3).map(
        lambda parameters: "&".join(
            [*(["wait=1ms"] if "index=1" in parameters else []), *parameters]
        )
    ),
    _bodies,
)


@settings(max_examples=40)
@given(st.lists(_requests, min_size=5, max_size=25))
async def test_arbitrary_request_causes_no_internal_error(
    requests: list[tuple[str, str, str, str, bytes]],
) -> None:
    async with api() as client:
        for method, path, rest, query, body in requests:
            request = "/v1/" + path.replace("{rest}", rest)
            status, content = await client.request(method, request, query=query, body=body)
            assert 200 <= status < 600
            assert not content.startswith(b"internal error"), (method, request, query, body)


async def test_deeply_nested_body_gets_400() -> None:
    async with api() as client:
        for body in (b"[" * 100_000, b'{"Check":' * 100_000, b'{"Meta":{"a":1}}'):
            status, content = await client.request("PUT", "/v1/agent/service/register", body=body)
            assert status == 400, content


@pytest.mark.parametrize(("depth", "expected"), [(98, 200), (99, 400), (1_500, 400)])
async def test_nesting_of_a_registration_is_limited(depth: int, expected: int) -> None:
    nested = b"[" * depth + b"]" * depth
    fields = b'"Name": "a", "Address": "127.0.0.1", "Port": 1, "Meta": {"a": "%s"}' % (b"[" * 200)
    body = b'{%s, "Proxy": {"Config": %s}}' % (fields, nested)
    async with api() as client:
        status, content = await client.request("PUT", "/v1/agent/service/register", body=body)

    assert status == expected, content
    assert (b"nested too deeply" in content) == (expected == 400)
