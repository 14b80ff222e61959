"""The proxy joins in-memory streams, with the real balancer and without a socket."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.callers import reset_shared_clients  # noqa: F401
from tests.support.streams import MemoryStream, request_head, response_head
from waypost import Balancer
from waypost._apps.proxy.forward import RETRY_BYTES_MAX, Forwarder
from waypost._apps.proxy.outbound.callers import HttpHandler
from waypost._apps.proxy.outbound.dialer import Dialer
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._apps.proxy.outbound.upstreams import Upstream
from waypost._base.net.http.stream import CLOSED, Header, Part, StreamError
from waypost._client.calls.balancer import router_of
from waypost._client.consumer.traffic import ServiceTraffic

OK = Part(response_head(200), b"ok", is_last=True)


def busy() -> Part[Any]:
    return Part(response_head(503), b"busy", is_last=True)


class Proxy:
    """A local port whose connections to two instances are in-memory streams."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        balancer = Balancer("static:orders=127.0.0.1:1,127.0.0.1:2", wait=0)
        upstream = Upstream("http", "orders.waypost", None, [])
        self.port = LocalPort(upstream, router_of(balancer), (), ssl.create_default_context)
        self.opened = asyncio.Queue[MemoryStream]()
        self.ports: list[int] = []
        self.statuses: list[str] = []
        """The statuses of the attempts that have ended, with "" for no failure."""
        monkeypatch.setattr(ServiceTraffic, "count", lambda *each: self.statuses.append(each[4]))
        monkeypatch.setattr(Dialer, "dial", self._connect)

    async def _connect(self, to: Any, *_: Any) -> Any:
        self.ports.append(to.port)
        self.opened.put_nowait(stream := MemoryStream())
        return SimpleNamespace(open_stream=lambda: stream, label=None)

    def call(
        self, method: bytes = b"GET", *headers: Header, data: bytes = b"", is_last: bool = True
    ) -> MemoryStream:
        caller = MemoryStream()
        handler = HttpHandler(self.port, ("127.0.0.1", 9000), self.port.http1_pools)
        caller.receiver = Forwarder(caller, handler)
        caller.receiver.on_part(Part(request_head(method, *headers), data, is_last))
        return caller

    @property
    def in_flight(self) -> int:
        return self.port.router.routes["orders.waypost"].service.in_flight


@pytest.fixture
async def proxy(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Proxy]:
    proxy = Proxy(monkeypatch)
    await proxy.port.watch()
    yield proxy
    assert proxy.opened.empty(), "The proxy has made an unexpected attempt."


async def test_messages_pass_with_their_trailers(proxy: Proxy) -> None:
    caller, instance = proxy.call(b"POST", data=b"a", is_last=False), await proxy.opened.get()
    caller.receiver.on_part(Part(None, b"b", True, [(b"Sum", b"1"), (b"Origin", b"null")]))
    instance.receiver.on_part(Part(response_head(200), b"o"))
    assert (caller.body, proxy.in_flight) == (b"o", 1)
    instance.receiver.on_part(Part(None, b"k", True, [(b"Sum", b"2")]))

    assert (instance.body, instance.parts[-1].trailers) == (b"ab", [(b"Sum", b"1")])
    assert (caller.body, caller.parts[-1].trailers) == (b"ok", [(b"Sum", b"2")])
    assert (proxy.statuses, proxy.in_flight) == ([""], 0)


@pytest.mark.parametrize("status", ["503", "reset"])
async def test_retry_sends_the_whole_request_to_another_instance(proxy: Proxy, status: str) -> None:
    caller, first = proxy.call(b"PUT", data=b"a", is_last=False), await proxy.opened.get()
    caller.receiver.on_part(Part(None, b"b"))
    first.receiver.on_part(busy()) if status == "503" else first.receiver.on_error(CLOSED)
    caller.receiver.on_part(Part(None, b"c", True))
    (second := await proxy.opened.get()).receiver.on_part(OK)

    assert (first.is_aborted, second.body, second.is_complete) == (status == "503", b"abc", True)
    assert ([each.status for each in caller.heads], caller.body) == ([200], b"ok")
    assert (sorted(proxy.ports), proxy.statuses) == ([1, 2], [status, ""])


@pytest.mark.parametrize(("method", "size"), [(b"POST", 1), (b"PUT", RETRY_BYTES_MAX + 1)])
async def test_request_that_cannot_be_repeated_gets_502(
    proxy: Proxy, method: bytes, size: int
) -> None:
    caller = proxy.call(method, data=bytes(size))
    (await proxy.opened.get()).receiver.on_error(CLOSED)
    assert ([each.status for each in caller.heads], proxy.statuses) == ([502], ["reset"])


