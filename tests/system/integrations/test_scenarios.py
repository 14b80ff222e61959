"""One table of scenarios for every client adapter, which compares calls by name and by address.

All adapters must send the same number of requests. A call by name either recovers, or ends as the
same call by address does. The settings come from the service's declaration in a real registry.
"""

import asyncio
import socket
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import product
from math import inf
from typing import Any, Literal, NamedTuple

import grpc
import pytest
from aiohttp import web
from google.protobuf import descriptor_pb2, descriptor_pool

import waypost
from tests.support.callers import CALLERS, Response, caller
from tests.support.local_proxy import proxy_url
from tests.support.nodes import LocalServer
from tests.support.replicas import CLOSE_DELAY_S
from tests.support.waiting import wait_until
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._client.calls.router import _shared
from waypost.integrations._urllib.client_patch import install

ADAPTERS = (*CALLERS, "urllib", "simple", "proxy", "grpc", "grpc.aio", "grpc proxy")
LIMIT_MS = 2_000
"""A time limit within which an instance responds, even on a busy machine."""
SLOW_S = 1.25 * LIMIT_MS / 1000

Behavior = Literal[
    "responds", "slow", "streams", "pauses", "not found", "overloaded", "fails", "breaks", "hangs"
]
STREAMS = ("streams", "pauses", "breaks")
Kind = Literal["read", "idempotent write", "write"]
METHODS = {"read": "GET", "idempotent write": "PUT", "write": "POST"}
STATUSES = {"not found": 404, "overloaded": 429, "fails": 500}
CODES = {
    "not found": grpc.StatusCode.NOT_FOUND,
    "overloaded": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "fails": grpc.StatusCode.INTERNAL,
    "breaks": grpc.StatusCode.UNAVAILABLE,
}
SUCCESS = "done"
PROXY_ERRORS = {502: "ConnectError", 504: "timeout"}
"""The statuses with which the proxy reports the errors of a call by address."""
PROXIED_METHODS: dict[str, Any] = {"idempotent": ("/*/GET", "/*/PUT")}
"""The proxy cannot read the definitions of gRPC methods."""


class Scenario(NamedTuple):
    kind: Kind
    first: Behavior
    """The behavior of the instance that receives the first request."""
    later: Behavior = "responds"
    requests: int = 1
    """The number of requests that the call by name sends."""
    recovers: bool = False
    """Whether another instance completes the call. Otherwise, it ends as it does by address."""
    timeout_s: float = 30
    calls: dict[str, Any] | None = None
    """The fields of the service's ``CallSettings``."""
    instances: int = 3
    dead: int = 0
    """The number of further instances that refuse connections."""
    silent: int = 0
    """The number of further instances that ignore connections. They are tried first."""
    gap: Literal["", "refuses", "leaves"] = ""
    """How the instances are missing until the call has begun to wait."""


