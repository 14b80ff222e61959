"""Tests for the Nacos naming service over HTTP."""

import asyncio
import json

import pytest

from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.waiting import wait_until
from waypost._compat.listings import without_additions
from waypost._server.runtime.chunking import CHUNK_BYTES

WEB = {"serviceName": "web", "ip": "127.0.0.1", "port": 80}


async def test_list_echoes_the_requested_clusters(nacos: NacosHarness):
    """The npm client finds its listeners by the clusters in the response."""
    form = WEB | {"groupName": "G", "clusterName": "a", "weight": "2.5", "metadata": '{"n":1}'}
    assert (
        await nacos.server.request("/nacos/v1/ns/instance", method="POST", data=form)
    ).text == "ok"

    listed = await nacos.http("GET /v1/ns/instance/list", serviceName="G@@web", clusters="b,a")

    assert (listed["name"], listed["clusters"]) == ("G@@web", "b,a")
    assert [(each["weight"], each["metadata"]["n"]) for each in listed["hosts"]] == [(2.5, "1")]
    assert (await nacos.http("GET /v1/ns/service/list", groupName="G"))["doms"] == ["web"]


@pytest.mark.slow
async def test_list_of_several_chunks_has_every_host(nacos: NacosHarness):
    metadata = json.dumps({"note": "x" * 1000})
    ports = list(range(1, 3 * CHUNK_BYTES // len(metadata)))
    for port in ports:
        await nacos.http("POST /v1/ns/instance", **WEB | {"port": port, "metadata": metadata})

    version_1 = await nacos.http("GET /v1/ns/instance/list", serviceName="web")
    version_3 = await nacos.http("GET /v3/client/ns/instance/list", serviceName="web")

    for hosts in (version_1["hosts"], version_3["data"]):
        assert sorted(host["port"] for host in hosts) == ports


async def test_beat_renews_and_full_beat_registers(nacos: NacosHarness):
    assert (await nacos.http("PUT /v1/ns/instance/beat", **WEB))["code"] == 20404
    await nacos.http("PUT /v1/ns/instance/beat", serviceName="web", beat=json.dumps(WEB))
    for _ in range(6):
        nacos.ahead_s += 6
        nacos.server.node.tick()
        assert (await nacos.http("PUT /v1/ns/instance/beat", **WEB))["code"] == 10200
    nacos.ahead_s += 30
    await wait_until(lambda: not nacos.records("web"), "the instance has expired")


async def test_version_3_wraps_responses_in_an_envelope(nacos: NacosHarness):
    path, ok = "/v3/client/ns/instance", {"code": 0, "message": "success", "data": "ok"}
    assert (await nacos.http(f"POST {path}", **WEB, heartBeat=True))["code"] == 21003
    assert await nacos.http(f"POST {path}", **WEB) == ok
    assert await nacos.http(f"POST {path}", **WEB, heartBeat=True) == ok
    assert (await nacos.http(f"GET {path}/list", serviceName="web"))["data"][0]["port"] == 80
    assert [await nacos.http(f"DELETE {path}", **WEB) for _ in range(2)] == [ok, ok]
    assert not nacos.records("web")


async def test_error_names_the_invalid_parameter(nacos: NacosHarness):
    wrong = {"serviceName": "", "ip": "", "port": "x", "weight": "nan", "metadata": "{"}
    for name, value in wrong.items():
        response = await nacos.http("POST /v3/client/ns/instance", 400, **WEB | {name: value})
        assert response["code"] == 10000
        assert name in response["message"]


async def test_http_update_keeps_the_session_of_a_grpc_instance(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("web", 80, metadata={"k": "v"})
    (before,) = nacos.records("web")

    await nacos.http("PUT /v1/ns/instance", **WEB, enabled=False)
    assert await peer.find("web") == []
    await nacos.http("PUT /v1/ns/instance", **WEB, enabled=True, weight=5)

    host = await nacos.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["weight"], host["metadata"]["k"]) == (True, 5, "v")
    assert nacos.records("web")[0].session == before.session


async def test_operator_values_outlive_a_restart_until_removed(nacos: NacosHarness):
    provided = WEB | {"enabled": False, "metadata": '{"protocol":"dubbo"}'}
    await nacos.http("POST /v1/ns/instance", **provided)
    await nacos.http("PUT /v1/ns/instance", **WEB, metadata='{"old":"1"}')
    await nacos.http("PUT /v1/ns/instance", **WEB, enabled=True, weight=5, metadata='{"a":"b"}')
    await nacos.http("DELETE /v1/ns/instance", **WEB)
    await nacos.http("POST /v1/ns/instance", **provided)

    host = await nacos.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["weight"]) == (True, 5)
    assert without_additions(host["metadata"]) == {"protocol": "dubbo", "a": "b"}
    path = f"/api/v1/services/web/instances/{nacos.records('web')[0].instance.id}/override"
    (shown,) = (await nacos.server.request("/api/v1/overrides")).json()["overrides"]
    assert (shown["weight"], shown["enabled"], shown["meta"]) == (5, True, {"a": "b"})

    await nacos.server.request(path, method="DELETE")
    host = await nacos.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["weight"], host["metadata"]) == (False, 1, {"protocol": "dubbo"})


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_missed_beats_mark_unhealthy_and_then_remove(nacos: NacosHarness):
    async def health_after(seconds: int) -> list[bool]:
        await asyncio.sleep(seconds)
        listed = await nacos.http("GET /v3/admin/ns/instance/list", serviceName="web")
        return [host["healthy"] for host in listed["data"] if host["ip"] == web["ip"]]

    web = WEB | {"ip": "web.invalid"}
    await nacos.http("POST /v1/ns/instance", **web)
    await nacos.server.register("web", "heard")
    assert [await health_after(each) for each in (10, 6)] == [[True], [False]]
    await nacos.http("PUT /v1/ns/instance/beat", **web)
    assert [await health_after(each) for each in (10, 15, 6)] == [[True], [False], []]
    timeouts = "preserved.heart.beat.timeout=3000,preserved.ip.delete.timeout=90000"
    await nacos.http("POST /v1/ns/instance", **web, metadata=timeouts)
    assert [await health_after(each) for each in (4, 80, 7)] == [[False], [False], []]


