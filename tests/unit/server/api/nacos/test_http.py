"""Tests for the Nacos naming service over HTTP."""

import json

from tests.unit.server.api.nacos.world import World, until

WEB = {"serviceName": "web", "ip": "127.0.0.1", "port": 80}


async def test_a_list_repeats_the_clusters_since_npms_client_finds_listeners_by_them(world: World):
    form = WEB | {"groupName": "G", "clusterName": "a", "weight": "2.5", "metadata": '{"n":1}'}
    assert (
        await world.server.request("/nacos/v1/ns/instance", method="POST", data=form)
    ).text == "ok"

    found = await world.http("GET /v1/ns/instance/list", serviceName="G@@web", clusters="b,a")

    assert (found["name"], found["clusters"]) == ("G@@web", "b,a")
    assert [(each["weight"], each["metadata"]) for each in found["hosts"]] == [(2.5, {"n": "1"})]
    assert (await world.http("GET /v1/ns/service/list", groupName="G"))["doms"] == ["web"]


async def test_beats_keep_an_instance_and_one_with_its_data_registers_it(world: World):
    assert (await world.http("PUT /v1/ns/instance/beat", **WEB))["code"] == 20404
    await world.http("PUT /v1/ns/instance/beat", serviceName="web", beat=json.dumps(WEB))
    for _ in range(6):
        world.ahead_s += 6
        world.server.server.node.tick()
        assert (await world.http("PUT /v1/ns/instance/beat", **WEB))["code"] == 10200
    world.ahead_s += 30
    await until(lambda: not world.records("web"))


async def test_version_3_answers_in_envelopes(world: World):
    path, ok = "/v3/client/ns/instance", {"code": 0, "message": "success", "data": "ok"}
    assert (await world.http(f"POST {path}", **WEB, heartBeat=True))["code"] == 21003
    assert await world.http(f"POST {path}", **WEB) == ok
    assert await world.http(f"POST {path}", **WEB, heartBeat=True) == ok
    assert (await world.http(f"GET {path}/list", serviceName="web"))["data"][0]["port"] == 80
    assert [await world.http(f"DELETE {path}", **WEB) for _ in range(2)] == [ok, ok]
    assert not world.records("web")


async def test_an_error_names_its_parameter(world: World):
    wrong = {"serviceName": "", "ip": "", "port": "x", "weight": "nan", "metadata": "{"}
    for name, value in wrong.items():
        response = await world.http("POST /v3/client/ns/instance", 400, **WEB | {name: value})
        assert response["code"] == 10000
        assert name in response["message"]


async def test_a_script_drains_a_connected_instance_which_keeps_its_session(world: World):
    peer = await world.connect()
    await peer.register("web", 80, metadata={"k": "v"})
    (before,) = world.records("web")

    await world.http("PUT /v1/ns/instance", **WEB, enabled=False)
    assert await peer.find("web") == []
    await world.http("PUT /v1/ns/instance", **WEB, enabled=True, weight=5)

    host = await world.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["weight"], host["metadata"]) == (True, 5, {"k": "v"})
    assert world.records("web")[0].session == before.session


async def test_operator_values_outlive_a_restart_until_removed(world: World):
    provided = WEB | {"enabled": False, "metadata": '{"protocol":"dubbo"}'}
    await world.http("POST /v1/ns/instance", **provided)
    await world.http("PUT /v1/ns/instance", **WEB, metadata='{"old":"1"}')
    await world.http("PUT /v1/ns/instance", **WEB, enabled=True, weight=5, metadata='{"a":"b"}')
    await world.http("DELETE /v1/ns/instance", **WEB)
    await world.http("POST /v1/ns/instance", **provided)

    host = await world.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["weight"]) == (True, 5)
    assert host["metadata"] == {"protocol": "dubbo", "a": "b"}
    path = f"/api/v1/services/web/instances/{world.records('web')[0].instance.id}/override"
    shown = (await world.server.request(path)).json()
    assert shown == {"weight": 5, "enabled": True, "meta": {"a": "b"}, "why": ""}

    await world.server.request(path, method="DELETE")
    host = await world.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["weight"], host["metadata"]) == (False, 1, {"protocol": "dubbo"})


async def test_put_changes_the_record_before_cluster_version_3(world: World):
    catalog = world.server.server.node.catalog
    catalog.version = 2
    await world.http("POST /v1/ns/instance", **WEB)
    for enabled, weight in ((False, 2), (True, 3)):
        await world.http("PUT /v1/ns/instance", **WEB, enabled=enabled, weight=weight)
        host = await world.http("GET /v1/ns/instance", **WEB)
        assert (host["enabled"], host["weight"]) == (enabled, weight)
    assert not catalog.overrides.layers