ATTEMPT = {"attempt_timeout_ms": LIMIT_MS}
PATIENT = {"wait_ms": 30_000}
SCENARIOS = {
    "read": Scenario("read", "responds"),
    "write": Scenario("write", "responds"),
    "stream": Scenario("write", "streams"),
    "client error": Scenario("read", "not found"),
    # A request that no application has seen goes to another instance.
    "dead instances": Scenario("write", "responds", dead=9, calls={"max_attempts": 1}),
    "dead instances, stream": Scenario("write", "streams", dead=9),
    "silent instance": Scenario(
        "write",
        "responds",
        instances=1,
        silent=1,
        calls={"policy": "weighted", "attempt_timeout_ms": 1_500},
    ),
    # Only an idempotent request is repeated.
    "one overloaded, read": Scenario("read", "overloaded", requests=2, recovers=True),
    "one overloaded, write": Scenario("write", "overloaded"),
    "all overloaded": Scenario("read", "overloaded", "overloaded", requests=3),
    "one fails, idempotent": Scenario("idempotent write", "fails", requests=2, recovers=True),
    "one fails, write": Scenario("write", "fails"),
    "one fails, declared": Scenario(
        "write", "fails", requests=2, recovers=True, calls={"idempotent": ("POST /", "/*/POST")}
    ),
    "one fails, one attempt": Scenario("read", "fails", calls={"max_attempts": 1}),
    "one overloaded, key": Scenario(
        "read", "overloaded", calls={"policy": "affinity", "key": "caller"}
    ),
    "all fail": Scenario("read", "fails", "fails", requests=2, instances=4),
    "all fail, three attempts": Scenario(
        "read", "fails", "fails", requests=3, instances=4, calls={"max_attempts": 3}
    ),
    "stream breaks": Scenario("write", "breaks"),
    # The caller's own timeout ends the call.
    "slow read": Scenario("read", "slow"),
    "hangs": Scenario("idempotent write", "hangs", timeout_s=2),
    "hangs, attempt timeout": Scenario("read", "hangs", requests=2, recovers=True, calls=ATTEMPT),
    "hangs, attempt timeout, write": Scenario("write", "hangs", calls=ATTEMPT, timeout_s=4),
    "all hang": Scenario("read", "hangs", "hangs", 2, timeout_s=3.9, calls=ATTEMPT, instances=5),
    "slow, deadline": Scenario("read", "hangs", timeout_s=3_600, calls={"deadline_ms": LIMIT_MS}),
    "stream pauses": Scenario("write", "pauses", calls=ATTEMPT | {"deadline_ms": LIMIT_MS}),
    # A call waits for the next instance.
    **{
        f"only instance {gap}, {first}": Scenario(
            "write", first, recovers=True, calls=PATIENT, instances=1, gap=gap
        )
        for gap in ("refuses", "leaves")
        for first in ("responds", "streams")
    },
    "outage": Scenario("write", "hangs", requests=0, calls={"wait_ms": 300}, instances=0, dead=1),
}


@pytest.fixture(scope="module", autouse=True)
def grpc_methods_declare_their_idempotency() -> None:
    file = descriptor_pb2.FileDescriptorProto(name="scenarios.proto", package="scenarios")
    file.message_type.add(name="Order")
    service = file.service.add(name="Shop")
    for name, level in (("GET", "NO_SIDE_EFFECTS"), ("PUT", "IDEMPOTENT")):
        method = service.method.add(name=name, input_type="Order", output_type="Order")
        method.options.idempotency_level = level
    descriptor_pool.Default().Add(file)


class Instances:
    """Instances whose behavior depends on the instance and on the requests so far."""

    def __init__(self, behavior: Callable[[int, int], Behavior]) -> None:
        self._behavior = behavior
        self.hosts: set[str] = set()
        self.requests: Counter[int] = Counter()
        """The number of requests by the index of the instance."""

    async def _receive(self, index: int) -> Behavior:
        behavior = self._behavior(index, self.requests.total())
        self.requests[index] += 1
        await asyncio.sleep({"slow": SLOW_S, "hangs": 60}.get(behavior, 0))
        return behavior

    async def start_http(self, stack: AsyncExitStack, index: int, port: int) -> None:
        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            await request.read()
            self.hosts.add(request.host)
            behavior = await self._receive(index)
            if behavior not in STREAMS:
                return web.Response(status=STATUSES.get(behavior, 200), text=SUCCESS)
            response = web.StreamResponse()
            await response.prepare(request)
            await response.write(SUCCESS[:2].encode())
            await asyncio.sleep(SLOW_S if behavior == "pauses" else CLOSE_DELAY_S)
            if behavior == "breaks" and request.transport is not None:
                request.transport.close()
            else:
                await response.write_eof(SUCCESS[2:].encode())
            return response

        runner = web.ServerRunner(web.Server(handle, handler_cancellation=True), shutdown_timeout=1)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", port, reuse_port=True).start()

    async def start_grpc(self, stack: AsyncExitStack, index: int, port: int) -> None:
        async def unary(_: bytes, context: Any) -> bytes:
            if code := CODES.get(behavior := await self._receive(index)):
                await context.abort(code)
            await asyncio.sleep(SLOW_S * (behavior == "pauses"))
            return SUCCESS.encode()

        async def stream(request: bytes, context: Any) -> AsyncIterator[bytes]:
            yield b""
            yield await unary(request, context)

        methods = dict.fromkeys(("GET", "PUT", "POST"), grpc.unary_unary_rpc_method_handler(unary))
        methods["Stream"] = grpc.unary_stream_rpc_method_handler(stream)
        server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler("scenarios.Shop", methods)]
        )
        server.add_insecure_port(f"127.0.0.1:{port}")
        await server.start()
        stack.push_async_callback(server.stop, 0)


