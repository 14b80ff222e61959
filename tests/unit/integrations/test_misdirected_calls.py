"""A call that reaches the address of another service is rejected by its hook, and retried."""

import asyncio
import socket
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import grpc
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import call_grpc
from tests.support.local_proxy import proxy_url
from tests.support.ports import free_port
from tests.support.replicas import replicas
from waypost._client.lifecycle import target_check
from waypost._client.lifecycle.sockets import Listening
from waypost._client.lifecycle.target_check import HookedService, rejected_target

pytestmark = pytest.mark.slow

CONNECTION_ERRORS = ("ConnectError", "ConnectionError", "MaxRetryError", "ClientConnectorError")
NO_REGISTRY = "static:unused=127.0.0.1:1"


@pytest.fixture(autouse=True)
def no_other_hooks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(target_check, "_hooks", set())
    monkeypatch.setattr(target_check, "_full_names", {})


@asynccontextmanager
async def hooked(*names: str, handler: Any = None) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Serve an application with hooks, and yield its port and the bodies that it receives."""
    bodies: list[bytes] = []

    async def record(request: web.Request) -> web.Response:
        bodies.append(await request.read())
        return web.Response(text=names[0])

    app = web.Application(client_max_size=1 << 24)
    app.router.add_route("*", "/", handler or record)
    port = free_port()
    for name in names:
        waypost.aiohttp.registered(app, name, registry=NO_REGISTRY, port=port)
    async with TestServer(app, port=port):
        yield port, bodies


def orders_at(*ports: int) -> waypost.Balancer:
    addresses = ",".join(f"127.0.0.1:{port}" for port in ports)
    return waypost.Balancer(f"static:orders={addresses}", policy="round_robin")


@pytest.mark.parametrize("name", CALLERS)
async def test_post_for_another_service_is_retried(name: str) -> None:
    body = bytes(1 << 20)
    async with (
        hooked("billing") as (reused, stray),
        hooked("orders") as (port, received),
        caller(name, orders_at(reused, port)) as call,
    ):
        with waypost.explain() as reports:
            responses = [await call("POST", "http://orders/", body) for _ in range(2)]

    assert responses == [(200, "orders")] * 2
    assert (stray, received) == ([], [body] * 2)
    assert sum(len(report.attempts) for report in reports) > 2


@pytest.mark.parametrize("name", CALLERS)
async def test_rejection_by_the_last_instance_is_a_connection_error(name: str) -> None:
    async with hooked("billing") as (reused, stray), caller(name, orders_at(reused)) as call:
        with pytest.raises(Exception, match=f"127.0.0.1:{reused} is not 'orders'") as raised:
            await call("POST", "http://orders/", b"1")

    assert raised.typename in CONNECTION_ERRORS
    assert stray == []


@pytest.mark.parametrize("name", CALLERS)
async def test_rejected_generator_is_not_sent_again(name: str) -> None:
    async with (
        hooked("billing") as (reused, stray),
        hooked("orders") as (port, received),
        caller(name, orders_at(reused, port)) as call,
    ):
        responses = [await call("POST", "http://orders/", iter([b"1"])) for _ in range(2)]

    assert sorted(response.status for response in responses) == [200, 421]
    assert (stray, received) == ([], [b"1"])


@pytest.mark.parametrize("name", CALLERS)
async def test_target_of_a_forwarded_request_does_not_count(name: str) -> None:
    async with hooked("billing") as (reused, stray), caller(name, orders_at(reused)) as call:
        forwarded = {"waypost-service": f"billing@127.0.0.1:{reused}"}
        with pytest.raises(Exception, match="is not 'orders'"):
            await call("POST", "http://orders/", b"1", forwarded)

    assert stray == []


@pytest.mark.parametrize("fault", ["421", "421 \r\nwaypost-rejected: stock@127.0.0.1:1\r\nx:"])
async def test_applications_own_421_is_not_retried(fault: str) -> None:
    async with replicas(fault) as servers, caller("httpx async", servers.balancer()) as call:
        assert (await call("POST", "http://orders/", b"1")).status == 421
        assert len(servers.requests) == 1


async def test_proxy_may_forward_the_target() -> None:
    async def forward(request: web.Request) -> web.Response:
        assert request.headers["waypost-service"].startswith("orders@")
        async with aiohttp.request(
            "GET", f"http://127.0.0.1:{port}/", headers=request.headers
        ) as r:
            return web.Response(status=r.status, text=await r.text())

    async with (
        hooked("billing") as (port, _),
        hooked(handler=forward) as (proxy, _),
        caller("httpx async", orders_at(proxy)) as call,
    ):
        assert await call("GET", "http://orders/") == (200, "billing")


@pytest.mark.parametrize("names", [("orders", "billing"), ("billing", "Orders")])
async def test_application_with_two_hooks_accepts_both_names(names: tuple[str, str]) -> None:
    async with hooked(*names) as (port, _), caller("httpx async", orders_at(port)) as call:
        assert (await call("POST", "http://orders/", b"1")).status == 200


async def test_name_is_accepted_while_the_process_registers_it() -> None:
    async with (
        waypost.testing.registry() as registry,
        waypost.connect(registry.address, cache_dir=None) as client,
        hooked("billing") as (port, _),
        caller("httpx async", orders_at(port)) as call,
    ):
        async with client.register("Orders", host="127.0.0.1", port=port):
            assert (await call("POST", "http://orders/", b"1")).status == 200

        with pytest.raises(Exception, match="has rejected the call"):
            await call("POST", "http://orders/", b"1")


async def test_simple_consumer_retries_a_rejected_post() -> None:
    def post_twice(*ports: int) -> list[str]:
        addresses = ",".join(f"127.0.0.1:{port}" for port in ports)
        with (
            waypost.ServiceRegistry(f"static:orders={addresses}") as registry,
            waypost.ServiceConsumer("orders", registry, policy="round_robin") as consumer,
        ):
            urls = [consumer.get_service_url() for _ in range(2)]
            return [consumer.call_service(url, "POST", content=b"1").text for url in urls]

    async with hooked("billing") as (reused, stray), hooked("orders") as (port, _):
        assert await asyncio.to_thread(post_twice, reused, port) == ["orders"] * 2
        assert stray == []


@pytest.mark.parametrize(
    ("target", "is_rejected"),
    [
        ("stock@127.0.0.1:8000", True),
        ("stock@localhost:8000", True),
        (f"stock@{socket.gethostname()}.example.invalid:8000", True),
        ("stock@published.invalid:80", True),
        ("team-a/search@127.0.0.1:8000", True),
        ("stock@127.0.0.1:8001", False),
        ("stock@192.0.2.1:8000", False),
        ("stock@other.invalid:8000", False),
        ("search@127.0.0.1:8000", False),
        ("stock@127.0.0.1:8000, search@127.0.0.1:8000", False),
        ("stock", False),
        ("@:", False),
    ],
)
def test_only_another_name_at_this_address_is_rejected(target: str, is_rejected: bool) -> None:
    hook = HookedService("search", "published.invalid", 80)
    hook.note_full_name("search", "search")

    assert rejected_target(hook.service, target, 8000) == (target if is_rejected else "")


def test_name_is_accepted_in_every_namespace_until_the_own_is_known() -> None:
    hook, target = HookedService("search", None, None), "prod/search@127.0.0.1:8000"
    assert not rejected_target("search", target, 8000)

    hook.note_full_name("search", "staging/search")
    assert rejected_target("search", target, 8000)


def test_call_for_another_server_in_the_process_is_rejected() -> None:
    own, other = HookedService("search", None, None), HookedService("stock", None, None)
    target = "stock@127.0.0.1:8000"
    own.note_start()
    assert rejected_target("search", target, 8000)  # The other application is only imported.

    other.note_start()
    assert not rejected_target("search", target, 8000)

    other.socket = Listening("", 8001)
    assert rejected_target("search", target, 8000)


def test_call_for_an_earlier_server_in_the_process_is_rejected() -> None:
    earlier, own = HookedService("stock", None, 8000), HookedService("search", None, 8000)
    earlier.note_start()
    earlier.note_stop()
    own.note_start()

    assert rejected_target("search", "stock@127.0.0.1:8000", 8000)


def test_bound_server_accepts_target_at_another_address() -> None:
    hook = HookedService("search", None, None)
    hook.socket = Listening("127.0.0.1", 8000)

    assert rejected_target("search", "gateway@127.0.0.1:8000", 8000)
    assert not rejected_target("search", "gateway@127.0.0.2:8000", 8000)


@asynccontextmanager
async def grpc_server(
    kind: str, name: str, *, has_methods: bool = True
) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Serve a service that has the interceptor if it has the methods of "orders"."""
    requests: list[bytes] = []

    def post(request: bytes, _: Any) -> bytes:
        requests.append(request)
        return name.encode()

    api: Any = waypost.grpc.aio if kind == "aio" else waypost.grpc
    load = api.LoadInterceptor() if has_methods else None
    methods = {"Post": grpc.unary_unary_rpc_method_handler(post)} if has_methods else {}
    options = {
        "handlers": [grpc.method_handlers_generic_handler("t.T", methods)],
        "interceptors": [load] if load else [],
    }
    with ThreadPoolExecutor(3) as threads:
        server: Any = (grpc.aio.server if kind == "aio" else grpc.server)(threads, **options)
        port = server.add_insecure_port("127.0.0.1:0")

        def serve() -> Any:
            return api.serve(server, name, port=port, load=load, registry=NO_REGISTRY)

        serving = asyncio.ensure_future(serve() if kind == "aio" else asyncio.to_thread(serve))
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            await channel.channel_ready()
        try:
            yield port, requests
        finally:
            await (server.stop(0) if kind == "aio" else asyncio.to_thread(server.stop, 0))
            await serving


