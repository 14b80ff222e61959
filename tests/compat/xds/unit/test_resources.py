"""Check the xDS encoding against the generated protobuf classes."""

from typing import Any

import pytest
from envoy.config.cluster.v3 import cluster_pb2
from envoy.config.endpoint.v3 import endpoint_pb2
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2,
)
from envoy.service.discovery.v3 import discovery_pb2
from google.rpc import status_pb2

from tests.compat.xds.unit.grpc_client import RESOURCE_CLASSES
from tests.compat.xds.unit.records import record
from waypost._compat.xds.delta import DeltaRequest
from waypost._compat.xds.dirty_names import NAMES_AT_ONCE
from waypost._compat.xds.messages import decode_delta, decode_sotw, encode_delta, encode_sotw
from waypost._compat.xds.resources import (
    CDS,
    EDS,
    IN_ORDER,
    LDS,
    RDS,
    Response,
    assignments_of,
    encode_resource,
)
from waypost._compat.xds.sotw import SotwRequest
from waypost._server.runtime.chunking import at_once
from waypost.errors import Invalid

pytestmark = pytest.mark.slow

RECORDS = [
    record("a", "10.0.0.1", 8080, weight=2, zone="north"),
    record("b", "10.0.0.2", 8080, weight=2, zone="north", health="draining"),
    record("c", "::1", 8080, weight=3, zone="south"),
]


def read(kind: str, name: str = "orders", service: str = "orders", records: Any = RECORDS) -> Any:
    resource = encode_resource(kind, name, service, at_once(assignments_of(records, None)))
    response = discovery_pb2.DiscoveryResponse.FromString(
        b"".join(encode_sotw(Response(kind, "1", [resource]), "v"))
    )
    (packed,) = response.resources
    message = RESOURCE_CLASSES[kind]()
    assert packed.Unpack(message)
    return message


@pytest.mark.parametrize(("variant", "port"), [("", 80), (":h2", 90), (":grpc", 90)])
def test_grpc_calls_get_the_named_port_once(variant: str, port: int) -> None:
    records = [record("a", ports={"grpc": 90}), record("b", port=81, ports={"grpc": 90})]

    (locality,) = read(EDS, f"orders{variant}", records=records).endpoints

    ports = [each.endpoint.address.socket_address.port_value for each in locality.lb_endpoints]
    assert ports == [port, 81]


@pytest.mark.parametrize(("variant", "port"), [("", 90), (":h2", 80), (":grpc", 80)])
def test_http_calls_get_the_named_port_once(variant: str, port: int) -> None:
    records = [record("a", ports={"http": 90}), record("b", port=81, ports={"http": 90})]

    (locality,) = read(EDS, f"orders{variant}", records=records).endpoints

    ports = [each.endpoint.address.socket_address.port_value for each in locality.lb_endpoints]
    assert ports == [port, 81]


def test_listener_has_routes_and_the_router_filter() -> None:
    listener = read(LDS, "orders.service.team-a.ns:80", "team-a/orders")
    manager = http_connection_manager_pb2.HttpConnectionManager()

    assert listener.name == "orders.service.team-a.ns:80"
    assert listener.api_listener.api_listener.Unpack(manager)
    assert manager.rds.route_config_name == "orders.service.team-a.ns:grpc"
    assert manager.rds.config_source.HasField("ads")
    assert [each.name for each in manager.http_filters] == ["router"]


def test_default_route_leads_to_the_cluster() -> None:
    (host,) = read(RDS, "orders.service.team-a.ns:grpc", "team-a/orders").virtual_hosts

    assert list(host.domains) == ["*"]
    (route,) = host.routes
    assert route.match.prefix == ""
    assert route.match.HasField("prefix")
    assert route.route.cluster == "orders.service.team-a.ns:grpc"


@pytest.mark.parametrize("variant", ["", ":h2", ":grpc"])
def test_cluster_gets_its_endpoints_over_ads(variant: str) -> None:
    cluster = read(CDS, f"orders.service.team-a.ns{variant}", "team-a/orders")

    assert cluster.type == cluster_pb2.Cluster.EDS
    assert cluster.eds_cluster_config.service_name == f"orders.service.team-a.ns{variant}"
    assert cluster.eds_cluster_config.eds_config.HasField("ads")


