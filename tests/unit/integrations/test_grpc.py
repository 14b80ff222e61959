"""Tests for the blocking and asyncio gRPC channels, using real servers."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import StatusCode

import waypost
import waypost.testing
from tests.support.grpc_replicas import EVERY_CHANNEL, call_grpc, grpc_replicas
from tests.support.replicas import certified
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow


@EVERY_CHANNEL
@pytest.mark.parametrize(
    ("path", "fault", "sent"),
    [
        ("Get", "UNAVAILABLE", 2),
        ("Get", "hangs", 2),
        ("Get", "NOT_FOUND", 1),
        ("Post", "UNAVAILABLE", 1),
    ],
)
async def test_only_failed_idempotent_call_is_retried(
    kind: str, path: str, fault: str, sent: int
) -> None:
    async with grpc_replicas(fault) as servers:
        balancer = servers.balancer(
            idempotent=["*/Get"], attempt_timeout=1 if fault == "hangs" else None
        )
        outcome = await call_grpc(kind, balancer, path)

        assert outcome == (b"x" if sent == 2 else StatusCode[fault])
        assert len(servers.bodies) == sent


@EVERY_CHANNEL
async def test_unsent_call_is_retried_on_another_instance(kind: str) -> None:
    async with grpc_replicas(dead=2) as servers:
        balancer = servers.balancer(policy="round_robin")

        assert [await call_grpc(kind, balancer, "Post") for _ in range(4)] == [b"x"] * 4
        assert await call_grpc(kind, balancer, "Post", "unknown") == StatusCode.UNAVAILABLE


@EVERY_CHANNEL
async def test_certificate_is_verified_for_service_name(kind: str, tmp_path: Path) -> None:
    ca, own = map(Path.read_bytes, certified("orders", tmp_path))
    async with grpc_replicas(tls=grpc.ssl_server_credentials([(own, own)])) as servers:
        trust = grpc.ssl_channel_credentials(ca)
        for name, outcome in (("orders", b"x"), ("billing", StatusCode.UNAVAILABLE)):
            assert (
                await call_grpc(kind, servers.balancer(), "Get", name, credentials=trust) == outcome
            )


def test_idempotency_is_read_from_proto_options() -> None:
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


async def test_aio_channel_supports_streams_trailers_and_status() -> None:
    async with (
        grpc_replicas("NOT_FOUND") as servers,
        waypost.grpc.aio.channel("orders", servers.balancer()) as channel,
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


async def test_blocking_channel_supports_streams_and_futures() -> None:
    def use(balancer: waypost.Balancer) -> None:
        with waypost.grpc.channel("orders", balancer) as channel:
            grpc.channel_ready_future(channel).result(TIMEOUT_S)
            assert channel.unary_unary("/t.T/Get").future(b"a").result() == b"a"
            assert channel.stream_unary("/t.T/Many")(iter([b"a"])) == b"a"
            assert list(channel.stream_stream("/t.T/Many")(iter([b"a", b"b"]))) == [b"a", b"b"]

    async with grpc_replicas() as servers:
        await asyncio.to_thread(use, servers.balancer())


def test_binary_trailer_is_an_orca_load_report() -> None:
    from xds.data.orca.v3.orca_load_report_pb2 import OrcaLoadReport

    load = waypost.grpc.aio.LoadInterceptor()
    load._meter.completed, load._meter.failed = 2, 1
    report = OrcaLoadReport.FromString(dict(load._meter._orca())["endpoint-load-metrics-bin"])

    assert report.rps_fractional == pytest.approx(3 * report.eps)
    assert report.eps > 0


async def test_blocking_calls_escape_bad_hosts_and_end_when_dropped() -> None:
    async with grpc_replicas("hangs", dead=1) as servers:
        hosts = ",".join(f"localhost:{port}" for port in servers.ports)
        balancer = waypost.Balancer(
            f"static:orders={hosts}", policy="round_robin", idempotent=["*/Get"], attempt_timeout=1
        )
        with waypost.grpc.channel("orders", balancer) as channel:
            await asyncio.to_thread(channel.unary_unary("/t.T/Get"), b"", TIMEOUT_S)
            for _ in range(6):
                await asyncio.to_thread(
                    channel.unary_unary("/t.T/Post"), b"", TIMEOUT_S, wait_for_ready=True
                )
            servers.faults.append("hangs")
            channel.unary_stream("/t.T/Get")(b"")
            await wait_until(
                lambda: (
                    not any(
                        each.in_flight
                        for each in balancer._router.find("orders").service.pool.endpoints
                    )
                ),
                "no call is in flight",
            )


async def test_blocking_server_is_registered_and_measured() -> None:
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
                await wait_until(
                    lambda: client.service("orders").instances, "the server is registered"
                )
                get: Any = channel.unary_unary("/t.T/Get")
                assert "endpoint-load-metrics" in await get(b"x").trailing_metadata()
                assert await get(b"").code() == StatusCode.UNAVAILABLE
            finally:
                server.stop(0)
                await serving

            assert (load._meter.completed, load._meter.failed) == (1, 1)
            await wait_until(
                lambda: not client.service("orders").instances, "the server is deregistered"
            )
