"""Every attempt of every client library is counted for the traffic report, exactly once."""

import asyncio
from collections import Counter
from contextlib import suppress
from typing import Any

import httpx2
import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import replicas
from tests.unit.integrations.replicas import until
from tests.unit.integrations.test_grpc import call as call_grpc
from tests.unit.integrations.test_grpc_outcomes import servers, streams
from waypost._client.traffic import FAILED, UNTIMED
from waypost._protocol.traffic import bucket_of
from waypost.integrations._outbound import balanced_call, open_body


class Counted:
    """Takes the place of the reporter, which a client without a registry does not have."""

    is_scheduled = True
    run = -1  # No call is a first call.

    def __init__(self, service: Any) -> None:
        self.attempts = Counter[tuple[str, str, str, bool, bool, int]]()
        self.unanswered: set[Any] = set()
        service.traffic = self

    @classmethod
    def of(cls, balancer: waypost.Balancer) -> "Counted":
        route = balancer._router.route_to("orders")
        assert route is not None
        return cls(route.service)

    @property
    def buckets(self) -> list[int]:
        return sorted(key[-1] for key in self.attempts.copy().elements())

    async def expect(self, timed: int, failed: int = 0) -> None:
        await until(lambda: len(self.buckets) >= timed + failed)
        assert [min(bucket, 0) for bucket in self.buckets] == [FAILED] * failed + [0] * timed
        assert not self.unanswered


@pytest.mark.parametrize("name", CALLERS)
async def test_retries_count_and_client_errors_are_no_errors(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(balanced_call, "KNOWN_S", 60)
    async with replicas("503", "200", "404", "500", "breaks off") as there:
        counted = Counted.of(balancer := there.balancer())
        async with caller(name, balancer) as call:
            await call("GET", "http://orders/")
            await call("GET", "http://orders/")
            await call("POST", "http://orders/")
            with suppress(Exception):
                await call("POST", "http://orders/")
            await counted.expect(timed=2, failed=3)
            assert sum(is_client_error for *_, is_client_error, _ in counted.attempts) == 1

            for _ in range(10):  # Successes skip the pool while an instance is known to be fast.
                for endpoint in balancer._router.route_to("orders").service.pool.endpoints:
                    endpoint.known_until_s = float("inf")
                await call("GET", "http://orders/")
            await counted.expect(timed=12, failed=3)


@pytest.mark.parametrize("name", ["requests", "aiohttp"])
async def test_both_sides_of_a_hedge_count(name: str) -> None:
    async with replicas("hangs") as there:
        counted = Counted.of(balancer := there.balancer(hedge=0.05))
        async with caller(name, balancer) as call:
            await call("GET", "http://orders/")
            await counted.expect(timed=2)
        assert counted.buckets[-1] >= bucket_of(50_000_000)


async def test_stream_counts_when_it_ends_with_the_time_to_its_headers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with replicas("streams") as there:
        counted = Counted.of(balancer := there.balancer())
        client = httpx2.AsyncClient(transport=waypost.httpx2.AsyncTransport(balancer))
        async with client, client.stream("POST", "http://orders/") as response:
            assert not counted.unanswered
            hours = iter(range(10**18, 10**19, 3_600 * 10**9))
            monkeypatch.setattr(open_body, "monotonic_ns", lambda: next(hours))
            there.go_on.set()
            await response.aread()

        await counted.expect(timed=1)
        assert counted.buckets[0] < bucket_of(100 * 10**9)


@pytest.mark.parametrize("kind", ["blocking", "aio"])
async def test_grpc_calls_count_and_streams_have_no_latency(kind: str) -> None:
    async with servers("UNAVAILABLE", "OK", "NOT_FOUND") as there:
        counted = Counted.of(balancer := there.balancer(idempotent=["/t.T/Get"]))
        await call_grpc(kind, balancer, "Get")
        await call_grpc(kind, balancer, "Get")
        await counted.expect(timed=2, failed=1)

        counted.attempts.clear()
        async with streams(kind, balancer) as (start, read):
            stream = await start()
            while await read(stream):
                assert not counted.unanswered
            await until(lambda: counted.buckets)
        assert counted.buckets == [UNTIMED]


async def test_service_consumer_counts() -> None:
    async with replicas("502") as there:
        addresses = ",".join(f"127.0.0.1:{port}" for port in there.ports)
        with waypost.ServiceRegistry(f"static:orders={addresses}") as registry:
            consumer = waypost.ServiceConsumer("orders", registry)
            counted = Counted(consumer._service(registry, "orders"))
            await asyncio.to_thread(consumer.start)
            consumer.close()
        await counted.expect(timed=1, failed=1)
