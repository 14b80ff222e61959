"""Check the policy in the xDS resources. ../interop/test_policy.py shows its effects."""

import re
from typing import Any

import msgspec
import pytest
from envoy.config.cluster.v3 import cluster_pb2
from envoy.extensions.transport_sockets.tls.v3 import tls_pb2
from envoy.extensions.upstreams.http.v3 import http_protocol_options_pb2
from google.protobuf import any_pb2

from tests.compat.xds.unit.grpc_client import RESOURCE_CLASSES, Stream, xds_registry
from tests.compat.xds.unit.records import record
from tests.support.nodes import running_server
from waypost._compat.xds.names import name_of
from waypost._compat.xds.resource_cache import ResourceCache
from waypost._compat.xds.resources import CDS, EDS, RDS, Resource, assignments_of, encode_resource
from waypost._server.runtime.chunking import at_once
from waypost.model import Health, Instance, Record

pytestmark = pytest.mark.slow

TWO = (record("a", port=1), record("b", port=2))


def decoded(kind: str, resource: Resource | None) -> Any:
    assert resource is not None
    return RESOURCE_CLASSES[kind].FromString(any_pb2.Any.FromString(resource.body).value)


def read(kind: str, name: str, records: tuple[Record, ...] = TWO, service: str = "orders") -> Any:
    assignments = at_once(assignments_of(records, None))
    return decoded(kind, encode_resource(kind, name, service, assignments))


def action_for(headers: dict[str, str]) -> Any:
    """Return the action of the first of Envoy's routes that matches a request."""

    def matches(matcher: Any) -> bool:
        value, text = headers.get(matcher.name), matcher.string_match
        pattern = text.safe_regex.regex or re.escape(text.prefix) + ".*"
        return value is not None and bool(re.fullmatch(pattern, value))

    (host,) = read(RDS, "orders").virtual_hosts
    return next(each.route for each in host.routes if all(map(matches, each.match.headers)))


@pytest.mark.parametrize(
    ("headers", "protocol", "is_repeatable"),
    [
        ({":method": "GET"}, "http_protocol_options", True),
        ({":method": "PUT"}, "http_protocol_options", True),
        ({":method": "POST"}, "http_protocol_options", False),
        ({":method": "PATCH"}, "http_protocol_options", False),
        ({":method": "POST", "idempotency-key": "1"}, "http_protocol_options", True),
        ({":method": "POST", "content-type": "application/grpc"}, "http2_protocol_options", False),
    ],
)
def test_request_decides_protocol_and_retries(
    headers: dict[str, str], protocol: str, is_repeatable: bool
) -> None:
    action = action_for(headers)
    (packed,) = read(CDS, action.cluster).typed_extension_protocol_options.values()
    options = http_protocol_options_pb2.HttpProtocolOptions.FromString(packed.value)

    assert options.explicit_http_config.WhichOneof("protocol_config") == protocol
    last = "reset" if is_repeatable else "reset-before-request"
    assert action.retry_policy.retry_on.split(",") == ["connect-failure", "refused-stream", last]
    assert action.retry_policy.retry_host_predicate
    assert action.HasField("timeout")
    assert action.timeout.ToNanoseconds() == 0
    assert [each.upgrade_type for each in action.upgrade_configs] == ["websocket"]


def test_grpc_gets_no_retries_and_no_field_that_it_rejects() -> None:
    (route,) = read(RDS, "orders:grpc").virtual_hosts[0].routes

    assert not route.route.HasField("retry_policy")
    assert not read(CDS, route.route.cluster).transport_socket_matches


@pytest.mark.parametrize("name", ["orders", "orders:h2", "orders:grpc"])
def test_cluster_has_no_limit_and_ejects_a_minority(name: str) -> None:
    cluster = read(CDS, name)

    assert cluster.circuit_breakers.thresholds[0].max_requests.value > 10**9
    assert cluster.outlier_detection.enforcing_failure_percentage.value == 100
    assert cluster.outlier_detection.max_ejection_percent.value < 50


def test_envoys_retries_have_a_budget() -> None:
    (limits,) = read(CDS, "orders").circuit_breakers.thresholds

    assert limits.retry_budget.budget_percent.value == 20


def test_only_instances_that_declare_tls_match_the_tls_socket() -> None:
    plain, other = TWO
    instance = msgspec.structs.replace(other.instance, meta={"scheme": "https"})
    secure = msgspec.structs.replace(other, instance=instance)

    (socket,) = read(CDS, "orders").transport_socket_matches
    (locality,) = read(EDS, "orders", (plain, secure)).endpoints

    metadata = [dict(each.metadata.filter_metadata) for each in locality.lb_endpoints]
    assert metadata == [{}, {"envoy.transport_socket_match": socket.match}]


def test_long_service_name_gives_a_valid_server_name() -> None:
    cluster: cluster_pb2.Cluster = read(CDS, "o" * 300, service="o" * 300)

    packed = cluster.transport_socket_matches[0].transport_socket.typed_config
    assert tls_pb2.UpstreamTlsContext.FromString(packed.value).sni == "o" * 255


async def test_grpc_cannot_eject_the_last_instance() -> None:
    async with running_server() as server:
        cache = ResourceCache(lambda: server.registry.unfiltered.catalog)

        async def may_eject_after(port: int, health: Health) -> bool:
            instance = Instance("orders", f"i{port}", "127.0.0.1", port)
            await server.registry.register(instance, ttl_ms=0, health=health)
            cache.forget(["orders"])
            return bool(decoded(CDS, cache.find(CDS, "orders:grpc")).HasField("outlier_detection"))

        assert not await may_eject_after(1, "passing")
        assert await may_eject_after(2, "passing")
        assert not await may_eject_after(2, "draining")


def test_only_libraries_that_eject_safely_get_outlier_detection() -> None:
    received: dict[str, bool] = {}
    with xds_registry() as registry:
        registry.register("orders", "a", 1)
        registry.register("orders", "b", 2)
        for library in "gRPC Go", "gRPC Java", "":
            stream = Stream(registry)
            stream.request(CDS, "orders:grpc", node={"id": "n", "user_agent_name": library})
            cluster = cluster_pb2.Cluster.FromString(stream.receive().resources[0].value)
            stream.end()
            assert cluster.HasField("circuit_breakers")
            received[library] = cluster.HasField("outlier_detection")

    assert received == {"gRPC Go": True, "gRPC Java": False, "": False}


async def test_wildcard_omits_a_name_that_envoy_could_not_request() -> None:
    async with running_server() as server:
        cache = ResourceCache(lambda: server.registry.unfiltered.catalog)
        service = "a" + ":" * 2_000
        await server.registry.register(Instance(service, "a", "127.0.0.1", 1), ttl_ms=0)

        assert not cache.lists(name_of(service))
        assert cache.further_clusters(service) == []
