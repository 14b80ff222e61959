"""A tenant whose reports have paused a rollout sees a rollback, and no other tenant does."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import grpc.aio
import pytest
from envoy.config.endpoint.v3.endpoint_pb2 import ClusterLoadAssignment
from envoy.service.discovery.v3.discovery_pb2 import DiscoveryRequest, DiscoveryResponse

import waypost
from tests.support.agents import running
from tests.support.nacos_peer import Peer
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.routing import lasting_rollout
from tests.support.secured import allow, bearer, connection_string_for, subject
from tests.support.waiting import wait_until
from waypost._balance import DEFAULT_POLICY
from waypost._client.registry import core_of
from waypost._protocol.commands import Register, SetRouting
from waypost._protocol.routing import RoutingRule
from waypost._server.api.consul.catalog_view import is_passing
from waypost._server.api.xds.resources import EDS
from waypost._server.api.xds.server import SERVICE
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost.model import Instance

OLD, BOTH = {1}, {1, 2}
"""The ports that receive calls. The new version has port 2."""
SHARES = {"old": 50.0, "new": 50.0}


class Tenants(NamedTuple):
    name: str
    """The name of the tenant that disputes the rollout."""
    own: str
    other: str
    """The token of another tenant with the same grants."""


async def pause(server: LocalServer, disputed_by: str = "") -> None:
    rollout = lasting_rollout("new", "old", state="paused", disputed_by=disputed_by)
    await server.registry.write_as_node([SetRouting("web", RoutingRule(SHARES, rollout=rollout))])


async def register(server: LocalServer, version: str, *ports: int) -> None:
    instances = [Instance("web", f"i{port}", "127.0.0.1", port, version=version) for port in ports]
    with using_principal(
        principal_of(server.node, await allow(server, f"p{ports[0]}", admin=True))
    ):
        await server.registry.write(list(map(Register, instances)))


async def deploy(server: LocalServer) -> None:
    await register(server, "old", 1)
    await register(server, "new", 2)
    await pause(server)


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node"), xds_port=0) as server:
        await deploy(server)
        yield server


@pytest.fixture
def grants() -> dict[str, Any]:
    """Return the grants of static identities. Without any, the tenant is a trust rule."""
    return {}


@pytest.fixture
async def tenants(server: LocalServer, grants: dict[str, Any]) -> AsyncIterator[Tenants]:
    other = await allow(server, "other", **grants)
    if grants:
        yield Tenants("checkout", await allow(server, "checkout", **grants), other)
    else:
        yield Tenants("@checkout", await subject(server, "pod@checkout"), other)


async def lookups(server: LocalServer, token: str) -> dict[str, set[int]]:
    """Return the usable ports according to each API."""

    async def get(path: str) -> Any:
        headers = bearer(token) | {"accept": "application/json"}
        response = await server.request(path, headers=headers)
        assert "checkout" not in response.text
        return response.json()

    def up(app: Any) -> set[int]:
        return {each["port"]["$"] for each in app["instance"] if each["status"] == "UP"}

    health = await get("/v1/health/service/web")
    filtered = await get("/v1/health/service/web?passing&filter=Service.Port!=9")
    traefik = (await get("/api/v1/traefik?service=web"))["http"]["services"]["web"]
    hosts = (await get("/nacos/v1/ns/instance/list?serviceName=web"))["hosts"]
    async with waypost.connect(connection_string_for(server, token), cache_dir=None) as registry:
        resolved = await registry.resolve("web")
    return {
        "native": {each.port for each in resolved.instances},
        "rest": {each["port"] for each in (await get("/api/v1/services/web"))["instances"]},
        "consul": {each["Service"]["Port"] for each in health if is_passing(each)},
        "consul filter": {each["Service"]["Port"] for each in filtered},
        "traefik": {int(each["url"][-1]) for each in traefik["loadBalancer"]["servers"]},
        "nacos": {host["port"] for host in hosts if host["healthy"]},
        "eureka": up((await get("/eureka/apps"))["applications"]["application"][0]),
        "eureka app": up((await get("/eureka/apps/WEB"))["application"]),
    }


@pytest.mark.parametrize("grants", [{}, {"resolve": ("web",)}, {"admin": True}], ids=str)
async def test_lookups_do_not_mix_the_tenants(server: LocalServer, tenants: Tenants) -> None:
    for name, own in ((tenants.name, OLD), ("", BOTH), (tenants.name, OLD)):
        await pause(server, name)
        for token, ports in ((tenants.other, BOTH), (tenants.own, own), (tenants.other, BOTH)):
            found = await lookups(server, token)
            assert found == dict.fromkeys(found, ports)


async def test_new_version_is_the_last_resort(server: LocalServer, tenants: Tenants) -> None:
    await pause(server, tenants.name)
    admin = bearer(await allow(server, "root", admin=True))
    await server.request("/api/v1/services/web/instances/i1", method="DELETE", headers=admin)

    found = await lookups(server, tenants.own)

    assert found == dict.fromkeys(found, BOTH - OLD)


@pytest.mark.parametrize("grants", [{"operate": ("*",), "viewer": True}], ids=str)
async def test_operators_see_the_stored_split(server: LocalServer, tenants: Tenants) -> None:
    await pause(server, tenants.name)

    async def get(path: str) -> Any:
        return (await server.request(f"/api/v1/{path}", headers=bearer(tenants.own))).json()

    assert (await get("splits/web"))["shares"] == SHARES
    assert (await get("splits"))["splits"][0]["shares"] == SHARES
    assert (await get("rollouts/web"))["shares"] == SHARES
    assert (await get("overview"))["splits"]["web"]["shares"] == SHARES


def picked(service: waypost.Service) -> set[int]:
    return {service.pick().port for _ in range(20)}


async def test_watch_and_shared_disk_cache(
    server: LocalServer, tenants: Tenants, tmp_path: Path
) -> None:
    own, other = (connection_string_for(server, token) for token in tenants[1:])
    async with waypost.connect(other, cache_dir=tmp_path / "cache") as unaffected:
        async with waypost.connect(own, cache_dir=tmp_path / "cache") as shielded:
            services = shielded.service("web"), unaffected.service("web")
            await asyncio.gather(*(each.ready() for each in services))
            views = [
                core_of(r).service("web", DEFAULT_POLICY).live_view for r in (shielded, unaffected)
            ]

            async def follow(ports: set[int]) -> None:
                revision = server.node.catalog.routing_rules["web"].revision
                await wait_until(
                    lambda: (
                        all(each.rule and each.rule.revision == revision for each in views)
                        and list(map(picked, services)) == [ports, BOTH]
                    ),
                    "the picks follow the rule",
                )
                assert "checkout" not in repr([each.rule for each in views])

            for name, ports in ((tenants.name, OLD), ("", BOTH), (tenants.name, OLD)):
                await pause(server, name)
                await follow(ports)
        await register(server, "new", 3)  # The other tenant writes the file last.
        await wait_until(lambda: 3 in picked(services[1]), "the new instance is picked")
    await server.stop()

    async with waypost.connect(own, cache_dir=tmp_path / "cache") as restarted:
        await (service := restarted.service("web")).ready()
        assert picked(service) == OLD


@contextlib.asynccontextmanager
async def xds_stream(address: str, token: str) -> AsyncIterator[Callable[[], Awaitable[set[int]]]]:
    """Yield a function that returns the ports of the next update."""
    request = DiscoveryRequest(type_url=EDS, resource_names=["web"])
    async with grpc.aio.insecure_channel(address) as channel:
        method = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")
        call = method(metadata=[("authorization", f"Bearer {token}")])

        async def read() -> set[int]:
            await call.write(request.SerializeToString())
            response = DiscoveryResponse.FromString(await call.read())
            request.version_info, request.response_nonce = response.version_info, response.nonce
            groups = ClusterLoadAssignment.FromString(response.resources[0].value).endpoints
            endpoints = (each.endpoint for group in groups for each in group.lb_endpoints)
            return BOTH & {each.address.socket_address.port_value for each in endpoints}

        yield read


@pytest.mark.parametrize("is_large", [False, True])
async def test_xds_streams(server: LocalServer, tenants: Tenants, is_large: bool) -> None:
    for first in range(100, 1_200, 100) if is_large else ():
        await register(server, "old", *range(first, first + 100))
    async with xds_stream(server.addresses["xds"], tenants.own) as own:
        assert await own() == BOTH
        for name, ports in ((tenants.name, OLD), ("", BOTH), (tenants.name, OLD)):
            await pause(server, name)
            assert await own() == ports
            async with xds_stream(server.addresses["xds"], tenants.other) as other:
                assert await other() == BOTH


@pytest.mark.parametrize("grants", [{"resolve": ("web",)}], ids=str)
async def test_nacos_pushes_have_rising_timestamps(server: LocalServer, tenants: Tenants) -> None:
    login = {"username": tenants.name, "password": tenants.own}
    response = await server.request("/nacos/v1/auth/users/login", method="POST", params=login)
    peer = await Peer.connect(server.addresses["nacos"])
    peer.token = response.json()["accessToken"]
    try:
        first = (await peer.subscribe("web"))["serviceInfo"]["lastRefTime"]
        await wait_until(lambda: server.node.wall_ms() > first + 2, "the clock advances")
        stamps = [first]
        for name, ports in ((tenants.name, OLD), ("", BOTH), (tenants.name, OLD)):
            await pause(server, name)
            info = (await peer.pushed())["serviceInfo"]
            assert {host["port"] for host in info["hosts"] if host["healthy"]} == ports
            stamps.append(info["lastRefTime"])
        assert stamps == sorted(stamps)
    finally:
        peer.transport.abort()


async def test_agent_keeps_its_tenants_apart(server: LocalServer, tenants: Tenants) -> None:
    path = "health/service/web?passing"
    machine = connection_string_for(server, await allow(server, "m1", agent=("m1",)))
    async with running(machine, xds_port=0) as agent:

        async def ports(token: str, query: str = "") -> set[int]:
            entries = (await agent.get(path + query, token=token)).json()
            return {each["Service"]["Port"] for each in entries}

        async with xds_stream(agent.agent.addresses["xds"], tenants.own) as xds:
            assert await xds() == BOTH
            index = (await agent.get(path, token=tenants.own)).headers["x-consul-index"]
            blocked = asyncio.create_task(ports(tenants.own, f"&index={index}"))

            await pause(server, tenants.name)

            assert (await blocked, await xds()) == (OLD, OLD)

        async def are_apart() -> bool:
            return (await ports(tenants.own), await ports(tenants.other)) == (OLD, BOTH)

        await wait_until(are_apart, "the agent has both responses")
        await server.stop()
        assert await are_apart()
