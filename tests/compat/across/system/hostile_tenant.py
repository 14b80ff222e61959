"""A tenant that sends the requests of ``hostile_requests.py``, and one that must stay unharmed."""

import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any
from xml.etree import ElementTree

import grpc
import httpx2
import msgspec
from envoy.service.discovery.v3 import discovery_pb2
from msgspec.structs import replace

from tests.compat.across.system import hostile_requests as hostile
from tests.compat.across.system.hostile_requests import CHECK, ID, NODE
from tests.compat.agent.running import running
from tests.support.dns_client import DnsClient
from tests.support.nacos_peer import Peer as NacosPeer
from tests.support.nacos_peer import payload
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, bearer, connected, connection_string_for
from tests.support.steps import StallMeter
from tests.support.waiting import TIMEOUT_S
from tests.system.security.two_tenants import AUDIENCE, ISSUER, key_file, login_of, pooling_proxy
from waypost._base.extensions import apis
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native import wire
from waypost._compat.xds import server as xds
from waypost._compat.xds.resources import CDS, EDS
from waypost._consensus.storage.disk import ReadOnlyDisk
from waypost._consensus.storage.snapshots import chunks_of
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.listeners import HttpListener

BACKUP_BYTES_MAX = 4 << 20
"""A bound on the backup. The accepted requests store far less, and refused ones store nothing."""
ONLY_FOR_LOGINS = {"POST /v1/acl/logout", "GET /v1/acl/token/self"}
MOUNTS = {"v1": "/v1/", "eureka": "/eureka/", "nacos": "/nacos"}
Attack = Callable[[], Awaitable[bool]]
"""Sends one hostile request, and returns True if it was authorized."""


def secured_server(directory: Path) -> contextlib.AbstractAsyncContextManager[LocalServer]:
    """Start a node with every API. The benchmark calls this too, and has no marker."""
    return running_server(secured_config(directory), dns_port=0, apis=tuple(apis()))


def http_operations(server: LocalServer) -> Iterator[str]:
    dispatcher = server.listener(HttpListener).server.dispatcher
    for mount, api in (
        ("", dispatcher._main),
        *dispatcher.mounted.items(),
    ):
        for path, routes in api.router.resources.items():
            for method, route in routes.methods.items():
                is_served = not route.handler.__module__.endswith(".unsupported")
                if is_served and method != "HEAD":
                    yield f"{method} {MOUNTS.get(mount, '')}{path}"


class Entrance:
    """The way of both tenants to the HTTP APIs. An agent serves only the Consul API."""

    def __init__(self, server: LocalServer, http: httpx2.AsyncClient, prefix: str) -> None:
        self.server = server
        self._http, self._prefix = http, prefix

    def client_for(self, path: str) -> httpx2.AsyncClient:
        return self._http if path.startswith(self._prefix) else self.server.client

    async def log_in(self, subject: str) -> str:
        response = await self._http.post("/v1/acl/login", json=login_of(subject))
        assert response.status_code == 200, response.text
        token: str = response.json()["SecretID"]
        return token


@contextlib.asynccontextmanager
async def new_entrance(kind: str, directory: Path) -> AsyncIterator[Entrance]:
    async with secured_server(directory) as server, contextlib.AsyncExitStack() as stack:
        address, prefix = server.http_address, "/"
        if kind == "agent":
            token = await allow(server, "machine", register=(), agent=(NODE,))
            agent = running(connection_string_for(server, token), NODE)
            address = (await stack.enter_async_context(agent)).agent.addresses["http"]
            prefix = "/v1/"
        elif kind == "proxy":
            address = stack.enter_context(pooling_proxy(directory, server.http_address))
        http = httpx2.AsyncClient(base_url=f"http://{address}", timeout=TIMEOUT_S, verify=False)
        yield Entrance(server, await stack.enter_async_context(http), prefix)


async def trust(server: LocalServer, directory: Path, name: str, **grants: Any) -> None:
    """Add a rule for the subjects ``NAME:*``."""
    claims = (("sub", f"{name}:{{name}}"),)
    rule = TrustRule(name, ISSUER, AUDIENCE, claims, Grants(resolve=("*",), **grants))
    await administer(server, "trust", rule=replace(rule, jwks_file=key_file(directory)))


