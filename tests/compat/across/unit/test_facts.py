"""The well-known facts of an instance are the same in every API."""

import json
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.nodes import LocalServer
from tests.unit.server.api.tokens import enforce
from waypost._base.protocol.schemes import scheme_of
from waypost.model import Instance

pytestmark = pytest.mark.needs("consul", "eureka", "nacos")


HOST, PORT = "127.0.0.2", 8443
META = {"version": "2", "zone": "east", "weight": "5", "secure": "true"}
ALL_META = META | {"kind": "grpcs", "port.http": "8080"}
URLS = {
    "grpcs": {"Address": f"grpcs://{HOST}:{PORT}", "Port": PORT},
    "http": {"Address": f"http://{HOST}:8080", "Port": 8080},
}
SERVICE = {"Service": "web", "Address": HOST, "Port": PORT}
FIELDS = SERVICE | {
    "Weights": {"Passing": 5},
    "Locality": {"Zone": "east"},
    "TaggedAddresses": URLS,
}
NATIVE = {"host": HOST, "port": PORT, "ttl": 0, "version": "2", "zone": "east", "weight": 5}
EUREKA = {"app": "WEB", "hostName": HOST, "ipAddr": HOST, "dataCenterInfo": {"name": "MyOwn"}}
SOURCES: dict[str, tuple[str, dict[str, Any]]] = {
    "native": ("http", NATIVE | {"meta": {"scheme": "grpcs"}, "ports": {"http": 8080}}),
    "consul-meta": ("consul", SERVICE | {"Meta": ALL_META}),
    "kratos": ("consul", FIELDS | {"Tags": ["version=2"]}),
    "hertz": ("catalog", FIELDS | {"Tags": ["version:2"]}),
    "txn": ("txn", FIELDS | {"Meta": {"version": "2"}}),
    "nacos": ("nacos", {"metadata": ALL_META}),
    "eureka": (
        "eureka",
        EUREKA
        | {"port": {"@enabled": False}, "securePort": {"$": PORT, "@enabled": True}}
        | {"metadata": ALL_META},
    ),
}


async def write(server: LocalServer, api: str, body: dict[str, Any], method: str = "POST") -> None:
    if api == "nacos":
        form = {"serviceName": "web", "ip": HOST, "port": PORT, **body}
        form["metadata"] = json.dumps(body.get("metadata", {}))
        await server.request("/nacos/v1/ns/instance", method=method, data=form)
    elif api == "eureka":
        await server.request("/eureka/apps/WEB", 204, method=method, json={"instance": body})
    else:
        node = {"Node": "m1", "Address": "127.0.0.3"}
        steps = [
            {"Node": {"Verb": "set", "Node": node}},
            {"Service": {"Verb": "set", "Node": "m1", "Service": body}},
        ]
        requests: dict[str, tuple[str, object]] = {
            "http": ("/api/v1/services/web/instances/a", body),
            "consul": ("/v1/agent/service/register", body),
            "catalog": ("/v1/catalog/register", node | {"Service": body}),
            "txn": ("/v1/txn", steps),
        }
        path, content = requests[api]
        (await server.client.put(path, json=content)).raise_for_status()


async def get(server: LocalServer, path: str) -> Any:
    return (await server.request(path, headers={"accept": "application/json"})).json()


async def read(server: LocalServer, api: str) -> Any:
    if api == "nacos":
        return (await get(server, "/nacos/v1/ns/instance/list?serviceName=web"))["hosts"][0]
    if api == "eureka":
        return (await get(server, "/eureka/apps/WEB"))["application"]["instance"][0]
    return (await get(server, "/v1/health/service/web"))[0]["Service"]


def stored(server: LocalServer) -> Instance:
    (record,) = server.registry.unfiltered.catalog.records("web")
    return record.instance