async def test_caller_gets_one_100_whatever_the_attempts(proxy: Proxy) -> None:
    caller = proxy.call(b"PUT", (b"Expect", b"100-continue"), is_last=False)
    for final in busy(), OK:
        instance = await proxy.opened.get()
        instance.receiver.on_part(Part(response_head(100)))
        instance.receiver.on_part(final)
    assert [each.status for each in caller.heads] == [100, 200]


async def test_upload_without_an_instance_pauses_when_the_buffer_is_full(proxy: Proxy) -> None:
    caller = proxy.call(b"POST", data=bytes(RETRY_BYTES_MAX), is_last=False)
    assert caller.is_reading
    caller.receiver.on_part(Part(None, b"x"))
    assert not caller.is_reading
    instance = await proxy.opened.get()
    assert (len(instance.body), caller.is_reading) == (RETRY_BYTES_MAX + 1, True)


@pytest.mark.parametrize("is_upload", [True, False])
async def test_slow_reader_pauses_the_other_side(proxy: Proxy, is_upload: bool) -> None:
    caller, instance = proxy.call(b"POST", is_last=False), await proxy.opened.get()
    instance.receiver.on_part(Part(response_head(200)))
    writer, reader = (caller, instance) if is_upload else (instance, caller)

    reader.is_full = True
    writer.receiver.on_part(Part(None, b"data"))
    assert (writer.is_reading, reader.is_reading, reader.body) == (False, True, b"data")

    reader.is_full = False
    reader.receiver.on_writable()
    assert writer.is_reading


@pytest.mark.parametrize(("is_slow", "status"), [(False, "reset"), (True, "")])
async def test_broken_response_is_a_failure_unless_the_caller_was_slow(
    proxy: Proxy, is_slow: bool, status: str
) -> None:
    caller, instance = proxy.call(), await proxy.opened.get()
    caller.is_full = is_slow
    instance.receiver.on_part(Part(response_head(200), b"o"))
    instance.receiver.on_error(CLOSED)
    assert (caller.is_aborted, caller.is_complete, proxy.statuses) == (True, False, [status])


async def test_upload_continues_after_an_early_response(proxy: Proxy) -> None:
    caller, instance = proxy.call(b"POST", is_last=False), await proxy.opened.get()
    instance.receiver.on_part(OK)
    caller.receiver.on_part(Part(None, b"rest", True))
    assert (caller.body, instance.body, instance.is_complete) == (b"ok", b"rest", True)
    assert (caller.is_aborted, instance.is_aborted) == (False, False)


async def test_caller_that_leaves_before_a_connection_causes_no_request(proxy: Proxy) -> None:
    proxy.call().receiver.on_error(CLOSED)
    await asyncio.sleep(0)
    assert (proxy.ports, proxy.in_flight) == ([], 0)


@pytest.mark.parametrize("phase", ["upload", "wait", "download"])
async def test_caller_that_leaves_aborts_its_attempt(proxy: Proxy, phase: str) -> None:
    caller, instance = proxy.call(b"PUT", is_last=phase != "upload"), await proxy.opened.get()
    if phase == "download":
        instance.receiver.on_part(Part(response_head(200, (b"Content-Type", b"text/event-stream"))))
    caller.receiver.on_error(CLOSED)
    await asyncio.sleep(0)
    assert (instance.is_aborted, proxy.in_flight) == (True, 0)
    assert any(proxy.statuses) == (phase == "wait")


async def test_invalid_upload_gets_400_and_stays_incomplete(proxy: Proxy) -> None:
    caller, instance = proxy.call(b"POST", is_last=False), await proxy.opened.get()
    caller.receiver.on_error(StreamError("invalid", "A chunk is malformed."))
    assert ([each.status for each in caller.heads], caller.body) == (
        [400],
        b"A chunk is malformed.\n",
    )
    assert (instance.is_aborted, instance.is_complete, any(proxy.statuses)) == (True, False, False)


async def test_half_close_reaches_the_instance_and_excuses_it(proxy: Proxy) -> None:
    (caller := proxy.call()).receiver.on_half_close()
    (instance := await proxy.opened.get()).receiver.on_error(CLOSED)
    assert (instance.is_half_closed, caller.heads[0].status) == (True, 502)
    assert not any(proxy.statuses)


async def test_fault_of_the_proxy_leaves_no_caller_waiting(
    proxy: Proxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    caller, instance = proxy.call(), await proxy.opened.get()
    monkeypatch.delattr("waypost._client.calls.call.OpenBody")
    with pytest.raises(NameError):
        instance.receiver.on_part(Part(response_head(200)))
    assert caller.is_aborted
    assert instance.is_aborted