async def test_version_3_lists_services_in_pages(nacos: NacosHarness):
    for name in ("X@@web-a", "X@@web-b", "X@@pay", "web"):
        await nacos.http("POST /v1/ns/instance", **WEB | {"serviceName": name})
    params = {"groupNameParam": "X", "serviceNameParam": "web", "pageNo": 2, "pageSize": 1}
    page = (await nacos.http("GET /v3/admin/ns/service/list", **params))["data"]
    (item,) = page["pageItems"]
    assert (page["totalCount"], item["name"], item["ipCount"]) == (2, "web-b", 1)
    assert (await nacos.http("GET /v3/admin/ns/service/list"))["data"]["totalCount"] == 4


@pytest.mark.slow
async def test_paths_of_common_tools_are_served(nacos: NacosHarness):
    assert (await nacos.http("POST /v2/ns/instance", **WEB))["data"] == "ok"
    assert (await nacos.http("GET /v2/ns/instance/list", **WEB))["data"]["hosts"][0]["port"] == 80
    assert (await nacos.http("GET /v2/ns/service/list"))["data"]["services"] == ["web"]
    assert (await nacos.http("GET /v1/ns/instance", **WEB))["service"] == "DEFAULT_GROUP@@web"
    assert (await nacos.http("GET /v1/ns/service", **WEB))["clusters"][0]["name"] == "DEFAULT"
    assert (await nacos.http("GET /v1/ns/catalog/instances", **WEB))["count"] == 1
    (summary,) = (await nacos.http("GET /v1/ns/catalog/services"))["serviceList"]
    assert (summary["name"], summary["healthyInstanceCount"]) == ("web", 1)
    assert await nacos.http("GET /actuator/health") == {"status": "UP"}
    assert await nacos.http("GET /v1/console/health/readiness") == "OK"
    assert await nacos.http("GET /") == "ok"
    assert (await nacos.http("PUT /v2/ns/instance/beat", **WEB))["code"] == 10200
    assert (await nacos.http("GET /v2/ns/catalog/instances", **WEB))["data"]["count"] == 1
    assert (await nacos.http("GET /v1/ns/catalog/service", **WEB))["service"]["name"] == "web"
    assert "DEFAULT" in (await nacos.http("GET /v3/admin/ns/service", **WEB))["data"]["clusterMap"]
    (service,) = await nacos.http("GET /v1/ns/catalog/services", withInstances=True)
    assert service["clusterMap"]["DEFAULT"]["hosts"][0]["valid"]
    (public,) = (await nacos.http("GET /v3/admin/core/namespace/list"))["data"]
    assert public["namespace"] == "public"


async def test_unsupported_requests_are_refused(nacos: NacosHarness):
    await nacos.http("PUT /v1/ns/service", 501, **WEB, protectThreshold=0.5)
    await nacos.http("GET /v1/ns/service/list", 400, groupName="*")
    await nacos.http("GET /v1/console/namespaces", 501, checkNamespaceIdExist=True)


async def test_disabled_instance_stays_healthy(nacos: NacosHarness):
    await nacos.http("POST /v1/ns/instance", **WEB, enabled=False)
    host = await nacos.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["healthy"]) == (False, True)
    assert (await nacos.http("GET /v1/ns/instance/list", **WEB))["hosts"] == []


