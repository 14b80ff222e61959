"""The proxy balances gRPC calls between in-memory HTTP/2 peers, with the real balancer."""

import asyncio
import gzip
import ssl
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import ngh2
import pytest
from ngh2 import ErrorCode, Setting

from tests.support.callers import reset_shared_clients  # noqa: F401
from tests.support.http2 import Http2Peer, exchange, request_fields
from waypost import Balancer
from waypost._apps.proxy.outbound import grpc_call
from waypost._apps.proxy.outbound.callers import HttpHandler
from waypost._apps.proxy.outbound.dialer import Dialer
from waypost._apps.proxy.outbound.http2_caller import Http2Caller
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._apps.proxy.outbound.upstreams import Upstream
from waypost._base.net.http.stream import Header
from waypost._base.protocol.reports.tally import Tally
from waypost._client.calls.balancer import router_of
from waypost._client.consumer.traffic import ServiceTraffic

GRPC, WEB = (b"content-type", b"application/grpc"), (b"content-type", b"application/grpc-web")
CONNECT = b"content-type", b"application/connect+proto"
HEAD = [(b":status", b"200"), GRPC]
MESSAGE = bytes(5)


def status(code: int, *more: Header) -> list[Header]:
    return [(b"grpc-status", b"%d" % code), *more]


def pass_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = grpc_call.monotonic()
    monkeypatch.setattr(grpc_call, "monotonic", lambda: now_s + 60)


class Received:
    """A request that has reached an instance."""

    def __init__(self, peer: Http2Peer, number: int, port: int) -> None:
        self.peer, self.http2, self.id, self.port = peer, peer.http2, number, port
        self.fields = peer.fields(number)

    def fail(self, code: int, *more: Header) -> None:
        self.http2.send_response(self.id, HEAD + status(code, *more), end_stream=True)

    def begin(self) -> None:
        self.http2.send_response(self.id, HEAD)
        self.http2.send_data(self.id, MESSAGE)

    def succeed(self) -> None:
        self.begin()
        self.http2.send_trailers(self.id, status(0))


