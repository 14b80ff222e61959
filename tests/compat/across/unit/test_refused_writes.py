"""A request that becomes several commands has no effect if one of them is refused."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from tests.support.nacos_peer import Peer
from tests.support.nodes import LocalServer, running_server
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import EVERYTHING, Grants
from waypost._base.protocol.versions import V3, V4
from waypost._server.cluster import bootstrap
from waypost._server.registry.auth.limits import Limits

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos")]

LIMITS = Limits(instances=3, checks=2, bytes=20_000)
GRANTS = {"shop": Grants(register=("*",), resolve=("*",), operate=(EVERYTHING,), keys=("*",))}
HEADERS = {"authorization": f"Bearer {token_for('shop')}"}
AGENT = "/v1/agent/service/register"
LARGE = {f"key{number}": "x" * 500 for number in range(30)}


@pytest.fixture(params=[V3, V4])
def version(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    version: int = request.param
    monkeypatch.setattr(bootstrap, "NEWEST", version)
    return version


@pytest.fixture
async def server(version: int) -> AsyncIterator[LocalServer]:
    async with running_server(limits=LIMITS) as server:
        await enforce(server, GRANTS)
        server.node.catalog.version = version
        yield server


async def put(server: LocalServer, path: str, status: int = 200, **body: Any) -> None:
    await server.request(path, status, method="PUT", json=body, headers=HEADERS)


def service(name: str, *check_ids: str, **fields: Any) -> dict[str, Any]:
    checks = [{"CheckID": check_id, "TTL": "10m", "Status": "passing"} for check_id in check_ids]
    return {"Name": name, "Address": "127.0.0.1", "Port": 1, "Checks": checks, **fields}


def contents(server: LocalServer) -> object:
    catalog = server.node.catalog
    return (
        {name: catalog.rows(name) for name in catalog.service_names()},
        dict(catalog.checks.instances),
        dict(catalog.checks.nodes),
        dict(catalog.nodes.entries),
        [(session.id, session.ttl_ms) for session in catalog.sessions],
        dict(catalog.owners.owned),
    )


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (AGENT, service("new", "b", "c")),
        (AGENT, service("web", "b", "c", Port=2)),
        (f"{AGENT}?replace-existing-checks", service("web", "b", "c", "d")),
        (AGENT, service("renamed", "b", "c", "d", ID="web")),
        (AGENT, service("thief", "a", "b", "c")),
        (
            "/v1/catalog/register",
            {
                "Node": "m1",
                "Address": "127.0.0.1",
                "Service": {"Service": "new", "Port": 1},
                "Checks": [{"Name": name, "ServiceID": "new"} for name in "bc"],
            },
        ),
    ],
)
async def test_consul_registration_beyond_the_quota_changes_nothing(
    server: LocalServer, path: str, body: dict[str, Any]
) -> None:
    await put(server, AGENT, **service("web", "a"))
    before = contents(server)

    await put(server, path, 400, **body)

    assert contents(server) == before


async def test_65_checks_register_nothing_without_a_quota(version: int) -> None:
    async with running_server() as server:
        server.node.catalog.version = version
        body = service("web", *map(str, range(65)))

        await server.request(AGENT, 400, method="PUT", json=body)

        assert server.node.catalog.service("web") is None


async def test_tenant_at_its_quota_can_replace_checks_and_rename_a_service(
    server: LocalServer,
) -> None:
    for body in service("web", "a", "b"), service("second"), service("third"):
        await put(server, AGENT, **body)

    await put(server, f"{AGENT}?replace-existing-checks", **service("web", "c", "d"))
    await put(server, AGENT, **service("renamed", "c", "d", ID="web"))

    catalog = server.node.catalog
    assert catalog.service_names() == ["renamed", "second", "third"]
    assert [record.health for record in catalog.records("renamed")] == ["passing"]


async def test_refused_lease_leaves_no_session_and_keeps_the_old_ttl(server: LocalServer) -> None:
    instance = {"host": "127.0.0.1", "port": 1}
    await put(server, "/v1/kv/filler", value="x" * 10_000)
    await put(server, "/api/v1/services/web/instances/old", 201, **instance, ttl=600)
    before = contents(server)

    for name in "old", "new":
        path = f"/api/v1/services/web/instances/{name}"
        await put(server, path, 409, **instance, ttl=900, meta=LARGE)
    await put(server, "/v1/session/create", 400, TTL="10m", Name="x" * 1_000)

    assert contents(server) == before


async def test_refused_eureka_registration_does_not_end_a_drain(server: LocalServer) -> None:
    async def register(status_code: int, **fields: Any) -> None:
        instance = {
            "instanceId": "w-1",
            "app": "WEB",
            "hostName": "127.0.0.1",
            "ipAddr": "127.0.0.1",
            "dataCenterInfo": {"name": "MyOwn"},
        }
        body = {"instance": instance | fields}
        await server.request(
            "/eureka/apps/WEB", status_code, method="POST", json=body, headers=HEADERS
        )

    await put(server, "/v1/kv/filler", value="x" * 10_000)
    await register(204, status="OUT_OF_SERVICE")
    before = contents(server)

    await register(409, status="UP", metadata=LARGE)
    assert contents(server) == before

    await register(204, status="UP")
    assert [record.health for record in server.node.catalog.records("web")] == ["passing"]


async def test_nacos_batch_is_registered_whole_or_not_at_all(server: LocalServer) -> None:
    credentials = {"username": "shop", "password": token_for("shop")}
    login = await server.request("/nacos/v1/auth/login", method="POST", data=credentials)
    peer = await Peer.connect(server.addresses["nacos"])
    peer.token = login.json()["accessToken"]
    too_many = [{"ip": "127.0.0.1", "port": port} for port in range(11, 15)]
    try:
        await peer.register_batch("web", [1, 2])
        before = contents(server)
        for name in "web", "new":
            await peer.request("BatchInstanceRequest", 500, serviceName=name, instances=too_many)
        assert contents(server) == before

        await peer.register_batch("web", [3, 4, 5])
        assert await peer.find("web") == [3, 4, 5]
    finally:
        peer.transport.abort()


async def test_concurrent_registrations_at_all_nodes_leave_no_instance_without_its_checks(
    tmp_path: Path, version: int
) -> None:
    async with Cluster(tmp_path) as cluster:
        for name in cluster.members:
            cluster.server_options[name] = {"http_port": 0, "limits": Limits(checks=7)}
        await cluster.start()
        servers = list(cluster.up.values())
        first = servers[0]
        await wait_until(lambda: first.node.catalog.version == version, "the version is set")
        await enforce(first, GRANTS)
        await asyncio.gather(*(server.node.barrier() for server in servers))

        async def register(number: int) -> int:
            body = service(f"web{number}", f"a{number}", f"b{number}")
            client = servers[number % 3].client
            return (await client.put(AGENT, json=body, headers=HEADERS)).status_code

        statuses = await asyncio.gather(*map(register, range(24)))
        await first.node.barrier()

        accepted = {f"web{number}" for number, status in enumerate(statuses) if status == 200}
        assert sorted(statuses) == [200] * 3 + [400] * 21
        assert set(first.node.catalog.service_names()) == accepted
        assert first.node.catalog.checks.count == 6
