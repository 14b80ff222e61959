"""Outcomes of gRPC calls: overload, pushback, retry policies and streams."""

import asyncio
import json
from functools import partial

import grpc
import pytest
from grpc import StatusCode

import waypost
from tests.support.grpc_replicas import EVERY_CHANNEL, call_grpc, grpc_replicas, grpc_streams
from tests.support.waiting import wait_until
from tests.unit.integrations.outcome_recorder import OutcomeRecorder

pytestmark = [pytest.mark.slow, EVERY_CHANNEL]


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
async def test_overload_is_retried_unless_pushback_forbids_it(
    kind: str, path: str, fault: str, sent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc_replicas(fault) as servers:
        recorder = OutcomeRecorder(servers.balancer(idempotent=["*/Get"]), monkeypatch)
        result = await call_grpc(kind, recorder.balancer, path)

        assert result == (b"x" if sent == 2 else StatusCode[fault.split(maxsplit=1)[0]])
        assert (len(servers.requests), recorder.outcomes[0]) == (sent, "overloaded")


@pytest.mark.parametrize("count", [1, 2])
async def test_retry_waits_for_the_pushback(kind: str, count: int) -> None:
    async with grpc_replicas("UNAVAILABLE 300", count=count) as servers:
        assert await call_grpc(kind, servers.balancer(idempotent=["*/Get"]), "Get") == b"x"
        assert servers.requests[1] - servers.requests[0] >= 299


async def test_oversized_message_is_not_an_overload(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with grpc_replicas() as servers:
        recorder = OutcomeRecorder(servers.balancer(idempotent=["*/Get"]), monkeypatch)
        options = [("grpc.max_receive_message_length", 0)]
        result = await call_grpc(kind, recorder.balancer, "Get", options=options)

        assert (result, recorder.outcomes) == (StatusCode.RESOURCE_EXHAUSTED, ["client_error"])


async def test_retry_policy_of_a_service_config_applies(kind: str) -> None:
    policy = {
        "maxAttempts": 3,
        "initialBackoff": "0.01s",
        "maxBackoff": "0.01s",
        "backoffMultiplier": 1,
        "retryableStatusCodes": ["ABORTED"],
    }
    config = json.dumps({"methodConfig": [{"name": [{"service": "t.T"}], "retryPolicy": policy}]})
    async with grpc_replicas("ABORTED", "ABORTED") as servers:
        options = [("grpc.service_config", config)]

        assert await call_grpc(kind, servers.balancer(), "Post", options=options) == b"x"


async def test_stream_lasts_until_its_status(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with grpc_replicas("OK", "INTERNAL", "hangs") as servers:
        recorder = OutcomeRecorder(servers.balancer(), monkeypatch)
        async with grpc_streams(kind, recorder.balancer) as (start, read):
            stream = await start()
            assert [await read(stream) for _ in range(3)] == [b"x", b"x", None]
            await wait_until(lambda: not recorder.in_flight, "no call is in flight")

            stream = await start()
            await read(stream)
            with pytest.raises(grpc.RpcError):
                await read(stream)
            await wait_until(lambda: not recorder.in_flight, "no call is in flight")

            stream = await start()
            await read(stream)
            assert recorder.in_flight == 1
            del stream
            await wait_until(lambda: not recorder.in_flight, "no call is in flight")

        assert recorder.outcomes == ["success", "failed_after_sending"]


async def test_stream_avoids_instances_that_refuse_connections(kind: str) -> None:
    async with (
        grpc_replicas(count=1, dead=2) as servers,
        grpc_streams(kind, servers.balancer(policy="round_robin")) as (start, read),
    ):
        for _ in range(3):
            assert await read(await start()) == b"x"


async def test_retry_that_cannot_connect_does_not_hide_the_status(kind: str) -> None:
    async with grpc_replicas(*["RESOURCE_EXHAUSTED"] * 2, count=1, dead=1) as servers:
        balancer = servers.balancer(policy="round_robin", idempotent=["*/Get"])
        for _ in range(2):
            assert await call_grpc(kind, balancer, "Get") == StatusCode.RESOURCE_EXHAUSTED


async def test_invalid_argument_raises_and_ends_the_attempt(kind: str) -> None:
    async with grpc_replicas() as servers:
        balancer = servers.balancer()
        module = waypost.grpc.aio if kind == "aio" else waypost.grpc
        channel = module.channel("orders", balancer)
        send = partial(channel.unary_unary("/t.T/Get"), b"x", no_such_option=1)
        with pytest.raises(TypeError, match="no_such_option"):
            await (send() if kind == "aio" else asyncio.to_thread(send))
        await (channel.close() if kind == "aio" else asyncio.to_thread(channel.close))

        assert balancer._router.find("orders").service.in_flight == 0
