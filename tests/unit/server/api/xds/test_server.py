"""Tests for the xDS server, using a real gRPC client and a real node."""

import asyncio
import logging
import queue
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest
from envoy.config.endpoint.v3 import endpoint_pb2
from envoy.service.discovery.v3 import discovery_pb2
from google.rpc import status_pb2

from tests.unit.server.api.mounted import mounted
from tests.unit.server.api.xds.records import record
from waypost._server.api.xds import streams
from waypost._server.api.xds.messages import decode_delta, decode_sotw
from waypost._server.api.xds.resources import CDS, EDS, LDS, ResourceCache
from waypost._server.api.xds.server import SERVICE, XdsServer, _StreamHandler
from waypost._server.api.xds.sotw import SotwStream
from waypost._server.api.xds.stream import NAMES_MAX
from waypost._server.api.xds.streams import XdsStreams
from waypost._server.app import Server, ServerThread
from waypost._server.config import ServerConfig
from waypost._server.interop import protobuf
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.views.interface import ReadView
from waypost.errors import Overloaded, Unavailable
from waypost.model import Instance
from waypost.model._limits import XDS_REQUEST_BYTES_MAX


class Registry:
    """A registry with the xDS API enabled."""

    def __init__(self, **options: Any) -> None:
        config = ServerConfig(native_port=0, http_port=None, xds_port=0, **options)
        self._thread = ServerThread(config)
        self._thread.start()

    @property
    def server(self) -> Server:
        return self._thread.server

    def register(self, service: str, id_: str, port: int = 80) -> None:
        instance = Instance(service, id_, "10.0.0.1", port)
        self._thread.submit(self.server.registry.register(instance, ttl_ms=0)).result()

    def metric(self, name: str) -> float:
        found = {
            m.name: m.samples[0][1] for m in self.server.registry.metrics.collect() if m.samples
        }
        return found[f"waypost_xds_{name}"]

    def stop(self) -> None:
        self._thread.stop()