async def test_without_beats_an_instance_is_ill_at_one_timeout_and_gone_at_the_other(world: World):
    async def health_after(seconds: int) -> list[bool]:
        for _ in range(seconds):
            world.ahead_s += 1
            world.server.server.node.tick()
        await world.server.register("other", "after-any-expiry")
        found = await world.http("GET /v3/admin/ns/instance/list", serviceName="web")
        return [host["healthy"] for host in found["data"]]

    await world.http("POST /v1/ns/instance", **WEB)
    assert [await health_after(each) for each in (10, 6)] == [[True], [False]]
    await world.http("PUT /v1/ns/instance/beat", **WEB)
    assert [await health_after(each) for each in (10, 15, 6)] == [[True], [False], []]
    timeouts = "preserved.heart.beat.timeout=3000,preserved.ip.delete.timeout=90000"
    await world.http("POST /v1/ns/instance", **WEB, metadata=timeouts)
    assert [await health_after(each) for each in (4, 80, 7)] == [[False], [False], []]


async def test_version_3_lists_services_in_pages(world: World):
    for name in ("X@@web-a", "X@@web-b", "X@@pay", "web"):
        await world.http("POST /v1/ns/instance", **WEB | {"serviceName": name})
    params = {"groupNameParam": "X", "serviceNameParam": "web", "pageNo": 2, "pageSize": 1}
    page = (await world.http("GET /v3/admin/ns/service/list", **params))["data"]
    (item,) = page["pageItems"]
    assert (page["totalCount"], item["name"], item["ipCount"]) == (2, "web-b", 1)
    assert (await world.http("GET /v3/admin/ns/service/list"))["data"]["totalCount"] == 4


async def test_paths_that_tools_call(world: World):
    assert (await world.http("POST /v2/ns/instance", **WEB))["data"] == "ok"
    assert (await world.http("GET /v2/ns/instance/list", **WEB))["data"]["hosts"][0]["port"] == 80
    assert (await world.http("GET /v2/ns/service/list"))["data"]["services"] == ["web"]
    assert (await world.http("GET /v1/ns/instance", **WEB))["service"] == "DEFAULT_GROUP@@web"
    assert (await world.http("GET /v1/ns/service", **WEB))["clusters"][0]["name"] == "DEFAULT"
    assert (await world.http("GET /v1/ns/catalog/instances", **WEB))["count"] == 1
    (summary,) = (await world.http("GET /v1/ns/catalog/services"))["serviceList"]
    assert (summary["name"], summary["healthyInstanceCount"]) == ("web", 1)
    assert await world.http("GET /actuator/health") == {"status": "UP"}
    assert await world.http("GET /v1/console/health/readiness") == "OK"
    assert await world.http("GET /") == "ok"
    assert (await world.http("PUT /v2/ns/instance/beat", **WEB))["code"] == 10200
    assert (await world.http("GET /v2/ns/catalog/instances", **WEB))["data"]["count"] == 1
    assert (await world.http("GET /v1/ns/catalog/service", **WEB))["service"]["name"] == "web"
    assert "DEFAULT" in (await world.http("GET /v3/admin/ns/service", **WEB))["data"]["clusterMap"]
    (service,) = await world.http("GET /v1/ns/catalog/services", withInstances=True)
    assert service["clusterMap"]["DEFAULT"]["hosts"][0]["valid"]
    (public,) = (await world.http("GET /v3/admin/core/namespace/list"))["data"]
    assert public["namespace"] == "public"


async def test_unsupported_requests_are_refused(world: World):
    await world.http("PUT /v1/ns/service", 501, **WEB, protectThreshold=0.5)
    await world.http("GET /v1/ns/service/list", 400, groupName="*")
    await world.http("GET /v1/console/namespaces", 501, checkNamespaceIdExist=True)


async def test_a_disabled_instance_stays_healthy(world: World):
    await world.http("POST /v1/ns/instance", **WEB, enabled=False)
    host = await world.http("GET /v1/ns/instance", **WEB)
    assert (host["enabled"], host["healthy"]) == (False, True)
    assert (await world.http("GET /v1/ns/instance/list", **WEB))["hosts"] == []


