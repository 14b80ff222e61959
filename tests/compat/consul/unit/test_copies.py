"""Tests for copying a catalog through the Consul API, and for Consul's newer fields."""

import pytest

from tests.support.nodes import LocalServer, running_server

REGISTER = "/v1/agent/service/register"
INDEXES = ("CreateIndex", "ModifyIndex")


async def put(server: LocalServer, path: str, body: object, status: int = 200) -> str:
    return (await server.request(path, status, method="PUT", json=body)).text


def portable_fields(shown: dict[str, object]) -> dict[str, object]:
    """Remove the indexes, which differ between the original and its copy."""
    return {name: value for name, value in shown.items() if name not in INDEXES}


@pytest.mark.grants("operate")
async def test_catalog_can_be_copied_from_health_service(server: LocalServer) -> None:
    check = {"TTL": "60s", "Status": "passing"}
    ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "admin", "Port": 81}]
    books = {"Name": "books", "Ports": ports, "Address": "10.0.0.1", "Check": check}
    await put(server, REGISTER, books)
    (entry,) = (await server.request("/v1/health/service/books")).json()
    assert "Proxy" in entry["Service"]
    assert "Connect" in entry["Service"]

    copy = {"Node": "m5", "Address": "10.0.0.5"}
    copy |= {"Service": entry["Service"], "Checks": entry["Checks"]}
    await put(server, "/v1/catalog/register", copy)
    node = {"Node": {"Verb": "set", "Node": {"Node": "m6", "Address": "10.0.0.6"}}}
    service = {"Service": {"Verb": "set", "Node": "m6", "Service": entry["Service"]}}
    await put(server, "/v1/txn", [node, service])

    checks = [{"Check": {"Verb": "set", "Check": c | {"Node": "m6"}}} for c in entry["Checks"]]
    await put(server, "/v1/txn", checks)

    entries = {
        each["Node"]["Node"]: each
        for each in (await server.request("/v1/health/service/books")).json()
    }
    for name in ("m5", "m6"):
        assert portable_fields(entries[name]["Service"]) == portable_fields(entry["Service"])
        assert [portable_fields(check) for check in entries[name]["Checks"]] == [
            portable_fields(check) | {"Node": name} for check in entry["Checks"]
        ]


@pytest.mark.grants("operate")
async def test_catalog_check_keeps_its_definition(server: LocalServer) -> None:
    headers = {"Accept": ["a", "b"]}
    definition = {
        "http": "http://10.0.0.1/",
        "interval": "90s",
        "timeout": 10**9,
        "header": headers,
    }
    check = {"Name": "page", "Status": "passing", "Definition": definition, "Type": "http"}
    machine = {"Node": "m1", "Address": "10.0.0.1", "NodeMeta": {"external-probe": "true"}}
    await put(server, "/v1/catalog/register", {**machine, "Checks": [check]})

    page, _ = (await server.request("/v1/health/node/m1")).json()
    assert (page["CheckID"], page["Type"]) == ("page", "http")
    spans = {"Interval": "1m30s", "Timeout": "1s"}
    assert page["Definition"] == {"HTTP": "http://10.0.0.1/", "Header": headers, **spans}


@pytest.mark.parametrize(
    "mesh",
    [
        {"Connect": {"Native": True}},
        {"Connect": {"SidecarService": {}}},
        {"Proxy": {"DestinationServiceName": "web"}},
        {"Kind": "connect-proxy"},
    ],
)
async def test_service_mesh_fields_are_rejected(
    server: LocalServer, mesh: dict[str, object]
) -> None:
    assert "no service mesh" in await put(server, REGISTER, {"Name": "web", **mesh}, 400)


async def test_default_named_port_becomes_the_service_port(server: LocalServer) -> None:
    ports = [
        {"Name": "metrics", "Port": 9100, "Default": False},
        {"Name": "http", "Port": 8080, "Default": True},
    ]
    await put(server, REGISTER, {"Name": "web", "Address": "10.0.0.1", "Ports": ports})

    (entry,) = (await server.request("/v1/health/service/web")).json()
    assert (entry["Service"]["Port"], entry["Service"]["Ports"]) == (8080, ports)
    (instance,) = (await server.request("/api/v1/services/web")).json()["instances"]
    assert (instance["port"], instance["ports"]) == (8080, {"metrics": 9100, "http": 8080})
    (flat,) = (await server.request("/v1/catalog/service/web")).json()
    assert (flat["ServicePort"], flat["ServicePorts"]) == (8080, ports)
    (target,) = (await server.request("/prometheus/sd?service=web")).json()
    assert target["targets"] == ["10.0.0.1:9100"]