class Proxy:
    """A caller's connection to a local port that has two instances."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        balancer = Balancer(
            "static:orders=127.0.0.1:1,127.0.0.1:2", wait=0, idempotent=["/shop.Orders/Find"]
        )
        upstream = Upstream("", "orders.waypost", None, [])
        self.port = LocalPort(upstream, router_of(balancer), (), ssl.create_default_context)
        handler = HttpHandler(self.port, ("127.0.0.1", 9000), self.port.http2_pools)
        self.caller = Http2Peer(Http2Caller(self.port.connections, handler))
        self.instances: dict[Http2Peer, int] = {}
        self.settings: dict[Any, int] = {}
        self.requests: dict[tuple[Http2Peer, int], Received] = {}
        self.ended: list[tuple[str | None, str]] = []
        """The outcomes and statuses of the attempts."""
        monkeypatch.setattr(ServiceTraffic, "count", lambda *e: self.ended.append((e[2], e[4])))
        monkeypatch.setattr(Dialer, "dial", self._dial)

    async def _dial(self, to: Any, make: Any, *_: Any) -> Any:
        peer = Http2Peer(make(self.port.connections), self.settings)
        self.instances[peer] = to.port
        return peer.ours

    async def settle(self) -> None:
        for _ in range(3):  # Each round may add connections.
            await exchange(self.caller, *self.instances)
        for peer, port in self.instances.items():
            for each in peer.received(ngh2.RequestReceived):
                self.requests.setdefault(
                    (peer, each.stream_id), Received(peer, each.stream_id, port)
                )

    async def call(
        self, method: bytes = b"Get", *headers: Header, data: bytes = MESSAGE, is_last: bool = True
    ) -> None:
        fields = dict(request_fields(GRPC, *headers)) | {b":path": b"/shop.Orders/" + method}
        number = self.caller.http2.send_request(fields.items())
        self.caller.http2.send_data(number, data, end_stream=is_last)
        await self.settle()

    @property
    def latest(self) -> Received:
        return list(self.requests.values())[-1]

    @property
    def ports(self) -> list[int]:
        return [each.port for each in self.requests.values()]

    async def result(self) -> tuple[int, str]:
        """Return the status of the first call."""
        await self.settle()
        fields = self.caller.fields(1)
        return int(fields[b"grpc-status"]), fields.get(b"grpc-message", b"").decode()


@pytest.fixture
async def proxy(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Proxy]:
    proxy = Proxy(monkeypatch)
    await proxy.port.watch()
    yield proxy
    proxy.caller.ours.connection_lost(None)
    assert proxy.port.router.routes["orders.waypost"].service.in_flight == 0


@pytest.mark.parametrize("is_in_trailers", [False, True])
@pytest.mark.parametrize(
    ("sent", "ended"),
    [
        (status(0), ("success", "")),
        (status(5), ("client_error", "NOT_FOUND")),
        (status(13), ("failed_after_sending", "INTERNAL")),
        (status(1), ("failed_after_sending", "CANCELLED")),
        (status(8), ("overloaded", "RESOURCE_EXHAUSTED")),
        (status(14, (b"grpc-retry-pushback-ms", b"-1")), ("overloaded", "UNAVAILABLE")),
        # grpc-js encodes the spaces of a message.
        (
            status(8, (b"grpc-message", b"Received%20message%20larger%20than%20max")),
            ("client_error", "RESOURCE_EXHAUSTED"),
        ),
        ([(b"other", b"1")], ("failed_after_sending", "INTERNAL")),
    ],
)
async def test_status_decides_the_outcome(
    proxy: Proxy, sent: list[Header], ended: tuple[str, str], is_in_trailers: bool
) -> None:
    await proxy.call()
    if is_in_trailers:
        proxy.latest.begin()
        await proxy.settle()
        proxy.latest.http2.send_trailers(1, sent)
    else:
        proxy.latest.http2.send_response(1, HEAD + sent, end_stream=True)
    await proxy.settle()
    assert (proxy.ended, proxy.caller.fields(1)) == ([ended], dict(HEAD + sent))


async def test_status_in_the_body_of_grpc_web_decides_the_outcome(proxy: Proxy) -> None:
    await proxy.call(b"Get", WEB)
    body = b"\x80\x00\x00\x00\x0egrpc-status:14"
    proxy.latest.http2.send_response(1, [(b":status", b"200"), WEB])
    proxy.latest.http2.send_data(1, body, end_stream=True)
    await proxy.settle()
    assert (proxy.ended, proxy.caller.body(1)) == ([("failed_after_sending", "UNAVAILABLE")], body)


@pytest.mark.parametrize(("method", "code"), [(b"Find", 0), (b"Get", 14)])
async def test_only_a_declared_method_is_retried(proxy: Proxy, method: bytes, code: int) -> None:
    await proxy.call(method)
    proxy.latest.fail(14)
    await proxy.settle()
    if code == 0:
        assert sorted(proxy.ports) == [1, 2]
        proxy.latest.succeed()
    assert await proxy.result() == (code, "")


async def test_caller_gets_the_last_status_if_all_instances_fail(proxy: Proxy) -> None:
    await proxy.call(b"Find", is_last=False)
    for message in b"first", b"second":
        proxy.latest.fail(13, (b"grpc-message", message))
        await proxy.settle()
    assert (await proxy.result(), proxy.caller.ours.streams) == ((13, "second"), {})


async def test_retry_gets_the_rest_of_the_timeout(proxy: Proxy) -> None:
    await proxy.call(b"Find", (b"grpc-timeout", b"100S"))
    await asyncio.sleep(0.01)
    proxy.latest.fail(14)
    await proxy.settle()
    assert 90_000 < int(proxy.latest.fields[b"grpc-timeout"].removesuffix(b"m")) <= 99_991


@pytest.mark.parametrize(
    ("is_last", "ended"), [(True, ("failed_after_sending", "timeout")), (False, (None, ""))]
)
async def test_expired_deadline_counts_unless_the_instance_waits_for_the_caller(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch, is_last: bool, ended: tuple[Any, str]
) -> None:
    await proxy.call(b"Get", (b"grpc-timeout", b"1M"), is_last=is_last)
    pass_a_minute(monkeypatch)
    proxy.latest.http2.reset_stream(1)  # grpc-go and grpc-java do this at the deadline.
    assert ((await proxy.result())[0], proxy.ended) == (4, [ended])


async def test_proxy_enforces_the_deadline_itself(proxy: Proxy) -> None:
    await proxy.call(b"Get", (b"grpc-timeout", b"5m"))
    await asyncio.sleep(0.01)
    assert (await proxy.result())[0] == 4


async def test_spent_deadline_causes_no_attempt(proxy: Proxy) -> None:
    await proxy.call(b"Get", (b"grpc-timeout", b"1n"))
    assert ((await proxy.result())[0], proxy.ended, proxy.instances) == (4, [], {})


async def test_headers_without_a_message_are_no_success(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    await proxy.call(b"Get", (b"grpc-timeout", b"1M"))
    proxy.latest.http2.send_response(1, HEAD)
    await proxy.settle()
    pass_a_minute(monkeypatch)
    proxy.caller.http2.reset_stream(1)
    await proxy.settle()
    assert proxy.ended == [(None, "")]


@pytest.mark.parametrize("way", ["reset", "goaway"])
async def test_refused_stream_returns_to_its_instance_uncounted(proxy: Proxy, way: str) -> None:
    await proxy.call()
    if way == "reset":
        proxy.latest.http2.reset_stream(1, ErrorCode.REFUSED_STREAM)
    else:
        proxy.latest.peer.ours.data_received(b"\0\0\x08\x07" + bytes(13))  # The last id is 0.
    await proxy.settle()
    proxy.latest.succeed()
    assert await proxy.result() == (0, "")
    assert (len(proxy.ports), len(set(proxy.ports)), proxy.ended) == (2, 1, [("success", "")])


async def test_second_refusal_moves_any_call_to_another_instance(proxy: Proxy) -> None:
    await proxy.call()
    for _ in range(2):
        proxy.latest.http2.reset_stream(proxy.latest.id, ErrorCode.REFUSED_STREAM)
        await proxy.settle()
    assert proxy.ports in ([1, 1, 2], [2, 2, 1])
    assert proxy.ended == [("failed_before_sending", "connect")]


async def test_refused_request_of_256_kib_is_repeated(proxy: Proxy) -> None:
    """grpcio 1.86.1 repeats it after a GOAWAY, but not after a reset with REFUSED_STREAM."""
    proxy.settings[Setting.INITIAL_WINDOW_SIZE] = 1 << 20
    await proxy.call(data=bytes(256 << 10))
    proxy.latest.http2.reset_stream(1, ErrorCode.REFUSED_STREAM)
    await proxy.settle()
    assert len(proxy.latest.peer.body(3)) == 256 << 10


@pytest.mark.parametrize("way", ["reset", "goaway"])
async def test_caller_may_repeat_a_refused_request_that_was_not_kept(
    proxy: Proxy, way: str
) -> None:
    proxy.settings[Setting.INITIAL_WINDOW_SIZE] = 1 << 20
    await proxy.call(data=bytes(grpc_call.KEPT_BYTES_MAX + 1))
    if way == "reset":
        proxy.latest.http2.reset_stream(1, ErrorCode.REFUSED_STREAM)
    else:
        proxy.latest.peer.ours.data_received(b"\0\0\x08\x07" + bytes(13))
    await proxy.settle()
    (reset,) = proxy.caller.received(ngh2.StreamReset)
    assert (reset.error_code, len(proxy.ports)) == (ErrorCode.REFUSED_STREAM, 1)
    assert proxy.ended == ([("failed_before_sending", "connect")] if way == "reset" else [])


async def test_caller_may_not_repeat_a_request_that_an_instance_has_seen(proxy: Proxy) -> None:
    proxy.settings[Setting.INITIAL_WINDOW_SIZE] = 1 << 20
    await proxy.call(b"Find", is_last=False)
    proxy.latest.fail(14)
    await proxy.settle()
    proxy.caller.http2.send_data(1, bytes(grpc_call.KEPT_BYTES_MAX), end_stream=True)
    await proxy.settle()
    proxy.latest.http2.reset_stream(1, ErrorCode.REFUSED_STREAM)
    assert (await proxy.result())[0] == 14


async def test_large_metadata_uses_a_connection_of_its_own(proxy: Proxy) -> None:
    """nginx 1.22 announces no limit, but ends a connection if a header exceeds 8 KiB."""
    for size in 1, 1, 1, 1, 9_000:
        await proxy.call(b"Get", (b"token", b"x" * size))
    assert len(proxy.latest.peer.received(ngh2.RequestReceived)) == 1


async def test_metadata_beyond_the_limit_of_an_instance_is_no_failure(proxy: Proxy) -> None:
    proxy.settings[Setting.MAX_HEADER_LIST_SIZE] = 8_192
    await proxy.call(b"Get", (b"token", b"x" * 9_000))
    code, message = await proxy.result()
    assert (code, "limit of 8192 bytes" in message, proxy.ports) == (8, True, [])
    assert [outcome for outcome, _ in proxy.ended] == [None]


@pytest.mark.parametrize("is_compressed", [False, True])
@pytest.mark.parametrize(
    ("end", "ended"),
    [
        (b"{}", ("success", "")),
        (b'{"error": {"code": "unavailable"}}', ("failed_after_sending", "UNAVAILABLE")),
        (b'{"error": {"code": "not_found"}}', ("client_error", "NOT_FOUND")),
    ],
)
async def test_last_frame_of_a_connect_stream_decides_the_outcome(
    proxy: Proxy, end: bytes, ended: tuple[str, str], is_compressed: bool
) -> None:
    await proxy.call(b"Get", CONNECT)
    end = gzip.compress(end) if is_compressed else end
    body = MESSAGE + bytes([2 + is_compressed]) + len(end).to_bytes(4) + end
    proxy.latest.http2.send_response(1, [(b":status", b"200"), CONNECT])
    proxy.latest.http2.send_data(1, body, end_stream=True)
    await proxy.settle()
    assert (proxy.ended, proxy.caller.body(1)) == ([ended], body)


async def test_call_that_another_service_rejects_moves_on(proxy: Proxy) -> None:
    await proxy.call()
    proxy.latest.fail(14, (b"waypost-rejected", proxy.latest.fields[b"waypost-service"]))
    await proxy.settle()
    assert sorted(proxy.ports) == [1, 2]


@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize(
    ("reset", "code"), [(None, 14), (ErrorCode.CANCEL, 1), (ErrorCode.INTERNAL_ERROR, 13)]
)
async def test_broken_stream_ends_with_the_status_of_a_direct_call(
    proxy: Proxy, has_begun: bool, reset: ErrorCode | None, code: int
) -> None:
    await proxy.call()
    if has_begun:
        proxy.latest.begin()
        await proxy.settle()
    proxy.latest.peer.wire.close() if reset is None else proxy.latest.http2.reset_stream(1, reset)
    found, message = await proxy.result()
    assert (found, "Check the instance's log" in message) == (code, True)
    assert proxy.ended == [("failed_after_sending", "reset")]


@pytest.mark.parametrize("way", ["cancel", "deadline status", "deadline reset"])
async def test_stream_that_its_caller_limits_is_no_failure(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    await proxy.call(b"Watch", (b"grpc-timeout", b"1M"))
    proxy.latest.begin()
    await proxy.settle()
    if way == "cancel":
        proxy.caller.http2.reset_stream(1)
    else:
        pass_a_minute(monkeypatch)
        server = proxy.latest.http2
        server.reset_stream(1) if way == "deadline reset" else server.send_trailers(1, status(4))
        assert (await proxy.result())[0] == 4
    await proxy.settle()
    assert proxy.ended == [("success", "")]
    assert way != "cancel" or proxy.latest.peer.received(ngh2.StreamReset)[0].error_code == 8


@pytest.mark.parametrize("is_last", [True, False])
async def test_only_a_complete_request_can_become_overdue(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch, is_last: bool
) -> None:
    traffic = Mock(unanswered=set(), tally=Tally(), proxied={})
    monkeypatch.setattr(
        proxy.port.router.routes["orders.waypost"].service.traffic, "reporter", traffic
    )
    monkeypatch.setattr(grpc_call, "PATIENCE_S", 0)
    await proxy.call(is_last=is_last)
    proxy.latest.http2.reset_stream(1, ErrorCode.REFUSED_STREAM)  # This attempt leaves no trace.
    await proxy.settle()
    assert (len(traffic.unanswered), len(traffic.tally.streams)) == (is_last, not is_last)


async def test_streams_beyond_the_limit_of_an_instance_open_more_connections(proxy: Proxy) -> None:
    proxy.settings[Setting.MAX_CONCURRENT_STREAMS] = 2
    for _ in range(11):
        proxy.caller.http2.send_request(request_fields(GRPC))
    await proxy.call()
    assert (len(proxy.requests), len(proxy.instances)) in ((12, 6), (12, 7))


async def test_health_watch_reads_404_as_unimplemented(proxy: Proxy) -> None:
    """connect-go responds like this if it has no health service."""
    fields = dict(request_fields(GRPC)) | {b":path": b"/grpc.health.v1.Health/Watch"}
    proxy.caller.http2.send_data(
        proxy.caller.http2.send_request(fields.items()), MESSAGE, end_stream=True
    )
    await proxy.settle()
    proxy.latest.http2.send_response(1, [(b":status", b"404")], end_stream=True)
    assert (await proxy.result())[0] == 12


@pytest.mark.parametrize("has_begun", [False, True])
async def test_visitor_gets_the_code_and_a_reference(
    proxy: Proxy, caplog: pytest.LogCaptureFixture, has_begun: bool
) -> None:
    proxy.port.allowed_hosts = ["shop.example.com"]
    await proxy.call(b"Get", (b"x-forwarded-for", b"192.0.2.1"))
    if has_begun:
        proxy.latest.begin()
        await proxy.settle()
    proxy.latest.http2.reset_stream(proxy.latest.id, 2)  # INTERNAL_ERROR

    code, message = await proxy.result()
    text, _, reference = message.partition(" Reference: ")
    assert (code, text) == (13, "Waypost's proxy: Bad Gateway.")
    assert f"(reference {reference}). The instance reset" in caplog.text


async def test_foreign_authority_is_denied(proxy: Proxy) -> None:
    await proxy.call(b"Get", (b":authority", b"example.com"))
    code, message = await proxy.result()
    assert (code, "--allow-host" in message, proxy.ports) == (7, True, [])
