"""Check the fields of every endpoint against the HTTP API documentation of Consul 1.16."""

import uuid
from types import SimpleNamespace
from typing import Any, cast

import pytest

from tests.support.nodes import LocalServer
from waypost._compat.consul.call import read_headers
from waypost._server.registry.views.interface import ReadView

READ_HEADERS = {
    "x-consul-index",
    "x-consul-knownleader",
    "x-consul-lastcontact",
    "x-consul-effective-consistency",
    "x-consul-default-acl-policy",
    "x-consul-query-backend",
}
PROXY = {"Mode": "", "MeshGateway": {}, "Expose": {}}
WEB = {
    "ID": "web-1",
    "Name": "Web",
    "Tags": ["a", "B"],
    "Address": "10.1.1.1",
    "Port": 8080,
    "Meta": {"zone": "x"},
    "Weights": {"Passing": 3, "Warning": 2},
    "EnableTagOverride": True,
    "Check": {"TTL": "10s", "Status": "passing", "Notes": "beats"},
}


async def put(server: LocalServer, path: str, body: Any = None, status: int = 200) -> Any:
    return await server.request(path, status, method="PUT", json=body)


async def read(server: LocalServer, path: str) -> Any:
    response = await server.request(path)
    assert {name for name in response.headers if name.startswith("x-consul")} == READ_HEADERS
    assert int(response.headers["x-consul-index"]) >= 1
    assert response.headers["x-consul-knownleader"] == "true"
    assert response.headers["x-consul-lastcontact"] == "0"
    return response.json()


def node_of(server: LocalServer) -> dict[str, Any]:
    name = server.registry.unfiltered.name
    return {
        "Node": name,
        "Address": "127.0.0.1",
        "Datacenter": "dc1",
        "TaggedAddresses": {
            "lan": "127.0.0.1",
            "lan_ipv4": "127.0.0.1",
            "wan": "127.0.0.1",
            "wan_ipv4": "127.0.0.1",
        },
        "Meta": {"consul-network-segment": ""},
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }


def serf_of(node: str) -> dict[str, Any]:
    return {
        "Node": node,
        "CheckID": "serfHealth",
        "Name": "Serf Health Status",
        "Status": "passing",
        "Notes": "",
        "Output": "Agent alive and reachable",
        "ServiceID": "",
        "ServiceName": "",
        "ServiceTags": [],
        "Type": "",
        "Interval": "",
        "Timeout": "",
        "ExposedPort": 0,
        "Definition": {},
        "CreateIndex": 1,
        "ModifyIndex": 1,
    }


def web_check(server: LocalServer) -> dict[str, Any]:
    return {
        **serf_of(server.registry.unfiltered.name),
        "CheckID": "service:web-1",
        "Name": "Service 'Web' check",
        "Notes": "beats",
        "Output": "",
        "ServiceID": "web-1",
        "ServiceName": "Web",
        "ServiceTags": ["a", "B"],
        "Type": "ttl",
        "Definition": {"TTL": "10s"},
    }


ADDRESS = {"Address": "10.1.1.1", "Port": 8080}
WEB_SHOWN = {
    "ID": "web-1",
    "Service": "Web",
    "Tags": ["a", "B"],
    "Meta": {"zone": "x"},
    "Port": 8080,
    "Address": "10.1.1.1",
    "Weights": {"Passing": 3, "Warning": 2},
    "EnableTagOverride": True,
    "TaggedAddresses": {"lan_ipv4": ADDRESS, "wan_ipv4": ADDRESS},
}
WEB_IN_CATALOG = {
    **WEB_SHOWN,
    "Proxy": PROXY,
    "Connect": {},
    "PeerName": "",
}


def without(shown: dict[str, Any], *names: str) -> dict[str, Any]:
    """Remove the fields that vary between runs. Mark such a field if it is missing."""
    return {key: value for key, value in shown.items() if key not in names} | dict.fromkeys(
        set(names) - shown.keys(), "missing"
    )


INDEXES = ("CreateIndex", "ModifyIndex")


async def test_agent_services_has_exact_fields_and_omits_consul(server: LocalServer) -> None:
    response = await put(server, "/v1/agent/service/register", WEB)

    assert response.content == b""
    response = await server.request("/v1/agent/services")
    assert response.json() == {"web-1": {**WEB_SHOWN, "Datacenter": "dc1"}}
    assert "x-consul-index" not in response.headers