async def test_long_names_and_many_ports_are_accepted(server: LocalServer) -> None:
    ports = [{"Name": f"{n}" * 100, "Port": n, "Default": n == 1} for n in range(1, 65)]
    headers = {"Authorization": ["Bearer " + "x" * 4_000]}
    page = {
        "HTTP": "http://127.0.0.1:1/",
        "Interval": "1h",
        "Header": headers,
        "Notes": "n" * 5_000,
    }
    body = {"Name": "w" * 2_000, "Ports": ports, "Checks": [{"TTL": "1h"}, page]}
    await put(server, f"{REGISTER}?node={'m' * 250}", body)

    (entry,) = (await server.request(f"/v1/health/service/{'w' * 2_000}")).json()
    assert entry["Service"]["Ports"] == ports
    assert {check["Name"] for check in entry["Checks"][1:]} == {f"Service '{'w' * 2_000}' check"}


@pytest.mark.parametrize(
    "ports",
    [
        [{"Name": "http", "Port": 80}],
        [{"Name": "", "Port": 80, "Default": True}],
        [{"Name": "http", "Port": 0, "Default": True}],
        [{"Name": "a", "Port": 80, "Default": True}, {"Name": "a", "Port": 81}],
        [{"Name": "a", "Port": 80, "Default": True}, {"Name": "b", "Port": 81, "Default": True}],
    ],
)
async def test_invalid_named_ports_are_rejected(
    server: LocalServer, ports: list[dict[str, object]]
) -> None:
    assert "Default" in await put(server, REGISTER, {"Name": "web", "Ports": ports}, 400)


async def test_locality_zone_becomes_the_instance_zone(server: LocalServer) -> None:
    locality = {"Region": "eu-west-1", "Zone": "eu-west-1a"}
    await put(server, REGISTER, {"Name": "web", "Port": 80, "Locality": locality})

    (instance,) = (await server.request("/api/v1/services/web?zone=eu-west-1a")).json()["instances"]
    assert instance["zone"] == "eu-west-1a"
    (flat,) = (await server.request("/v1/catalog/service/web")).json()
    assert flat["ServiceLocality"] == locality


async def test_socket_path_is_retained(server: LocalServer) -> None:
    await put(server, REGISTER, {"Name": "sock", "SocketPath": "/run/x.sock"})

    (flat,) = (await server.request("/v1/catalog/service/sock")).json()
    assert (flat["ServiceSocketPath"], flat["ServicePort"]) == ("/run/x.sock", 0)


@pytest.mark.parametrize(
    "path",
    [
        "query",
        "config/service-defaults",
        "connect/intentions",
        "coordinate/nodes",
        "health/connect/web",
        "health/ingress/web",
        "catalog/connect/web",
        "catalog/gateway-services/web",
        "peerings",
    ],
)
async def test_unsupported_list_is_empty(server: LocalServer, path: str) -> None:
    response = await server.request(f"/v1/{path}")

    assert response.json() == []
    assert int(response.headers["x-consul-index"]) > 0


@pytest.mark.parametrize("path", ["catalog/services", "health/service/web", "kv/a"])
async def test_namespaces_and_partitions_get_consuls_error(server: LocalServer, path: str) -> None:
    for name, feature in (("ns", "Namespaces"), ("partition", "Partitions")):
        response = await server.request(f"/v1/{path}?{name}=default", 400)
        assert response.text == (
            f'Invalid query parameter: "{name}" - {feature} are a Consul Enterprise feature'
        )


async def test_agent_health_of_an_unknown_service_is_critical_json(server: LocalServer) -> None:
    by_id = await server.request("/v1/agent/health/service/id/missing", 404)
    assert by_id.json() == {"AggregatedStatus": "critical", "Service": None, "Checks": None}
    assert (await server.request("/v1/agent/health/service/name/missing", 404)).json() == []


@pytest.mark.grants("operate")
async def test_datacenter_name_is_configurable() -> None:
    async with running_server(datacenter="eu1") as server:
        await put(server, REGISTER, {"Name": "web", "Port": 80})

        assert (await server.request("/v1/catalog/datacenters")).json() == ["eu1"]
        (entry,) = (await server.request("/v1/health/service/web?dc=eu1")).json()
        assert entry["Node"]["Datacenter"] == "eu1"
        config = (await server.request("/v1/agent/self")).json()["Config"]
        assert config["Datacenter"] == "eu1"
        await server.request("/v1/health/service/web?dc=dc1", 500)
        await put(
            server,
            "/v1/catalog/register",
            {"Datacenter": "eu1", "Node": "m1", "Address": "10.0.0.1"},
        )
