"""Tests for splits and affinity in every adapter, with a real registry and servers."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any

import grpc
import pytest

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.replicas import replicas
from tests.support.waiting import wait_until
from waypost.simple import ServiceConsumer, ServiceRegistry
from waypost.testing._registry import TemporaryRegistry

pytestmark = pytest.mark.slow

BALANCED = (*CALLERS, "grpc", "grpc aio")
ADAPTERS = (*BALANCED, "consumer")
IDS = ("old-0", "old-1", "new-0", "new-1", "new-2", "next-0")
URL, BODY = "http://orders/t.T/Get", b"tea"

Send = Callable[..., Awaitable[list[str]]]
"""Takes the headers, and returns the ids of the instances that received an attempt."""


@pytest.fixture
async def registry(waypost_registry: TemporaryRegistry) -> AsyncIterator[waypost.Registry]:
    async with waypost.connect(waypost_registry.address) as registry:
        yield registry


@asynccontextmanager
async def grpc_servers(reached: list[int], faults: list[str]) -> AsyncIterator[list[int]]:
    async def get(index: int, request: bytes, context: Any) -> bytes:
        reached.append(ports[index])
        if faults and faults.pop():
            await context.abort(grpc.StatusCode.INTERNAL, "broken")
        return request

    ports: list[int] = []
    async with AsyncExitStack() as stack:
        for index in range(len(IDS)):
            methods = {"Get": grpc.unary_unary_rpc_method_handler(partial(get, index))}
            server = grpc.aio.server(
                handlers=[grpc.method_handlers_generic_handler("t.T", methods)]
            )
            ports.append(server.add_insecure_port("127.0.0.1:0"))
            await server.start()
            stack.push_async_callback(server.stop, 0)
        yield ports


async def open_client(name: str, stack: AsyncExitStack, **options: Any) -> Any:
    """Return a function that sends an idempotent request with the given headers."""
    balancer = waypost.Balancer(idempotent=["*"], **options)
    if name == "grpc aio":
        channel = await stack.enter_async_context(waypost.grpc.aio.channel("orders", balancer))
        return lambda headers: channel.unary_unary("/t.T/Get")(BODY, metadata=[*headers.items()])
    if name == "grpc":
        get = stack.enter_context(waypost.grpc.channel("orders", balancer)).unary_unary("/t.T/Get")
        return lambda headers: asyncio.to_thread(get, BODY, metadata=[*headers.items()])
    if name == "consumer":
        consumer = stack.enter_context(
            ServiceConsumer("orders", stack.enter_context(ServiceRegistry()))
        )
        return lambda headers: asyncio.to_thread(
            lambda: consumer.call_service(consumer.get_service_url(), headers=headers)
        )
    call = await stack.enter_async_context(caller(name, balancer))
    return partial(call, "PUT", f"{URL}?q=1", BODY)


@asynccontextmanager
async def orders(
    name: str, registry: waypost.Registry, **options: Any
) -> AsyncIterator[tuple[Send, list[str]]]:
    """Start the instances in ``IDS``. Yield a client, and the faults of the next attempts."""
    async with AsyncExitStack() as stack:
        if name.startswith("grpc"):
            reached, faults = list[int](), list[str]()
            ports = await stack.enter_async_context(grpc_servers(reached, faults))
        else:
            servers = await stack.enter_async_context(replicas(count=len(IDS)))
            ports, reached, faults = servers.ports, servers.requests, servers.faults
        for id_, port in zip(IDS, ports, strict=True):
            await registry.register("orders", host="127.0.0.1", port=port, id=id_, version=id_[:-2])
        call = await open_client(name, stack, **options)

        async def send(headers: dict[str, str] | None = None) -> list[str]:
            reached.clear()
            await call(headers or {})
            return [IDS[ports.index(port)] for port in reached]

        yield send, faults


@pytest.mark.parametrize(
    "calls", [40, pytest.param(20_000, marks=[pytest.mark.prove, pytest.mark.timeout(600)])]
)
@pytest.mark.parametrize("name", ADAPTERS)
async def test_calls_follow_the_split(name: str, calls: int, registry: waypost.Registry) -> None:
    await registry.split("orders", {"old": 85, "new": 15})
    async with orders(name, registry) as (send, _):
        versions = Counter([(await send())[0][:-2] for _ in range(calls)])

    print(name, versions)
    assert versions == pytest.approx(
        {"old": 0.85 * calls, "new": 0.15 * calls}, abs=2 + calls / 1e3
    )


@pytest.mark.parametrize("name", BALANCED)
async def test_third_attempt_leaves_a_version_that_has_failed_twice(
    name: str, registry: waypost.Registry
) -> None:
    async with orders(name, registry, policy="affinity", key="X-User") as (send, faults):
        await (service := registry.service("orders", policy="affinity")).ready()

        def prefers_all_new_instances(key: str) -> bool:
            ids: list[str] = []
            for _ in range(3):
                ids.append(service._live.pool.pick_except(ids, key).id)
            return all(each.startswith("new") for each in ids)

        user = next(filter(prefers_all_new_instances, map(str, range(1_000))))
        faults += ["500", "500"]

        versions = [each[:-2] for each in await send({"x-user": user})]

    assert versions[:2] == ["new", "new"]
    assert versions[2] != "new"


@pytest.mark.parametrize("name", BALANCED)
async def test_key_reaches_same_instance_in_every_client(
    name: str, registry: waypost.Registry
) -> None:
    async with orders(name, registry, policy="affinity", key="X-User") as (send, faults):
        await (service := registry.service("orders", policy="affinity")).ready()
        for user in "abcdef":
            assert await send({"x-user": user}) == [service.pick(key=user).id]

        home = service.pick(key="a").id
        faults.append("500")
        assert await send({"x-user": "a"}) == [home, service._live.pool.pick_except([home], "a").id]


@pytest.mark.parametrize("name", BALANCED)
async def test_key_function_gets_same_request_in_every_client(
    name: str, registry: waypost.Registry
) -> None:
    requests: list[waypost.CallRequest] = []

    def key(request: waypost.CallRequest) -> int:
        requests.append(request)
        return 7

    async with (
        orders(name, registry, policy="affinity", key=key) as (send, _),
        registry.service("orders", policy="affinity").call(key=7) as home,
    ):
        assert [await send({"x-user": "a"}) for _ in range(3)] == [[home.id]] * 3

    request = requests[0]
    assert (request.method, request.query) == (("PUT", "q=1") if name in CALLERS else ("POST", ""))
    assert (request.path, request.headers["x-user"], request.body) == ("/t.T/Get", "a", BODY)


@pytest.mark.parametrize("options", [{"key": "x-user", "policy": "random"}, {"policy": "affinity"}])
def test_key_and_affinity_policy_require_each_other(options: dict[str, Any]) -> None:
    with pytest.raises(waypost.Invalid, match="affinity"):
        waypost.Balancer(**options)


async def test_views_without_version_filter_follow_the_split(
    registry: waypost.Registry,
) -> None:
    for id_ in IDS:
        await registry.register("orders", port=1, id=id_, version=id_[:-2])
    service, filtered = registry.service("orders"), registry.service("orders", version="next")
    await service.ready()
    await filtered.ready()

    def versions() -> set[str]:
        return {service.pick().version for _ in range(200)}

    for version in ("old", "new"):
        await registry.split("orders", {version: 100})
        await wait_until(lambda: versions() == {version}, "the picks follow the split")  # noqa: B023
        assert filtered.pick().version == "next"
    await registry.remove_split("orders")
    await wait_until(lambda: len(versions()) == 3, "the picks reach all versions")


def test_blocking_picks_follow_the_split_and_the_key(waypost_registry: TemporaryRegistry) -> None:
    with waypost.connect().blocking() as registry, ServiceRegistry() as simple:
        for port, id_ in enumerate(IDS, start=1):
            registry.register("orders", port=port, id=id_, version=id_[:-2])
        registry.split("orders", {"new": 100})
        service = registry.service("orders", policy="affinity")
        consumer = ServiceConsumer("orders", simple, policy="affinity")

        for key in range(20):
            with service.call(key=key) as instance:
                assert instance == service.pick(key=key)
            assert instance.version == "new"
            assert consumer.get_service_url(key=key).endswith(f":{instance.port}")
            assert simple.get_service("orders", "affinity", key=key).endswith(f":{instance.port}")


async def test_https_call_chooses_the_version_first(registry: waypost.Registry) -> None:
    async with replicas(count=0, dead=1) as servers, caller("aiohttp") as call:
        for id_ in IDS:
            meta = {"scheme": "https"} if id_.endswith("-0") else {}
            where = {"host": "127.0.0.1", "port": servers.ports[0]}
            await registry.register("orders", **where, id=id_, version=id_[:-2], meta=meta)
        await registry.split("orders", {"new": 100})
        with waypost.explain() as reports, pytest.raises(OSError, match="connect"):
            await call("GET", "https://orders/")

    first, *others = [attempt.choice.chosen.id for attempt in reports[0].attempts]
    assert (first, sorted(others)) == ("new-0", ["new-1", "new-2"])


async def test_https_call_follows_split_and_retries_on_tls(
    registry: waypost.Registry,
) -> None:
    """A canary that is the first to declare TLS must not receive all calls."""
    async with replicas(count=0, dead=1) as servers, caller("aiohttp") as call:
        for id_ in ("old-0", "old-1", "new-0"):
            meta = {"scheme": "https"} if id_ == "new-0" else {}
            where = {"host": "127.0.0.1", "port": servers.ports[0]}
            await registry.register("orders", **where, id=id_, version=id_[:-2], meta=meta)
        await registry.split("orders", {"old": 99.9999, "new": 0.0001})
        with waypost.explain() as reports, pytest.raises(OSError, match="connect"):
            await call("GET", "https://orders/")

    assert [each.choice.chosen.id[:-2] for each in reports[0].attempts] == ["old", "new", "old"]