def facts(instance: Instance) -> tuple[object, ...]:
    port = instance.ports.get("http")
    return instance.version, instance.zone, instance.weight, scheme_of(instance), port


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.grants("operate")
async def test_every_api_shows_the_facts(server: LocalServer, source: str) -> None:
    await write(server, *SOURCES[source])

    assert facts(stored(server)) == ("2", "east", 5, "grpcs", 8080)
    consul, nacos, eureka = [await read(server, api) for api in ("consul", "nacos", "eureka")]
    assert consul["Meta"].items() >= META.items()
    assert consul["TaggedAddresses"].items() >= URLS.items()
    assert consul["Tags"] == ["version:2" if source == "hertz" else "version=2"]
    assert consul["Weights"]["Passing"] == 5
    assert nacos["metadata"].items() >= ALL_META.items()
    assert (nacos["weight"], nacos["clusterName"]) == (5, "DEFAULT")
    assert eureka["metadata"].items() >= (META | {"port.http": "8080"}).items()
    assert eureka["securePort"] == {"$": PORT, "@enabled": "true"}
    assert eureka["port"]["@enabled"] == "false"


@pytest.mark.parametrize("api", ["consul", "nacos", "eureka"])
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.grants("operate")
async def test_write_back_keeps_the_facts(server: LocalServer, source: str, api: str) -> None:
    await write(server, *SOURCES[source])
    before, listed = stored(server), await read(server, api)
    await server.registry.deregister("web", before.id)

    await write(server, api, listed)

    after, again = stored(server), await read(server, api)
    assert facts(after) == facts(before)
    for field in ("Meta", "Tags", "TaggedAddresses", "metadata", "clusterName", "securePort"):
        assert again.get(field) == listed.get(field)
    if api != "eureka":
        assert after.meta.keys() & ALL_META == before.meta.keys() & ALL_META


@pytest.mark.grants("operate")
async def test_changed_field_wins_over_its_listed_copy(server: LocalServer) -> None:
    await write(server, *SOURCES["txn"])
    listed = await read(server, "consul")
    listed["Meta"]["version"], listed["Weights"]["Passing"] = "3", 1

    await write(server, "txn", listed | {"Locality": {"Zone": "west"}})

    again = await read(server, "consul")
    assert facts(stored(server))[:3] == ("3", "west", 1)
    assert (again["Tags"], again["Meta"]["zone"]) == (["version=3"], "west")


async def test_nacos_update_stores_no_additions(server: LocalServer) -> None:
    await write(server, "nacos", {"weight": 5, "metadata": {"scheme": "https"}})
    before = stored(server).meta

    await write(server, "nacos", await read(server, "nacos") | {"weight": 1}, "PUT")

    assert (stored(server).weight, stored(server).meta) == (1, before)


async def test_operator_sets_the_weight_through_metadata(server: LocalServer) -> None:
    await write(server, *SOURCES["eureka"])

    await server.request(f"/eureka/apps/WEB/{HOST}/metadata?weight=7", method="PUT")

    assert stored(server).weight == 7


async def test_listed_weight_is_current_and_whole(server: LocalServer) -> None:
    await server.register("web", "a", host=HOST, weight=2.8, meta={"weight": "9"})

    assert (await read(server, "consul"))["Meta"]["weight"] == "3"
    assert (await read(server, "nacos"))["metadata"]["weight"] == "3"


async def test_consul_provider_sees_its_own_registration(server: LocalServer) -> None:
    await write(server, *SOURCES["kratos"])

    assert (await get(server, "/v1/agent/services"))["web"]["Meta"] == {}
    assert (await get(server, "/v1/catalog/service/web"))[0]["ServiceMeta"] == {}
    assert await get(server, "/v1/health/checks/web") == []


@pytest.mark.parametrize(
    "meta",
    [
        {"weight": "nan", "zone": "\n", "version": "v" * 300, "port.http": "70000", "kind": "db"},
        {"weight": "200", "dubbo": "2.0.2"},
    ],
    ids=["invalid", "dubbo"],
)
async def test_other_values_stay_plain_metadata(server: LocalServer, meta: dict[str, str]) -> None:
    await write(server, "nacos", {"metadata": meta})

    assert facts(stored(server)) == ("", "", 1, "", None)
    assert (await read(server, "nacos"))["metadata"] == meta


async def test_healthy_instance_has_one_passing_check(server: LocalServer) -> None:
    await write(server, *SOURCES["native"])

    for path in ("state/any", "state/passing", "checks/web", f"node/{HOST}"):
        checks = await get(server, f"/v1/health/{path}")
        assert [each["Status"] for each in checks if each["ServiceID"]] == ["passing"]


