"""Every API refuses an expired token as expired, and keeps the token's instances."""

import asyncio
import secrets
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

import waypost
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import administer, bearer, connected, connection_string_for
from tests.support.waiting import wait_until
from tests.unit.server.api.rest.console_login import SESSION, log_in
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import agent_wire, wire
from waypost._base.protocol.native.commands import Register
from waypost._base.protocol.routing.offers import serving
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.model import Instance, is_pickable

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

LIFETIME_MS = 600_000
SHORT_LEASE = '{"preserved.heart.beat.timeout": "1000", "preserved.ip.delete.timeout": "2000"}'
EUREKA = {
    "instanceId": "eureka",
    "hostName": "eureka.invalid",
    "ipAddr": "eureka.invalid",
    "app": "EUREKA",
    "status": "UP",
    "port": {"$": 80, "@enabled": "true"},
    "dataCenterInfo": {"name": "MyOwn"},
    "leaseInfo": {"durationInSecs": 1},
}


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    (secret := tmp_path / "secret").write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(tmp_path / "data"), secret_file=str(secret))
    async with running_server(config) as server:
        await administer(server, "secure")
        await administer(server, "enforce")
        yield server


async def allow(node: LocalServer, name: str) -> str:
    token, grants = secrets.token_hex(), Grants(("*",), ("*",), agent=("*",))
    await administer(node, "allow", name, grants, sha256_of(token), LIFETIME_MS)
    return token


async def expire_tokens(server: LocalServer) -> None:
    node = server.node
    node.writes.cluster_clock.follow(node.catalog.now_ms + LIFETIME_MS, node.clock())
    await wait_until(lambda: not node.catalog.identities.by_token_hash, "the tokens have expired")


@pytest.mark.needs("consul", "eureka", "nacos")
async def test_every_api_reports_an_expired_token(node: LocalServer) -> None:
    token = await allow(node, "ci")
    login = {"username": "ci", "password": token}
    issued = await node.request("/nacos/v1/auth/login", method="POST", data=login)
    console = await log_in(node, token)
    await expire_tokens(node)

    with pytest.raises(waypost.TokenExpired):
        async with waypost.connect(connection_string_for(node, token), cache_dir=None) as registry:
            await registry.services()
    responses = [
        await node.request(path, status, headers=bearer(token))
        for path, status in (
            ("/api/v1/services", 401),
            ("/prometheus/sd", 401),
            ("/eureka/apps", 401),
            ("/metrics", 401),
            ("/v1/catalog/services", 403),
        )
    ]
    query = {"accessToken": issued.json()["accessToken"]}
    responses.append(await node.request("/nacos/v1/ns/service/list", 403, params=query))
    responses.append(await node.request("/nacos/v1/auth/login", 403, method="POST", data=login))
    responses.append(await node.request("/api/v1/audit", 401, headers=console))
    session = (await node.request(SESSION, headers=console)).json()
    assert (session["name"], session["ends_ms"]) == ("", 0)
    assert "'ci' has expired" in session["why_ended"]
    assert responses[0].json()["code"] == "token-expired"
    for response in responses:
        assert response.headers["x-waypost-error"] == "token-expired"
        assert "'ci' has expired" in response.text
    (view,) = (await administer(node, "list", "ci")).identities
    assert (view.tokens, view.ends_in_ms, view.is_expired) == (0, 0, True)


@pytest.mark.needs("consul", "eureka", "nacos")
async def test_single_provider_of_each_api_outlives_its_token(node: LocalServer) -> None:
    token, catalog = await allow(node, "ci"), node.node.catalog
    put = partial(node.request, method="PUT", headers=bearer(token))
    post = partial(put, method="POST")
    nacos = {"serviceName": "nacos", "ip": "nacos.invalid", "port": 80, "metadata": SHORT_LEASE}
    check = {"TTL": "2s", "Status": "passing"}
    async with connected(node, token) as peer:
        await put(
            "/api/v1/services/permanent/instances/p",
            201,
            json={"host": "127.1.0.3", "port": 80, "ttl": 0},
        )
        await peer.register("agent", "a", node="m1")
        await peer.receive(
            wire.PIECE,
            peer.request(wire.AGENT_REPORT, agent_wire.AgentReport("m1", "127.1.0.9")),
        )
        await put("/v1/agent/service/register", json={"Name": "consul", "Check": check})
        await put(
            "/api/v1/services/rest/instances/r",
            201,
            json={"host": "rest.invalid", "port": 80, "ttl": 2},
        )
        await post("/nacos/v1/ns/instance", params=nacos)
        await post("/eureka/apps/EUREKA", 204, json={"instance": EUREKA})
        await peer.attach("s", ttl_ms=2_000, grace_ms=0)
        await peer.write(Register(Instance("native", "n", "native.invalid", 80), "s"))

        await expire_tokens(node)
        assert (await peer.fault(0)).code == "token-expired"
    await asyncio.sleep(30)

    assert len(catalog.service_names()) == 7
    down = [name for name in catalog.service_names() if not serving(catalog.records(name), None)]
    assert down == ["consul"], "a single TTL check turns critical on time"
    await administer(node, "revoke", "ci")
    assert not catalog.service_names()


async def test_client_keeps_its_caches_and_resumes_without_a_gap(
    node: LocalServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file, catalog = tmp_path / "waypost", node.node.catalog
    file.write_text(connection_string_for(node, await allow(node, "ci")))
    connect = partial(waypost.connect, f"@{file}", cache_dir=tmp_path / "cache")
    async with connect() as registry:
        await registry.register("orders", host="orders.invalid", port=80, ttl=1, wait=True)
        (before,) = (await registry.resolve("orders")).records

        await expire_tokens(node)
        await wait_until(lambda: catalog.services.suspects, "the instance is kept")
        assert (await registry.resolve("orders")).source == "cache"
        caplog.clear()
        async with connect() as restarted:
            assert (await restarted.resolve("orders")).source == "disk"
            await wait_until(lambda: "'ci' has expired" in caplog.text, "the client has warned")

        await administer(node, "rotate", "ci", sha256=sha256_of(token := secrets.token_hex()))
        file.write_text(connection_string_for(node, token))
        await wait_until(lambda: is_pickable(*catalog.records("orders")), "the provider is back")
        assert [each.instance for each in catalog.records("orders")] == [before.instance]