class Client:
    """An identity with a client for each API."""

    def __init__(self, entrance: Entrance, token: str) -> None:
        self.entrance = entrance
        self.server = entrance.server
        self.token = token

    @property
    def headers(self) -> dict[str, str]:
        return bearer(self.token) | {"x-waypost-node": NODE, "accept": "application/json"}

    async def send(self, method: str, path: str, body: object = None, **headers: str) -> str:
        http = self.entrance.client_for(path)
        response = await http.request(method, path, json=body, headers=self.headers | headers)
        assert response.status_code == 200, response.text
        return response.text

    async def get(self, path: str) -> Any:
        return json.loads(await self.send("GET", path))

    @contextlib.asynccontextmanager
    async def xds(self, method: str) -> AsyncIterator[Any]:
        async with grpc.aio.insecure_channel(self.server.addresses["xds"]) as channel:
            metadata = (("x-consul-token", self.token),)
            yield channel.stream_stream(f"/{xds.SERVICE}/{method}")(metadata=metadata)


class Attacker(Client):
    name = "odd"
    lock = ""
    """The id of the victim's lock session."""

    def attacks(self) -> Iterator[tuple[str, list[Attack]]]:
        """Yield each operation with its requests. The odd instances come first and stay."""
        for kind, commands in hostile.COMMANDS.items():
            writes = [partial(self.native, wire.WRITE, [command]) for command in commands]
            yield f"command {kind.__name__}", list(writes)
        for prefix, table, send in (
            ("", hostile.HTTP, self.http),
            ("native ", hostile.NATIVE, self.native),
            ("nacos ", hostile.NACOS_GRPC, self.nacos),
            ("xds ", hostile.XDS, self.reject_resources),
            ("xds ", hostile.XDS_REPORTS, self.report_calls),
            ("dns ", hostile.DNS, self.dns),
        ):
            for operation, cases in table.items():
                yield f"{prefix}{operation}", [partial(send, operation, case) for case in cases]

    async def http(self, operation: Any, case: Any) -> bool:
        method, path = operation.split()
        url = f"{path.format_map(hostile.PATH_VALUES | case.values)}?{case.query}"
        url = url.replace("{lock}", self.lock).replace("{token}", self.token)
        url = url.replace("{username}", self.name)
        body = {"content": case.body} if isinstance(case.body, str) else {"json": case.body}
        headers = {} if "/login" in path else self.headers
        http = self.entrance.client_for(url)
        async with http.stream(method, url, headers=headers, **body) as response:
            if "event-stream" not in response.headers.get("content-type", ""):
                await response.aread()
            return response.status_code not in (401, 403)

    async def native(self, kind: Any, body: Any) -> bool:
        token: str | None = self.token
        if kind == wire.AGENT_TUNNEL:  # This frame replaces HELLO.
            token, body = None, replace(body, token=token)
        async with connected(self.server, token) as peer:
            frame_id = peer.request(kind, body)
            if kind in (wire.UNWATCH, wire.SEEN, wire.CHOICE, wire.PONG):
                frame_id = peer.request(wire.PING)  # These requests have no response.
            while (frame := await peer.frame())[1] not in (frame_id, 0):
                pass
            return frame[0] != wire.FAULT or wire.decode_fault(frame[2]).code != "denied"

    async def nacos(self, kind: Any, body: Any) -> bool:
        login = f"/nacos/v1/auth/login?username={self.name}&password={self.token}"
        token = (await self.server.request(login, method="POST")).json()["accessToken"]
        peer = await NacosPeer.connect(self.server.addresses["nacos"])
        try:
            response = await peer.call(payload(kind, body, token))
            peer.send_oneway(kind, **body)
            peer.transport.write(b"\xff" * 64)
            return response["errorCode"] != 403
        finally:
            peer.transport.close()

    async def reject_resources(self, method: Any, kind: Any) -> bool:
        is_delta = method.startswith("Delta")
        request = (
            discovery_pb2.DeltaDiscoveryRequest if is_delta else discovery_pb2.DiscoveryRequest
        )
        names = {"resource_names_subscribe" if is_delta else "resource_names": hostile.XDS_NAMES}
        async with self.xds(method) as stream:
            await stream.write(request(type_url=kind, **names).SerializeToString())
            assert await stream.read()
            nack = request(
                type_url=kind, response_nonce="1", error_detail={"message": hostile.TEXT}
            )
            await stream.write(nack.SerializeToString())
        return True

    async def report_calls(self, method: Any, message: Any) -> bool:
        async with grpc.aio.insecure_channel(self.server.addresses["xds"]) as channel:
            metadata = (("x-consul-token", self.token),)
            async for _ in channel.stream_stream(method)(iter([message]), metadata=metadata):
                pass
        return True

    async def dns(self, _: Any, name: Any) -> bool:
        for kind in ("ANY", "SRV", "PTR"):
            await DnsClient(self.server).query(name, kind)
        return True