Call = Callable[..., Awaitable[str]]
"""Takes optional headers. Returns the body of a success, the status or the exception's name."""


def _reserve_port(stack: AsyncExitStack, *, is_silent: bool = False) -> int:
    """Return a port that refuses connections until a server with SO_REUSEPORT listens on it."""
    reserved = stack.enter_context(socket.socket())
    reserved.bind(("127.0.0.1", 0))
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    if is_silent:  # Linux drops new connections while the backlog is full.
        reserved.listen(0)
        stack.enter_context(socket.create_connection(reserved.getsockname()))
    return reserved.getsockname()[1]


@asynccontextmanager
async def client(
    adapter: str, instances: Instances, scenario: Scenario, server: LocalServer | None
) -> AsyncIterator[Call]:
    """Start the instances, and yield a call by name, or by address if there is no registry."""
    start = instances.start_grpc if "grpc" in adapter else instances.start_http
    make = _grpc_call if "grpc" in adapter else _http_call
    async with AsyncExitStack() as stack:
        ports = [_reserve_port(stack) for _ in range(scenario.instances + scenario.dead)]
        for index in range(0 if scenario.gap else scenario.instances):
            await start(stack, index, ports[index])
        if server is None:
            yield await make(stack, adapter, "", f"127.0.0.1:{ports[0]}", scenario)
            return
        name, address = f"orders-{ADAPTERS.index(adapter)}", str(server.native_address)
        calls = (PROXIED_METHODS if adapter == "grpc proxy" else {}) | (scenario.calls or {})
        files = Apply(name, {name: DeclaredService(calls=CallSettings(**calls))})
        await server.features.apply.handle(ConfigurationRequest("apply", files))
        provider = await stack.enter_async_context(waypost.connect(address))
        registrations = [await provider.register(name, port=port) for port in ports]
        for _ in range(scenario.silent):
            await provider.register(name, port=_reserve_port(stack, is_silent=True), weight=1_000)
        route = await waypost.Balancer(address)._router.find_async(name)
        call = await make(stack, adapter, address, name, scenario)

        async def call_during_gap() -> str:
            # ServiceConsumer has its own client, and needs a URL before it can make a call.
            if scenario.gap == "leaves" and adapter != "simple":
                await registrations[0].deregister()
                await wait_until(lambda: not route.service.records, "the instance has left")
            result = asyncio.ensure_future(call())
            await wait_until(lambda: result.done() or _is_waiting(name), "the call waits")
            await start(stack, 0, port := _reserve_port(stack) if is_moved else ports[0])
            if is_moved:
                await provider.register(name, port=port)
            return await result

        is_moved = scenario.gap == "leaves"
        yield call_during_gap if scenario.gap else call


def _is_waiting(name: str) -> bool:
    routes = _shared._routes.copy().values()
    return any(each.service.name == name and each.first_wait_at_s < inf for each in routes)


def _blocking_sender(
    stack: AsyncExitStack, adapter: str, registry: str, name: str, timeout_s: float
) -> Callable[..., Response]:
    def with_urllib(method: str, url: str, body: bytes | None, headers: Any) -> Response:
        request = urllib.request.Request(url, body, headers or {}, method=method)
        try:
            response = urllib.request.urlopen(request, timeout=timeout_s)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return Response(response.status, response.read().decode())

    if adapter == "urllib":
        return with_urllib
    source = stack.enter_context(waypost.ServiceRegistry(registry or "static:none=127.0.0.1:1"))
    consumer = stack.enter_context(waypost.ServiceConsumer(source))

    def with_consumer(method: str, url: str, body: bytes | None, _headers: Any) -> Response:
        url = consumer.get_service_url(name) if registry else url
        response = consumer.call_service(url, method, content=body, timeout=timeout_s)
        return Response(response.status_code, response.text)

    return with_consumer


