"""Real gRPC clients and servers call each other through the proxy."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import psutil
import pytest
from grpc import StatusCode

import waypost
from tests.support.grpc_replicas import grpc_replicas
from tests.support.local_proxy import proxy_url
from tests.support.nodes import LocalServer
from tests.support.replicas import certified, replicas
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._apps.proxy.outbound import health_watch
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts


def channel_to(url: str) -> grpc.aio.Channel:
    return grpc.aio.insecure_channel(url.removeprefix("http://"))


async def call(url: str) -> tuple[StatusCode, str]:
    async with channel_to(url) as channel:
        started = channel.unary_unary("/t.T/Post")(b"x", timeout=TIMEOUT_S)
        return await started.code(), await started.details()


@pytest.mark.parametrize("upstream", ["orders", "grpc://orders", "other://orders"])
async def test_streams_metadata_and_compression_pass(upstream: str) -> None:
    async with (
        grpc_replicas() as group,
        proxy_url(group.balancer(), upstream) as url,
        channel_to(url) as channel,
    ):
        large = bytes(range(256)) * 8_000
        unary = channel.unary_unary("/t.T/Post")(large, compression=grpc.Compression.Gzip)
        assert (await unary, (await unary.trailing_metadata())["own"]) == (large, "kept")
        stream = channel.stream_stream("/t.T/Many")()
        for message in b"a", large:
            await stream.write(message)
            assert await stream.read() == message
        await stream.done_writing()
        assert await stream.code() is StatusCode.OK


@pytest.mark.parametrize("upstream", ["https://orders", "grpcs://orders"])
async def test_tls_offers_http2(tmp_path: Path, upstream: str) -> None:
    ca, certificate = certified("orders.waypost", tmp_path)
    own, trust = certificate.read_bytes(), ssl.create_default_context(cafile=ca)
    async with (
        grpc_replicas(tls=grpc.ssl_server_credentials([(own, own)])) as group,
        proxy_url(group.balancer(), upstream, tls_context=lambda: trust) as url,
    ):
        assert await call(url) == (StatusCode.OK, "")


@pytest.mark.parametrize("upstream", ["orders", "other://orders"])
@pytest.mark.parametrize(
    ("service", "cause"),
    [("missing", "No instance"), ("dead", "refused"), ("http", "serves gRPC or HTTP/2")],
)
async def test_own_error_is_a_status_with_the_cause(
    server: LocalServer, upstream: str, service: str, cause: str
) -> None:
    async with replicas(count=int(service == "http"), dead=int(service == "dead")) as group:
        for port in group.ports:
            await server.register("orders", "a", host="127.0.0.1", port=port)
        balancer = waypost.Balancer(str(server.native_address), wait=0)
        async with proxy_url(balancer, upstream) as url:
            code, message = await call(url)
    assert (code, cause in message) == (StatusCode.UNAVAILABLE, True), message


async def test_detected_calls_use_the_grpc_port_and_count_once(server: LocalServer) -> None:
    counts, address = Counts(), str(server.native_address)
    server.features.traffic.on_counts.append(lambda _, __, rows, *___: counts.add(rows[0].counts))
    async with grpc_replicas(count=1) as group, replicas(count=1) as web:
        ports = {"grpc": group.ports[0]}
        await server.register("orders", "a", host="127.0.0.1", port=web.ports[0], ports=ports)
        async with proxy_url(waypost.Balancer(address), "other://orders") as url:
            reader, writer = await asyncio.open_connection(*url.removeprefix("http://").split(":"))
            await wait_until(lambda: web.connections, "the proxy has connected for a tunnel")
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            assert (await reader.readexactly(9))[3] == 4  # The proxy's own SETTINGS frame
            await wait_until(lambda: not web.connections, "the proxy has discarded the tunnel")
            writer.close()
            for _ in range(3):
                assert await call(url) == (StatusCode.OK, "")
            await wait_until(lambda: counts.requests >= 3, "the calls are reported")

    assert (counts.requests, counts.errors, web.requests) == (3, 0, [])

    async def shows_calls() -> bool:
        text = (await server.client.get("/api/v1/traffic/orders")).text
        return '"proxy"' in text and '"tcp"' not in text

    await wait_until(shows_calls, "the source of the figures is the proxy")


async def test_connection_to_a_draining_instance_closes(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To ``waypost run``, the reply to a ping of grpc-go 1.85 looks like a call in flight."""
    monkeypatch.setattr("waypost._apps.proxy.outbound.pools.UNUSED_S", 3_600)
    address = str(server.native_address)
    async with grpc_replicas(count=1) as group, waypost.connect(address) as registry:
        registration = await registry.register("orders", port=group.ports[0])

        def is_connected() -> bool:
            remotes = (each.raddr for each in psutil.Process().net_connections())
            return any(each and each.port == group.ports[0] for each in remotes)

        async with proxy_url(waypost.Balancer(address)) as url:
            assert (await call(url), is_connected()) == ((StatusCode.OK, ""), True)
            await registration.drain()
            await wait_until(lambda: not is_connected(), "the proxy closes")


