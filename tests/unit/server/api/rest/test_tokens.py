"""Tests for HTTP authentication, and for closing streams when access is revoked."""

import asyncio
from base64 import b64encode

import httpx2
import pytest

from tests.support.extensions import marks_for
from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import ADMIN_TOKEN, ORDERS_TOKEN, enforce
from waypost._base.protocol.access.identities import Grants, sha256_of, token_of
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost.model import Instance

PATHS = ["/api/v1/services", "/v1/catalog/service/orders", "/eureka/apps", "/metrics", "/v1/kv/a"]


def basic(token: str) -> dict[str, str]:
    return {"Authorization": "Basic " + b64encode(f"ann:{token}".encode()).decode()}


@pytest.mark.slow
@pytest.mark.parametrize("path", [pytest.param(each, marks=marks_for(each)) for each in PATHS])
async def test_enforced_registry_requires_a_token_on_every_api(
    server: LocalServer, path: str
) -> None:
    await server.register("orders", "o-1")
    await server.request(PATHS[0])
    await enforce(server)

    status = 403 if path.startswith("/v1/") else 401
    for method in ("GET", "PUT"):
        await server.request(path, status, method=method)
        await server.request(path, status, method=method, headers={"X-Consul-Token": "unknown"})
        await server.request(path, status, method=method, headers={"Authorization": "Basic %"})
    await server.request(path, 403 if path == "/v1/kv/a" else 200, headers=basic(ORDERS_TOKEN))
    await server.request("/healthz")
    await server.request("/readyz")


@pytest.mark.needs("consul")
@pytest.mark.parametrize(
    "headers",
    [
        {"X-Consul-Token": ADMIN_TOKEN},
        {"Authorization": f"Bearer {ADMIN_TOKEN}"},
        basic(ADMIN_TOKEN),
    ],
    ids=["consul", "bearer", "basic"],
)
async def test_admin_token_is_accepted_in_every_header(
    server: LocalServer, headers: dict[str, str]
) -> None:
    await enforce(server)

    await server.request("/v1/kv/a", method="PUT", headers=headers, content=b"b")
    step = {"KV": {"Verb": "set", "Key": "b", "Value": "Yg=="}}
    await server.request("/v1/txn", method="PUT", headers=headers, json=[step])
    service = {"Name": "orders", "Port": 80, "Check": {"TTL": "9s"}}
    register = "/v1/agent/service/register"
    await server.request(register, method="PUT", headers=headers, json=service)

    assert (await server.request("/v1/kv/a?raw", headers=headers)).text == "b"
    assert "orders" in (await server.request("/v1/catalog/services", headers=headers)).json()


@pytest.mark.needs("consul")
async def test_token_in_url_is_rejected(server: LocalServer) -> None:
    await enforce(server)

    refused = await server.request(f"/v1/catalog/services?token={ADMIN_TOKEN}", 403)

    assert "in the URL" in refused.text
    assert ADMIN_TOKEN not in refused.text


@pytest.mark.needs("consul")
async def test_anonymous_grants_depend_on_client_address(
    server: LocalServer,
) -> None:
    await server.register("orders", "o-1")
    await server.register("pay", "p-1")
    await enforce(server)
    handle = server.features.identities.handle
    await handle(AccessRequest("allow", "anyone", Grants(resolve=("orders",))))
    assert set((await server.request("/v1/catalog/services")).json()) == {"consul", "orders"}

    await handle(AccessRequest("allow", "local", Grants(resolve=("pay",))))

    by_proxy = {"x-forwarded-for": "127.0.0.1"}
    assert set((await server.request("/v1/catalog/services")).json()) == {"consul", "pay"}
    assert set((await server.request("/v1/catalog/services", headers=by_proxy)).json()) == {
        "consul",
        "orders",
    }
    await server.request("/v1/health/service/orders", 403)


