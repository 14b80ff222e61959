"""Tests for the xDS server, using a real gRPC client and a real node."""

import asyncio
import logging
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from envoy.service.discovery.v3 import discovery_pb2

from tests.compat.xds.unit.grpc_client import Registry, Stream, ports, xds_registry
from tests.compat.xds.unit.records import record
from tests.support.nodes import running_server
from tests.support.waiting import poll_until
from waypost._base.net import protobuf
from waypost._base.protocol.calls.call_settings import NO_CALL_SETTINGS
from waypost._compat.xds import streams
from waypost._compat.xds.limits import NAMES_MAX, XDS_REQUEST_BYTES_MAX
from waypost._compat.xds.messages import decode_delta, decode_sotw
from waypost._compat.xds.resource_cache import ResourceCache
from waypost._compat.xds.resources import CDS, EDS, LDS
from waypost._compat.xds.server import XdsServer
from waypost._compat.xds.sotw import SotwStream
from waypost._compat.xds.streams import XdsStreams
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Overloaded, Unavailable
from waypost.model import Instance

pytestmark = pytest.mark.slow


@pytest.fixture
def stream(registry: Registry) -> Iterator[Stream]:
    stream = Stream(registry)
    yield stream
    stream.end()


def test_change_is_pushed_with_its_revision(registry: Registry, stream: Stream) -> None:
    registry.register("orders", "a", 81)
    stream.request(EDS, "orders")
    first = stream.receive()
    stream.respond(first, "orders")

    registry.register("billing", "x")
    registry.register("orders", "b", 82)
    second = stream.receive()

    node = registry.server.node
    assert ports(first) == {81}
    assert ports(second) == {81, 82}
    assert first.version_info == f"{node.cluster}.1"
    assert second.version_info == f"{node.cluster}.3"