async def _http_call(
    stack: AsyncExitStack, adapter: str, registry: str, target: str, scenario: Scenario
) -> Call:
    url = f"http://{target}.waypost/" if registry else f"http://{target}/"
    if adapter == "proxy":
        if registry:
            url = await stack.enter_async_context(proxy_url(waypost.Balancer(registry), target))
        options = {"timeout": scenario.timeout_s, "is_plain": True, "trust_env": False}
        send = await stack.enter_async_context(caller("httpx", waypost.Balancer(), **options))
    elif adapter in CALLERS:
        balancer = waypost.Balancer(registry)
        options = {"timeout": scenario.timeout_s, "is_plain": not registry, "trust_env": False}
        send = await stack.enter_async_context(caller(adapter, balancer, **options))
    else:
        blocking = _blocking_sender(stack, adapter, registry, target, scenario.timeout_s)
        send = partial(asyncio.to_thread, blocking)

    async def call(headers: dict[str, str] | None = None) -> str:
        body = None if scenario.kind == "read" else b"order"
        try:
            response = await send(METHODS[scenario.kind], url, body, headers)
        except Exception as error:
            return "timeout" if "Timeout" in repr(error) else type(error).__name__
        if adapter == "proxy" and response.status in PROXY_ERRORS:
            return PROXY_ERRORS[response.status]
        return response.text if response.status == 200 else str(response.status)

    return call


async def _grpc_call(
    stack: AsyncExitStack, adapter: str, registry: str, target: str, scenario: Scenario
) -> Call:
    is_stream, balancer = scenario.first in STREAMS, registry and waypost.Balancer(registry)
    if adapter == "grpc proxy" and balancer:
        url = await stack.enter_async_context(proxy_url(balancer, target))
        target, balancer = url.removeprefix("http://"), ""
    if adapter == "grpc":
        channel = stack.enter_context(
            waypost.grpc.channel(target, balancer) if balancer else grpc.insecure_channel(target)
        )
    else:
        channel = await stack.enter_async_context(
            waypost.grpc.aio.channel(target, balancer)
            if balancer
            else grpc.aio.insecure_channel(target)
        )
    method = (
        channel.unary_stream("/scenarios.Shop/Stream")
        if is_stream
        else channel.unary_unary(f"/scenarios.Shop/{METHODS[scenario.kind]}")
    )

    def blocking(send: Callable[[], Any]) -> bytes:
        return b"".join(send()) if is_stream else send()

    async def call(headers: dict[str, str] | None = None) -> str:
        metadata = tuple((headers or {}).items())
        send = partial(method, b"order", timeout=scenario.timeout_s, metadata=metadata)
        try:
            if adapter == "grpc":
                return (await asyncio.to_thread(blocking, send)).decode()
            response = send()
            parts = [part async for part in response] if is_stream else [await response]
            return b"".join(parts).decode()
        except grpc.RpcError as error:
            return error.code().name.replace("DEADLINE_EXCEEDED", "timeout")

    return call


@pytest.fixture(autouse=True)
def patched_urllib(server: LocalServer, monkeypatch: pytest.MonkeyPatch) -> None:
    for owner, name in (
        (urllib.request.AbstractHTTPHandler, "do_open"),
        (urllib.request, "proxy_bypass"),
    ):
        monkeypatch.setattr(owner, name, getattr(owner, name))
    install(urllib.request, str(server.native_address))