class Stream:
    """One stream, a message at a time."""

    def __init__(
        self,
        registry: Registry,
        method: str = "StreamAggregatedResources",
        *metadata: tuple[str, str],
    ) -> None:
        self._requests: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._channel = grpc.insecure_channel(registry.server.addresses["xds"])
        self.call = self._channel.stream_stream(f"/{SERVICE}/{method}")(
            iter(self._requests.get, None), timeout=20, metadata=metadata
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


def until(is_so: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 10
    while not is_so():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@pytest.fixture
def registry() -> Iterator[Registry]:
    there = Registry()
    try:
        yield there
    finally:
        there.stop()


@pytest.fixture
def stream(registry: Registry) -> Iterator[Stream]:
    there = Stream(registry)
    try:
        yield there
    finally:
        there.end()


def test_a_change_is_pushed_with_the_revision_at_which_it_is_true(
    registry: Registry, stream: Stream
) -> None:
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


def test_many_changes_become_one_response_for_one_that_has_not_answered(
    registry: Registry, stream: Stream
) -> None:
    stream.request(EDS, "orders")
    first = stream.receive()
    for n in range(20):
        registry.register("orders", f"i{n}", 1000 + n)

    stream.respond(first, "orders")

    assert len(ports(stream.receive())) == 20
    assert registry.metric("responses_total") == 2


def test_delta_is_served_too(registry: Registry) -> None:
    registry.register("team-a/orders", "a")
    stream = Stream(registry, "DeltaAggregatedResources")
    request = discovery_pb2.DeltaDiscoveryRequest(type_url=CDS)

    stream.send_frame(request.SerializeToString())
    response = discovery_pb2.DeltaDiscoveryResponse.FromString(next(stream.call))
    stream.end()

    assert [each.name for each in response.resources] == ["orders.team-a"]


def test_a_refusal_is_counted_each_time_and_told_once(
    registry: Registry, stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "waypost.api.xds")
    stream.request(EDS, "orders", node={"id": "c1", "user_agent_name": "picky"})

    for n in range(3):
        stream.respond(stream.receive(), "orders", error="no such locality")
        until(lambda count=n + 1: registry.metric("refused_total") == count)  # type: ignore[misc]
        registry.register("orders", f"i{n}", 1000 + n)

    (line,) = [each.getMessage() for each in caplog.records if each.name == "waypost.api.xds"]
    assert line == (
        "Client 'c1 picky' rejected the ClusterLoadAssignment update for orders and keeps its "
        "previous configuration: no such locality"
    )


def test_unsupported_request_is_logged_once_and_keeps_the_stream_open(
    stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    for kind in (LDS, LDS, "type.googleapis.com/envoy.service.runtime.v3.Runtime"):
        stream.request(kind)
    stream.request(EDS, "orders")

    assert stream.receive().type_url == EDS
    listeners, runtime = [r.getMessage() for r in caplog.records if r.name == "waypost.api.xds"]
    assert "no response to its request for 'Listener'" in listeners
    assert "'Runtime'" in runtime


def test_a_host_name_is_told_once_and_left_out(
    registry: Registry, stream: Stream, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "waypost.api.xds")
    named = Instance("orders", "a", "db.internal", 80)
    submit = registry._thread.submit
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


def test_a_registry_that_jumps_is_told_anew(registry: Registry, stream: Stream) -> None:
    registry.register("orders", "a", 81)
    stream.request(EDS, "orders")
    stream.respond(stream.receive(), "orders")
    other = Registry()
    for port in (82, 83):
        other.register("orders", f"i{port}", port)
    chunks = list(other.server.node.dump()[1])
    other.stop()

    async def restore() -> None:
        node = registry.server.node
        node.restored(node.load(iter(chunks)))

    registry._thread.submit(restore()).result()

    assert ports(stream.receive()) == {82, 83}


def test_only_so_many_names_of_a_service_are_kept() -> None:
    records = {"a": record("a")}
    cache = ResourceCache(
        lambda: cast("Any", SimpleNamespace(routing=lambda _: None, service=lambda _: records))
    )

    for port in range(1_000):
        found = cache.find(EDS, f"orders:{port}")
        assert found is not None
        assert found.name == f"orders:{port}"

    assert len(cache._cache["orders"]) < 100


def test_the_registry_is_watched_only_while_somebody_listens(registry: Registry) -> None:
    watches = registry.server.node.observers.watches
    assert len(watches) == 0
    one, other = Stream(registry), Stream(registry)
    for each in (one, other):
        each.request(EDS, "orders")
        each.receive()

    assert len(watches) == 1
    one.end()
    until(lambda: registry.metric("streams") == 1)
    assert len(watches) == 1
    other.end()
    until(lambda: registry.metric("streams") == 0)
    assert len(watches) == 0


def test_one_stream_too_many_is_told_to_go_elsewhere(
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
    registry.server.node.connection_tracker.limits = Limits(bytes=10_000)
    limited = Stream(registry)
    limited.request(EDS, *names)

    with pytest.raises(grpc.RpcError) as failed:
        next(limited.call)
    limited.end()

    assert cast("grpc.Call", failed.value).code().name == status


async def test_a_node_that_knows_of_no_leader_yet_takes_no_stream() -> None:
    reads = SimpleNamespace(
        across_sites=lambda: SimpleNamespace(missing_sites=None),
        on_site_change=lambda _: None,
        admit=lambda _: None,
        age_ms=AGE_UNKNOWN_MS,
        revision=0,
    )
    with pytest.raises(Unavailable, match="no contact with a leader"):
        XdsStreams(cast("ReadView", reads)).begin(cast("Any", None))


def test_it_stops_at_once_though_streams_are_open(registry: Registry, stream: Stream) -> None:
    stream.request(EDS, "orders")
    stream.receive()

    began = time.monotonic()
    registry.stop()

    assert time.monotonic() - began < 5
    with pytest.raises(grpc.RpcError) as failed:
        next(stream.call)
    assert cast("grpc.Call", failed.value).code() in (
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNAVAILABLE,
    )


def serve(code: str, *options: str) -> subprocess.CompletedProcess[str]:
    program = f"import sys; {code}; from waypost._cli.main import main; sys.exit(main())"
    command = [sys.executable, "-c", program, "serve", "--port", "0", "--http-port", "0"]
    return subprocess.run(
        [*command, "--dns-port", "0", *options],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip


@pytest.mark.parametrize("missing", ["grpc", "envoy"])
def test_without_the_extra_it_says_what_to_install(missing: str) -> None:
    done = serve(f"sys.modules[{missing!r}] = None", "--xds-port", "0")

    assert done.returncode == 4
    assert f"The xDS API requires {missing}" in done.stderr
    assert "is not installed. Run 'pip install grpcio xds-protos'" in done.stderr


def test_a_port_that_is_taken_is_named_with_the_option() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = serve("pass", "--xds-port", str(port))

    assert done.returncode == 71
    assert f"Cannot listen on 127.0.0.1:{port}" in done.stderr
    assert "choose another port with --xds-port" in done.stderr


def test_a_api_that_is_closed_is_not_even_imported() -> None:
    code = (
        "import asyncio, sys\n"
        "from waypost._server.config import ServerConfig\n"
        "from waypost._server.app import ServerThread\n"
        "ServerThread(ServerConfig(native_port=0, http_port=0)).start().stop()\n"
        "assert not {'grpc', 'envoy', 'google.protobuf'} & set(sys.modules)\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=30)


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
    class Gone:
        """The context of a call whose client has disconnected."""

        invocation_metadata = staticmethod(tuple)

        def peer(self) -> str:
            return "ipv4:127.0.0.1:1"

        async def send_initial_metadata(self, _: object) -> None:
            raise grpc.aio.InternalError

    async with mounted() as there:
        xds = XdsServer(there.server.node, there.registry, "127.0.0.1")
        with pytest.raises(asyncio.CancelledError):
            await _StreamHandler(xds, cast("Any", Gone()), SotwStream).run(False)