def test_node_without_a_quorum_ends_its_streams_but_serves_new_ones(
    registry: Registry, stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream.request(EDS, "orders")
    stream.respond(stream.receive(), "orders")

    monkeypatch.setattr(registry.server.node.freshness, "is_cut_off", lambda: True)

    with pytest.raises(grpc.RpcError, match="lost contact with a quorum"):
        stream.receive()
    again = Stream(registry)
    again.request(EDS, "orders")
    assert again.receive().resources
    again.end()


def test_changes_before_an_ack_are_coalesced(registry: Registry, stream: Stream) -> None:
    stream.request(EDS, "orders")
    first = stream.receive()
    for n in range(20):
        registry.register("orders", f"i{n}", 1000 + n)

    stream.respond(first, "orders")

    assert len(ports(stream.receive())) == 20
    assert registry.metric("responses_total") == 2


def test_delta_protocol_is_served(registry: Registry) -> None:
    registry.register("team-a/orders", "a")
    stream = Stream(registry, "DeltaAggregatedResources")
    request = discovery_pb2.DeltaDiscoveryRequest(type_url=CDS)

    stream.send_frame(request.SerializeToString())
    response = discovery_pb2.DeltaDiscoveryResponse.FromString(next(stream.call))
    stream.end()

    assert [each.name for each in response.resources] == ["orders.service.team-a.ns"]


def test_every_nack_is_counted_and_the_first_is_logged(
    registry: Registry, stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "waypost.api.xds")
    stream.request(EDS, "orders", node={"id": "c1", "user_agent_name": "picky"})

    for n in range(3):
        stream.respond(stream.receive(), "orders", error="no such locality")
        poll_until(
            lambda count=n + 1: registry.metric("refused_total") == count, "the NACK is counted"
        )
        registry.register("orders", f"i{n}", 1000 + n)

    (line,) = [each.getMessage() for each in caplog.records if each.name == "waypost.api.xds"]
    assert line == (
        "Client 'c1 picky' rejected the ClusterLoadAssignment update for orders and keeps its "
        "previous configuration: no such locality"
    )


def test_unsupported_request_is_logged_once_and_ignored(
    stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    for kind in (LDS, LDS, "type.googleapis.com/envoy.service.runtime.v3.Runtime"):
        stream.request(kind)
    stream.request(EDS, "orders")

    assert stream.receive().type_url == EDS
    listeners, runtime = [r.getMessage() for r in caplog.records if r.name == "waypost.api.xds"]
    assert "no response to its request for 'Listener'" in listeners
    assert "'Runtime'" in runtime


def test_instance_with_host_name_is_logged_and_omitted(
    registry: Registry, stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "waypost.api.xds")
    named = Instance("orders", "a", "db.internal", 80)
    submit = registry.thread.submit
    submit(registry.server.registry.register(named, ttl_ms=0)).result()

    stream.request(EDS, "orders")

    assert ports(stream.receive()) == set()
    assert (
        "orders has 1 of 1 instances registered with a host name, such as 'db.internal'"
        in caplog.text
    )


def test_malformed_request_ends_the_stream(stream: Stream) -> None:
    stream.send_frame(b"\xff\xff\xff")

    with pytest.raises(grpc.RpcError) as failed:
        next(stream.call)
    assert cast("grpc.Call", failed.value).code() is grpc.StatusCode.INVALID_ARGUMENT


def test_restored_snapshot_is_pushed(registry: Registry, stream: Stream) -> None:
    registry.register("orders", "a", 81)
    stream.request(EDS, "orders")
    stream.respond(stream.receive(), "orders")
    with xds_registry() as other:
        for port in (82, 83):
            other.register("orders", f"i{port}", port)
        chunks = list(other.server.node.dump()[1])

    async def restore() -> None:
        node = registry.server.node
        node.restored(node.load(iter(chunks)))

    registry.thread.submit(restore()).result()

    assert ports(stream.receive()) == {82, 83}


def test_cached_names_per_service_are_bounded() -> None:
    records = {"a": record("a")}
    cache = ResourceCache(
        lambda: cast(
            "Any",
            SimpleNamespace(
                call_settings=lambda _: NO_CALL_SETTINGS,
                routing=lambda _: None,
                service=lambda _: records,
            ),
        )
    )

    for port in range(1_000):
        resource = cache.find(EDS, f"orders:{port}")
        assert resource is not None
        assert resource.name == f"orders:{port}"

    assert len(cache._cache["orders"]) < 1_000


def test_catalog_is_watched_only_while_streams_are_open(registry: Registry) -> None:
    watches = registry.server.node.observers.watches
    assert len(watches) == 0
    one, other = Stream(registry), Stream(registry)
    for each in (one, other):
        each.request(EDS, "orders")
        each.receive()

    assert len(watches) == 1
    one.end()
    poll_until(lambda: registry.metric("streams") == 1, "one stream is left")
    assert len(watches) == 1
    other.end()
    poll_until(lambda: registry.metric("streams") == 0, "no stream is left")
    assert len(watches) == 0


def test_stream_over_the_limit_is_rejected(
    registry: Registry, stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "STREAMS_MAX", 1)
    stream.request(EDS, "orders")
    stream.receive()
    refused = Stream(registry)

    with pytest.raises(grpc.RpcError) as failed:
        next(refused.call)
    refused.end()

    assert cast("grpc.Call", failed.value).code() is grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize(
    ("names", "status"),
    [(["x" * 5_000], "INVALID_ARGUMENT"), (["x" * 4_000, "y" * 4_000], "RESOURCE_EXHAUSTED")],
)
def test_resource_names_are_limited_in_bytes(
    registry: Registry, names: list[str], status: str
) -> None:
    registry.server.registry.connection_tracker.accounts.limits = Limits(bytes=10_000)
    limited = Stream(registry)
    limited.request(EDS, *names)

    with pytest.raises(grpc.RpcError) as failed:
        next(limited.call)
    limited.end()

    assert cast("grpc.Call", failed.value).code().name == status


async def test_node_without_leader_contact_rejects_streams() -> None:
    reads = SimpleNamespace(
        across_sites=lambda: SimpleNamespace(missing_sites=None),
        on_site_change=lambda _: None,
        admit=lambda _: None,
        require_providers=lambda: None,
        age_ms=AGE_UNKNOWN_MS,
        revision=0,
    )
    with pytest.raises(Unavailable, match="no contact with a leader"):
        XdsStreams(cast("ReadView", reads)).begin(cast("Any", None))


def test_stop_ends_open_streams(registry: Registry, stream: Stream) -> None:
    stream.request(EDS, "orders")
    stream.receive()

    registry.thread.stop()

    with pytest.raises(grpc.RpcError) as failed:
        next(stream.call)
    assert cast("grpc.Call", failed.value).code() in (
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNAVAILABLE,
    )


def test_oversized_request_is_rejected(stream: Stream) -> None:
    stream.request(CDS, node={"cluster": "x" * XDS_REQUEST_BYTES_MAX})

    with pytest.raises(grpc.RpcError):
        stream.receive()
    assert stream.call.code() == grpc.StatusCode.RESOURCE_EXHAUSTED


@pytest.mark.parametrize("field", ["resource_names_subscribe", "resource_names_unsubscribe"])
def test_names_are_counted_before_they_are_converted(field: str) -> None:
    request = discovery_pb2.DeltaDiscoveryRequest(**{field: [""] * (NAMES_MAX + 1)})

    with pytest.raises(Overloaded):
        decode_delta(request.SerializeToString())


def test_node_metadata_is_not_parsed() -> None:
    node = protobuf.message(1, b"envoy-1") + protobuf.message(3, b"\xff")

    assert decode_sotw(protobuf.message(2, node))[1] == "envoy-1"


async def test_disconnect_during_a_write_cancels_the_handler() -> None:
    class DisconnectedContext:
        """The context of a call whose client has disconnected."""

        invocation_metadata = staticmethod(tuple)

        def peer(self) -> str:
            return "ipv4:127.0.0.1:1"

        async def send_initial_metadata(self, _: object) -> None:
            raise grpc.aio.InternalError

    async with running_server() as server:
        xds = XdsServer(server.node, server.features, "127.0.0.1")
        with pytest.raises(asyncio.CancelledError):
            context = cast("Any", DisconnectedContext())
            await xds._serve_discovery(SotwStream, context, is_behind_front=False)
