"""Services with different tokens share a node without being able to harm each other."""

import asyncio
import json
from pathlib import Path
from typing import Any

import httpx2
import pytest
from dnslib import DNSRecord

from tests.support.dns_client import DnsClient
from tests.support.nodes import LocalServer, secured_config
from tests.support.secured import allow, bearer, connected
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._compat.consul.call import Call
from waypost._compat.consul.lookups import CachedService, Member
from waypost._server.catalog.snapshot_format import dump, load

pytestmark = pytest.mark.slow


ORDERS = {"Name": "orders", "ID": "web", "Address": "127.1.0.1", "Port": 80}
BILLING = {"Name": "billing", "ID": "web", "Address": "127.6.6.6", "Port": 80}
BEAT = {"CheckID": "beat", "TTL": "1h"}


@pytest.fixture
def server_options(tmp_path: Path) -> dict[str, Any]:
    return {"node": secured_config(tmp_path), "dns_port": 0}


class Tenant:
    """An identity that uses the Consul API on the node ``m1``."""

    def __init__(self, server: LocalServer, token: str) -> None:
        self._server = server
        self.token = token

    @classmethod
    async def create(cls, server: LocalServer, name: str, **grants: Any) -> Tenant:
        return cls(server, await allow(server, name, **{"keys": (f"{name}/",)} | grants))

    async def put(self, path: str, body: object = None, status: int = 200) -> httpx2.Response:
        headers = bearer(self.token) | {"x-waypost-node": "m1"}
        return await self._server.request(path, status, method="PUT", json=body, headers=headers)

    async def get(self, path: str) -> Any:
        headers = bearer(self.token) | {"x-waypost-node": "m1"}
        return (await self._server.request(path, headers=headers)).json()

    async def register(self, service: dict[str, Any], **more: Any) -> None:
        await self.put("/v1/agent/service/register", service | more)

    async def statuses(self, service: str) -> list[str]:
        return [check["Status"] for check in await self.get(f"/v1/health/checks/{service}")]


async def test_first_service_does_not_block_the_ids_of_another(server: LocalServer) -> None:
    orders = await Tenant.create(server, "orders")
    billing = await Tenant.create(server, "billing")
    await billing.register(BILLING, Check=BEAT)
    await orders.put("/v1/agent/check/pass/beat", status=404)

    await orders.register(ORDERS, Check=BEAT)
    await orders.put("/v1/agent/check/pass/beat")
    await billing.register(BILLING, Check=BEAT)

    assert await orders.statuses("orders") == ["passing"]
    assert await orders.statuses("billing") == ["critical"]
    assert (await orders.get("/v1/agent/service/web"))["Service"] == "orders"
    assert (await orders.get("/v1/agent/checks"))["beat"]["ServiceName"] == "orders"
    for listed in (
        await orders.get("/v1/agent/services"),
        (await orders.get("/v1/catalog/node/m1"))["Services"],
    ):
        assert (listed["web"]["Service"], len(listed)) == ("orders", 2)

    await orders.put("/v1/agent/service/deregister/web")
    assert await orders.statuses("orders") == []
    assert await orders.statuses("billing") == ["critical"]


@pytest.mark.parametrize("target", [{"ServiceID": "web"}, {}], ids=["service", "node"])
async def test_catalog_writes_affect_only_the_own_service(
    server: LocalServer, target: dict[str, str]
) -> None:
    orders = await Tenant.create(server, "orders")
    billing = await Tenant.create(server, "billing")
    for tenant, service in ((billing, BILLING), (orders, ORDERS)):
        check = {"CheckID": "c", "ServiceID": "web", "Status": "passing"}
        body = {"Node": "m1", "Address": "127.1.0.1", "Service": service, "Check": check}
        await tenant.put("/v1/catalog/register", body)
    assert await orders.statuses("orders") == ["passing"]

    await orders.put("/v1/catalog/deregister", {"Node": "m1"} | target)

    assert await orders.statuses("orders") == []
    assert await orders.statuses("billing") == ["passing"]


async def test_later_service_does_not_change_the_node_address(server: LocalServer) -> None:
    orders = await Tenant.create(server, "orders")
    billing = await Tenant.create(server, "billing")
    await orders.register(ORDERS)
    for node in ("m1", "M1"):
        body = {"host": "127.6.6.6", "port": 1, "ttl": 0, "node": node, "incarnation": 1}
        await billing.put(f"/api/v1/services/billing/instances/{node}", body, 201)
    await orders.put("/v1/agent/service/deregister/web")
    await orders.register(ORDERS)

    nodes = {node["Node"]: node["Address"] for node in await billing.get("/v1/catalog/nodes")}
    assert nodes["m1"] == "127.1.0.1"
    assert (await billing.get("/v1/catalog/node/m1"))["Node"]["Address"] == "127.1.0.1"
    reply: DNSRecord = await DnsClient(server).query("m1.node.waypost")
    assert [str(record.rdata) for record in reply.rr] == ["127.1.0.1"]
    restored = load(dump(server.node.catalog))
    assert [restored.nodes.rank("m1", name) for name in ("orders", "billing")] == [0, 1]