@pytest.mark.parametrize("has_methods", [True, False])
@pytest.mark.parametrize("kind", ["blocking", "aio"])
async def test_grpc_call_for_another_service_is_retried(kind: str, has_methods: bool) -> None:
    async with (
        grpc_server(kind, "billing", has_methods=has_methods) as (reused, stray),
        grpc_server(kind, "orders") as (port, received),
    ):
        balancer = orders_at(reused, port)
        options = [("grpc.secondary_user_agent", "shop/1")]
        with waypost.explain() as reports:
            responses = [await call_grpc(kind, balancer, "Post", options=options) for _ in range(2)]

    assert responses == [b"orders"] * 2
    assert (stray, received) == ([], [b"x"] * 2)
    assert sum(len(report.attempts) for report in reports) > 2


async def test_grpc_call_through_the_proxy_for_another_service_is_retried() -> None:
    async with (
        grpc_server("aio", "billing") as (reused, stray),
        grpc_server("aio", "orders") as (port, _),
        proxy_url(orders_at(reused, port)) as url,
        grpc.aio.insecure_channel(url.removeprefix("http://")) as channel,
    ):
        responses = [await channel.unary_unary("/t.T/Post")(b"x") for _ in range(2)]

    assert (responses, stray) == ([b"orders"] * 2, [])
