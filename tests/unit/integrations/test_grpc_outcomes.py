"""Outcomes of gRPC calls: overload, pushback, retry policies and streams."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from time import monotonic
from typing import Any

import grpc
import pytest
from grpc import StatusCode

import waypost
from tests.support.replicas import Replicas, replicas
from tests.unit.integrations.replicas import until
from tests.unit.integrations.test_grpc import call
from tests.unit.integrations.test_open_bodies import Recorded

pytestmark = pytest.mark.parametrize("kind", ["blocking", "aio"])


@asynccontextmanager
async def servers(*faults: str, count: int = 2, dead: int = 0) -> AsyncIterator[Replicas]:
    """Serve faults of the form "STATUS" or "STATUS PUSHBACK". ``requests`` holds arrival times."""

    async def one(request: bytes, context: Any) -> bytes:
        there.requests.append(int(monotonic() * 1_000))
        code, *pushback = (there.faults.pop(0) if there.faults else "OK").split()
        if code == "hangs":
            await asyncio.Future()
        if code != "OK":
            trailers = tuple(("grpc-retry-pushback-ms", each) for each in pushback)
            await context.abort(StatusCode[code], "", trailers)
        return request

    async def many(request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield request
        yield await one(request, context)

    methods = dict.fromkeys(("Get", "Post"), grpc.unary_unary_rpc_method_handler(one))
    methods["Many"] = grpc.unary_stream_rpc_method_handler(many)
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("t.T", methods)])
    async with replicas(*faults, count=0, dead=dead) as there:
        there.ports += [server.add_insecure_port("127.0.0.1:0") for _ in range(count)]
        await server.start()
        try:
            yield there
        finally:
            await server.stop(0)


@asynccontextmanager
async def streams(kind: str, balancer: waypost.Balancer) -> AsyncIterator[Any]:
    """Yield a function that opens a stream, and one that reads its next message or None."""
    if kind == "aio":
        async with waypost.grpc.aio.channel("orders", balancer) as channel:

            async def start() -> Any:
                return channel.unary_stream("/t.T/Many")(b"x")

            async def read(stream: Any) -> Any:
                return await stream.read() or None

            yield start, read
    else:
        with waypost.grpc.channel("orders", balancer) as blocking:
            yield (
                lambda: asyncio.to_thread(blocking.unary_stream("/t.T/Many"), b"x"),
                lambda stream: asyncio.to_thread(next, stream, None),
            )


@pytest.mark.parametrize(
    ("path", "fault", "sent"),
    [
        ("Get", "RESOURCE_EXHAUSTED", 2),
        ("Get", "UNAVAILABLE 0", 2),
        ("Get", "UNAVAILABLE -1", 1),
        ("Get", "RESOURCE_EXHAUSTED soon", 1),
        ("Get", "UNAVAILABLE 60000", 1),
        ("Post", "RESOURCE_EXHAUSTED 0", 1),
    ],
)
async def test_overloaded_instance_is_left_unless_its_pushback_forbids_it(
    kind: str, path: str, fault: str, sent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with servers(fault) as there:
        recorded = Recorded(there.balancer(idempotent=["*/Get"]), monkeypatch)
        result = await call(kind, recorded.balancer, path)

        assert result == (b"x" if sent == 2 else StatusCode[fault.split(maxsplit=1)[0]])
        assert (len(there.requests), recorded.outcomes[0]) == (sent, "overloaded")


@pytest.mark.parametrize("count", [1, 2])
async def test_retry_waits_for_the_pushback(kind: str, count: int) -> None:
    async with servers("UNAVAILABLE 300", count=count) as there:
        assert await call(kind, there.balancer(idempotent=["*/Get"]), "Get") == b"x"
        assert there.requests[1] - there.requests[0] >= 299


async def test_message_that_is_too_large_is_no_overload(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with servers() as there:
        recorded = Recorded(there.balancer(idempotent=["*/Get"]), monkeypatch)
        options = [("grpc.max_receive_message_length", 0)]
        result = await call(kind, recorded.balancer, "Get", options=options)

        assert (result, recorded.outcomes) == (StatusCode.RESOURCE_EXHAUSTED, ["client_error"])


async def test_retry_policy_of_a_service_config_applies(kind: str) -> None:
    policy = {
        "maxAttempts": 3,
        "initialBackoff": "0.01s",
        "maxBackoff": "0.01s",
        "backoffMultiplier": 1,
        "retryableStatusCodes": ["ABORTED"],
    }
    config = json.dumps({"methodConfig": [{"name": [{"service": "t.T"}], "retryPolicy": policy}]})
    async with servers("ABORTED", "ABORTED") as there:
        options = [("grpc.service_config", config)]

        assert await call(kind, there.balancer(), "Post", options=options) == b"x"


async def test_stream_lasts_until_its_status(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with servers("OK", "INTERNAL", "hangs") as there:
        recorded = Recorded(there.balancer(), monkeypatch)
        async with streams(kind, recorded.balancer) as (start, read):
            stream = await start()
            assert [await read(stream) for _ in range(3)] == [b"x", b"x", None]
            await until(lambda: not recorded.in_flight)

            stream = await start()
            await read(stream)
            with pytest.raises(grpc.RpcError):
                await read(stream)
            await until(lambda: not recorded.in_flight)

            stream = await start()
            await read(stream)
            assert recorded.in_flight == 1
            del stream
            await until(lambda: not recorded.in_flight)

        assert recorded.outcomes == ["success", "failed_after_sending"]


async def test_stream_avoids_instances_that_refuse_connections(kind: str) -> None:
    async with (
        servers(count=1, dead=2) as there,
        streams(kind, there.balancer(policy="round_robin")) as (start, read),
    ):
        for _ in range(3):
            assert await read(await start()) == b"x"


async def test_retry_that_cannot_connect_does_not_hide_the_status(kind: str) -> None:
    async with servers(*["RESOURCE_EXHAUSTED"] * 2, count=1, dead=1) as there:
        balancer = there.balancer(policy="round_robin", idempotent=["*/Get"])
        for _ in range(2):
            assert await call(kind, balancer, "Get") == StatusCode.RESOURCE_EXHAUSTED


async def test_invalid_argument_raises_its_own_error_and_ends_the_attempt(kind: str) -> None:
    async with servers() as there:
        balancer = there.balancer()
        module = waypost.grpc.aio if kind == "aio" else waypost.grpc
        channel = module.channel("orders", balancer)
        send = partial(channel.unary_unary("/t.T/Get"), b"x", no_such_option=1)
        with pytest.raises(TypeError, match="no_such_option"):
            await (send() if kind == "aio" else asyncio.to_thread(send))
        await (channel.close() if kind == "aio" else asyncio.to_thread(channel.close))

        assert balancer._router.find("orders").service.in_flight == 0
