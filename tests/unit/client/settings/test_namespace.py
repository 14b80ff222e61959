"""Tests for the default namespace of a client, on a registry that requires tokens."""

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web

import waypost
from tests.support.callers import CALLERS, caller
from tests.support.grpc_replicas import call_grpc, grpc_replicas
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.ports import free_port
from tests.support.replicas import replicas
from tests.support.secured import administer, allow, connection_string_for
from tests.support.sites import SiteNetwork, ids
from tests.support.tcp import Relay, relay_to
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.support.workload_logins import KEY, RULE, jwks, signed
from waypost._base.protocol.access.connection_string import connection_text
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost.errors import Denied, Invalid, Unauthenticated, Unavailable
from waypost.testing import registry as temporary_registry

pytestmark = pytest.mark.slow


class Cluster:
    """A node behind a link that a test can cut. Each namespace has one instance of ratings."""

    def __init__(self, node: LocalServer, link: Relay, stack: AsyncExitStack, cache: Path) -> None:
        self.node, self.link, self._stack, self._cache = node, link, stack, cache

    async def token(self, namespace: str, **grants: Any) -> str:
        grants = {"register": ("*",), "operate": ("*",)} | grants
        return await allow(self.node, namespace or "root", namespace=namespace, **grants)

    def address(self, token: str, namespace: str = "") -> str:
        return connection_text(token, [self.link.address], self.node.node.fingerprint, namespace)

    async def client(self, address: str, **options: Any) -> waypost.Registry:
        connector = waypost.connect(address, cache_dir=self._cache, timeout=TIMEOUT_S, **options)
        return await self._stack.enter_async_context(connector)

    async def fill_cache(self, address: str) -> None:
        async with await self.client(address) as client:
            assert (await client.resolve("ratings")).records

    async def register(self, service: str, instance_id: str, port: int = 1) -> None:
        async with waypost.connect(connection_string_for(self.node), cache_dir=None) as admin:
            await admin.register(
                service, id=instance_id, host="127.0.0.1", port=port, ttl=0, wait=TIMEOUT_S
            )

    def restore(self) -> None:
        self.link.switch(self.node.native_address)

    def registered(self, service: str) -> list[str]:
        return ids(self.node.node.catalog.records(service))


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with (
        running_server(secured_config(tmp_path / "data")) as node,
        relay_to(node.native_address) as link,
        AsyncExitStack() as stack,
    ):
        cluster = Cluster(node, link, stack, tmp_path / "cache")
        await cluster.register("ratings", "root")
        for namespace in "staging", "prod", "test":
            await cluster.register(f"{namespace}/ratings", namespace)
        yield cluster