async def test_an_operator_enables_an_instance_during_its_restart(world: World):
    await world.http("PUT /v1/ns/instance", 404, **WEB, enabled=True)
    await world.http("POST /v1/ns/instance", **WEB)
    await world.http("PUT /v1/ns/instance", **WEB, enabled=False)
    await world.http("DELETE /v1/ns/instance", **WEB)
    await world.http("PUT /v3/admin/ns/instance/partial", **WEB, enabled=True)
    await world.http("POST /v1/ns/instance", **WEB)
    assert (await world.http("GET /v1/ns/instance", **WEB))["enabled"]


async def test_metadata_batches_change_only_the_operator_pairs(world: World):
    async def listed() -> dict[int, dict[str, str]]:
        hosts = (await world.http("GET /v1/ns/instance/list", **WEB))["hosts"]
        return {host["port"]: host["metadata"] for host in hosts}

    path = "/v1/ns/instance/metadata/batch"
    for port in (80, 81):
        await world.http("POST /v1/ns/instance", **WEB | {"port": port}, metadata="own=1")
    some = json.dumps([{"ip": "127.0.0.1", "port": port} for port in ("81", 82)])
    await world.http(f"PUT {path}", serviceName="web", metadata="a=1")
    result = await world.http(f"PUT {path}", serviceName="web", metadata="b=2", instances=some)
    assert result == {"updated": ["127.0.0.1:81:unknown:DEFAULT:ephemeral"]}
    assert await listed() == {80: {"own": "1", "a": "1"}, 81: {"own": "1", "a": "1", "b": "2"}}

    await world.http(f"DELETE {path}", serviceName="web", metadata="a=,own=")
    assert await listed() == {80: {"own": "1"}, 81: {"own": "1", "b": "2"}}
    await world.http(f"PUT {path}", 400, serviceName="web", metadata="a=1", instances="[{")


async def test_port_0_is_kept_apart_from_the_placeholder_port(world: World):
    for port in (0, 1):
        await world.http("POST /v1/ns/instance", **WEB | {"port": port}, clusterName="east")
    hosts = (await world.http("GET /v1/ns/instance/list", **WEB))["hosts"]
    assert [(host["port"], host["metadata"]) for host in hosts] == [(0, {}), (1, {})]
    await world.http("DELETE /v1/ns/instance", **WEB | {"port": 0})
    (host,) = (await world.http("GET /v1/ns/instance/list", **WEB))["hosts"]
    assert host["port"] == 1


async def test_an_instance_is_identified_by_its_address(world: World):
    def stored() -> list[tuple[str, float | None]]:
        return [(each.instance.zone, each.instance.weight) for each in world.records("web")]

    for cluster in ("west", "east"):
        await world.http("POST /v1/ns/instance", **WEB, clusterName=cluster, weight=3)
    await world.http("PUT /v1/ns/instance/beat", serviceName="web", beat=json.dumps(WEB))
    assert stored() == [("east", 3)]
    await world.http("PUT /v1/ns/instance", **WEB, weight=4)
    assert (await world.http("GET /v1/ns/instance", **WEB))["weight"] == 4
    await world.http("DELETE /v1/ns/instance", **WEB)
    assert stored() == []


async def test_only_its_connection_deregisters_a_grpc_instance(world: World):
    peer = await world.connect()
    await peer.register("web", 80, clusterName="east")
    await world.http("DELETE /v1/ns/instance", **WEB, clusterName="east")
    assert await peer.find("web") == [80]
    await peer.deregister("web", 80)
    assert await peer.find("web") == []


async def test_a_beat_makes_an_instance_healthy(world: World):
    await world.http("POST /v1/ns/instance", **WEB, healthy=False)
    await world.http("PUT /v1/ns/instance/beat", **WEB)
    assert [each.health for each in world.records("web")] == ["passing"]


async def test_values_that_nacos_accepts(world: World):
    peer = await world.connect()
    await peer.register("web", 80, ip="[2001:db8::7]", weight=1e7, instanceId="mine")
    (host,) = (await world.http("GET /v1/ns/instance/list", **WEB))["hosts"]
    assert (host["ip"], host["weight"], host["instanceId"]) == ("[2001:db8::7]", 65_535, "mine")
    assert (host["metadata"], world.records("web")[0].instance.host) == ({}, "2001:db8::7")

    a_year = "preserved.heart.beat.timeout=31536000000"
    await world.http("POST /v1/ns/instance", **WEB | {"serviceName": "db"}, metadata=a_year)
    session = world.server.server.node.catalog.sessions.find(world.records("db")[0].session)
    assert session is not None
    assert session.ttl_ms == 24 * 3_600_000
