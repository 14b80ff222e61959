"""Every API of a node applies the default namespace of its client's identity."""

import re

import grpc.aio
import pytest

from tests.support.clients.xds.reports import (
    ACCESS_LOGS,
    CALL,
    LOAD_REPORTS,
    access_logs,
    entry,
    load_report,
    locality,
)
from tests.support.secured import administer, allow, bearer
from tests.unit.server.api.namespaced_node import HOSTS, Node
from tests.unit.server.api.namespaced_node import node as node  # noqa: PLC0414

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "eureka", "nacos", "xds")]

LOOKUPS = (
    "/api/v1/services/ratings",
    "/api/v1/services/Ratings?health=any",
    "/api/v1/traefik?service=ratings",
    "/v1/health/service/ratings",
    "/v1/catalog/service/ratings",
    "/prometheus/sd?service=ratings",
    "/eureka/apps/RATINGS",
    "/eureka/apps/RATINGS/a",
    "/nacos/v1/ns/instance/list?serviceName=ratings",
)
LISTS = ("/prometheus/sd", "/eureka/apps", "/eureka/apps/delta", "/eureka/vips/ratings")


@pytest.mark.parametrize("name", ["add.rpc", "ratings.prod", "a.b.c"])
async def test_dotted_name_stays_in_the_namespace(node: Node, name: str) -> None:
    for namespace, host in HOSTS.items():
        node.tokens[namespace] = await allow(
            node.server, f"dots{namespace}", namespace=namespace, register=(name,), resolve=(name,)
        )
        path = f"/nacos/v1/ns/instance?serviceName={name}&ip={host}&port=1"
        await node.send(namespace, path, "POST")

    for namespace in HOSTS:
        assert name in (await node.send(namespace, "/v1/catalog/services")).json()
        for path in {*LOOKUPS, *LISTS} - {"/eureka/apps/RATINGS/a"}:
            renamed = re.sub("(?i)ratings", name, path)
            assert await node.environments_in(namespace, renamed) == [namespace], renamed


async def test_lookups_and_lists_have_one_environment(node: Node) -> None:
    for path in (*LOOKUPS, *LOOKUPS):  # The second request is served from a cache.
        for name in HOSTS:
            assert await node.environments_in(name, path) == [name], path
    for path in LISTS:
        await node.send("", path)
        for name in ("staging", "prod"):
            assert await node.environments_in(name, path) == [name], path


async def test_shared_responses_have_the_names_of_each_client(node: Node) -> None:
    for _ in range(2):
        for name, shown in (("staging", "ratings"), ("prod", "ratings.service.staging.ns")):
            found = (await node.send(name, "/v1/health/service/ratings.service.staging.ns")).json()
            assert found[0]["Service"]["Service"] == shown
            found = (await node.send(name, "/eureka/apps/RATINGS.SERVICE.STAGING.NS")).json()
            assert found["application"]["name"] == shown.upper()
    listed = (await node.send("prod", "/api/v1/services")).json()["services"]
    assert [each["service"] for each in listed] == ["prod/ratings"]
    assert list(
        (await node.send("prod", "/api/v1/traefik?service=ratings")).json()["http"]["services"]
    ) == ["ratings"]


async def test_registrations_go_to_the_namespace(node: Node) -> None:
    eureka = {
        "app": "EUREKA",
        "instanceId": "a",
        "hostName": "h",
        "ipAddr": "127.1.0.1",
        "dataCenterInfo": {"name": "MyOwn"},
    }
    item = {"op": "register", "service": "batch", "id": "a", "host": "127.1.0.1", "port": 1}
    on_node = {"Node": "m", "Address": "127.1.0.1"}
    txn = {"Verb": "set", "Node": "m", "Service": {"Service": "txn", "Address": "127.1.0.1"}}
    for method, path, body in (
        ("POST", "/eureka/apps/EUREKA", {"instance": eureka}),
        ("PUT", "/eureka/apps/EUREKA/a", None),
        ("POST", "/api/v1/batch", {"items": [item]}),
        ("PUT", "/v1/catalog/register", on_node | {"Service": {"Service": "catalog"}}),
        ("POST", "/nacos/v1/ns/instance?serviceName=nacos&ip=127.1.0.1&port=1", None),
    ):
        await node.send("staging", path, method, body)
    node.tokens["admin"] = await allow(node.server, "root", namespace="staging", admin=True)
    await node.send("admin", "/v1/catalog/register", "PUT", on_node)
    await node.send("admin", "/v1/txn", "PUT", [{"Service": txn}])

    added = {"eureka", "batch", "catalog", "nacos", "txn"}
    assert {f"staging/{each}" for each in added} < set(node.server.node.catalog.service_names())