async def test_local_identity_needs_a_fixed_host(server: LocalServer) -> None:
    await server.register("pay", "p-1")
    await enforce(server)
    await server.features.identities.handle(AccessRequest("allow", "local", Grants(resolve=("*",))))

    for host, is_local in (
        ("localhost:8500", True),
        ("guest.service.consul:8500", False),
        ("[::1]:8500", True),
        ("guest.team.svc", False),
        ("guest", False),
    ):
        response = await server.client.get("/api/v1/services/pay", headers={"host": host})
        assert response.is_success == is_local, host


@pytest.mark.needs("consul")
async def test_blocking_query_ends_when_its_token_is_revoked(server: LocalServer) -> None:
    await server.register("orders", "o-1")
    await enforce(server)
    headers = basic(ORDERS_TOKEN)
    index = (await server.request("/v1/health/service/orders", headers=headers)).headers
    path = f"/v1/health/service/orders?wait=9m&index={index['x-consul-index']}"
    waiting = asyncio.create_task(server.client.get(path, headers=headers))
    watches = server.node.observers.watches
    await wait_until(lambda: len(watches), "the query is blocked")

    rotated = sha256_of(token_of(b"n" * 32))
    await server.features.identities.handle(
        AccessRequest("rotate", "orders", sha256=rotated, ms=60_000)
    )
    assert len(watches)
    await server.features.identities.handle(AccessRequest("revoke", "orders"))

    assert (await waiting).status_code == 403


@pytest.mark.open_registry("It secures the registry by itself.")
async def test_anonymous_stream_ends_when_grants_are_enforced(server: LocalServer) -> None:
    await server.register("orders", "o-1")
    async with server.client.stream("GET", "/api/v1/watch") as stream:
        lines = stream.aiter_lines()
        await anext(lines)

        await enforce(server)

        with pytest.raises((httpx2.RemoteProtocolError, httpx2.ReadError, StopAsyncIteration)):
            while True:
                await anext(lines)


async def test_admin_stream_ends_when_the_identity_is_revoked(server: LocalServer) -> None:
    await enforce(server)
    handle = server.features.identities.handle
    bob = token_of(b"b" * 32)
    await handle(AccessRequest("allow", "bob", Grants(admin=True), sha256_of(bob)))
    async with server.client.stream("GET", "/api/v1/watch", headers=basic(bob)) as stream:
        lines = stream.aiter_lines()
        await anext(lines)
        await handle(AccessRequest("revoke", "orders"))
        await server.registry.register(Instance("pay", "p-1", "10.0.0.1", 80), ttl_ms=0)
        while "pay" not in await anext(lines):
            pass

        await handle(AccessRequest("revoke", "bob"))

        with pytest.raises((httpx2.RemoteProtocolError, httpx2.ReadError, StopAsyncIteration)):
            while True:
                await anext(lines)


@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_cached_principal_is_not_reused_for_another_token(
    server: LocalServer, method: str
) -> None:
    await server.register("orders", "o-1")
    await enforce(server)
    path, handle = "/api/v1/services/orders", server.features.identities.handle

    for headers, status in [(basic(ORDERS_TOKEN), 200), ({}, 401), (basic("other"), 401)] * 2:
        await server.request(path, status, method=method, headers=headers)
    await server.request(path, method=method, headers=basic(ORDERS_TOKEN))
    await handle(AccessRequest("revoke", "orders"))

    await server.request(path, 401, method=method, headers=basic(ORDERS_TOKEN))


async def test_stream_sends_nothing_after_the_revocation(server: LocalServer) -> None:
    await enforce(server)
    instance = {"host": "127.0.0.1", "port": 9, "ttl": 600}
    path = "/api/v1/services/orders/instances/o-1"
    await server.request(path, 201, method="PUT", headers=basic(ORDERS_TOKEN), json=instance)
    async with server.client.stream("GET", "/api/v1/watch", headers=basic(ORDERS_TOKEN)) as stream:
        lines = stream.aiter_lines()
        while "o-1" not in await anext(lines):
            pass

        # The revocation also deregisters the instance.
        await server.features.identities.handle(AccessRequest("revoke", "orders"))

        with pytest.raises((httpx2.RemoteProtocolError, httpx2.ReadError)):
            async for line in lines:
                assert "o-1" not in line