async def test_spring_health_requests_need_no_token(server: LocalServer) -> None:
    await write(server, *SOURCES["native"])
    leader = await get(server, "/v1/status/leader")
    await enforce(server)

    assert await get(server, "/v1/status/leader") == leader
    assert await get(server, "/v1/catalog/services") == {}
    for path in ("status/leader", "catalog/services"):
        await server.request(f"/v1/{path}", 403, headers={"x-consul-token": "wrong"})
    for path in ("health/service/web", "catalog/service/web", "catalog/services?index=1"):
        await server.request(f"/v1/{path}", 403)


@pytest.mark.parametrize("api", ["consul", "nacos"])
async def test_default_weight_is_listed_beside_a_higher_one(server: LocalServer, api: str) -> None:
    await write(server, api, SERVICE if api == "consul" else {})
    await read(server, "nacos")  # The cached host must not be reused.

    await server.register("web", "heavy", host=HOST, weight=9)

    entries = await get(server, "/v1/health/service/web")
    hosts = (await get(server, "/nacos/v1/ns/instance/list?serviceName=web"))["hosts"]
    assert {each["Service"]["Meta"].get("weight") for each in entries} == {"1", "9"}
    assert {each["metadata"].get("weight") for each in hosts} == {"1", "9"}


@pytest.mark.parametrize("api", ["consul", "eureka"])
async def test_copied_metadata_keeps_the_own_weight(server: LocalServer, api: str) -> None:
    for version in "12":
        await server.register("web", version, host=HOST, version=version, weight=5)
    await server.features.routing.set_split("web", {"1": 90, "2": 10})
    meta = (await read(server, "consul"))["Meta"]
    for version in "12":
        await server.registry.deregister("web", version)

    body = SERVICE | {"Meta": meta} if api == "consul" else EUREKA | {"metadata": meta}
    await write(server, api, body)

    assert stored(server).weight == 5
    assert not any("weight" in key or "waypost" in key for key in stored(server).meta)


@pytest.mark.parametrize("api", ["consul", "nacos"])
async def test_fractional_weights_keep_their_ratio(server: LocalServer, api: str) -> None:
    await write(server, "nacos", {"weight": 0.1})
    await read(server, "nacos")  # The cached host must not be reused.
    await write(server, "nacos", {"weight": 0.9, "port": PORT + 1})

    services = [each["Service"] for each in await get(server, "/v1/health/service/web")]
    hosts = (await get(server, "/nacos/v1/ns/instance/list?serviceName=web"))["hosts"]
    assert {s["Weights"]["Passing"]: s["Meta"]["weight"] for s in services} == {
        28: "28",
        255: "255",
    }
    assert {h["weight"]: h["metadata"]["weight"] for h in hosts} == {0.1: "28", 0.9: "255"}

    for record in list(server.registry.unfiltered.catalog.records("web")):
        await server.registry.deregister("web", record.instance.id)
    await write(server, api, services[0] if api == "consul" else hosts[0])
    assert stored(server).weight == 0.1
    assert stored(server).meta.keys().isdisjoint({"weight", "waypost-added"})


@pytest.mark.parametrize(("source", "tags"), [("native", ["version=2"]), ("consul-meta", [])])
async def test_catalog_has_the_version_tag_of_other_apis(
    server: LocalServer, source: str, tags: list[str]
) -> None:
    await write(server, *SOURCES[source])

    assert (await get(server, "/v1/catalog/services"))["web"] == tags
    assert (await get(server, "/v1/catalog/service/web"))[0]["ServiceTags"] == tags


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.grants("operate")
async def test_overridden_weight_reaches_every_api(server: LocalServer, source: str) -> None:
    await write(server, *SOURCES[source])
    (instance,) = (await get(server, "/api/v1/services/web"))["instances"]
    path = f"/api/v1/services/web/instances/{quote(instance['id'], safe='')}/override"
    (await server.client.put(path, json={"weight": 7})).raise_for_status()
    consul, nacos, eureka = [await read(server, api) for api in ("consul", "nacos", "eureka")]

    assert consul["Weights"]["Passing"] == nacos["weight"] == 7
    for meta in consul["Meta"], nacos["metadata"], eureka["metadata"]:
        assert meta["weight"] == "7"
