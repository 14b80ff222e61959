"""No API gives a lane's instance to an ordinary consumer, and a lane token reaches only lanes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest

from tests.support import agents
from tests.support.dns_client import DnsClient
from tests.support.nacos_peer import Peer as NacosPeer
from tests.support.nodes import LocalServer, running_server
from tests.support.secured import bearer, connected
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import ADMIN_TOKEN, enforce, token_for
from waypost._compat.sync.backends.waypost import WaypostBackend
from waypost._compat.sync.location import parse_location
from waypost._compat.xds.resources import EDS, ResourceCache
from waypost._protocol.access.identities import Grants
from waypost._protocol.native import provider_wire, wire
from waypost._protocol.native.commands import Apply, Deregister, Register, SetHealth
from waypost._protocol.native.declarations import DeclaredService
from waypost.errors import Denied
from waypost.model import NACOS_ALIAS_KEY, Instance

pytestmark = pytest.mark.slow

ENABLE = Apply("git", {name: DeclaredService(lanes=True) for name in ("web", "clock", "pay")})
ALIASES = {"eureka.vipAddress": "web", NACOS_ALIAS_KEY: "web"}
JSON = {"accept": "application/json"}
LOOKUPS = (
    "/api/v1/services",
    "/api/v1/services/web?health=any",
    "/api/v1/services/web?lane=other",
    "/api/v1/traefik?service=web",
    "/v1/catalog/services",
    "/v1/catalog/services?index=1&wait=1ms",
    '/v1/catalog/services?filter="route" in ServiceTags',
    "/v1/catalog/service/web",
    "/v1/catalog/nodes",
    "/v1/catalog/node/laptop",
    "/v1/catalog/node/127.0.9.9",
    "/v1/catalog/node-services/laptop",
    "/v1/health/service/web?index=1&wait=1ms",
    "/v1/health/checks/web",
    "/v1/health/node/laptop",
    "/v1/health/state/any",
    "/v1/health/state/warning",
    "/eureka/apps",
    "/eureka/apps/delta",
    "/eureka/apps/WEB",
    "/eureka/vips/web",
    "/nacos/v1/ns/instance/list?serviceName=web",
    "/nacos/v1/ns/service/list?pageNo=1&pageSize=9",
    "/prometheus/sd",
    "/prometheus/sd?service=web",
)
Reader = Callable[[], Awaitable[object]]


@contextlib.asynccontextmanager
async def readers_of(server: LocalServer) -> AsyncIterator[dict[str, Reader]]:
    """Yield a function for each way in which an ordinary consumer can find "web"."""

    async def get(path: str, node: LocalServer = server) -> str:
        response = await node.client.get(path, headers=JSON)
        return response.text if response.status_code == 200 else ""

    async def dns(name: str, kind: str) -> object:
        return [str(each.rdata) for each in (await DnsClient(server).query(name, kind)).rr]

    async def snapshot_of_all() -> object:
        async with connected(server, "") as other:
            return await other.receive(wire.SNAPSHOT, other.request(wire.WATCH, wire.Watch("")))

    async def changes_of_all() -> object:
        frames = await peer.fence()
        return [wire.decode_changes(body) for kind, _, body in frames if kind == wire.CHANGES]

    async def events() -> str:
        async with server.client.stream("GET", "/api/v1/watch") as response:
            async for line in response.aiter_lines():
                if line.startswith("data:"):
                    return line
        raise AssertionError("The stream has no snapshot.")

    async def other_site() -> str:
        await site.registry.unfiltered.at_site("a").barrier()
        return str(site.registry.unfiltered.at_site("a").catalog.lane_names()) + await get(
            "/api/v1/services/web", site
        )

    async def through_agent() -> str:
        return (await agent.get("health/service/web?consistent")).text

    async def synced() -> object:
        await server.register("fence", fence := str(server.node.catalog.revision))
        await wait_until(lambda: fence in sync.services.get("fence", {}), "the sync is current")
        return sync.services

    async def xds() -> object:
        resource = ResourceCache(lambda: server.node.catalog).find(EDS, "web")
        return resource and resource.body

    sync = WaypostBackend(parse_location(f"waypost://{server.native_address}"))
    async with (
        running_server(datacenter="b", sites={"a": server.native_address}) as site,
        agents.running(server.native_address) as agent,
        connected(server, "") as peer,
    ):
        await peer.receive(wire.SNAPSHOT, peer.request(wire.WATCH, wire.Watch("")))
        nacos = await NacosPeer.connect(server.addresses["nacos"])
        following = asyncio.create_task(sync.follow())
        try:
            yield {
                **{path: partial(get, path) for path in LOOKUPS},
                "DNS": partial(dns, "web.service.consul", "A"),
                "DNS by tag": partial(dns, "route.web.service.consul", "A"),
                "DNS of the node": partial(dns, "laptop.node.consul", "A"),
                "reverse DNS": partial(dns, "9.9.0.127.in-addr.arpa", "PTR"),
                "Nacos push": partial(nacos.request, "SubscribeServiceRequest", serviceName="web"),
                **{
                    each.__name__: each
                    for each in (changes_of_all, snapshot_of_all, events, other_site)
                },
                **{each.__name__: each for each in (through_agent, synced, xds)},
            }
        finally:
            nacos.transport.abort()
            following.cancel()
            await asyncio.wait([following])


async def provide(server: LocalServer, name: str) -> None:
    fields: dict[str, Any] = {"host": "127.0.9.9", "tags": ("route",), "meta": ALIASES}
    await server.register(name, "on-node", node="laptop", health="warning", **fields)
    await server.register(name, "alone", **fields)


@pytest.mark.parametrize("server_options", [{"dns_port": 0, "datacenter": "a"}])
async def test_no_api_gives_a_lane_to_an_ordinary_consumer(server: LocalServer) -> None:
    await server.registry.write([ENABLE])

    async def showing() -> set[str]:
        results = {name: str(await read()).lower() for name, read in readers.items()}
        # The lists of names have no addresses, and the other responses may repeat the request.
        signs = "127.0.9.9", "~fix", "on-node", '"route"', '"web"]', '"service":"web"', "'web."
        return {name for name, text in results.items() if any(each in text for each in signs)}

    async with readers_of(server) as readers:
        assert await showing() == set()  # This also builds the indexes and fills the caches.
        await provide(server, "web~fix")
        assert await showing() == set()
        await provide(server, "web")
        assert await showing() == set(readers)


async def test_lookup_of_a_lane_falls_back_only_without_an_instance(server: LocalServer) -> None:
    async def found() -> list[str]:
        response = await server.request("/api/v1/services/web?lane=Fix")
        return [each["id"] for each in response.json()["instances"]]

    await server.registry.write([ENABLE])
    await server.register("web", "ordinary")
    assert await found() == ["ordinary"]
    body = {"host": "127.0.9.9", "port": 1, "lane": "fix"}
    for status in (201, 200):
        await server.request("/api/v1/services/web/instances/a", status, method="PUT", json=body)
    assert await found() == ["a"]
    await server.registry.set_health("web~fix", "a", "critical", "", 0)
    assert await found() == []


async def test_watch_of_several_services_has_the_lanes_that_it_names(server: LocalServer) -> None:
    await server.registry.write([ENABLE])
    async with server.client.stream("GET", "/api/v1/watch?service=web&service=web~fix") as response:
        await server.register("web~fix", "a")
        async for line in response.aiter_lines():
            if "web~fix" in line:
                break


async def test_logged_requests_in_a_lane_or_with_a_mark_are_set_apart(server: LocalServer) -> None:
    await server.registry.write([ENABLE])
    marks: list[bool] = []
    server.features.traffic.on_counts.append(
        lambda _who, _service, rows, _source: marks.extend(row.is_marked for row in rows)
    )
    await server.register("web", "a")
    failed = {"service": "web", "address": "10.0.0.1:8000", "status": 500}

    for is_marked in (True, False):
        body = {"attempts": [failed | {"is_marked": is_marked}]}
        await server.request("/api/v1/reports", method="POST", json=body)

    assert marks == [True, False]


# A developer's token

DEVELOPER = token_for("dev")


def eureka_body(app: str, alias: str) -> dict[str, object]:
    address: dict[str, object] = {
        "hostName": "127.0.0.1",
        "ipAddr": "127.0.0.1",
        "port": {"$": 1, "@enabled": "true"},
    }
    address |= {"dataCenterInfo": {"name": "MyOwn"}}
    return {"instance": {"app": app, "instanceId": "e", "vipAddress": alias, **address}}


def requests_of(name: str) -> list[tuple[str, str, object]]:
    """Return the requests of providers, from their registration to their removal."""
    rest, address = f"/api/v1/services/{name}/instances/a", {"host": "127.0.0.1", "port": 1}
    nacos = f"/nacos/v1/ns/instance?serviceName={name}&ip=127.0.0.1&port=1"
    report = {"service": name, "address": "127.0.0.1:1", "status": 200}
    return [
        ("PUT", rest, address),
        ("POST", f"{rest}/renew", None),
        ("POST", f"{rest}/health", {"health": "warning"}),
        ("PUT", f"{rest}/checks/c", {"kind": "ttl", "ttl": 60}),
        ("POST", f"{rest}/drain", None),
        ("POST", "/api/v1/reports", {"attempts": [report], "source": "provider"}),
        ("DELETE", rest, None),
        ("PUT", "/v1/agent/service/register", {"Name": name, "ID": "c", "Check": {"TTL": "1m"}}),
        ("PUT", "/v1/agent/check/pass/service:c", None),
        ("PUT", "/v1/agent/service/maintenance/c?enable=true", None),
        ("PUT", "/v1/agent/service/deregister/c", None),
        ("POST", f"/eureka/apps/{name}", eureka_body(name, "web")),
        ("PUT", f"/eureka/apps/{name}/e", None),
        ("DELETE", f"/eureka/apps/{name}/e", None),
        ("POST", nacos, None),
        ("DELETE", nacos, None),
    ]


async def secure(server: LocalServer) -> None:
    await server.registry.write([ENABLE])
    await enforce(server, {"dev": Grants(lanes=("web",))})


async def send(server: LocalServer, token: str, method: str, path: str, body: object) -> int:
    response = await server.client.request(method, path, json=body, headers=bearer(token))
    return response.status_code


async def test_lane_token_can_provide_a_lane_through_every_api(server: LocalServer) -> None:
    await secure(server)
    for request in requests_of("web~fix"):
        assert await send(server, DEVELOPER, *request) < 300, request
        assert not server.node.catalog.service_names()

    async with connected(server, DEVELOPER) as peer:
        await peer.attach("s")
        await peer.register("web~fix", "n", "s")
        await peer.write(SetHealth("web~fix", "n", "warning", ""))
        for kind, body, response in (
            (wire.LOAD, ["web~fix", "n", 1, 0, 0.5, 0.5, 0], wire.PACE),
            (wire.VERIFY, provider_wire.Verify("web~fix", "n"), wire.VERIFIED),
            (wire.DRAIN, provider_wire.Drain("web~fix", "n"), wire.DRAINED),
        ):
            await peer.receive(response, peer.request(kind, body))


async def test_lane_token_without_a_lane_is_told_to_set_one(server: LocalServer) -> None:
    await enforce(server, {"dev": Grants(lanes=("web",), resolve=("*",))})
    address, headers = {"host": "127.0.0.1", "port": 1}, bearer(DEVELOPER)
    for service, fix in ("web", "$WAYPOST_LANE"), ("pay", "An admin can grant it"):
        path = f"/api/v1/services/{service}/instances/a"
        assert fix in (await server.client.put(path, json=address, headers=headers)).text
    async with connected(server, DEVELOPER) as peer:
        with pytest.raises(Denied, match="only in a lane"):
            await peer.write(Register(Instance("web", "a", "127.0.0.1", 1)))


async def test_lane_token_cannot_change_anything_else(server: LocalServer) -> None:
    await secure(server)
    catalog, address = server.node.catalog, {"host": "127.0.0.1", "port": 1}
    for request in (*requests_of("web"), *requests_of("pay~fix")):
        before = catalog.services.instance_count
        assert await send(server, DEVELOPER, *request) in (403, 404), request
        assert catalog.services.instance_count == before
        assert await send(server, ADMIN_TOKEN, *request) < 300, request

    await send(server, DEVELOPER, "PUT", "/api/v1/services/web~fix/instances/a", address)
    service = {"Node": "n", "Service": {"ID": "t", "Service": "web"}}
    for request in (
        ("PUT", "/api/v1/splits/web", {"shares": {"1": 100}}),
        ("PUT", "/api/v1/splits/web~fix", {"shares": {"1": 100}}),
        ("PUT", "/api/v1/rollouts/web", {"version": "2"}),
        ("POST", "/eureka/apps/web~fix", eureka_body("web~fix", "pay")),
        ("PUT", "/api/v1/services/web~fix/instances/a/override", {"meta": ALIASES}),
        ("PUT", "/v1/catalog/register", service | {"Address": "127.0.0.1"}),
        ("PUT", "/v1/txn", [{"Service": service | {"Verb": "set"}}]),
    ):
        assert await send(server, DEVELOPER, *request) == 403, request
    async with connected(server, DEVELOPER) as peer:
        for command in (
            Register(Instance("web", "a", "127.0.0.1", 1)),
            Deregister("web", "a"),
        ):
            with pytest.raises(Denied):
                await peer.write(command)
