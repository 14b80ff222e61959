"""Tests that run against the adapter of every HTTP client library."""

import asyncio
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import certified, replicas
from tests.unit.integrations.replicas import until
from waypost.integrations._outbound import instance_pools
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.parametrize("name", CALLERS)
URL = "http://orders/items/a%2Fb?x=1"


async def test_calls_reach_all_instances_by_name_over_one_connection_each(name: str) -> None:
    async with replicas() as there, caller(name, there.balancer(policy="round_robin")) as call:
        for _ in range(6):
            response = await call("GET", URL)
            assert response.text.startswith("get /items/a%2fb?x=1 ")
            assert "host: orders\r\n" in response.text

        assert sorted(there.connections.values()) == sorted(there.ports)


@pytest.mark.parametrize("fault", ["503", "closes", "breaks off", "hangs"])
async def test_an_idempotent_call_is_answered_by_another_instance(name: str, fault: str) -> None:
    async with replicas(fault) as there:
        balancer = there.balancer(hedge=0.3 if fault == "hangs" else 60)
        async with caller(name, balancer) as call:
            assert (await call("PUT", URL, b"body")).status == 200

        assert len(set(there.requests)) == 2
        assert there.bodies == [b"body"] * 2
        assert not any(
            each.in_flight for each in balancer._router.find("orders").service.pool.endpoints
        )
        assert not asyncio.current_task().cancelling()


@pytest.mark.parametrize("fault", ["503", "closes", "hangs"])
@pytest.mark.parametrize("method", ["POST", "PUT"])
async def test_a_post_or_a_generator_is_sent_once(name: str, method: str, fault: str) -> None:
    async with (
        replicas(fault) as there,
        caller(name, there.balancer(hedge=0.01, attempt_timeout=0.4)) as call,
    ):
        body = b"body" if method == "POST" else iter([b"body"])
        (outcome,) = await asyncio.gather(call(method, URL, body), return_exceptions=True)

        assert (
            outcome.status == 503
            if fault == "503"
            else type(outcome).__module__.startswith(name.split(maxsplit=1)[0])
        )
        assert len(there.requests) == 1


async def test_a_post_is_repeated_where_its_user_allows_it(name: str) -> None:
    async with (
        replicas("503", "", "503", "", "503") as there,
        caller(name, there.balancer(idempotent=["POST /search"])) as call,
    ):
        assert (await call("POST", "http://orders/search?q=1", b"body")).status == 200
        assert (await call("POST", URL, b"body", {"Idempotency-Key": "1"})).status == 200
        assert (await call("POST", "http://orders/search/save", b"body")).status == 503


async def test_unsent_request_is_retried_on_another_instance_with_its_whole_body(name: str) -> None:
    async with (
        replicas(count=1, dead=4) as there,
        caller(name, there.balancer(policy="round_robin")) as call,
    ):
        for _ in range(5):
            assert (await call("POST", URL, iter([b"body"]))).status == 200

        assert there.bodies == [b"4\r\nbody\r\n0\r\n\r\n"] * 5


async def test_a_call_has_three_tries_and_the_library_adds_none(name: str) -> None:
    async with replicas(*["closes"] * 20, count=5) as there, caller(name, there.balancer()) as call:
        with pytest.raises(Exception, match=r"isconnected|reset|ReadError"):
            await call("GET", URL)

        assert len(there.requests) == 3


async def test_a_call_that_only_needs_more_time_gets_it(name: str) -> None:
    async with replicas(*["slow"] * 3) as there, caller(name, there.balancer(hedge=0.1)) as call:
        assert (await call("GET", URL)).status == 200
        assert len(there.requests) <= 2


@pytest.mark.parametrize(("timeout", "deadline"), [(0.2, None), (60, 0.3)])
async def test_a_call_ends_with_its_time(name: str, timeout: float, deadline: float | None) -> None:
    async with (
        replicas(*["hangs"] * 3) as there,
        caller(name, there.balancer(deadline=deadline), timeout=timeout) as call,
    ):
        async with asyncio.timeout(10):
            (error,) = await asyncio.gather(call("GET", URL), return_exceptions=True)

        assert "Timeout" in repr(error)
        assert len(there.requests) <= 2


async def test_redirects_and_cookies_follow_the_name(name: str) -> None:
    async with replicas("/next") as there, caller(name, there.balancer()) as call:
        text = (await call("GET", URL)).text
        assert text.startswith("get /next")
        assert name == "urllib3" or "cookie: seen=1" in text

        for host in ("billing", f"127.0.0.1:{there.ports[0]}"):
            there.faults.append(f"http://{host}/")
            text = (await call("GET", URL, None, {"Authorization": "secret"})).text
            assert f"host: {host}\r\n" in text
            assert "cookie" not in text
            assert "secret" not in text


async def test_the_proxy_of_the_environment_is_for_other_hosts(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with replicas() as there, replicas(count=1) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.ports[0]}")
        monkeypatch.setenv("no_proxy", "localhost")
        async with caller(name, there.balancer()) as call:
            await call("GET", URL)
            await call("GET", f"http://localhost:{there.ports[0]}/")
            assert not proxy.requests
            if name != "urllib3":  # which reads no environment
                for url in ("http://example.test/", "http://orders:81/"):
                    assert (await call("GET", url)).text.startswith(f"get {url}")


async def test_a_certificate_is_verified_for_the_name(name: str, tmp_path: Path) -> None:
    ca, server = certified("orders", tmp_path)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(server)
    async with (
        replicas(count=1, tls=tls) as there,
        caller(name, there.balancer(), ca=str(ca)) as call,
    ):
        assert (await call("GET", "https://orders/")).status == 200
        with pytest.raises(Exception, match="not valid for 'billing'"):
            await call("GET", "https://billing/")


async def test_a_service_without_an_instance_is_an_error_of_the_library_that_says_so(
    name: str, waypost_registry: TemporaryRegistry
) -> None:
    async with caller(name) as call:
        with pytest.raises(Exception, match="No instance of team/orders is registered") as raised:
            await call("GET", "http://orders.team.waypost/")

    assert raised.type.__module__.startswith(name.split(maxsplit=1)[0])


async def test_connections_to_an_instance_that_left_end_after_its_last_answer(
    name: str, waypost_registry: TemporaryRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(instance_pools, "SWEEP_S", 0)
    async with (
        replicas("streams") as there,
        waypost.connect() as registry,
        caller(name, waypost.Balancer(registry)) as call,
    ):
        first = await registry.register("orders", port=there.ports[0])
        stream = asyncio.ensure_future(call("GET", URL))
        await until(lambda: there.requests)
        await registry.register("orders", port=there.ports[1])
        await first.deregister()
        await call("GET", URL)
        there.go_on.set()
        assert (await stream).text == "ab"

        await call("GET", URL)
        if name != "aiohttp":  # whose connector closes idle connections by itself
            await until(lambda: there.ports[0] not in there.connections.values(), 5)


async def test_post_is_not_resent_if_its_body_fails_to_call_another_service(name: str) -> None:
    async with replicas() as there, replicas(count=0, dead=1) as down:
        async with caller(name, down.balancer()) as call:
            (error,) = await asyncio.gather(call("GET", URL), return_exceptions=True)

        def body() -> Iterator[bytes]:
            yield b"first half"
            raise error

        async with caller(name, there.balancer()) as call:
            with waypost.explain() as calls:
                (result,) = await asyncio.gather(call("POST", URL, body()), return_exceptions=True)

        assert isinstance(result, Exception)
        assert len(calls[0].attempts) == 1
