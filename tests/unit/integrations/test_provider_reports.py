"""The traffic reports of the server hooks. tests/interop/deploy runs them on real HTTP servers."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc import StatusCode

import waypost
from tests.support.hooks import hook_with
from tests.support.provider_reports import ProviderReports, provider_reports
from tests.support.waiting import poll_until, wait_until
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, bucket_of
from waypost._client.lifecycle import load_meter
from waypost._client.lifecycle.load_meter import BATCH_SIZE, LoadMeter
from waypost._client.lifecycle.middleware import MeasuredAsgi, MeasuredWsgi
from waypost.integrations.grpc._server_hook import CallMeter

pytestmark = pytest.mark.slow

SECOND_NS = 10**9
START, FAILED_START = ({"type": "http.response.start", "status": code} for code in (200, 503))
BODY, CHUNK = {"type": "http.response.body"}, {"type": "http.response.body", "more_body": True}
ACCEPT, CLOSE = {"type": "websocket.accept"}, {"type": "websocket.close"}


class Provider:
    """A meter that reports, and a server on which each step of an application takes a second."""

    def __init__(self) -> None:
        self.meter, self.now_ns, self.disconnected = LoadMeter(), 0, False
        self.tally = self.meter.tally = Tally()
        self.step_ns = SECOND_NS

    def rows(self) -> list[InstanceCounts]:
        assert not self.meter.running
        self.meter.count_successes()
        reports = self.tally.take_reports("provider", "", 1)
        return [row for report in reports for row in report.services[""]]

    async def send(self, _: Any) -> None:
        return

    async def run_asgi(self, steps: list[Any], **scope: Any) -> None:
        scope = {"type": "http", "path": "/"} | scope

        async def receive() -> Any:
            return {"type": f"{scope['type']}.disconnect"}

        async def app(_: Any, receive: Any, send: Any) -> None:
            for step in steps:
                self.now_ns += self.step_ns
                if isinstance(step, type):
                    raise step
                if step == "leaves unnoticed":
                    self.disconnected = True
                else:
                    await (receive() if step == "leaves" else send(step))

        with suppress(ValueError, asyncio.CancelledError):
            await MeasuredAsgi(app, hook_with(self.meter))(scope, receive, self.send)

    def run_wsgi(self, steps: list[Any], **environ: Any) -> None:
        def app(_: Any, start_response: Any) -> Iterator[bytes]:
            start_response("200 OK", [])
            for step in steps:
                self.now_ns += self.step_ns
                if isinstance(step, type):
                    raise step
                if step == "leaves unnoticed":
                    self.disconnected = True
                else:
                    yield step

        environ["waitress.client_disconnected"] = lambda: self.disconnected
        body: Any = MeasuredWsgi(app, hook_with(self.meter))(environ, lambda *_: None)
        with suppress(ValueError, SystemExit):
            any(chunk == "leaves" for chunk in body)
        body.close()


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Provider:
    provider = Provider()
    monkeypatch.setattr(load_meter, "monotonic_ns", lambda: provider.now_ns)
    return provider


def one_request(status: str) -> Counts:
    """Return the counts of a request whose headers took a second, unless it has failed."""
    latency = {bucket_of(SECOND_NS): 1}
    if status == "redirect":
        return Counts(1, 0, latency, redirects=1)
    if status.startswith("4"):
        return Counts(1, 0, latency, 1, 0, {status: 1})
    return Counts(1, 1, statuses={status: 1}) if status else Counts(1, 0, latency)


@pytest.mark.parametrize(
    ("kind", "steps", "status"),
    [
        ("http", [START, BODY], ""),
        ("http", [START | {"status": 302}, BODY], "redirect"),
        ("http", [START | {"status": 304}, BODY], ""),
        ("http", [START | {"status": 404}, BODY], "404"),
        ("http", [FAILED_START, BODY], "503"),
        ("http", [ValueError], "exception"),
        ("http", [asyncio.CancelledError], "canceled"),
        ("http", ["leaves", START, BODY], "canceled"),
        ("http", ["leaves unnoticed", START, BODY], "canceled"),
        ("http", [START, CHUNK, ValueError], "exception"),
        ("http", [START, CHUNK], "reset"),
        ("http", [START, CHUNK, CHUNK, "leaves", ValueError], ""),
        ("http", [START, CHUNK, asyncio.CancelledError], ""),
        ("http", [START, BODY, ValueError], ""),
        ("websocket", [ACCEPT, "leaves", ValueError], ""),
        ("websocket", [ACCEPT, CLOSE], ""),
        ("websocket", [ACCEPT], ""),
        ("websocket", [CLOSE], "403"),
        ("websocket", ["leaves"], "canceled"),
        ("websocket", [ACCEPT, ValueError], "exception"),
        ("websocket", [ACCEPT, CLOSE | {"code": 1011}], "exception"),
        ("websocket", [ACCEPT, CLOSE | {"code": 1012}], ""),
        ("websocket", [ACCEPT, CLOSE | {"code": 1013}], "503"),
    ],
)
async def test_asgi_request_is_counted_once(
    provider: Provider, kind: str, steps: list[Any], status: str
) -> None:
    await provider.run_asgi(steps, type=kind)

    assert [row.counts for row in provider.rows()] == [one_request(status)]
    assert not provider.meter.running


@pytest.mark.parametrize(
    ("steps", "status"),
    [
        ([b"a", b"b"], ""),
        ([b"a", "leaves", ValueError], ""),
        ([ValueError], "exception"),
        ([b"a", ValueError], "exception"),
        ([b"a", SystemExit], "exception"),
        (["leaves unnoticed", b"a"], "canceled"),
    ],
)
def test_wsgi_request_is_counted_once(provider: Provider, steps: list[Any], status: str) -> None:
    provider.run_wsgi(steps)

    assert [row.counts for row in provider.rows()] == [one_request(status)]
    assert not provider.meter.running


@pytest.mark.parametrize(("error", "errors"), [(ConnectionError, 0), (ValueError, 1)])
def test_wsgi_websocket_has_no_latency(
    provider: Provider, error: type[Exception], errors: int
) -> None:
    def app(*_: Any) -> None:
        assert not provider.meter.running
        raise error

    with pytest.raises(error):
        MeasuredWsgi(app, hook_with(provider.meter))({"HTTP_UPGRADE": "websocket"}, print)

    (row,) = provider.rows()
    assert (row.counts.requests, row.counts.errors, row.counts.latency) == (1, errors, {})


def test_wsgi_latency_ends_with_the_first_write(provider: Provider) -> None:
    def app(_: Any, start_response: Any) -> list[bytes]:
        write = start_response("200 OK", [])
        for _ in range(3):
            provider.now_ns += SECOND_NS
            write(b"a")
        return []

    MeasuredWsgi(app, hook_with(provider.meter))({}, lambda *_: len)

    assert [row.counts for row in provider.rows()] == [one_request("")]


@pytest.mark.parametrize(
    ("path", "headers", "requests"),
    [
        ("/", {"user-agent": "curl/8"}, [1]),
        ("/healthz", {}, []),
        ("/", {"user-agent": "kube-probe/1.33"}, []),
        ("/", {"waypost-probe": "1"}, []),
    ],
)
async def test_probes_are_omitted(
    provider: Provider, path: str, headers: dict[str, str], requests: list[int]
) -> None:
    raw = [(name.encode(), value.encode()) for name, value in headers.items()]
    await provider.run_asgi([START, BODY], path=path, headers=raw)
    assert [row.counts.requests for row in provider.rows()] == requests

    environ = {"HTTP_" + name.upper().replace("-", "_"): value for name, value in headers.items()}
    provider.run_wsgi([b"a"], PATH_INFO=path, **environ)
    assert [row.counts.requests for row in provider.rows()] == requests


async def test_parts_of_pages_are_reported_separately(provider: Provider) -> None:
    for steps in [START, BODY], [START, CHUNK, BODY], [FAILED_START, BODY]:
        await provider.run_asgi(steps, headers=[(b"waypost-page", b"1")])
    provider.run_wsgi([b"a"], HTTP_WAYPOST_PAGE="1")

    (row,) = provider.rows()
    assert (row.page_role, row.counts.requests, row.counts.errors) == ("part", 4, 1)
    assert [status for _, status, _ in row.routes] == ["503"]


async def test_latencies_do_not_pile_up_between_reports(provider: Provider) -> None:
    provider.step_ns = 1_000_000  # Only fast requests are counted in batches.
    for _ in range(BATCH_SIZE + 1):
        await provider.run_asgi([START, BODY])

    assert len(provider.meter.latencies_ns) == 1
    assert [row.counts.requests for row in provider.rows()] == [BATCH_SIZE + 1]


def test_grpc_method_on_a_thread_fails_after_its_deadline(provider: Provider) -> None:
    meter = CallMeter(adds_orca=False)
    meter.tally = provider.tally
    handler = meter.measured("/t.T/Get", grpc.unary_unary_rpc_method_handler(lambda *_: b""))

    handler.unary_unary(b"", SimpleNamespace(invocation_metadata=tuple, time_remaining=lambda: 0))

    assert [row.counts for row in provider.rows()] == [one_request("canceled")]


def grpc_methods(style: str, received: list[bytes] | None = None) -> dict[str, Any]:
    """Return a unary and a streaming method, which do what the request says."""

    def begin(request: bytes, context: Any) -> None:
        if received is not None:
            received.append(request)
        if request == b"raise":
            raise ValueError
        if request == b"missing":
            context.set_code(StatusCode.NOT_FOUND)

    def get(request: bytes, context: Any) -> bytes:
        begin(request, context)
        if request == b"hang":
            poll_until(lambda: not context.is_active(), "the call has ended")
        return b""

    def watch(request: bytes, context: Any) -> Iterator[bytes]:
        yield b""
        yield get(request, context)

    async def get_async(request: bytes, context: Any) -> bytes:
        begin(request, context)
        if request == b"hang":
            await asyncio.Event().wait()
        return b""

    async def watch_async(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield b""
        yield await get_async(request, context)

    return {
        "Get": grpc.unary_unary_rpc_method_handler(get_async if style == "async" else get),
        "Watch": grpc.unary_stream_rpc_method_handler(watch_async if style == "async" else watch),
    }


@asynccontextmanager
async def grpc_provider(
    reports: ProviderReports, style: str, methods: dict[str, Any], *, has_interceptor: bool
) -> AsyncIterator[Any]:
    """Serve the methods in the two ways that generated code uses, and yield a channel."""
    api: Any = waypost.grpc if style == "blocking" else waypost.grpc.aio
    load = api.LoadInterceptor() if has_interceptor else None
    with ThreadPoolExecutor(2) as threads:
        create: Any = grpc.server if style == "blocking" else grpc.aio.server
        server = create(threads, interceptors=[load] if load else [])
        for name in ("t.T", "t.Generic", "grpc.health.v1.Health"):
            server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(name, methods)])
        server.add_registered_method_handlers("t.T", methods)
        port = server.add_insecure_port("127.0.0.1:0")
        options = {"port": port, "load": load, "registry": reports.address, "version": "7"}
        if style == "blocking":
            serving = asyncio.create_task(asyncio.to_thread(api.serve, server, "orders", **options))
        else:
            serving = asyncio.create_task(api.serve(server, "orders", **options))
        try:
            await reports.wait_registered()
            async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
                yield channel
        finally:
            stopping = server.stop(0)
            if style != "blocking":
                await stopping
            await serving


@pytest.mark.parametrize(
    ("style", "has_interceptor"),
    [("blocking", False), ("async", False), ("threads", False), ("threads", True)],
)
async def test_grpc_server_reports_its_calls(
    style: str, has_interceptor: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    methods = grpc_methods(style, received := list[bytes]())
    async with (
        provider_reports() as reports,
        grpc_provider(reports, style, methods, has_interceptor=has_interceptor) as channel,
    ):
        get, watch = channel.unary_unary("/t.T/Get"), channel.unary_stream("/t.T/Watch")
        await channel.unary_unary("/grpc.health.v1.Health/Get")(b"")
        await channel.unary_unary("/t.Generic/Get")(b"")
        for request in (b"", b"raise", b"missing"):
            await get(request).code()
        await wait_until(lambda: reports.total().requests >= 4, "the calls are reported")
        assert {row.version for row in reports.rows} == {"7"}
        counts = await reports.take()
        assert (counts.requests, counts.errors, sum(counts.latency.values())) == (4, 1, 3)
        assert counts.statuses == {"exception": 1, "NOT_FOUND": 1}

        if style != "threads":  # Such a method notices only its deadline.
            with monkeypatch.context() as patch:
                patch.setattr("waypost._client.lifecycle.load_meter.OVERDUE_S", 0)
                call = get(b"hang")
                await wait_until(lambda: reports.total().overdue, "the call is overdue")
            call.cancel()
            assert await reports.take() == Counts(1, 1, overdue=1, statuses={"canceled": 1})

            call = get(b"hang", timeout=600)
            await wait_until(lambda: received.count(b"hang") == 2, "the server knows the deadline")
            with monkeypatch.context() as patch:
                patch.setattr("waypost._client.lifecycle.load_meter.OVERDUE_S", 0)
                await wait_until(lambda: reports.total().overdue, "the long poll is overdue")
            call.cancel()
            await wait_until(lambda: reports.total().errors, "the long poll has ended")
            assert all(row.is_long_poll for row in reports.rows)
            await reports.take()

        if style == "threads":
            _ = [each async for each in watch(b"")]
        else:
            stream = watch(b"hang")
            await stream.read()
            stream.cancel()
        assert await reports.take() == Counts(1)
        with suppress(grpc.RpcError):
            _ = [each async for each in watch(b"raise")]
        assert await reports.take() == Counts(1, 1, statuses={"exception": 1})
