"""A change of grants fails only the open requests that need a removed grant."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from tests.support.nodes import LocalServer
from tests.support.secured import administer, allow, bearer, connected
from tests.unit.security.changing_grants import write_during_changes
from waypost._base.protocol.access.identities import Grants
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def token(server: LocalServer) -> str:
    server.client.headers.update(bearer(token := await allow(server, "web", keys=("*",))))
    return token


async def narrow(server: LocalServer, *names: str) -> None:
    grants = Grants(names, keys=names)
    await administer(server, "allow", "web", grants, replaces=True, anyway=True)


@pytest.mark.parametrize("api", ["native", "http"])
async def test_writes_survive_a_series_of_changes(
    server: LocalServer, token: str, api: str
) -> None:
    path, body = "/api/v1/services/web/instances/1", {"host": "127.0.0.1", "port": 1, "ttl": 0}
    async with connected(server, token) as peer:

        async def write() -> None:
            if api == "native":
                await peer.register("web", "1")
            else:
                (await server.client.put(path, json=body)).raise_for_status()

        await write_during_changes(server, write)


@pytest.mark.needs("consul")
@pytest.mark.usefixtures("token")
@pytest.mark.parametrize(("kept", "is_allowed"), [("web", True), ("other", False)])
async def test_slow_body_gets_the_new_grants(
    server: LocalServer, kept: str, is_allowed: bool
) -> None:
    async def body() -> AsyncIterator[bytes]:
        yield b"["
        await asyncio.sleep(1)
        await narrow(server, kept)
        yield b'{"KV": {"Verb": "get", "Key": "web"}}]'

    await server.request("/v1/kv/web", method="PUT", headers={"connection": "close"})

    response = await server.client.put("/v1/txn", content=body())

    assert response.is_success if is_allowed else response.is_client_error


@pytest.mark.needs("consul")
@pytest.mark.usefixtures("token")
async def test_blocking_query_keeps_its_deadline(server: LocalServer) -> None:
    index = (await server.request("/v1/health/service/web")).headers["x-consul-index"]
    path = f"/v1/health/service/web?index={index}&wait=10s"
    query = asyncio.create_task(server.request(path, timeout=12))
    await asyncio.sleep(8)

    await narrow(server, "web")

    await query


@pytest.mark.usefixtures("token")
async def test_event_stream_lasts_as_long_as_its_grant(server: LocalServer) -> None:
    async def register(name: str) -> None:
        with using_principal(OperatorPrincipal(server.node.writes)):
            await server.register("web", name, host="127.0.0.1")

    async with server.client.stream("GET", "/api/v1/watch?service=web") as response:
        lines = response.aiter_lines()
        await narrow(server, "web")
        await register("visible")
        while "visible" not in await anext(lines):
            pass

        await narrow(server, "other")
        await register("hidden")
        assert not [line async for line in lines if "hidden" in line]
