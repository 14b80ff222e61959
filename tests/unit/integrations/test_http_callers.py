"""Tests that run against the adapter of every HTTP client library."""

import asyncio
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import certified, replicas
from tests.support.waiting import wait_until
from waypost._client.calls import instance_pools
from waypost.testing._registry import TemporaryRegistry

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("name", CALLERS)]
URL = "http://orders/items/a%2Fb?x=1"


async def test_calls_use_one_connection_per_instance(name: str) -> None:
    async with replicas() as servers, caller(name, servers.balancer(policy="round_robin")) as call:
        for _ in range(6):
            response = await call("GET", URL)
            assert response.text.startswith("get /items/a%2fb?x=1 ")
            assert "host: orders\r\n" in response.text

        assert sorted(servers.connections.values()) == sorted(servers.ports)


@pytest.mark.parametrize("fault", ["503", "closes", "breaks off", "hangs"])
async def test_idempotent_call_is_retried_on_another_instance(name: str, fault: str) -> None:
    async with replicas(fault) as servers:
        balancer = servers.balancer(attempt_timeout=1 if fault == "hangs" else None)
        async with caller(name, balancer) as call:
            assert (await call("PUT", URL, b"body")).status == 200

        assert len(set(servers.requests)) == 2
        assert servers.bodies == [b"body"] * 2
        assert not any(
            each.in_flight for each in balancer._router.find("orders").service.pool.endpoints
        )
        assert not asyncio.current_task().cancelling()


@pytest.mark.parametrize("fault", ["503", "closes", "hangs"])
@pytest.mark.parametrize("method", ["POST", "PUT"])
async def test_post_or_generator_body_is_sent_once(name: str, method: str, fault: str) -> None:
    async with (
        replicas(fault) as servers,
        caller(name, servers.balancer(attempt_timeout=0.4 if fault == "hangs" else None)) as call,
    ):
        body = b"body" if method == "POST" else iter([b"body"])
        (outcome,) = await asyncio.gather(call(method, URL, body), return_exceptions=True)

        assert (
            outcome.status == 503
            if fault == "503"
            else type(outcome).__module__.startswith(name.split(maxsplit=1)[0])
        )
        await wait_until(lambda: servers.requests, "the request arrives")
        assert len(servers.requests) == 1


async def test_post_is_retried_if_declared_idempotent(name: str) -> None:
    async with (
        replicas("503", "", "503", "", "503") as servers,
        caller(name, servers.balancer(idempotent=["POST /search"])) as call,
    ):
        assert (await call("POST", "http://orders/search?q=1", b"body")).status == 200
        assert (await call("POST", URL, b"body", {"Idempotency-Key": "1"})).status == 200
        assert (await call("POST", "http://orders/search/save", b"body")).status == 503


async def test_unsent_request_is_retried_with_its_whole_body(name: str) -> None:
    async with (
        replicas(count=1, dead=4) as servers,
        caller(name, servers.balancer(policy="round_robin")) as call,
    ):
        for _ in range(5):
            assert (await call("POST", URL, iter([b"body"]))).status == 200

        assert servers.bodies == [b"4\r\nbody\r\n0\r\n\r\n"] * 5


async def test_library_adds_no_attempts_to_the_default_three(name: str) -> None:
    async with (
        replicas(*["closes"] * 20, count=5) as servers,
        caller(name, servers.balancer()) as call,
    ):
        with pytest.raises(Exception, match=r"isconnected|reset|ReadError"):
            await call("GET", URL)

        assert len(servers.requests) == 3


async def test_redirects_and_cookies_follow_the_name(name: str) -> None:
    async with replicas("/next") as servers, caller(name, servers.balancer()) as call:
        text = (await call("GET", URL)).text
        assert text.startswith("get /next")
        assert name == "urllib3" or "cookie: seen=1" in text

        for host in ("billing", f"127.0.0.1:{servers.ports[0]}"):
            servers.faults.append(f"http://{host}/")
            text = (await call("GET", URL, None, {"Authorization": "secret"})).text
            assert f"host: {host}\r\n" in text
            assert "cookie" not in text
            assert "secret" not in text


async def test_environment_proxy_applies_only_to_other_hosts(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas() as servers, replicas(count=1) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.ports[0]}")
        monkeypatch.setenv("no_proxy", "localhost")
        async with caller(name, servers.balancer()) as call:
            await call("GET", URL)
            await call("GET", f"http://localhost:{servers.ports[0]}/")
            assert not proxy.requests
            if name != "urllib3":  # urllib3 ignores the environment.
                for url in ("http://example.test/", "http://orders:81/"):
                    assert (await call("GET", url)).text.startswith(f"get {url}")


async def test_certificate_is_verified_for_service_name(name: str, tmp_path: Path) -> None:
    ca, server = certified("orders", tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server)
    async with (
        replicas(count=1, tls=tls) as servers,
        caller(name, servers.balancer(), ca=str(ca)) as call,
    ):
        assert (await call("GET", "https://orders/")).status == 200
        with pytest.raises(Exception, match="not valid for 'billing'"):
            await call("GET", "https://billing/")


async def test_empty_service_raises_error_of_the_library(
    name: str, waypost_registry: TemporaryRegistry
) -> None:
    async with caller(name) as call:
        with pytest.raises(Exception, match="No instance of team/orders is registered") as raised:
            await call("GET", "http://orders.service.team.ns.waypost/")

    assert raised.type.__module__.startswith(name.split(maxsplit=1)[0])


async def test_removed_instance_is_disconnected_after_last_response(
    name: str, waypost_registry: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instance_pools, "SWEEP_S", 0)
    async with (
        replicas("streams") as servers,
        waypost.connect() as registry,
        caller(name, waypost.Balancer(registry)) as call,
    ):
        first = await registry.register("orders", port=servers.ports[0])
        stream = asyncio.ensure_future(call("GET", URL))
        await wait_until(lambda: servers.requests, "the request arrives")
        await registry.register("orders", port=servers.ports[1])
        await first.deregister()
        await call("GET", URL)
        servers.resume.set()
        assert (await stream).text == "ab"

        await call("GET", URL)
        await wait_until(
            lambda: servers.ports[0] not in servers.connections.values(),
            "the connection to the first instance is closed",
        )


async def test_error_raised_by_body_does_not_resend_post(name: str) -> None:
    async with replicas() as servers, replicas(count=0, dead=1) as down:
        async with caller(name, down.balancer(wait=0)) as call:
            (error,) = await asyncio.gather(call("GET", URL), return_exceptions=True)

        def body() -> Iterator[bytes]:
            yield b"first half"
            raise error

        async with caller(name, servers.balancer()) as call:
            with waypost.explain() as calls:
                (result,) = await asyncio.gather(call("POST", URL, body()), return_exceptions=True)

        assert isinstance(result, Exception)
        assert len(calls[0].attempts) == 1