class GoDefinition(msgspec.Struct, rename="pascal"):
    header: dict[str, list[str]] = {}
    interval: Annotated[str, msgspec.Meta(pattern=r"^\d")] = "0s"


class GoCheck(msgspec.Struct, rename="pascal"):
    """The fields of a check whose types Consul's Go client enforces."""

    service_name: str
    status: str
    type: str
    exposed_port: Annotated[int, msgspec.Meta(lt=2**31)]
    definition: GoDefinition


class Victim(Client):
    async def register(self) -> str:
        """Register an instance with a check, lock a key, and return the lock session's id."""
        check = {"CheckID": CHECK, "TTL": "1h", "Status": "passing"}
        service = {"Name": "orders", "ID": ID, "Address": "127.1.0.1", "Port": 80, "Check": check}
        await self.send("PUT", "/v1/agent/service/register", service)
        lock: str = json.loads(await self.send("PUT", "/v1/session/create", {"Checks": [CHECK]}))[
            "ID"
        ]
        await self.send("PUT", f"/v1/kv/orders/leader?acquire={lock}", "me")
        return lock

    async def log_in_and_out(self) -> None:
        """Use the connection that the other tenant has just left, if the two share it."""
        token = await self.entrance.log_in("shop:cart")
        await Client(self.entrance, token).send("POST", "/v1/acl/logout")

    async def responses(self) -> dict[str, object]:
        """Return this identity's service as every API shows it, including catalog-wide lists."""
        await self.send("PUT", f"/v1/agent/check/pass/{CHECK}")
        xml = ElementTree.fromstring(await self.send("GET", "/eureka/apps", accept="text/xml"))
        apps = (await self.get("/eureka/apps"))["applications"]["application"]
        checks = msgspec.convert(await self.get("/v1/health/state/any"), list[GoCheck])
        node = await self.get(f"/v1/catalog/node/{NODE}")
        for service in node["Services"].values():
            ports = [each["Port"] for each in service.get("TaggedAddresses", {}).values()]
            assert max([service["Weights"]["Warning"], *ports]) < 2**31
        dns = DnsClient(self.server)
        async with connected(self.server, self.token) as peer:
            records = (await peer.resolve("orders")).records
        return {
            "native": records,
            "rest": (await self.get("/api/v1/services/orders"))["instances"],
            "consul": await self.get("/v1/health/service/orders"),
            "consul agent": await self.get(f"/v1/agent/service/{ID}"),
            "consul checks": [check for check in checks if check.service_name == "orders"],
            "consul node": (node["Node"], node["Services"][ID]),
            "consul lock": await self.get("/v1/kv/orders/leader"),
            "eureka": [app for app in apps if "ORDERS" in _eureka_names(app)],
            "eureka xml": [ElementTree.tostring(a) for a in xml if a.findtext("name") == "ORDERS"],
            "eureka id": await self.get(f"/eureka/instances/{ID}@{NODE}"),
            "nacos": (await self.get("/nacos/v1/ns/instance/list?serviceName=orders"))["hosts"],
            "prometheus": [
                g for g in await self.get("/prometheus/sd") if "127.1" in g["targets"][0]
            ],
            "dns": [str(each) for each in (await dns.query("orders.service.waypost", "SRV")).rr],
            "dns node": [str(each) for each in (await dns.query(f"{NODE}.node.waypost")).rr],
            "xds": await self._resources(),
        }

    async def _resources(self) -> bytes:
        async with self.xds("StreamAggregatedResources") as stream:
            for kind, names in ((CDS, []), (EDS, ["orders"])):
                request = discovery_pb2.DiscoveryRequest(type_url=kind, resource_names=names)
                await stream.write(request.SerializeToString())
                resources = discovery_pb2.DiscoveryResponse.FromString(
                    await stream.read()
                ).resources
                assert len({each.value for each in resources}) == len(resources)
        endpoints: bytes = resources[0].value
        return endpoints