async def test_operator_can_enable_an_instance_during_its_restart(nacos: NacosHarness):
    await nacos.http("PUT /v1/ns/instance", 404, **WEB, enabled=True)
    await nacos.http("POST /v1/ns/instance", **WEB)
    await nacos.http("PUT /v1/ns/instance", **WEB, enabled=False)
    await nacos.http("DELETE /v1/ns/instance", **WEB)
    await nacos.http("PUT /v3/admin/ns/instance/partial", **WEB, enabled=True)
    await nacos.http("POST /v1/ns/instance", **WEB)
    assert (await nacos.http("GET /v1/ns/instance", **WEB))["enabled"]


async def test_metadata_batches_change_only_the_operator_pairs(nacos: NacosHarness):
    async def listed() -> dict[int, dict[str, str]]:
        hosts = (await nacos.http("GET /v1/ns/instance/list", **WEB))["hosts"]
        return {host["port"]: host["metadata"] for host in hosts}

    path = "/v1/ns/instance/metadata/batch"
    for port in (80, 81):
        await nacos.http("POST /v1/ns/instance", **WEB | {"port": port}, metadata="own=1")
    some = json.dumps([{"ip": "127.0.0.1", "port": port} for port in ("81", 82)])
    await nacos.http(f"PUT {path}", serviceName="web", metadata="a=1")
    result = await nacos.http(f"PUT {path}", serviceName="web", metadata="b=2", instances=some)
    assert result == {"updated": ["127.0.0.1:81:unknown:DEFAULT:ephemeral"]}
    assert await listed() == {80: {"own": "1", "a": "1"}, 81: {"own": "1", "a": "1", "b": "2"}}

    await nacos.http(f"DELETE {path}", serviceName="web", metadata="a=,own=")
    assert await listed() == {80: {"own": "1"}, 81: {"own": "1", "b": "2"}}
    await nacos.http(f"PUT {path}", 400, serviceName="web", metadata="a=1", instances="[{")


async def test_port_0_is_kept_apart_from_the_placeholder_port(nacos: NacosHarness):
    for port in (0, 1):
        await nacos.http("POST /v1/ns/instance", **WEB | {"port": port}, clusterName="east")
    hosts = (await nacos.http("GET /v1/ns/instance/list", **WEB))["hosts"]
    assert [(host["port"], host["metadata"]) for host in hosts] == [(0, {}), (1, {})]
    await nacos.http("DELETE /v1/ns/instance", **WEB | {"port": 0})
    (host,) = (await nacos.http("GET /v1/ns/instance/list", **WEB))["hosts"]
    assert host["port"] == 1


async def test_instance_is_identified_by_its_address(nacos: NacosHarness):
    def stored() -> list[tuple[str, float | None]]:
        return [(each.instance.zone, each.instance.weight) for each in nacos.records("web")]

    for cluster in ("west", "east"):
        await nacos.http("POST /v1/ns/instance", **WEB, clusterName=cluster, weight=3)
    await nacos.http("PUT /v1/ns/instance/beat", serviceName="web", beat=json.dumps(WEB))
    assert stored() == [("east", 3)]
    await nacos.http("PUT /v1/ns/instance", **WEB, weight=4)
    assert (await nacos.http("GET /v1/ns/instance", **WEB))["weight"] == 4
    await nacos.http("DELETE /v1/ns/instance", **WEB)
    assert stored() == []


async def test_only_its_connection_deregisters_a_grpc_instance(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("web", 80, clusterName="east")
    await nacos.http("DELETE /v1/ns/instance", **WEB, clusterName="east")
    assert await peer.find("web") == [80]
    await peer.deregister("web", 80)
    assert await peer.find("web") == []


async def test_beat_makes_an_instance_healthy(nacos: NacosHarness):
    await nacos.http("POST /v1/ns/instance", **WEB, healthy=False)
    await nacos.http("PUT /v1/ns/instance/beat", **WEB)
    assert [each.health for each in nacos.records("web")] == ["passing"]


@pytest.mark.blocked_hosts("2001:db8::7")
async def test_extreme_values_that_nacos_accepts_are_accepted(nacos: NacosHarness):
    peer = await nacos.connect()
    await peer.register("web", 80, ip="[2001:db8::7]", weight=1e7, instanceId="mine")
    (host,) = (await nacos.http("GET /v1/ns/instance/list", **WEB))["hosts"]
    assert (host["ip"], host["weight"], host["instanceId"]) == ("[2001:db8::7]", 65_535, "mine")
    assert without_additions(host["metadata"]) == {}
    assert nacos.records("web")[0].instance.host == "2001:db8::7"

    a_year = "preserved.heart.beat.timeout=31536000000"
    await nacos.http("POST /v1/ns/instance", **WEB | {"serviceName": "db"}, metadata=a_year)
    session = nacos.server.node.catalog.sessions.find(nacos.records("db")[0].session)
    assert session is not None
    assert session.ttl_ms == 24 * 3_600_000
