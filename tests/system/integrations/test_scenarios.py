"""One table of scenarios for every client adapter, which compares calls by name and by address.

The table checks two rules. While all instances are healthy, a call by name succeeds whenever the
same call by address would. A request that is not idempotent is never sent twice.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Literal, NamedTuple

import grpc
import pytest
from aiohttp import web
from google.protobuf import descriptor_pb2, descriptor_pool

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import CLOSE_DELAY_S

ADAPTERS = (*CALLERS, "grpc", "grpc.aio")
SLOW_S = 1.3
"""The duration of a slow response, which exceeds the default hedge delay of one second."""

Behavior = Literal[
    "responds", "slow", "streams", "not found", "conflict", "overloaded", "fails", "breaks", "hangs"
]
Kind = Literal["read", "idempotent write", "write"]
METHODS = {"read": "GET", "idempotent write": "PUT", "write": "POST"}
STATUSES = {"not found": 404, "conflict": 409, "overloaded": 429, "fails": 500}
CODES = {
    "not found": grpc.StatusCode.NOT_FOUND,
    "conflict": grpc.StatusCode.ABORTED,
    "overloaded": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "fails": grpc.StatusCode.INTERNAL,
    "breaks": grpc.StatusCode.UNAVAILABLE,
}
SUCCESS = "done"


class Scenario(NamedTuple):
    kind: Kind
    first: Behavior
    """The behavior of the instance that receives the first request."""
    later: Behavior = "responds"
    requests: int = 1
    """The number of requests that the call by name may send."""
    recovers: bool = False
    """Whether another instance completes the call. Otherwise, it ends as it does by address."""
    timeout_s: float = 30
    has_dead_instances: bool = False


SCENARIOS = {
    "read": Scenario("read", "responds"),
    "write": Scenario("write", "responds"),
    "stream": Scenario("write", "streams"),
    "slow read": Scenario("read", "slow", "slow", requests=2),
    "slow idempotent write": Scenario("idempotent write", "slow", "conflict"),
    "slow write": Scenario("write", "slow"),
    "hedge meets a conflict": Scenario("read", "slow", "conflict", requests=2),
    "hedge meets a failure": Scenario("read", "slow", "fails", requests=3),
    "hedge meets an overload": Scenario("read", "slow", "overloaded", requests=3),
    "hedge hangs": Scenario("read", "slow", "hangs", requests=2),
    "client error": Scenario("read", "not found"),
    "one overloaded, read": Scenario("read", "overloaded", requests=2, recovers=True),
    "one overloaded, write": Scenario("write", "overloaded"),
    "all overloaded": Scenario("read", "overloaded", "overloaded", requests=3),
    "one fails, read": Scenario("read", "fails", requests=2, recovers=True),
    "one fails, write": Scenario("write", "fails"),
    "all fail": Scenario("read", "fails", "fails", requests=3),
    "stream breaks": Scenario("write", "breaks"),
    "one hangs, read": Scenario("read", "hangs", requests=2, recovers=True, timeout_s=5),
    "one hangs, idempotent write": Scenario(
        "idempotent write", "hangs", requests=2, recovers=True, timeout_s=5
    ),
    "one hangs, write": Scenario("write", "hangs", timeout_s=5),
    "dead instances, write": Scenario("write", "responds", has_dead_instances=True),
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
    """Three instances whose behavior depends on the instance and on the requests so far."""

    def __init__(self, behavior: Callable[[int, int], Behavior]) -> None:
        self._behavior = behavior
        self.ports: list[int] = []
        self.requests: Counter[int] = Counter()
        """The number of requests by the index of the instance."""

    async def _receive(self, index: int) -> Behavior:
        behavior = self._behavior(index, self.requests.total())
        self.requests[index] += 1
        await asyncio.sleep({"slow": SLOW_S, "hangs": 60}.get(behavior, 0))
        return behavior

    async def start_http(self, stack: AsyncExitStack, index: int) -> None:
        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            await request.read()
            behavior = await self._receive(index)
            if behavior not in ("streams", "breaks"):
                return web.Response(status=STATUSES.get(behavior, 200), text=SUCCESS)
            response = web.StreamResponse()
            await response.prepare(request)
            await response.write(SUCCESS[:2].encode())
            await asyncio.sleep(CLOSE_DELAY_S)
            if behavior == "breaks" and request.transport is not None:
                request.transport.close()
            else:
                await response.write_eof(SUCCESS[2:].encode())
            return response

        runner = web.ServerRunner(web.Server(handle, handler_cancellation=True), shutdown_timeout=1)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        self.ports.append(runner.addresses[0][1])

    async def start_grpc(self, stack: AsyncExitStack, index: int) -> None:
        async def unary(_: bytes, context: Any) -> bytes:
            if code := CODES.get(await self._receive(index)):
                await context.abort(code)
            return SUCCESS.encode()

        async def stream(request: bytes, context: Any) -> AsyncIterator[bytes]:
            yield b""
            yield await unary(request, context)

        methods = dict.fromkeys(("GET", "PUT", "POST"), grpc.unary_unary_rpc_method_handler(unary))
        methods["Stream"] = grpc.unary_stream_rpc_method_handler(stream)
        server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler("scenarios.Shop", methods)]
        )
        self.ports.append(server.add_insecure_port("127.0.0.1:0"))
        await server.start()
        stack.push_async_callback(server.stop, 0)


Call = Callable[[], Awaitable[str]]
"""Makes a call, and returns the body of a success, or else the status or the exception's name."""


