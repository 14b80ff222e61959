"""Every call and attempt of every client library is counted for the traffic report, once."""

import asyncio
from contextlib import suppress

import httpx2
import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import call_grpc, grpc_replicas, grpc_streams
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from tests.unit.integrations.outcome_recorder import AttemptCounter
from waypost._base.protocol.reports.attempt_keys import UNTIMED
from waypost._base.protocol.reports.traffic import bucket_of
from waypost._client.calls import open_body

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", CALLERS)
async def test_retries_count_and_client_errors_are_not_failures(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._client.calls.call.FAST_CALL_S", 60)
    async with replicas("503", "200", "404", "500", "breaks off") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with caller(name, balancer) as call:
            await call("GET", "http://orders/")
            await call("GET", "http://orders/")
            await call("POST", "http://orders/")
            with suppress(Exception):
                await call("POST", "http://orders/")
            await counter.expect(timed=2, failed=3)
            assert counter.statuses == ["404", "500", "503", "reset"]
            assert counter.answered_and_failed == (2, 2)

            for _ in range(10):  # Successes skip the pool while an instance is known to be fast.
                for endpoint in balancer._router.route_to("orders").service.pool.endpoints:
                    endpoint.skip_recording_until_s = float("inf")
                await call("GET", "http://orders/")
            await counter.expect(timed=12, failed=3)


@pytest.mark.parametrize("name", CALLERS)
async def test_call_without_an_instance_has_failed(name: str) -> None:
    async with replicas("200") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with caller(name, balancer) as call:
            await call("GET", "http://orders/")
            balancer._router.route_to("orders").service.pool.replace(())
            with suppress(Exception):
                await call("GET", "http://orders/")
        assert counter.tally.calls == {("orders", "answered"): 1, ("orders", "no_instance"): 1}


@pytest.mark.parametrize("name", CALLERS)
async def test_redirect_is_a_success_with_its_own_count(name: str) -> None:
    async with replicas("300") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with caller(name, balancer) as call:
            await call("GET", "http://orders/")
        await counter.expect(timed=1)

    (report,) = counter.tally.take_reports("python", "", 1)
    (row,) = report.services["orders"]
    assert (row.counts.redirects, row.counts.client_errors, row.counts.statuses) == (1, 0, {})


@pytest.mark.parametrize("status", ["501", "507", "599"])
async def test_every_5xx_status_is_a_failure(status: str) -> None:
    async with replicas(status) as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with caller("requests", balancer) as call:
            await call("POST", "http://orders/")
        await counter.expect(timed=0, failed=1)
        assert counter.statuses == [status]


async def test_attempt_that_asyncio_timeout_ends_is_a_failure() -> None:
    async with replicas("hangs") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with httpx2.AsyncClient(transport=waypost.httpx2.AsyncTransport(balancer)) as client:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await client.post("http://orders/")
        await counter.expect(timed=0, failed=1)
        assert counter.statuses == ["canceled"]


@pytest.mark.parametrize(("patience_s", "failed"), [(0, 1), (3_600, 0)])
async def test_canceled_call_has_failed_only_after_a_long_wait(
    patience_s: int, failed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._client.calls.call.PATIENCE_S", patience_s)
    async with replicas("hangs") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with httpx2.AsyncClient(transport=waypost.httpx2.AsyncTransport(balancer)) as client:
            call = asyncio.create_task(client.post("http://orders/"))
            await wait_until(lambda: counter.unanswered, "the call has begun")
            call.cancel()
            await asyncio.wait([call])
        assert counter.answered_and_failed == (0, failed)


@pytest.mark.parametrize(("stream_s", "failed"), [(3_600, 1), (0, 0)])
async def test_broken_body_fails_the_call_unless_it_is_an_old_stream(
    stream_s: int, failed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._base.protocol.reports.tally.STREAM_S", stream_s)
    async with replicas("breaks off") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        async with httpx2.AsyncClient(transport=waypost.httpx2.AsyncTransport(balancer)) as client:
            with pytest.raises(httpx2.TransportError):
                async with client.stream("POST", "http://orders/") as response:
                    await response.aread()
        assert counter.answered_and_failed == (0, failed)
        await counter.expect(timed=1 - failed, failed=failed)


async def test_stream_counts_at_its_end_with_time_to_headers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with replicas("streams") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer())
        client = httpx2.AsyncClient(transport=waypost.httpx2.AsyncTransport(balancer))
        async with client, client.stream("POST", "http://orders/") as response:
            assert not counter.unanswered
            hours = iter(range(10**18, 10**19, 3_600 * 10**9))
            monkeypatch.setattr(open_body, "monotonic_ns", lambda: next(hours))
            servers.resume.set()
            await response.aread()

        await counter.expect(timed=1)
        assert counter.buckets[0] < bucket_of(100 * 10**9)


@pytest.mark.parametrize("kind", ["blocking", "aio"])
async def test_grpc_calls_count_and_streams_have_no_latency(kind: str) -> None:
    async with grpc_replicas("UNAVAILABLE", "OK", "NOT_FOUND") as servers:
        counter = AttemptCounter.of(balancer := servers.balancer(idempotent=["/t.T/Get"]))
        await call_grpc(kind, balancer, "Get")
        await call_grpc(kind, balancer, "Get")
        await counter.expect(timed=2, failed=1)

        assert counter.statuses == ["NOT_FOUND", "UNAVAILABLE"]

        counter.tally.attempts.clear()
        async with grpc_streams(kind, balancer) as (start, read):
            stream = await start()
            while await read(stream):
                assert not counter.unanswered
            await wait_until(lambda: counter.buckets, "the stream is counted")
        assert counter.buckets == [UNTIMED]
        assert counter.answered_and_failed == (3, 0)


async def test_service_consumer_counts() -> None:
    async with replicas("502") as servers:
        addresses = ",".join(f"127.0.0.1:{port}" for port in servers.ports)
        with waypost.ServiceRegistry(f"static:orders={addresses}") as registry:
            consumer = waypost.ServiceConsumer("orders", registry)
            counter = AttemptCounter(consumer._service(registry, "orders"))
            await asyncio.to_thread(consumer.start)
            consumer.close()
        await counter.expect(timed=1, failed=1)
        assert counter.answered_and_failed == (1, 0)