def test_only_usable_endpoints_are_sent_with_addresses_and_weights() -> None:
    assignment = read(EDS)

    north, south = assignment.endpoints
    assert assignment.cluster_name == "orders"
    assert (north.locality.zone, north.load_balancing_weight.value) == ("north", 2)
    assert (south.locality.zone, south.load_balancing_weight.value) == ("south", 3)
    received = [
        (
            each.endpoint.address.socket_address.address,
            each.endpoint.address.socket_address.port_value,
            each.health_status,
            each.load_balancing_weight.value,
        )
        for locality in assignment.endpoints
        for each in locality.lb_endpoints
    ]
    assert received == [("10.0.0.1", 8080, 1, 2), ("::1", 8080, 1, 3)]


def test_instance_without_zone_has_an_empty_locality() -> None:
    resource = encode_resource(
        EDS, "orders", "orders", at_once(assignments_of([record("a")], None))
    )
    assignment = endpoint_pb2.ClusterLoadAssignment.FromString(
        discovery_pb2.DiscoveryResponse.FromString(
            b"".join(encode_sotw(Response(EDS, "1", [resource]), "v"))
        )
        .resources[0]
        .value
    )

    assert assignment.endpoints[0].HasField("locality")


@pytest.mark.parametrize("kind", IN_ORDER)
def test_version_depends_only_on_content(kind: str) -> None:
    versions = {
        encode_resource(kind, "orders", "orders", at_once(assignments_of(records, None))).version
        for records in (RECORDS, RECORDS[::-1], RECORDS[:1])
    }

    assert len(versions) == (2 if kind == EDS else 1)


def test_responses_decode_with_the_generated_classes() -> None:
    some = [encode_resource(RDS, f"o{n}", "orders") for n in range(NAMES_AT_ONCE + 1)]
    many = [record(f"i{n}", f"10.0.{n >> 8}.{n & 255}") for n in range(1_000)]
    some.append(encode_resource(EDS, "orders", "orders", at_once(assignments_of(many, None))))

    sotw = discovery_pb2.DiscoveryResponse.FromString(
        b"".join(encode_sotw(Response(RDS, "7", some), "c.12"))
    )
    assert (sotw.version_info, sotw.nonce, sotw.type_url) == ("c.12", "7", RDS)
    assert [each.SerializeToString() for each in sotw.resources] == [each.body for each in some]

    delta = discovery_pb2.DeltaDiscoveryResponse.FromString(
        b"".join(encode_delta(Response(RDS, "7", some, ["x", "y"]), "c.12"))
    )
    assert (delta.system_version_info, delta.nonce, delta.type_url) == ("c.12", "7", RDS)
    assert [
        (each.name, each.version, each.resource.SerializeToString()) for each in delta.resources
    ] == [(each.name, each.version, each.body) for each in some]
    assert list(delta.removed_resources) == ["x", "y"]


def test_requests_decode_with_all_fields() -> None:
    error = status_pb2.Status(code=3, message="no")
    sotw = discovery_pb2.DiscoveryRequest(
        type_url=LDS, resource_names=["a", "b"], response_nonce="3", version_info="c.9",
        error_detail=error, node={"id": "n1", "user_agent_name": "envoy"},
    )  # fmt: skip
    delta = discovery_pb2.DeltaDiscoveryRequest(
        type_url=EDS, resource_names_subscribe=["a"], resource_names_unsubscribe=["b"],
        initial_resource_versions={"c": "1"}, response_nonce="3",
    )  # fmt: skip

    assert decode_sotw(sotw.SerializeToString()) == (
        SotwRequest(LDS, ("a", "b"), "3", "c.9", "no"), "n1 envoy",
    )  # fmt: skip
    assert decode_delta(delta.SerializeToString()) == (
        DeltaRequest(EDS, ("a",), ("b",), {"c": "1"}, "3", None), "",
    )  # fmt: skip


def test_malformed_request_is_rejected() -> None:
    with pytest.raises(Invalid, match="DiscoveryRequest"):
        decode_sotw(b"\xff\xff\xff")