@asynccontextmanager
async def client(
    adapter: str, instances: Instances, scenario: Scenario, *, by_name: bool
) -> AsyncIterator[Call]:
    async with AsyncExitStack() as stack:
        for index in range(3):
            await (instances.start_grpc if "grpc" in adapter else instances.start_http)(
                stack, index
            )
        ports = list(instances.ports)
        for _ in range(5 * scenario.has_dead_instances):
            refusing = stack.enter_context(socket.socket())
            refusing.bind(("127.0.0.1", 0))
            ports.append(refusing.getsockname()[1])
        registry = "static:orders=" + ",".join(f"127.0.0.1:{port}" for port in ports)
        balancer = waypost.Balancer(registry)
        target = "orders" if by_name else f"127.0.0.1:{ports[0]}"
        make = _grpc_call if "grpc" in adapter else _http_call
        yield await make(stack, adapter, balancer if by_name else None, target, scenario)


async def _http_call(
    stack: AsyncExitStack, adapter: str, balancer: Any, target: str, scenario: Scenario
) -> Call:
    send = await stack.enter_async_context(
        caller(
            adapter,
            balancer,
            timeout=scenario.timeout_s,
            is_plain=balancer is None,
            trust_env=balancer is not None,
        )
    )

    async def call() -> str:
        body = None if scenario.kind == "read" else b"order"
        try:
            response = await send(METHODS[scenario.kind], f"http://{target}/", body)
        except Exception as error:
            return type(error).__name__
        return response.text if response.status == 200 else str(response.status)

    return call


async def _grpc_call(
    stack: AsyncExitStack, adapter: str, balancer: Any, target: str, scenario: Scenario
) -> Call:
    is_stream = scenario.first in ("streams", "breaks")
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

    def blocking() -> bytes:
        response = method(b"order", timeout=scenario.timeout_s)
        return b"".join(response) if is_stream else response

    async def call() -> str:
        try:
            if adapter == "grpc":
                return (await asyncio.to_thread(blocking)).decode()
            response = method(b"order", timeout=scenario.timeout_s)
            parts = [part async for part in response] if is_stream else [await response]
            return b"".join(parts).decode()
        except grpc.RpcError as error:
            return error.code().name

    return call


@pytest.mark.parametrize("name", SCENARIOS)
async def test_call_by_name_is_at_least_as_good_as_by_address(name: str) -> None:
    scenario = SCENARIOS[name]
    # Opening a client blocks the servers' loop, which would make the others hedge their calls.
    all_open = asyncio.Barrier(len(ADAPTERS) * (1 if scenario.recovers else 2))

    async def run(adapter: str, *, by_name: bool) -> tuple[str, int]:
        instances = Instances(lambda _, count: scenario.later if count else scenario.first)
        async with client(adapter, instances, scenario, by_name=by_name) as call:
            await all_open.wait()
            return await call(), instances.requests.total()

    async def run_all(*, by_name: bool) -> dict[str, tuple[str, int]]:
        # The adapters run concurrently, because most scenarios spend their time waiting.
        results = await asyncio.gather(*(run(each, by_name=by_name) for each in ADAPTERS))
        return dict(zip(ADAPTERS, results, strict=True))

    if scenario.recovers:
        expected, by_name = dict.fromkeys(ADAPTERS, SUCCESS), await run_all(by_name=True)
    else:
        by_address, by_name = await asyncio.gather(run_all(by_name=False), run_all(by_name=True))
        expected = {adapter: result for adapter, (result, _) in by_address.items()}
        is_healthy = scenario.first in ("responds", "slow", "streams")
        assert {result == SUCCESS for result in expected.values()} == {is_healthy}, expected

    assert {adapter: result for adapter, (result, _) in by_name.items()} == expected
    assert max(requests for _, requests in by_name.values()) <= scenario.requests, by_name


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.parametrize("behavior", ["overloaded", "fails", "breaks"])
async def test_unhealthy_instance_receives_few_writes(adapter: str, behavior: Behavior) -> None:
    instances = Instances(lambda index, _: "responds" if index else behavior)

    async with client(adapter, instances, Scenario("write", behavior), by_name=True) as call:
        for _ in range(60):
            await call()

    assert instances.requests.total() == 60
    assert instances.requests[0] <= 12
