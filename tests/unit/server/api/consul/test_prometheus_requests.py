"""Replay the requests of ``consul_sd``, as recorded from Prometheus 3.

Debian builds Prometheus without ``consul_sd``. It discovers nothing if ``agent/self`` lacks the
datacenter, or if an index is missing or 0. It also lists unhealthy instances, and labels them with
the status of their checks.
"""

import asyncio
from typing import Any

from tests.unit.server.api.mounted import Mounted

HEADERS = {
    "accept-encoding": "gzip",
    "user-agent": "Prometheus/3.0.0",
    "x-consul-token": "secret",
}
SERVICES = "/v1/catalog/services?node-meta=rack%3Ar1&stale=&wait=120000ms"
ALL_SERVICES = "/v1/catalog/services?stale=&wait=120000ms"
SERVICE = "/v1/health/service/web?stale=&tag=a&wait=120000ms"


async def sent(server: Mounted, path: str, index: int = 0) -> tuple[Any, int]:
    at = f"&index={index}" if index else ""
    response = await server.request(path + at, headers=HEADERS)
    assert response.headers["content-type"] == "application/json"
    assert response.headers["x-consul-knownleader"] == "true"
    assert int(response.headers["x-consul-lastcontact"]) >= 0
    assert response.headers["x-consul-effective-consistency"] == "stale"
    return response.json(), int(response.headers["x-consul-index"])


async def test_it_finds_the_datacenter(server: Mounted) -> None:
    response = await server.request("/v1/agent/self", headers=HEADERS)

    assert response.json()["Config"]["Datacenter"] == "dc1"


async def test_it_finds_services_and_follows_their_list(server: Mounted) -> None:
    found, index = await sent(server, ALL_SERVICES)
    assert found == {"consul": []}
    assert index > 0

    waiting = asyncio.create_task(sent(server, ALL_SERVICES, index))
    await asyncio.sleep(0.05)
    await server.register("web", "w-1", tags=("a", "b"))

    found, later = await asyncio.wait_for(waiting, 5)
    assert found == {"consul": [], "web": ["a", "b"]}
    assert later > index


async def test_it_finds_instances_with_what_its_labels_are_made_of(server: Mounted) -> None:
    await server.register("web", "w-1", tags=("a", "b"), meta={"team": "x"}, port=9100)
    await server.register("web", "w-2", tags=("b",))

    (entry,), index = await sent(server, SERVICE)

    node, service = entry["Node"], entry["Service"]
    assert (node["Node"], node["Address"], node["Datacenter"]) == ("10.0.0.1", "10.0.0.1", "dc1")
    assert isinstance(node["Meta"], dict)
    assert isinstance(node["TaggedAddresses"], dict)
    assert (service["ID"], service["Address"], service["Port"]) == ("w-1", "10.0.0.1", 9100)
    assert (service["Tags"], service["Meta"]) == (["a", "b"], {"team": "x"})
    assert {each["Status"] for each in entry["Checks"]} == {"passing"}
    waiting = asyncio.create_task(sent(server, SERVICE, index))
    await asyncio.sleep(0.05)
    await server.registry.set_health("web", "w-1", "critical")
    (entry,), later = await asyncio.wait_for(waiting, 5)
    assert "critical" in {each["Status"] for each in entry["Checks"]}
    assert later > index


async def test_it_chooses_by_node_meta_and_by_filter(server: Mounted) -> None:
    for name, rack in (("web", "r1"), ("db", "r2")):
        body = {
            "Node": f"node-{rack}",
            "Address": "10.0.0.1",
            "NodeMeta": {"rack": rack},
            "Service": {"Service": name, "Tags": ["a"], "Port": 80},
        }
        await server.request("/v1/catalog/register", method="PUT", json=body)

    assert (await sent(server, SERVICES))[0] == {"web": ["a"]}
    chosen = "&filter=NodeMeta.rack+%3D%3D+%22r2%22"
    assert (await sent(server, ALL_SERVICES + chosen))[0] == {"db": ["a"]}
    chosen = "&filter=Service.Tags+contains+%22z%22"
    assert (await sent(server, SERVICE + chosen))[0] == []