def _eureka_names(app: dict[str, Any]) -> set[str]:
    """Return the names under which a Java client finds an application."""
    addresses = ",".join(each.get("vipAddress", "") for each in app["instance"])
    for each in app["instance"]:
        numbers = each["countryId"], each["port"]["$"], each["leaseInfo"]["durationInSecs"]
        assert max(numbers) < 2**31
        assert each["dataCenterInfo"]["name"] in ("MyOwn", "Amazon", "Netflix")
    return {app["name"], *addresses.upper().split(",")}


def state_of_victim(catalog: Catalog) -> list[object]:
    """Return everything that the catalog stores for the victim and its node."""
    records = list(catalog.records("orders"))
    return [
        records,
        [catalog.checks.own(("orders", record.instance.id)) for record in records],
        [name for name in (*catalog.nodes.entries, *catalog.checks.nodes) if name[:3] != "odd"],
        list(catalog.keys.under("/orders/")),
        catalog.serial < 1_000_000,
    ]


async def run_attacks(
    entrance: Entrance,
    subjects: int,
    directory: Path,
    measure: Callable[[], contextlib.AbstractContextManager[StallMeter]],
) -> dict[str, float]:
    """Check that no attack harms the victim. Return the longest stall of each operation."""
    server = entrance.server
    await trust(server, directory, "shop", register=("{name}",), keys=("{name}/",))
    await trust(server, directory, "guest", **hostile.GRANTS)
    victim = Victim(entrance, await entrance.log_in("shop:orders"))
    attacker = Attacker(entrance, await allow(server, "odd", **hostile.GRANTS))
    admin = Client(entrance, await allow(server, "ann", admin=True))
    attacker.lock = await victim.register()
    catalog = server.node.catalog
    state, responses = state_of_victim(catalog), await victim.responses()
    denied, stalls = set[str](), dict[str, float]()

    for number, (operation, attacks) in enumerate(attacker.attacks()):
        if subjects:
            attacker.name = f"s{number % subjects}@guest"
            attacker.token = await entrance.log_in(f"guest:s{number % subjects}")
        await attacker.native(wire.WRITE, hostile.SQUATTER)
        revision = catalog.revision
        with measure() as meter:
            authorized = [await attack() for attack in attacks]
        stalls[operation] = meter.longest
        if not any(authorized):
            denied.add(operation)
        has_written = catalog.revision != revision
        await victim.log_in_and_out()
        assert state_of_victim(catalog) == state, operation
        if has_written:
            assert await victim.responses() == responses, operation

    assert denied == hostile.DENIED - (ONLY_FOR_LOGINS if subjects else set())
    assert await victim.responses() == responses
    # Only operators see the definitions of other services' checks.
    checks = msgspec.convert(await admin.get("/v1/health/state/any"), list[GoCheck])
    assert [check.status for check in checks if check.service_name == "orders"] == ["passing"]
    for path in ("/metrics", "/api/v1/overview", "/api/v1/graph", "/api/v1/history?limit=1000"):
        await admin.send("GET", path)
    backup = (await server.request("/api/v1/snapshot", headers=admin.headers)).content
    (directory / "backup").write_bytes(backup)
    assert len(backup) < BACKUP_BYTES_MAX
    assert state_of_victim(load(chunks_of(ReadOnlyDisk(str(directory)), "backup"))) == state
    assert state_of_victim(load(dump(catalog))) == state
    return stalls
