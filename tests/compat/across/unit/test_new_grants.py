"""A client that polls or resumes a watch notices a change of its grants."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import httpx2
import pytest

from tests.compat.consul.unit.blocking import FOREVER, waits_of
from tests.support.access import act_for
from tests.support.nodes import LocalServer, running_server
from tests.support.sites import SiteNetwork
from tests.support.waiting import wait_until
from tests.unit.server.api.direct import mounted_api
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import PutIdentity, PutKey
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.writes.errors import unwrap

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka")]

NARROW = Grants(resolve=("web",), keys_read=("web/*",))
WIDE = Grants(resolve=("web", "pay"), keys_read=("web/*", "pay/*"))
HEADERS = {"authorization": f"Bearer {token_for('monitor')}", "accept": "application/json"}
PATHS = [
    "catalog/services?",
    "catalog/nodes?",
    "catalog/service/web?",
    "health/service/web?passing",
    "health/state/any?",
    "kv/?recurse",
    "session/list?",
    "event/list?",
]


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        await enforce(server, {"monitor": NARROW, "other": NARROW})
        for name in "web", "pay":
            await server.register(name, "one", host="127.0.0.1")
            await server.registry.write([PutKey(f"/{name}/url", b"x")])
        yield server


async def grant(server: LocalServer, grants: Grants, name: str = "monitor") -> None:
    done = await server.registry.write([PutIdentity(name, grants, b"", replaces=True)])
    unwrap(done.outcomes[0])


async def get(server: LocalServer, path: str) -> httpx2.Response:
    return await server.request(path, headers=HEADERS)


async def index_of(server: LocalServer, path: str, since: int = 0) -> int:
    blocking = f"&index={since}&{FOREVER}" if since else ""
    return int((await get(server, f"/v1/{path}{blocking}")).headers["x-consul-index"])


@pytest.mark.parametrize("path", PATHS)
async def test_index_rises_with_each_change_of_the_grants(server: LocalServer, path: str) -> None:
    narrow = await index_of(server, path)
    waiting = asyncio.create_task(index_of(server, path, narrow))
    await wait_until(lambda: len(waits_of(server)) == 1, "the query is blocked")

    await grant(server, WIDE)
    wide = await waiting
    assert narrow < wide == await index_of(server, path)

    await grant(server, NARROW)  # This change happens between two queries.
    assert await index_of(server, path, wide) > wide


async def test_index_ignores_other_identities_and_stays_that_of_a_key(server: LocalServer) -> None:
    before = await index_of(server, "kv/?recurse")
    await grant(server, WIDE, "other")
    assert await index_of(server, "kv/?recurse") == before

    await grant(server, WIDE)
    (pair,) = (await get(server, "/v1/kv/web/url")).json()
    assert await index_of(server, "kv/web/url?") == pair["ModifyIndex"]


@pytest.mark.parametrize("path", ["catalog/services?dc=b", "health/service/web?dc=b"])
async def test_index_of_another_site_rises_with_the_grants(network: SiteNetwork, path: str) -> None:
    remote = await network.site("b")
    for number in range(30):  # The remote revisions are ahead of the local ones.
        await remote.register("web", f"w-{number}", host="127.0.0.1")
    server = await network.site("a", b=(await network.relay(remote)).address)
    await server.request("/api/v1/services/web.b?consistency=linearizable")
    await enforce(server, {"monitor": NARROW})

    narrow = await index_of(server, path)
    await grant(server, WIDE)
    wide = await index_of(server, path, narrow)

    assert wide > narrow
    waiting = asyncio.create_task(index_of(server, path, wide))
    waits = mounted_api(server, "v1").state.sites["b"].waits
    await wait_until(lambda: len(waits) == 1, "the query is blocked")
    act_for(OperatorPrincipal(remote.node.writes))
    await remote.register("web", "new", host="127.0.0.1", tags=("new",))
    assert await waiting > wide


async def test_resumed_event_stream_starts_with_a_snapshot(server: LocalServer) -> None:
    since = server.node.revision
    await grant(server, WIDE)

    async with server.client.stream("GET", f"/api/v1/watch?since={since}", headers=HEADERS) as got:
        async for line in got.aiter_lines():
            if line.startswith("event:"):
                assert line == "event: snapshot"
                break


async def test_eureka_delta_has_a_service_that_replaces_another(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._compat.eureka.catalog_view.WINDOW_MS", -60_000)

    async def applications() -> list[Any]:
        delta = (await get(server, "/eureka/apps/delta")).json()["applications"]
        return [application["name"] for application in delta["application"]]

    assert await applications() == []
    await grant(server, Grants(resolve=("pay",)))
    assert await applications() == ["PAY"]
