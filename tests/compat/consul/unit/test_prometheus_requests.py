"""Replay the requests of ``consul_sd``, as recorded from Prometheus 3.

Debian builds Prometheus without ``consul_sd``. It discovers nothing if ``agent/self`` lacks the
datacenter, or if an index is missing or 0. It also lists unhealthy instances, and labels them with
the status of their checks.
"""

import asyncio
from typing import Any

import pytest

from tests.compat.consul.unit.blocking import waits_of
from tests.support.access import CLIENT_TOKEN
from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until

HEADERS = {
    "accept-encoding": "gzip",
    "user-agent": "Prometheus/3.0.0",
    "x-consul-token": CLIENT_TOKEN,
}
SERVICES = "/v1/catalog/services?node-meta=rack%3Ar1&stale=&wait=120000ms"
ALL_SERVICES = "/v1/catalog/services?stale=&wait=120000ms"
SERVICE = "/v1/health/service/web?stale=&tag=a&wait=120000ms"


async def query(server: LocalServer, path: str, index: int = 0) -> tuple[Any, int]:
    at = f"&index={index}" if index else ""
    response = await server.request(path + at, headers=HEADERS)
    assert response.headers["content-type"] == "application/json"
    assert response.headers["x-consul-knownleader"] == "true"
    assert int(response.headers["x-consul-lastcontact"]) >= 0
    assert response.headers["x-consul-effective-consistency"] == "stale"
    return response.json(), int(response.headers["x-consul-index"])


async def test_agent_self_has_the_datacenter(server: LocalServer) -> None:
    response = await server.request("/v1/agent/self", headers=HEADERS)

    assert response.json()["Config"]["Datacenter"] == "dc1"


async def test_service_list_is_discovered_and_watched(server: LocalServer) -> None:
    services, index = await query(server, ALL_SERVICES)
    assert services == {"consul": []}
    assert index > 0

    waiting = asyncio.create_task(query(server, ALL_SERVICES, index))
    await wait_until(lambda: len(waits_of(server)), "the query is blocked")
    await server.register("web", "w-1", tags=("a", "b"))

    services, later = await waiting
    assert services == {"consul": [], "web": ["a", "b"]}
    assert later > index


async def test_instances_have_the_fields_for_labels(server: LocalServer) -> None:
    await server.register("web", "w-1", tags=("a", "b"), meta={"team": "x"}, port=9100)
    await server.register("web", "w-2", tags=("b",))

    (entry,), index = await query(server, SERVICE)

    node, service = entry["Node"], entry["Service"]
    assert (node["Node"], node["Address"], node["Datacenter"]) == ("10.0.0.1", "10.0.0.1", "dc1")
    assert isinstance(node["Meta"], dict)
    assert isinstance(node["TaggedAddresses"], dict)
    assert (service["ID"], service["Address"], service["Port"]) == ("w-1", "10.0.0.1", 9100)
    assert (service["Tags"], service["Meta"]) == (["a", "b"], {"team": "x"})
    assert {each["Status"] for each in entry["Checks"]} == {"passing"}
    waiting = asyncio.create_task(query(server, SERVICE, index))
    await wait_until(lambda: len(waits_of(server)), "the query is blocked")
    await server.registry.set_health("web", "w-1", "critical")
    (entry,), later = await waiting
    assert "critical" in {each["Status"] for each in entry["Checks"]}
    assert later > index


@pytest.mark.grants("operate")
async def test_node_meta_and_filter_select_services(server: LocalServer) -> None:
    for name, rack in (("web", "r1"), ("db", "r2")):
        body = {
            "Node": f"node-{rack}",
            "Address": "10.0.0.1",
            "NodeMeta": {"rack": rack},
            "Service": {"Service": name, "Tags": ["a"], "Port": 80},
        }
        await server.request("/v1/catalog/register", method="PUT", json=body)

    assert (await query(server, SERVICES))[0] == {"web": ["a"]}
    selector = "&filter=NodeMeta.rack+%3D%3D+%22r2%22"
    assert (await query(server, ALL_SERVICES + selector))[0] == {"db": ["a"]}
    selector = "&filter=Service.Tags+contains+%22z%22"
    assert (await query(server, SERVICE + selector))[0] == []