async def test_service_needs_only_a_name(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", {"name": "foo"})

    assert (await server.request("/v1/agent/services")).json() == {
        "foo": {
            "ID": "foo",
            "Service": "foo",
            "Tags": [],
            "Meta": {},
            "Port": 0,
            "Address": "",
            "Weights": {"Passing": 1, "Warning": 1},
            "EnableTagOverride": False,
            "Datacenter": "dc1",
        }
    }
    (entry,) = await read(server, "/v1/health/service/foo")
    assert "Port" not in entry["Service"]
    assert entry["Service"]["Meta"] == {}
    assert entry["Checks"] == [serf_of(server.registry.unfiltered.name)]
    (flat,) = await read(server, "/v1/catalog/service/foo")
    assert flat["ServicePort"] == 0
    assert flat["ServiceTags"] == []


async def test_bracketed_address_and_partial_weights_are_accepted(server: LocalServer) -> None:
    body = {"Name": "six", "Address": "[::1]", "Port": 80, "Weights": {"Passing": 5}}
    await put(server, "/v1/agent/service/register", body)

    (entry,) = await read(server, "/v1/health/service/six")
    assert entry["Service"]["Address"] == "::1"
    assert entry["Service"]["Weights"] == {"Passing": 5, "Warning": 0}


async def test_long_traefik_rule_is_a_valid_tag(server: LocalServer) -> None:
    hosts = " || ".join(f"Host(`web-{number}.example.org`)" for number in range(12))
    tag = f"traefik.http.routers.web.rule=({hosts}) && PathPrefix(`/api`)"
    assert len(tag) > 300
    await put(server, "/v1/agent/service/register", {"Name": "web", "Tags": [tag]})

    assert (await read(server, "/v1/catalog/services"))["web"] == [tag]


async def test_health_service_has_the_fields_of_consul(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)

    (entry,) = await read(server, "/v1/health/service/web")

    assert without(entry["Node"], "ID") == node_of(server)
    uuid.UUID(entry["Node"]["ID"])
    meta = {"zone": "x", "weight": "3", "waypost-added": "weight"}
    assert without(entry["Service"], *INDEXES) == WEB_IN_CATALOG | {"Meta": meta}
    serf, check = entry["Checks"]
    assert serf == serf_of(server.registry.unfiltered.name)
    assert without(check, *INDEXES) == without(web_check(server), *INDEXES)
    assert set(entry) == {"Node", "Service", "Checks"}
    assert await read(server, "/v1/health/service/Web?passing") == [entry]
    assert await read(server, "/v1/health/service/nothing") == []


async def test_catalog_service_is_flat(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)

    (shown,) = await read(server, "/v1/catalog/service/web")

    node = without(node_of(server), *INDEXES)
    assert without(shown, "ID", *INDEXES) == {
        **without(node, "Meta"),
        "NodeMeta": {"consul-network-segment": ""},
        "ServiceKind": "",
        "ServiceID": "web-1",
        "ServiceName": "Web",
        "ServiceTags": ["a", "B"],
        "ServiceAddress": "10.1.1.1",
        "ServiceTaggedAddresses": {"lan_ipv4": ADDRESS, "wan_ipv4": ADDRESS},
        "ServiceWeights": {"Passing": 3, "Warning": 2},
        "ServiceMeta": {"zone": "x"},
        "ServicePort": 8080,
        "ServiceSocketPath": "",
        "ServiceEnableTagOverride": True,
        "ServiceProxy": PROXY,
        "ServiceConnect": {},
        "ServiceLocality": None,
    }


async def test_catalog_services_nodes_and_datacenters(server: LocalServer) -> None:
    assert await read(server, "/v1/catalog/services") == {"consul": []}
    await put(server, "/v1/agent/service/register", WEB)
    await put(server, "/v1/agent/service/register", {**WEB, "ID": "web-2", "Tags": ["c", "a"]})

    assert await read(server, "/v1/catalog/services") == {"Web": ["B", "a", "c"], "consul": []}
    (node,) = await read(server, "/v1/catalog/nodes")
    assert without(node, "ID") == node_of(server)
    response = await server.request("/v1/catalog/datacenters")
    assert response.json() == ["dc1"]
    assert "x-consul-index" not in response.headers


async def test_catalog_node_has_services_by_id_and_as_a_list(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)
    name = server.registry.unfiltered.name

    shown = await read(server, f"/v1/catalog/node/{name}")
    listed = await read(server, f"/v1/catalog/node-services/{name}")

    assert set(shown) == {"Node", "Services"}
    assert without(shown["Node"], "ID") == node_of(server)
    assert set(shown["Services"]) == {"consul", "web-1"}
    assert without(shown["Services"]["web-1"], *INDEXES) == WEB_IN_CATALOG
    assert listed["Services"] == [shown["Services"]["consul"], shown["Services"]["web-1"]]
    assert await read(server, "/v1/catalog/node/missing") is None
    assert await read(server, "/v1/catalog/node-services/missing") == {"Node": None, "Services": []}
    filtered = await read(server, f'/v1/catalog/node/{name}?filter=Service == "Web"')
    assert set(filtered["Services"]) == {"web-1"}


async def test_consul_service_lists_the_servers(server: LocalServer) -> None:
    (entry,) = await read(server, "/v1/health/service/consul?passing")

    port = int(server.native_address.rpartition(":")[2])
    assert (entry["Service"]["ID"], entry["Service"]["Port"]) == ("consul", port)
    assert entry["Checks"] == [serf_of(server.registry.unfiltered.name)]
    assert len(await read(server, "/v1/catalog/service/consul")) == 1


async def test_health_by_node_service_and_state(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)
    name = server.registry.unfiltered.name
    checks = await read(server, "/v1/health/checks/web")

    assert [each["CheckID"] for each in checks] == ["service:web-1"]
    assert await read(server, f"/v1/health/node/{name}") == [serf_of(name), *checks]
    assert await read(server, "/v1/health/node/missing") == []
    assert await read(server, "/v1/health/state/any") == [serf_of(name), *checks]
    assert await read(server, "/v1/health/state/passing") == [serf_of(name), *checks]
    assert await read(server, "/v1/health/state/critical") == []
    await put(server, "/v1/agent/check/fail/service:web-1?note=broken")
    (critical,) = await read(server, "/v1/health/state/critical")
    assert (critical["Output"], critical["Status"]) == ("broken", "critical")
    assert await read(server, "/v1/health/state/warning") == []
    assert await read(server, "/v1/health/state/fine") == []


@pytest.mark.grants("operate")
async def test_agent_checks_cover_services_and_the_node(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)
    await put(server, "/v1/agent/check/register", {"Name": "disk", "TTL": "1m", "Notes": "space"})

    checks = (await server.request("/v1/agent/checks")).json()

    assert set(checks) == {"disk", "service:web-1"}
    assert (checks["disk"]["Status"], checks["disk"]["ServiceID"]) == ("critical", "")
    assert without(checks["service:web-1"], *INDEXES) == without(web_check(server), *INDEXES)
    filtered = await server.request('/v1/agent/checks?filter=ServiceID == "web-1"')
    assert set(filtered.json()) == {"service:web-1"}


async def test_ttl_check_update_sets_status_and_output(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "10s"}})

    async def now() -> tuple[str, str]:
        check = (await server.request("/v1/agent/checks")).json()["service:web"]
        return check["Status"], check["Output"]

    assert await now() == ("critical", "")
    await put(server, "/v1/agent/check/pass/service:web?note=fine")
    assert await now() == ("passing", "fine")
    await put(server, "/v1/agent/check/warn/service:web?note=slow")
    assert await now() == ("warning", "slow")
    assert await read(server, "/v1/health/service/web?passing") == []
    update = {"Status": "critical", "Output": "gone"}
    await put(server, "/v1/agent/check/update/service:web", update)
    assert await now() == ("critical", "gone")
    await put(server, "/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "10s"}})
    assert await now() == ("critical", "gone"), "registering again retains the status"


async def test_several_checks_are_numbered(server: LocalServer) -> None:
    checks = [{"TTL": "10s"}, {"TCP": "127.0.0.1:1", "Interval": "10s"}, {"TTL": "5s", "Name": "x"}]
    await put(server, "/v1/agent/service/register", {"Name": "web", "Checks": checks})

    shown = (await server.request("/v1/agent/checks")).json()

    assert sorted(shown) == ["service:web:1", "service:web:2", "service:web:3"]
    assert shown["service:web:2"]["Type"] == "tcp"
    assert shown["service:web:2"]["Interval"] == "10s"
    assert shown["service:web:2"]["Definition"] == {"TCP": "127.0.0.1:1", "Interval": "10s"}
    assert shown["service:web:3"]["Name"] == "x"
    again = {"Name": "web", "Check": {"CheckID": "only", "TTL": "10s"}}
    await put(server, "/v1/agent/service/register?replace-existing-checks", again)
    assert set((await server.request("/v1/agent/checks")).json()) == {"only"}


@pytest.mark.grants("operate")
async def test_maintenance_of_a_service_and_of_the_node(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)

    await put(server, "/v1/agent/service/maintenance/web-1?enable=true&reason=rest")
    check = (await server.request("/v1/agent/checks")).json()["_service_maintenance:web-1"]
    assert (check["Status"], check["Notes"]) == ("critical", "rest")
    assert check["Name"] == "Service Maintenance Mode"
    assert await read(server, "/v1/health/service/web?passing") == []
    await server.request("/v1/agent/health/service/id/web-1", 503)
    await put(server, "/v1/agent/service/maintenance/web-1?enable=false")
    assert len(await read(server, "/v1/health/service/web?passing")) == 1
    await put(server, "/v1/agent/maintenance?enable=true")
    assert "_node_maintenance" in (await server.request("/v1/agent/checks")).json()
    assert await read(server, "/v1/health/service/web?passing") == []
    await put(server, "/v1/agent/maintenance?enable=false")
    await put(server, "/v1/agent/maintenance?enable=false")
    assert len(await read(server, "/v1/health/service/web?passing")) == 1


async def test_agent_health_reports_status_as_code_text_and_json(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)
    path = "/v1/agent/health/service/id/web-1"

    response = await server.request(path)
    assert response.headers["x-consul-reason"] == "passing"
    assert set(response.json()) == {"AggregatedStatus", "Service", "Checks"}
    assert response.json()["AggregatedStatus"] == "passing"
    await put(server, "/v1/agent/check/warn/service:web-1")
    assert (await server.request(f"{path}?format=text", 429)).text == "warning"
    await put(server, "/v1/agent/check/fail/service:web-1")
    response = await server.request(path, 503, headers={"accept": "text/plain"})
    assert response.text == "critical"
    named = await server.request("/v1/agent/health/service/name/web", 503)
    assert [each["Service"]["ID"] for each in named.json()] == ["web-1"]
    await server.request("/v1/agent/health/service/id/nothing", 404)
    await server.request("/v1/agent/health/service/name/nothing", 404)


async def test_agent_self_has_datacenter_node_and_version(server: LocalServer) -> None:
    shown = (await server.request("/v1/agent/self")).json()

    assert set(shown) == {"Config", "DebugConfig", "Coord", "Member", "Stats", "Meta", "xDS"}
    assert shown["Config"]["Datacenter"] == shown["Config"]["PrimaryDatacenter"] == "dc1"
    assert shown["Config"]["NodeName"] == server.registry.unfiltered.name
    assert [int(part) for part in shown["Config"]["Version"].split(".")] >= [1, 16]
    leader = (await server.request("/v1/status/leader")).json()
    assert shown["Stats"]["consul"]["leader_addr"] == leader
    assert len(shown["Coord"]["Vec"]) == 8
    assert (await server.request("/v1/agent/members")).json() == [shown["Member"]]


async def test_agent_self_has_the_feature_fields_for_nomad(server: LocalServer) -> None:
    shown = (await server.request("/v1/agent/self")).json()

    version, _revision = shown["Member"]["Tags"]["build"].split(":")
    assert version == shown["Config"]["Version"]
    assert shown["Member"]["Tags"]["segment"] == ""
    assert shown["DebugConfig"] == {"ConnectEnabled": False, "GRPCPort": -1, "GRPCTLSPort": -1}


@pytest.mark.grants("operate")
async def test_catalog_register_accepts_node_service_and_checks(server: LocalServer) -> None:
    node_id = "40e4a748-2192-161a-0510-9bf59fe950b5"
    body = {
        "Datacenter": "dc1",
        "ID": node_id,
        "Node": "foobar",
        "Address": "192.168.10.10",
        "TaggedAddresses": {"lan": "192.168.10.10", "wan": "10.0.10.10"},
        "NodeMeta": {"somekey": "somevalue"},
        "Service": {"ID": "redis1", "Service": "redis", "Tags": ["v1"], "Port": 8000},
        "Check": {"Node": "foobar", "CheckID": "service:redis1", "Name": "Redis health check",
                  "Status": "passing", "ServiceID": "redis1"},
        "SkipNodeUpdate": False,
    }  # fmt: skip

    assert (await put(server, "/v1/catalog/register", body)).json() is True

    (entry,) = await read(server, "/v1/health/service/redis")
    assert without(entry["Node"], *INDEXES) == {
        "ID": node_id,
        "Node": "foobar",
        "Address": "192.168.10.10",
        "Datacenter": "dc1",
        "TaggedAddresses": {"lan": "192.168.10.10", "wan": "10.0.10.10"},
        "Meta": {"somekey": "somevalue"},
    }
    assert entry["Service"]["ID"] == "redis1"
    assert entry["Service"]["Address"] == ""
    assert [each["CheckID"] for each in entry["Checks"]] == ["serfHealth", "service:redis1"]
    assert (await server.request("/v1/agent/services")).json() == {}
    assert len(await read(server, "/v1/health/service/redis?node-meta=somekey:somevalue")) == 1
    assert await read(server, "/v1/health/service/redis?node-meta=somekey:other") == []
    filtered = await read(server, "/v1/catalog/services?node-meta=somekey:somevalue")
    assert filtered == {"redis": ["v1"]}
    body["Check"]["Status"] = "critical"  # type: ignore[index]
    await put(server, "/v1/catalog/register", body)
    assert await read(server, "/v1/health/service/redis?passing") == []


async def test_catalog_deregister_removes_check_service_or_node(server: LocalServer) -> None:
    for name in ("a", "b"):
        body = {
            "Node": "n1",
            "Address": "10.0.0.1",
            "Service": {"Service": name},
            "Check": {"Name": f"check-{name}", "ServiceID": name, "Status": "passing"},
        }
        await put(server, "/v1/catalog/register", body)

    gone = {"Node": "n1", "CheckID": "check-a"}
    assert (await put(server, "/v1/catalog/deregister", gone)).json() is True
    assert await read(server, "/v1/health/checks/a") == []
    assert (await put(server, "/v1/catalog/deregister", gone)).json() is True
    await put(server, "/v1/catalog/deregister", {"Node": "n1", "ServiceID": "a"})
    assert set((await read(server, "/v1/catalog/node/n1"))["Services"]) == {"b"}
    await put(server, "/v1/catalog/deregister", {"Node": "n1"})
    assert await read(server, "/v1/catalog/node/n1") is None
    assert await read(server, "/v1/catalog/services") == {"consul": []}


async def test_instances_of_other_apis_are_shown_as_services(server: LocalServer) -> None:
    await server.register("orders", "o-1", host="10.0.0.1", tags=("v1",), meta={"k": "v"})
    await server.register("orders", "o-2", host="orders.example", health="warning")
    await server.register("team-a/orders", "o-3", host="10.0.0.3", health="starting")
    await server.register("idle", "i-1", weight=0.0)

    first, second = await read(server, "/v1/health/service/orders")

    assert first["Node"]["Node"] == first["Node"]["Address"] == "10.0.0.1"
    assert first["Service"]["Address"] == "10.0.0.1"
    assert first["Service"]["Meta"] == {"k": "v"}
    assert [each["CheckID"] for each in first["Checks"]] == ["serfHealth", "waypost:o-1"]
    assert "TaggedAddresses" not in second["Service"], "a host name gets no tagged addresses"
    assert [each["Status"] for each in second["Checks"]] == ["passing", "warning"]
    (third,) = await read(server, "/v1/health/service/orders.service.team-a.ns")
    assert third["Service"]["Service"] == "orders.service.team-a.ns"
    assert third["Checks"][-1]["Status"] == "critical"
    assert await read(server, "/v1/health/service/idle?passing") == []
    names = await read(server, "/v1/catalog/services")
    assert names == {"consul": [], "idle": [], "orders": ["v1"], "orders.service.team-a.ns": []}


async def test_drain_is_shown_and_ended_as_maintenance(server: LocalServer) -> None:
    await put(server, "/v1/agent/service/register", WEB)
    (record,) = (server.registry.unfiltered.catalog.service("web") or {}).values()
    await server.registry.drain("web", record.instance.id, 0)

    assert await read(server, "/v1/health/service/web?passing") == []
    response = await server.request("/v1/agent/health/service/id/web-1?format=text", 503)
    assert response.text == "maintenance"
    await put(server, "/v1/agent/service/maintenance/web-1?enable=false")
    assert len(await read(server, "/v1/health/service/web?passing")) == 1


def test_stalled_leader_reports_stale_reads() -> None:
    stalled = SimpleNamespace(source="leader", leader="a", age_ms=4_000)

    reported = dict(read_headers(cast("ReadView", stalled), 7))

    assert reported[b"x-consul-lastcontact"] == b"4000"
    assert reported[b"x-consul-effective-consistency"] == b"stale"
