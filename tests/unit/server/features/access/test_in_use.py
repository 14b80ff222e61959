"""Tests for the check that refuses a change that would cut off a client."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Literal

import httpx
import pytest
from msgspec.structs import replace

import waypost
from tests.support.clusters import Cluster
from tests.support.dns_client import DnsClient
from tests.support.extensions import marks_for
from tests.support.locks import Contender
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import (
    administer,
    allow,
    bearer,
    connected,
    connection_string_for,
    subject,
)
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Apply
from waypost._base.protocol.native.configuration import ConfigurationRequest, ConfigurationResult
from waypost._client.admin import request_configuration
from waypost._server.app import Server
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.auth.seen_clients import RECENT_S
from waypost.errors import Rejected

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path), dns_port=0) as server:
        yield server


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    (secret := tmp_path / "secret").write_text(generate_cluster_secret())
    async with Cluster(tmp_path) as cluster:
        await cluster.start(secret_file=str(secret))
        await administer(cluster.up["a"], "enforce")
        yield cluster


async def grant(node: Server, name: str, **grants: Any) -> None:
    await administer(node, "allow", name, Grants(**grants), replaces=True)


async def send(node: Server, action: Literal["apply", "diff"], name: str) -> ConfigurationResult:
    wanted = Apply("git", identities={name: Grants(register=("*",))}, prunes=True)
    return await request_configuration(
        connection_string_for(node), ConfigurationRequest(action, wanted)
    )


def is_alerting(node: Server) -> bool:
    return any(each.kind == "CredentialEnding" for each in node.node.problems.current())


async def test_only_used_grants_are_protected_on_every_node(cluster: Cluster) -> None:
    a, b = cluster.up["a"], cluster.up["b"]
    async with connected(b, await allow(b, "web")) as peer:
        await peer.resolve("orders")
        await grant(a, "web", resolve=("orders",))
        with pytest.raises(Rejected, match=r"to b over native .* resolve 'orders'"):
            await grant(a, "web", resolve=("pay",))
        with pytest.raises(Rejected, match="another namespace"):
            await grant(a, "web", resolve=("*/*",), namespace="production")
    await grant(a, "web", resolve=("pay",))


async def test_provider_of_a_stopped_node_counts(cluster: Cluster) -> None:
    a, b = cluster.up["a"], cluster.up["b"]
    async with connected(b, await allow(b, "web")) as peer:
        await peer.attach("s", ttl_ms=60_000, grace_ms=60_000)
        await peer.register("web", "1", "s")
        await cluster.stop("b")
        await cluster.leader()
        with pytest.raises(Rejected, match="lost its connection to b"):
            await administer(a, "rotate", "web", sha256=sha256_of("new"))
        with pytest.raises(Rejected, match="register 'web'"):
            await grant(a, "web", resolve=("*",))


async def test_lock_of_a_disconnected_holder_protects_the_grant_for_its_key(server: Server) -> None:
    request = Contender("/shop/report").request("acquire")
    async with connected(server, await allow(server, "web", keys=("shop/", "other/"))) as peer:
        await peer.receive(wire.PIECE, peer.request(wire.LOCK, request))
    await wait_until(lambda: not server.native.connections)

    await grant(server, "web", keys=("shop/",))
    with pytest.raises(Rejected, match=r"has instances or locks .*shop/report"):
        await grant(server, "web", keys=("other/",))


async def test_diff_shows_why_a_rename_is_refused(server: Server) -> None:
    await send(server, "apply", "web")
    await administer(server, "rotate", "web", sha256=sha256_of("token"))
    async with connected(server, "token"):
        result = await send(server, "diff", "shop")
        with pytest.raises(Rejected, match="web at") as refused:
            await send(server, "apply", "shop")
        assert (len(result.changes), result.refusal) == (2, refused.value.message)
    await send(server, "apply", "shop")


async def test_rotation_warns_until_it_would_end_a_used_token(server: Server) -> None:
    async with connected(server, await allow(server, "web")):
        for token in "123":
            state = await administer(server, "rotate", "web", sha256=sha256_of(token), ms=10**7)
            assert "within 3 h. Give the new one to these clients: web at" in state.warning
        assert is_alerting(server)
        with pytest.raises(Rejected, match="token that ends"):
            await administer(server, "rotate", "web", sha256=sha256_of("4"), ms=10**7)
    async with connected(server, "3"):
        await wait_until(lambda: not is_alerting(server), "the alert clears")


async def test_old_fingerprint_blocks_the_finish_and_alerts_after_it(server: Server) -> None:
    async with waypost.connect(connection_string_for(server, await allow(server, "web"))) as client:
        await client.resolve("web")
        await administer(server, "rotate-secret")
        with pytest.raises(Rejected, match="previous fingerprint"):
            await administer(server, "finish-rotation")
        await administer(server, "finish-rotation", anyway=True)
        assert is_alerting(server)


async def test_new_audience_needs_a_new_login(server: Server) -> None:
    async with connected(server, await subject(server, "ci@ci")):
        rule = replace(
            server.node.catalog.identities.rules["ci"].without_catalog_state, audience="other"
        )
        with pytest.raises(Rejected, match="new login"):
            await administer(server, "trust", rule=rule, replaces=True)


async def test_trust_rule_keeps_the_grants_of_its_workloads(server: Server) -> None:
    async with connected(server, await subject(server, "web@ci")) as peer:
        await peer.resolve("orders")
        rule = replace(
            server.node.catalog.identities.rules["ci"].without_catalog_state,
            grants=Grants(resolve=("pay",)),
        )
        with pytest.raises(Rejected, match="web@ci"):
            await administer(server, "trust", rule=rule, replaces=True)
        await administer(server, "distrust", "ci")


@pytest.mark.parametrize(
    "path",
    [
        pytest.param(each, marks=marks_for(f"/{each}"))
        for each in (
            "v1/health/service/web",
            "v1/catalog/services",
            "v1/kv/a",
            "v1/kv/?recurse",
            "eureka/apps",
            "metrics",
        )
    ],
)
async def test_poller_counts_until_it_has_stopped(server: Server, path: str) -> None:
    token = await allow(server, "poller", keys=("*",), viewer=True)
    async with connected(server, await allow(server, "web")) as peer:
        await peer.register("web", "1")
    async with httpx.AsyncClient(verify=False, headers=bearer(token), trust_env=False) as http:
        for _ in range(3):  # The later responses come from caches.
            await http.get(f"http://{server.http_address}/{path}")
            await asyncio.sleep(40)
    with pytest.raises(Rejected, match=r"poller at .* could no longer"):
        await grant(server, "poller")
    await asyncio.sleep(RECENT_S - 40)
    await grant(server, "poller")


async def test_poller_that_has_switched_tokens_does_not_count(server: Server) -> None:
    old = await allow(server, "web")
    await administer(server, "rotate", "web", sha256=sha256_of("new"), ms=10**7)
    async with httpx.AsyncClient(verify=False, trust_env=False) as http:
        for token in old, "new":
            await http.get(f"http://{server.http_address}/api/v1/services", headers=bearer(token))
            assert is_alerting(server) == (token == old)


async def test_idle_event_stream_counts(server: Server) -> None:
    url = f"http://{server.http_address}/api/v1/watch?service=orders"
    headers = bearer(await allow(server, "web"))
    async with (
        httpx.AsyncClient(verify=False, headers=headers, trust_env=False) as http,
        http.stream("GET", url),
    ):
        await asyncio.sleep(700)
        with pytest.raises(Rejected, match="resolve 'orders'"):
            await grant(server, "web", resolve=("pay",))


async def test_dns_lookups_count(server: Server) -> None:
    async with connected(server, await allow(server, "web")) as peer:
        await peer.register("web", "1")
    await DnsClient(server).query("web.service.consul")
    await grant(server, "dns", resolve=("web",))
    with pytest.raises(Rejected, match="resolve 'web'"):
        await grant(server, "dns", resolve=("pay",))
