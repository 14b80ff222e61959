"""Tests for the blocking and asyncio gRPC channels, using real servers."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import StatusCode

import waypost
import waypost.testing
from tests.support.replicas import Replicas, certified, replicas
from tests.unit.integrations.replicas import until

KINDS = pytest.mark.parametrize("kind", ["blocking", "aio"])


@asynccontextmanager
async def servers(*faults: str, dead: int = 0, tls: Any = None) -> AsyncIterator[Replicas]:
    async def one(request: bytes, context: Any) -> bytes:
        there.bodies.append(request)
        fault = there.faults.pop(0) if there.faults else ""
        if fault == "hangs":
            await asyncio.Future()
        if fault == "waits":
            await there.go_on.wait()
        elif fault:
            await context.abort(StatusCode[fault], "failed to connect to all addresses, further on")
        context.set_trailing_metadata([("own", "kept")])
        return request

    async def many(requests: Any, context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    methods = dict.fromkeys(("Get", "Post"), grpc.unary_unary_rpc_method_handler(one))
    methods["Many"] = grpc.stream_stream_rpc_method_handler(many)
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("t.T", methods)],
        interceptors=[waypost.grpc.aio.LoadInterceptor()],
    )
    async with replicas(*faults, count=0, dead=dead) as there:
        for host in ("127.0.0.1:0",) * 2:
            there.ports.append(
                server.add_secure_port(host, tls) if tls else server.add_insecure_port(host)
            )
        await server.start()
        try:
            yield there
        finally:
            await server.stop(0)


async def call(
    kind: str, balancer: waypost.Balancer, path: str, name: str = "orders", **options: Any
) -> bytes | StatusCode:
    try:
        if kind == "aio":
            async with waypost.grpc.aio.channel(name, balancer, **options) as channel:
                return await channel.unary_unary(f"/t.T/{path}")(b"x", timeout=20)
        with waypost.grpc.channel(name, balancer, **options) as channel:
            intercepted = grpc.intercept_channel(channel, PassOn())
            return await asyncio.to_thread(intercepted.unary_unary(f"/t.T/{path}"), b"x", 20)
    except grpc.RpcError as error:
        return error.code()


class PassOn(grpc.UnaryUnaryClientInterceptor):
    def intercept_unary_unary(self, continuation: Any, details: Any, request: Any) -> Any:
        return continuation(details, request)


@KINDS
@pytest.mark.parametrize(
    ("path", "fault", "sent"),
    [
        ("Get", "UNAVAILABLE", 2),
        ("Get", "hangs", 2),
        ("Get", "NOT_FOUND", 1),
        ("Post", "UNAVAILABLE", 1),
    ],
)
async def test_only_an_idempotent_call_that_failed_is_sent_again(
    kind: str, path: str, fault: str, sent: int
) -> None:
    async with servers(fault) as there:
        balancer = there.balancer(idempotent=["*/Get"], hedge=0.3 if fault == "hangs" else 60)
        outcome = await call(kind, balancer, path)

        assert outcome == (b"x" if sent == 2 else StatusCode[fault])
        assert len(there.bodies) == sent


@KINDS
async def test_a_call_that_found_no_connection_goes_elsewhere(kind: str) -> None:
    async with servers(dead=2) as there:
        balancer = there.balancer(policy="round_robin")

        assert [await call(kind, balancer, "Post") for _ in range(4)] == [b"x"] * 4
        assert await call(kind, balancer, "Post", "unknown") == StatusCode.UNAVAILABLE


@KINDS
async def test_a_certificate_is_verified_for_the_name(kind: str, tmp_path: Path) -> None:
    ca, own = map(Path.read_bytes, certified("orders", tmp_path))
    async with servers(tls=grpc.ssl_server_credentials([(own, own)])) as there:
        trust = grpc.ssl_channel_credentials(ca)
        for name, outcome in (("orders", b"x"), ("billing", StatusCode.UNAVAILABLE)):
            assert await call(kind, there.balancer(), "Get", name, credentials=trust) == outcome


def test_a_method_is_idempotent_if_its_proto_says_so() -> None:
    from google.protobuf import descriptor_pb2, descriptor_pool

    types = {"input_type": "M", "output_type": "M"}
    methods = [
        {"name": "Get", "options": {"idempotency_level": "IDEMPOTENT"}, **types},
        {"name": "Post", **types},
    ]
    descriptor_pool.Default().Add(
        descriptor_pb2.FileDescriptorProto(
            name="p.proto",
            package="p",
            message_type=[{"name": "M"}],
            service=[{"name": "S", "method": methods}],
        )
    )
    with waypost.grpc.channel("orders") as channel:
        assert [channel.unary_unary(f"/p.S/{name}").is_idempotent for name in ("Get", "Post")] == [
            True,
            False,
        ]


async def test_calls_of_aio_have_streams_trailers_and_a_status() -> None:
    async with (
        servers("NOT_FOUND") as there,
        waypost.grpc.aio.channel("orders", there.balancer()) as channel,
    ):
        get = channel.unary_unary("/t.T/Get")
        assert await get(b"").code() == StatusCode.NOT_FOUND
        await channel.channel_ready()
        assert await asyncio.gather(get(b"a"), get(b"b")) == [b"a", b"b"]
        trailers = await get(b"").trailing_metadata()
        assert trailers["own"] == "kept"
        assert trailers["endpoint-load-metrics"].startswith("TEXT cpu_utilization=")
        assert [each async for each in channel.unary_stream("/t.T/Many")(b"a")] == [b"a"]
        assert await channel.stream_unary("/t.T/Many")(iter([b"a"])) == b"a"
        stream = channel.stream_stream("/t.T/Many")()
        await stream.write(b"a")
        assert await stream.read() == b"a"
        stream.cancel()
        assert await stream.code() == StatusCode.CANCELLED


async def test_blocking_calls_have_streams_and_futures() -> None:
    def use(balancer: waypost.Balancer) -> None:
        with waypost.grpc.channel("orders", balancer) as channel:
            grpc.channel_ready_future(channel).result(10)
            assert channel.unary_unary("/t.T/Get").future(b"a").result() == b"a"
            assert channel.stream_unary("/t.T/Many")(iter([b"a"])) == b"a"
            assert list(channel.stream_stream("/t.T/Many")(iter([b"a", b"b"]))) == [b"a", b"b"]

    async with servers() as there:
        await asyncio.to_thread(use, there.balancer())


def test_the_binary_trailer_is_an_orca_load_report() -> None:
    from xds.data.orca.v3.orca_load_report_pb2 import OrcaLoadReport

    load = waypost.grpc.aio.LoadInterceptor()
    for outcome in ("success", "success", "failed_after_sending"):
        load._meter.begin()
        load._meter.end(outcome)
    report = OrcaLoadReport.FromString(dict(load._meter._orca())["endpoint-load-metrics-bin"])

    assert report.rps_fractional == pytest.approx(3 * report.eps)
    assert report.eps > 0


async def test_a_blocking_call_leaves_a_hung_or_dead_host_and_a_dropped_stream_ends() -> None:
    async with servers("hangs", dead=1) as there:
        hosts = ",".join(f"localhost:{port}" for port in there.ports)
        balancer = waypost.Balancer(
            f"static:orders={hosts}", policy="round_robin", idempotent=["*/Get"]
        )
        with waypost.grpc.channel("orders", balancer) as channel:
            await asyncio.to_thread(channel.unary_unary("/t.T/Get"), b"", 2)
            for _ in range(6):
                await asyncio.to_thread(
                    channel.unary_unary("/t.T/Post"), b"", 5, wait_for_ready=True
                )
            there.faults.append("hangs")
            channel.unary_stream("/t.T/Get")(b"")
            await until(
                lambda: (
                    not any(
                        each.in_flight
                        for each in balancer._router.find("orders").service.pool.endpoints
                    )
                ),
                5,
            )


async def test_synchronous_server_is_registered_and_measured_until_it_stops() -> None:
    def respond(request: bytes, context: grpc.ServicerContext) -> bytes:
        return request or context.abort(StatusCode.UNAVAILABLE, "empty")

    methods = {"Get": grpc.unary_unary_rpc_method_handler(respond)}
    load = waypost.grpc.LoadInterceptor()
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(
            threads, [grpc.method_handlers_generic_handler("t.T", methods)], [load]
        )
        port = server.add_insecure_port("127.0.0.1:0")
        async with (
            waypost.testing.registry() as registry,
            waypost.connect(registry.address) as client,
            grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel,
        ):
            options: dict[str, Any] = {"port": port, "load": load, "registry": registry.address}
            serving = asyncio.create_task(
                asyncio.to_thread(waypost.grpc.serve, server, "orders", **options)
            )
            try:
                await until(lambda: client.service("orders").instances)
                get: Any = channel.unary_unary("/t.T/Get")
                assert "endpoint-load-metrics" in await get(b"x").trailing_metadata()
                assert await get(b"").code() == StatusCode.UNAVAILABLE
            finally:
                server.stop(0)
                await serving

            assert (load._meter.completed, load._meter.failed) == (1, 1)
            await until(lambda: not client.service("orders").instances)