@pytest.mark.parametrize("name", SCENARIOS)
async def test_all_adapters_follow_the_rule(name: str, server: LocalServer) -> None:
    scenario = SCENARIOS[name]
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(len(ADAPTERS)))

    async def run(adapter: str, node: LocalServer | None, step: asyncio.Barrier) -> tuple[str, int]:
        instances = Instances(lambda _, count: scenario.later if count else scenario.first)
        async with client(adapter, instances, scenario, node) as call:
            # Opening or closing a client blocks the servers' loop, and would delay the other calls.
            await step.wait()
            result = await call()
            await step.wait()
            return result, instances.requests.total()

    async def run_all(node: LocalServer | None) -> dict[str, tuple[str, int]]:
        # The adapters run concurrently, because most scenarios spend their time waiting.
        step = asyncio.Barrier(len(ADAPTERS))
        results = await asyncio.gather(*(run(each, node, step) for each in ADAPTERS))
        return dict(zip(ADAPTERS, results, strict=True))

    if scenario.recovers or scenario.first in ("responds", "slow", "streams", "pauses"):
        expected = dict.fromkeys(ADAPTERS, SUCCESS)
    elif scenario.first == "hangs" and scenario.instances:
        expected = dict.fromkeys(ADAPTERS, "timeout")
    else:
        expected = {adapter: result for adapter, (result, _) in (await run_all(None)).items()}
        assert SUCCESS not in expected.values()

    assert await run_all(server) == {each: (expected[each], scenario.requests) for each in ADAPTERS}


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("behavior", ["fails", "breaks"])
async def test_failure_reaches_the_access_log_and_the_routes(
    adapter: str, behavior: Behavior, server: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "waypost.access")
    server.features.traffic.shortest_s = 0.1
    name = f"orders-{ADAPTERS.index(adapter)}"
    instances = Instances(lambda _, count: "responds" if count else behavior)

    def lines() -> list[Any]:
        return [each.args[0] for each in caplog.records if each.name == "waypost.access"]

    async with client(adapter, instances, Scenario("read", behavior), server) as call:
        await call()
        await wait_until(lambda: lines() and server.features.traffic.routes_of(name), "it is shown")
        (failing,) = server.features.traffic.routes_of(name)  # Only while there are instances

    if "grpc" in adapter:
        method, route = "gRPC", f"/scenarios.Shop/{'GET' if behavior == 'fails' else 'Stream'}"
        outcomes = ["INTERNAL", "OK"] if behavior == "fails" else ["UNAVAILABLE"]
    else:
        method, route = "GET", "GET /"
        outcomes = ["500", "200"] if behavior == "fails" else ["reset"]
    (line,) = lines()
    seen = [each.outcome for each in line.attempts]
    # Some libraries read the whole body before they return, and can repeat the request.
    assert seen == outcomes or seen == ["reset", "200"]
    assert (line.service, line.method, line.status) == (name, method, seen[-1])
    assert (failing.route, failing.statuses) == (route, {outcomes[0]: 1})
    assert failing.instances == [line.attempts[0].instance]


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("behavior", ["overloaded", "fails", "breaks"])
async def test_unhealthy_instance_receives_few_writes(
    adapter: str, behavior: Behavior, server: LocalServer
) -> None:
    instances = Instances(lambda index, _: "responds" if index else behavior)

    async with client(adapter, instances, Scenario("write", behavior), server) as call:
        for _ in range(60):
            await call()

    assert instances.requests.total() == 60
    # ServiceConsumer picks before it knows the method.
    assert instances.requests[0] <= (12 if adapter == "simple" else 4)


@pytest.mark.parametrize(
    ("adapter", "key"),
    [
        *((adapter, "caller") for adapter in ADAPTERS),
        *product(sorted({*ADAPTERS} - {"simple"}), ["header:X-User", "cookie:user"]),
    ],
)
async def test_declared_key_and_server_name_apply(
    adapter: str, key: str, server: LocalServer
) -> None:
    calls = {"policy": "affinity", "key": key, "server_name": "shop.invalid"}
    instances = Instances(lambda *_: "responds")

    async with client(
        adapter, instances, Scenario("write", "responds", calls=calls), server
    ) as call:
        for number in range(15):
            await call({"x-user": "ann", "cookie": f"superuser={number}; user=ann"})
        assert list(instances.requests.values()) == [15]
        for number in range(20):
            await call({"x-user": str(number), "cookie": f"user={number}"})

    assert (len(instances.requests) == 1) is (key == "caller")
    assert "grpc" in adapter or instances.hosts == {"shop.invalid"}
