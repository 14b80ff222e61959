"""Tests for the sync with servers that respond as Nacos 3.0.3 does."""

import httpx2

from waypost._compat.nacos.names import read_name
from waypost._compat.sync.backends.nacos import NacosBackend
from waypost._compat.sync.location import parse_location
from waypost._compat.sync.nacos_api import _V3

CLUSTERS = {"DEFAULT": 80, "east": 81}


def respond(request: httpx2.Request) -> httpx2.Response:
    wanted = (request.url.params.get("clusterName") or "DEFAULT").split(",")
    responses: dict[str, object] = {
        "/v3/admin/ns/service": {"clusterMap": dict.fromkeys(CLUSTERS)},
        "/v3/client/ns/instance/list": [{"ip": "h", "port": CLUSTERS[each]} for each in wanted],
        "/v3/admin/cs/config/list": {"pageItems": [{"dataId": "acme.Cart"}]},
        "/v3/admin/cs/config": {"content": "shop"},
    }
    if request.url.path not in responses:
        return httpx2.Response(410)
    return httpx2.Response(200, json={"code": 0, "data": responses[request.url.path]})


def backend_of() -> NacosBackend:
    backend = NacosBackend(parse_location("nacos://nacos:8848"))
    backend.headers = {}
    transport = httpx2.MockTransport(respond)
    backend._http = httpx2.AsyncClient(base_url="http://nacos", transport=transport)
    return backend


async def test_version_3_reads_every_cluster():
    backend = backend_of()
    backend._api._base_path = _V3
    assert [host.port for host in await backend._api.hosts(read_name("", "", "shop"))] == [80, 81]


async def test_mapping_is_read_with_version_3_if_version_1_cannot_search():
    assert await backend_of().dubbo_mapping("public") == {"acme.Cart": "shop"}
