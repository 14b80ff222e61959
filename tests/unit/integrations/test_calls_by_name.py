"""Tests for the logic that all adapters share, exercised through one adapter."""

import asyncio
import copy
import logging
import socket
import time
from collections.abc import Sequence

import pytest

import waypost
from tests.support.callers import caller
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from waypost.balance import Endpoint
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.slow

URL = "http://orders/"


@pytest.mark.parametrize("name", ["aiohttp", "httpx async"])
async def test_canceled_call_ends_its_attempt(name: str) -> None:
    async with replicas("hangs") as servers:
        balancer = servers.balancer()
        async with caller(name, balancer) as call:
            task = asyncio.create_task(call("GET", URL))
            await wait_until(lambda: servers.requests, "the request arrives")
            task.cancel()
            await asyncio.wait([task])

            assert task.cancelled()
            assert not any(
                each.in_flight for each in balancer._router.find("orders").service.pool.endpoints
            )


async def test_stream_is_unbuffered_and_outlasts_attempt_timeout() -> None:
    import httpx

    async with replicas("streams") as servers:
        transport = waypost.httpx.AsyncTransport(servers.balancer(attempt_timeout=1))
        async with (
            httpx.AsyncClient(transport=transport) as client,
            client.stream("GET", URL) as response,
        ):
            chunks = response.aiter_bytes()
            assert await anext(chunks) == b"a"
            # Send the rest after the attempt timeout has passed.
            asyncio.get_running_loop().call_later(1.2, servers.resume.set)
            assert [chunk async for chunk in chunks] == [b"b"]


async def test_call_is_reported_to_explain_log_and_opentelemetry(
    waypost_registry: TemporaryRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    from opentelemetry.sdk.metrics import MeterProvider
    from opentelemetry.sdk.metrics.export import InMemoryMetricReader
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    spans, metrics, tracers = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(spans))
    caplog.set_level(logging.DEBUG, "waypost.integrations")
    async with (
        replicas("503") as servers,
        waypost.connect() as registry,
        caller("requests") as call,
    ):
        for name, port in zip("abc", servers.ports, strict=True):
            last = await registry.register("orders", port=port, id=name)
        await last.set_health("critical", "no database")
        end = waypost.otel.instrument(tracers, MeterProvider([metrics]))
        with waypost.explain() as reports:
            await call("GET", URL)
        end()

    (report,), (span,) = reports, spans.get_finished_spans()
    assert [each.error for each in report.attempts] == ["503", ""]
    assert {each.id for each in report.attempts[0].choice.compared} == {"a", "b"}
    for text in (str(report), caplog.text, span.events[0].attributes["waypost.choice"]):
        assert "c gets 0% (critical: no database)" in text
    assert span.attributes["server.service.name"] == "orders"
    assert span.attributes["network.peer.port"] == servers.requests[-1]
    assert "waypost.call.duration" in metrics.get_metrics_data().to_json()


def test_host_known_only_to_dns_is_not_a_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, _: [] if host == "typo" else [host])
    hosts = ("orders", "typo", "db", "db.waypost", "localhost", "example.com")
    for services, expected in (
        (None, ["orders", "typo", "db.waypost"]),
        (["db"], ["db", "db.waypost"]),
    ):
        balancer = waypost.Balancer("static:orders=127.0.0.1:1", services=services)
        assert list(filter(balancer._router.find, hosts)) == expected


@pytest.mark.parametrize(
    "invalid",
    [
        {"max_attempts": 0},
        {"deadline": True},
        {"wait": -1},
        {"idempotent": "POST"},
        {"policy": "best"},
    ],
)
def test_invalid_option_is_rejected_by_name(invalid: dict[str, object]) -> None:
    with pytest.raises(waypost.Invalid, match=f"^The {next(iter(invalid))} option "):
        waypost.Balancer(**invalid)


def test_static_instances_need_no_registry() -> None:
    with waypost.connect("static:a=h:1,[::1]:2;b=h:3,a=h:4") as registry:
        assert [each.port for each in registry.resolve("a").instances] == [1, 2, 4]
        assert registry.service("b").pick().port == 3
        assert registry.register("c", port=1).state == "pending"
        with pytest.raises(waypost.Unavailable, match="Add NAME=HOST:PORT"):
            registry.service("c").pick()
    with pytest.raises(
        waypost.Invalid, match="Entry 1 of the static list does not have the form NAME=HOST:PORT"
    ):
        waypost.connect("static:a=h")


async def test_burst_escapes_hung_instance() -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung:
        async with replicas(count=1) as servers:
            servers.ports.append(hung.getsockname()[1])
            async with caller("aiohttp", servers.balancer(attempt_timeout=1)) as call:
                await asyncio.gather(*(call("GET", URL) for _ in range(80)))


async def test_copied_session_uploads_to_slow_reader(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    import requests

    monkeypatch.setattr("waypost._client.calls.call.CONNECT_S", 0.05)
    async with replicas() as servers:
        (original := requests.Session()).mount(
            "http://", waypost.requests.Adapter(servers.balancer())
        )
        with copy.deepcopy(original) as session:
            upload = asyncio.get_running_loop().run_in_executor(
                None, session.post, URL, bytes(20 << 20)
            )
            time.sleep(0.4)  # Block the replicas' event loop for longer than CONNECT_S.
            assert (await upload).status_code == 200


async def test_aiohttp_disconnect_does_not_affect_next_call() -> None:
    import aiohttp

    async with replicas(*["closes"] * 3) as servers, caller("aiohttp", servers.balancer()) as call:
        with pytest.raises(aiohttp.ServerDisconnectedError):
            await call("GET", URL, None, {"Idempotency-Key": "1"})
        servers.faults += ["closes"] * 3
        with pytest.raises(aiohttp.ServerDisconnectedError):
            await call("POST", URL, None, {"Idempotency-Key": "1"})

        assert (await call("POST", URL)).status == 200
        assert len(servers.requests) == 7


async def test_policy_function_picks_every_attempt() -> None:
    def lowest_port(endpoints: Sequence[Endpoint]) -> Endpoint:
        return min(endpoints, key=lambda each: each.instance.port)

    async with (
        replicas("503") as servers,
        caller("aiohttp", servers.balancer(policy=lowest_port)) as call,
    ):
        assert (await call("GET", URL)).status == 200

    assert servers.requests == sorted(servers.ports)[:2]


async def test_own_read_timeout_in_the_body_is_no_attempt_timeout() -> None:
    import requests

    async with replicas("streams") as servers:
        with requests.Session() as session, pytest.raises(requests.ConnectionError):
            session.mount("http://", waypost.requests.Adapter(servers.balancer(attempt_timeout=1)))
            await asyncio.to_thread(session.put, URL, timeout=(30, 1.5))

        assert len(servers.requests) == 1


async def test_queue_of_aiohttp_is_not_part_of_an_attempt() -> None:
    import aiohttp

    async with replicas("streams", count=1) as servers:
        middlewares = [waypost.aiohttp.balanced(servers.balancer(attempt_timeout=1))]
        connector = aiohttp.TCPConnector(limit=1)
        async with (
            aiohttp.ClientSession(connector=connector, middlewares=middlewares) as session,
            session.post(URL),
        ):
            asyncio.get_running_loop().call_later(1.2, servers.resume.set)
            async with session.post(URL) as queued:
                assert queued.ok