@pytest.mark.parametrize("address", ["shop", "Shop-Vip", "shop.example.net:7001"])
async def test_vip_address_belongs_to_the_namespace(node: Node, address: str) -> None:
    """Spring Cloud Netflix sends the application's name as both addresses."""
    for name in "staging", "prod":
        instance = {
            "app": "SHOP",
            "instanceId": "a",
            "hostName": HOSTS[name],
            "ipAddr": HOSTS[name],
            "dataCenterInfo": {"name": "MyOwn"},
            "vipAddress": f"{address},other",
            "secureVipAddress": address,
        }
        await node.send(name, "/eureka/apps/SHOP", "POST", {"instance": instance})

    for name in "staging", "prod":
        shown = (await node.send(name, "/eureka/apps/SHOP/a")).json()["instance"]
        assert shown["vipAddress"] == f"{address},other"
        for kind in "vips", "svips":
            assert await node.environments_in(name, f"/eureka/{kind}/{address}") == [name]
    assert await node.environments_in("", f"/eureka/vips/{address}") == []


async def test_token_cannot_leave_its_namespace_by_default(node: Node) -> None:
    headers = bearer(await allow(node.server, "web", namespace="staging"))

    for path in LOOKUPS[:-1]:
        other = path.replace("ratings", "ratings.service.prod.ns").replace(
            "atings?", "atings.service.prod.ns?"
        )
        response = await node.server.client.get(
            other.replace("RATINGS", "RATINGS.SERVICE.PROD.NS"), headers=headers
        )
        assert response.status_code == 403, other


@pytest.mark.parametrize(("pattern", "status"), [("*", 403), ("/*", 403), ("*/*", 200)])
async def test_only_an_explicit_pattern_grants_all_services(
    node: Node, pattern: str, status: int
) -> None:
    token = await allow(node.server, "ops", namespace="staging", operate=(pattern,))
    machine = {"Node": "m", "Address": "127.1.0.1"}
    body = [{"Node": {"Verb": "set", "Node": machine}}]

    response = await node.server.client.put("/v1/txn", headers=bearer(token), json=body)

    assert response.status_code == status, response.text


async def test_opening_the_registry_keeps_the_namespaces(node: Node) -> None:
    await administer(node.server, "open", anyway=True)

    for path in LOOKUPS[:-1]:
        assert await node.environments_in("prod", path) == ["prod"], path


async def test_reports_count_in_the_namespace(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[str] = []
    traffic = node.server.features.traffic
    monkeypatch.setattr(traffic, "report", lambda _, report, **__: reported.extend(report.calls))
    attempt = {"service": "ratings", "address": "127.1.0.1:81", "status": 200}

    await node.send("staging", "/api/v1/reports", "POST", {"attempts": [attempt]})
    async with grpc.aio.insecure_channel(node.server.addresses["xds"]) as channel:
        for method, message in (
            (ACCESS_LOGS, access_logs(entry(CALL, cluster="ratings"))),
            (LOAD_REPORTS, load_report({"ratings:grpc": [locality("", 1)]})),
        ):
            metadata = [("x-consul-token", node.tokens["staging"])]
            stream = channel.stream_stream(method)(iter([message]), metadata=metadata)
            async for _ in stream:
                pass

    assert reported == ["staging/ratings"] * 3