async def test_sources_have_an_order(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    token = await cluster.token("staging", resolve=("*/*",))

    async def found(in_string: str, **options: Any) -> list[str]:
        client = await cluster.client(cluster.address(token, in_string), **options)
        return ids((await client.resolve("ratings")).records)

    assert await found("") == ["staging"]
    assert await found("prod") == ["prod"]
    monkeypatch.setenv("WAYPOST_NAMESPACE", "Test")
    assert await found("prod") == ["test"]
    assert await found("prod", namespace="staging") == ["staging"]
    assert await found("prod", namespace="") == ["root"]
    monkeypatch.setenv("WAYPOST_NAMESPACE", "/")
    assert await found("prod") == ["root"]
    monkeypatch.setenv("WAYPOST_NAMESPACE", "a.b")
    with pytest.raises(Invalid, match="not a valid namespace"):
        await found("")


async def test_token_cannot_reach_another_namespace(cluster: Cluster) -> None:
    client = await cluster.client(cluster.address(await cluster.token("staging")))

    for name in "prod/ratings", "ratings.service.prod.ns", "/ratings":
        with pytest.raises(Denied):
            await client.resolve(name)
        with pytest.raises(Denied):
            await client.register(name, port=1, host="127.0.0.1", wait=TIMEOUT_S)


async def test_first_request_of_each_method_uses_the_namespace(cluster: Cluster) -> None:
    address = cluster.address(await cluster.token("staging"))

    async def new() -> waypost.Registry:  # The token is denied all other namespaces.
        return await cluster.client(address)

    await (await new()).drain("ratings", "staging")
    await (await new()).undrain("ratings", "staging")
    await (await new()).override("ratings", "staging", weight=2)
    assert (await (await new()).overrides("ratings")).overrides[0].service == "staging/ratings"
    await (await new()).remove_override("ratings", "staging")
    await (await new()).split("ratings", {"1": 100})
    assert (await (await new()).splits("ratings")).splits[0].service == "staging/ratings"
    await (await new()).remove_split("ratings")
    assert (await (await new()).checks("ratings")).count == 0
    with pytest.raises(waypost.errors.UnknownRollout, match="staging/ratings"):
        await (await new()).rollout("ratings")
    async with (await new()).watch("ratings") as watch:
        assert (await anext(watch)).record.instance.id == "staging"
    await (await new()).deregister("ratings", "staging")
    assert cluster.registered("staging/ratings") == []


async def test_names_from_before_the_first_connection_are_corrected(cluster: Cluster) -> None:
    token = await cluster.token("staging", resolve=("*/*",))
    cluster.link.cut()
    client = await cluster.client(cluster.address(token))
    names = "ratings", "/ratings", "staging/ratings", "ratings.service.prod.ns"
    views = [client.service(name) for name in names]
    registration = await client.register("Reviews", port=1, host="127.0.0.1", id="r")

    cluster.restore()

    await wait_until(lambda: registration.state == "registered" and all(v.records for v in views))
    assert [ids(view.records) for view in views] == [["staging"], ["root"], ["staging"], ["prod"]]
    assert client.service("ratings") is views[0]
    assert (cluster.registered("staging/reviews"), cluster.registered("reviews")) == (["r"], [])
    assert registration.instance.shown_service == "staging/Reviews"
    await cluster.register("staging/ratings", "second", 2)
    await wait_until(lambda: len(views[0].records) == len(views[2].records) == 2)


async def test_start_during_an_outage_uses_only_the_own_cache(cluster: Cluster) -> None:
    addresses = {n: cluster.address(await cluster.token(n)) for n in ("staging", "prod", "")}
    for address in addresses.values():
        await cluster.fill_cache(address)
    unused = cluster.address(await cluster.token("test"))
    cluster.link.cut()

    for namespace, address in addresses.items():
        client = await cluster.client(address)
        view = client.service("ratings")
        await view.ready()
        assert ids(view.records) == ids((await client.resolve("ratings")).records)
        assert ids(view.records) == [namespace or "root"]
    client = await cluster.client(unused)
    with pytest.raises(Unavailable):
        await client.resolve("ratings")
    with pytest.raises(Unavailable):
        await client.service("ratings").ready()


async def test_new_token_uses_the_cache_of_a_registry_without_namespaces(cluster: Cluster) -> None:
    await cluster.fill_cache(cluster.address(await cluster.token("")))
    address = cluster.address(await allow(cluster.node, "other"))
    cluster.link.cut()

    assert ids((await (await cluster.client(address)).resolve("ratings")).records) == ["root"]


async def test_first_connection_replaces_a_remembered_namespace(cluster: Cluster) -> None:
    address = cluster.address(await cluster.token("staging"))
    await cluster.fill_cache(address)
    moved = Grants(resolve=("*",), namespace="prod")
    await administer(cluster.node, "allow", "staging", moved, replaces=True, anyway=True)
    cluster.link.cut()
    view = (await cluster.client(address)).service("ratings")
    await view.ready()
    assert ids(view.records) == ["staging"]

    cluster.restore()

    await wait_until(lambda: ids(view.records) == ["prod"])
    assert (view.name, view.pick().id) == ("prod/ratings", "prod")


@pytest.mark.parametrize("in_string", [True, False])
async def test_changed_token_file_does_not_move_a_process(
    cluster: Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture, in_string: bool
) -> None:
    file = tmp_path / "token"
    file.write_text(cluster.address(await cluster.token("staging"), "staging" * in_string))
    client = await cluster.client(f"@{file}")
    await client.status()
    file.write_text(cluster.address(await cluster.token("prod"), "prod" * in_string))

    with caplog.at_level(logging.WARNING):
        cluster.restore()
        await wait_until(lambda: "from 'staging' to 'prod'" in caplog.text)

    with pytest.raises(Denied, match="staging/ratings"):
        await client.resolve("ratings")


async def test_trust_rule_takes_the_namespace_from_a_claim(
    cluster: Cluster, tmp_path: Path
) -> None:
    keys, file = tmp_path / "jwks", tmp_path / "jwt"
    keys.write_text(jwks(KEY))
    grants = Grants(resolve=("*",), namespace="{name}")
    claims = (("sub", "k8s:{name}:*"),)
    rule = TrustRule("pods", RULE.issuer, "waypost", claims, grants, jwks_file=str(keys))
    await administer(cluster.node, "trust", rule=rule)

    async def found(subject: str) -> list[str]:
        file.write_text(signed(sub=subject))  # Each JWT has another signature.
        async with await cluster.client(cluster.address(f"jwt:{file}")) as client:
            return ids((await client.resolve("ratings")).records)

    assert await found("k8s:staging:web") == ["staging"]
    with pytest.raises(Unauthenticated):
        await found("k8s:not_a_label:web")
    cluster.link.cut()
    assert await found("k8s:staging:web") == ["staging"]
    with pytest.raises(Unavailable):
        await found("k8s:prod:web")


async def test_last_label_may_be_a_site(tmp_path: Path) -> None:
    async with SiteNetwork(tmp_path) as network:
        a, b, _ = await network.pair()
        await b.register("staging/orders", "far-staging", host="127.0.0.2")
        await b.register("prod/orders", "far-prod", host="127.0.0.2")
        await a.register("prod/orders", "near-prod", host="127.0.0.1")
        link = await network.relay(a)
        expected = {
            "orders.b": "far-staging",
            "orders.service.prod.ns.b": "far-prod",
            "/orders.b": "far",
        }
        expected["orders.service.prod.ns"] = "near-prod"
        for is_cut in False, True:
            async with waypost.connect(f"{link.address}/staging", cache_dir=tmp_path) as client:
                views = [client.service(name) for name in expected]
                for view in views if is_cut else ():  # Load the cache.
                    await view.ready()
                await wait_until(lambda views=views: all(view.records for view in views))
                assert [view.pick().id for view in views] == list(expected.values())
            link.cut()


@pytest.mark.parametrize("name", CALLERS)
async def test_transport_calls_the_own_namespace(cluster: Cluster, name: str) -> None:
    address = cluster.address(await cluster.token("dev"))
    async with replicas("200") as servers:
        await cluster.register("dev/ratings", "d", servers.ports[0])
        async with caller(name, waypost.Balancer(await cluster.client(address))) as call:
            assert (await call("GET", "http://ratings/")).status == 200


@pytest.mark.parametrize("name", CALLERS)
async def test_transport_accepts_the_dns_names(cluster: Cluster, name: str) -> None:
    async with replicas(count=2) as servers:
        client = await cluster.client(cluster.address(await cluster.token("dev")))
        await client.register("add.rpc", host="127.0.0.1", port=servers.ports[0], tags=["blue"])
        await client.register("add.rpc", host="127.0.0.1", port=servers.ports[1])
        async with caller(name, waypost.Balancer(client)) as call:
            for _ in range(4):
                await call("GET", "http://blue.add.rpc.service.waypost/")
            assert set(servers.connections.values()) == {servers.ports[0]}
            for end in "waypost", "service.waypost:1", "service.dev.ns.waypost", "service.consul":
                assert (await call("GET", f"http://add.rpc.{end}/")).status == 200


@pytest.mark.parametrize("site", ["dc1", "east"])
@pytest.mark.parametrize("domain", ["waypost", "consul", "consul:{}"])
async def test_host_may_name_the_only_site(
    tmp_path: Path, site: str, domain: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in "route", "router":
        monkeypatch.setattr(f"waypost._client.calls.{module}.resolves_in_dns", lambda _: False)
    async with (
        running_server(datacenter=site) as node,
        relay_to(node.native_address) as link,
        replicas(count=1) as servers,
    ):
        await node.register("web", "a", host="127.0.0.1", port=servers.ports[0])
        url = f"http://web.service.{site}.{domain.format(servers.ports[0])}/"
        for _ in "connected", "cached":
            async with (
                waypost.connect(link.address, cache_dir=tmp_path) as client,
                caller(next(iter(CALLERS)), waypost.Balancer(client)) as call,
            ):
                assert (await call("GET", url)).status == 200
            link.cut()


async def test_grpc_target_may_name_only_a_real_site(cluster: Cluster) -> None:
    async with grpc_replicas() as servers:
        await cluster.register("dev/web", "a", servers.ports[0])
        client = await cluster.client(cluster.address(await cluster.token("dev")))
        balancer = waypost.Balancer(client)

        assert await call_grpc("aio", balancer, "Post", "web.service.dc1.consul") == b"x"
        assert await call_grpc("aio", balancer, "Post", "web.service.dc2.consul") != b"x"


@pytest.mark.parametrize("name", ["ratings", "ratings.b", "ratings.service.b.waypost", "/mail"])
async def test_grpc_channel_uses_the_namespace(tmp_path: Path, name: str) -> None:
    async with SiteNetwork(tmp_path) as network, grpc_replicas() as servers:
        a, b, _ = await network.pair()
        site, service = (a, "mail") if name == "/mail" else (b, "staging/ratings")
        await site.register(service, "r", host="127.0.0.1", port=servers.ports[0])
        client = await network.client(f"{a.native_address}/staging")
        await wait_until(lambda: client.service(f"/{service}").records)

        assert await call_grpc("aio", waypost.Balancer(client), "Post", name) == b"x"


async def test_hook_registers_reports_and_rejects_by_its_full_name(cluster: Cluster) -> None:
    async def handle(_: web.Request) -> web.Response:
        return web.Response()

    app, port, address = web.Application(), free_port(), cluster.address(await cluster.token("dev"))
    app.router.add_get("/", handle)
    waypost.aiohttp.registered(app, "ratings", registry=address, port=port, id="d", linger=0)
    runner = web.AppRunner(app)
    async with AsyncExitStack() as stack, aiohttp.ClientSession() as http:
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", port).start()
        await wait_until(lambda: cluster.registered("dev/ratings"))

        async def is_rejected(target: str = "prod/ratings") -> bool:
            headers = {"waypost-service": f"{target}@127.0.0.1:{port}"}
            async with http.get(f"http://127.0.0.1:{port}/", headers=headers) as response:
                assert response.status in (200, 421)
                return response.status == 421

        # The hook learns its full name from the response to its registration.
        await wait_until(is_rejected, "the hook rejects its name in another namespace")
        assert (await is_rejected("dev/ratings"), await is_rejected("ratings")) == (False, True)
    await wait_until(lambda: "dev/ratings" in cluster.node.features.traffic.store.services)


@pytest.mark.open_registry("A secured node names a caller by its identity.")
async def test_consumer_reports_its_full_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_SERVICE", "web")
    async with (
        running_server() as server,
        waypost.connect(server.native_address, namespace="staging") as client,
    ):
        await server.register("staging/ratings", "s", host="127.0.0.1")
        await server.register("staging/web", "w", host="127.0.0.1")
        await client.service("ratings").ready()
        graph = await server.request("/api/v1/graph")

    assert '"staging/web"' in graph.text


def test_static_list_is_in_the_namespace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_NAMESPACE", "staging")
    with waypost.connect(
        "static:ratings=127.0.0.1:1,ratings.service.prod.ns=127.0.0.1:2"
    ) as client:
        names = "ratings", "staging/ratings", "ratings.service.prod.ns"
        assert [client.service(name).pick().port for name in names] == [1, 1, 2]


def test_simple_api_and_test_registry_share_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WAYPOST_NAMESPACE", "staging")
    with temporary_registry() as temporary, waypost.ServiceRegistry(temporary.address) as registry:
        registry.register("ratings", "http://127.0.0.1:1")
        temporary.wait_for("ratings", 1)

        assert temporary.instances("ratings")[0].service == "staging/ratings"
        assert registry.get_services("ratings") == ["http://127.0.0.1:1"]
        assert registry.get_services("/ratings") == []