async def test_order_of_arrival_is_freed_with_the_node(server: LocalServer) -> None:
    orders = await Tenant.create(server, "orders")
    await orders.register(ORDERS)
    await orders.put("/v1/agent/service/deregister/web")

    assert not server.node.catalog.nodes.arrivals


async def test_lock_session_depends_only_on_its_own_check(server: LocalServer) -> None:
    orders = await Tenant.create(server, "orders")
    billing = await Tenant.create(server, "billing")
    await billing.register(BILLING, Check=BEAT)
    await orders.register(ORDERS, Check=BEAT | {"Status": "passing"})
    await orders.put("/v1/session/create", {"ServiceChecks": [{"ID": "beat"}]})

    await billing.put("/v1/agent/check/pass/beat")
    await billing.put("/v1/agent/check/fail/beat")
    (session,) = await orders.get("/v1/session/list")
    assert session["ServiceChecks"][0]["ID"] == "beat"

    await billing.put("/v1/agent/check/pass/beat")
    await orders.put("/v1/agent/check/deregister/beat")
    assert await orders.get("/v1/session/list") == []


async def test_health_of_a_hidden_service_cannot_be_inferred(server: LocalServer) -> None:
    orders = await Tenant.create(server, "orders")
    await orders.register(ORDERS, Check=BEAT | {"Status": "passing"})
    pay = await Tenant.create(server, "pay", resolve=())
    path, instance = "/api/v1/services/pay/instances/p", {"host": "127.6.6.6", "port": 1}
    alias = {"kind": "alias", "target": "Orders/web@m1"}

    await pay.put(path, instance | {"checks": [alias | {"id": "a"}]}, 403)
    await pay.put(path, instance, 201)
    await pay.put(f"{path}/checks/a", alias, 403)
    await pay.put(f"{path}/checks/a", alias | {"target": "pay/other"})
    refusal = await pay.put("/v1/session/create", {"Checks": ["beat"]}, 500)
    assert "does not exist" in refusal.text


async def test_node_checks_need_the_operate_grant(server: LocalServer) -> None:
    admin = await Tenant.create(server, "ann", admin=True)
    check = {"Name": "disk", "HTTP": "http://127.0.0.1:1/hunter2", "Interval": "1h"}
    await admin.put("/v1/agent/check/register", check | {"TLSServerName": "hunter2"})
    deployer = await Tenant.create(server, "deployer", register=("*",))
    await deployer.register(BILLING)

    async with connected(server, deployer.token) as peer:
        checked = await peer.receive(wire.CHECKED, peer.request(wire.CHECKS, "billing"))

    for text in (checked.decode("latin-1"), json.dumps(await deployer.get("/v1/health/node/m1"))):
        assert "disk" in text
        assert "hunter2" not in text


async def test_cached_response_does_not_show_a_hidden_node(server: LocalServer) -> None:
    admin = await Tenant.create(server, "ann", admin=True)
    node = {"Node": "127.1.0.9", "Address": "127.1.0.9", "NodeMeta": {"rack": "secret"}}
    await admin.put("/v1/catalog/register", node | {"Service": {"Service": "billing"}})
    # This instance names no node, so Consul's format shows it on the node of its host.
    await admin.put("/api/v1/services/orders/instances/o", {"host": "127.1.0.9", "port": 1}, 201)
    neighbor = await Tenant.create(server, "neighbor", resolve=("orders", "billing"))
    stranger = await Tenant.create(server, "stranger", resolve=("orders",))

    for path in ("/v1/health/service/orders", "/v1/catalog/service/orders"):
        assert "secret" in json.dumps(await neighbor.get(path))
        assert "secret" not in json.dumps(await stranger.get(path))


async def test_node_that_appears_during_a_shared_build_stays_hidden(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = await Tenant.create(server, "ann", admin=True)
    await admin.put("/api/v1/services/orders/instances/o", {"host": "127.1.0.9", "port": 1}, 201)
    neighbor = await Tenant.create(server, "neighbor", resolve=("orders", "billing"))
    stranger = await Tenant.create(server, "stranger", resolve=("orders",))

    has_node = asyncio.Event()
    keys: list[object] = []
    members = CachedService.members
    cached_body = Call.cached_body

    async def delayed_members(service: CachedService) -> list[Member]:
        await has_node.wait()
        return await members(service)

    async def noted_body(call: Call, key: Any, *arguments: Any) -> list[bytes]:
        keys.append(key)
        return await cached_body(call, key, *arguments)

    monkeypatch.setattr(CachedService, "members", delayed_members)
    monkeypatch.setattr(Call, "cached_body", noted_body)
    building = asyncio.create_task(neighbor.get("/v1/health/service/orders"))
    await wait_until(lambda: len(keys) == 1, "the build has begun")
    waiting = asyncio.create_task(stranger.get("/v1/health/service/orders"))
    await wait_until(lambda: len(keys) == 2, "the second request waits")
    assert keys[0] == keys[1]

    node = {"Node": "127.1.0.9", "Address": "127.1.0.9", "NodeMeta": {"rack": "secret"}}
    await admin.put("/v1/catalog/register", node | {"Service": {"Service": "billing"}})
    has_node.set()

    assert "secret" in json.dumps(await building)
    assert "secret" not in json.dumps(await waiting)