async def test_tcp_upstream_warns_once_of_http2(caplog: pytest.LogCaptureFixture) -> None:
    async with grpc_replicas() as group, proxy_url(group.balancer(), "tcp://orders") as url:
        for _ in range(2):
            assert await call(url) == (StatusCode.OK, "")
    assert caplog.text.count("write the upstream without tcp://") == 1


async def test_stop_lets_a_call_finish() -> None:
    async with grpc_replicas("waits") as group:
        async with proxy_url(group.balancer()) as url:
            started = (channel := channel_to(url)).unary_unary("/t.T/Post")(b"x", timeout=TIMEOUT_S)
            await wait_until(lambda: group.requests, "the call has arrived")
            goaway = asyncio.ensure_future(channel.wait_for_state_change(channel.get_state()))
            goaway.add_done_callback(lambda _: group.resume.set())

        assert await started == b"x"
        await channel.close()


class HealthServer:
    """A server whose health the test changes."""

    def __init__(self) -> None:
        self.status = health_watch.SERVING
        watch = {"Watch": grpc.unary_stream_rpc_method_handler(self._watch)}
        handler = grpc.method_handlers_generic_handler("grpc.health.v1.Health", watch)
        self.server = grpc.aio.server(handlers=[handler])
        self.port = self.server.add_insecure_port("127.0.0.1:0")

    async def _watch(self, *_: object) -> AsyncIterator[bytes]:
        yield self.status[5:]
        await asyncio.Future()


async def test_health_watch_describes_the_whole_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_watch, "POLL_S", 0.01)
    one, two = HealthServer(), HealthServer()
    one.status = health_watch.NOT_SERVING
    await asyncio.gather(one.server.start(), two.server.start())
    balancer = waypost.Balancer(f"static:orders=127.0.0.1:{one.port},127.0.0.1:{two.port}", wait=0)
    async with proxy_url(balancer) as url, channel_to(url) as channel:
        method = channel.unary_stream(health_watch.WATCH.decode())
        watches = [method(b"", timeout=TIMEOUT_S) for _ in range(8)]
        for two.status in health_watch.SERVING, health_watch.NOT_SERVING, health_watch.SERVING:
            assert {await each.read() for each in watches} == {two.status[5:]}
        # A graceful stop waits for the open streams.
        await asyncio.wait_for(one.server.stop(2 * TIMEOUT_S), TIMEOUT_S)
    await two.server.stop(0)


async def test_health_watch_waits_for_the_first_instance(server: LocalServer) -> None:
    await (first := HealthServer()).server.start()
    balancer = waypost.Balancer(str(server.native_address), wait=TIMEOUT_S)
    async with proxy_url(balancer) as url, channel_to(url) as channel:
        watch = channel.unary_stream(health_watch.WATCH.decode())(b"", timeout=TIMEOUT_S)
        await channel.channel_ready()
        await server.register("orders", "a", host="127.0.0.1", port=first.port)
        assert await watch.read() == health_watch.SERVING[5:]
    await first.server.stop(0)


async def test_health_watch_of_a_server_without_that_service_is_unimplemented() -> None:
    async with (
        grpc_replicas() as group,
        proxy_url(group.balancer()) as url,
        channel_to(url) as channel,
    ):
        watch = channel.unary_stream(health_watch.WATCH.decode())(b"", timeout=TIMEOUT_S)
        assert await watch.code() is StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("timeout_s", [None, 600])
async def test_only_a_call_with_time_left_is_long_poll(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch, timeout_s: int | None
) -> None:
    monkeypatch.setattr("waypost._client.consumer.traffic.OVERDUE_S", 0.05)
    rows = list[InstanceCounts]()
    server.features.traffic.on_counts.append(lambda _, __, new, *___: rows.extend(new))
    async with grpc_replicas("hangs", count=1) as group:
        await server.register("orders", "a", host="127.0.0.1", port=group.ports[0])
        balancer = waypost.Balancer(str(server.native_address))
        async with proxy_url(balancer) as url, channel_to(url) as channel:
            poll = channel.unary_unary("/t.T/Post")(b"x", timeout=timeout_s)
            await wait_until(lambda: any(e.counts.overdue for e in rows), "the call is overdue")
            poll.cancel()
            await wait_until(lambda: any(e.counts.errors for e in rows), "its end is reported")

    assert {each.is_long_poll for each in rows} == {timeout_s is not None}


@pytest.mark.parametrize("upstream", ["orders", "grpc://orders"])
async def test_tls_on_a_plain_port_is_logged(
    upstream: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with grpc_replicas() as group, proxy_url(group.balancer(), upstream) as url:
        address, tls = url.removeprefix("http://"), grpc.ssl_channel_credentials()
        async with grpc.aio.secure_channel(address, tls) as channel:
            await channel.unary_unary("/t.T/Post")(b"x", timeout=TIMEOUT_S).code()
    assert "A caller has started TLS" in caplog.text
