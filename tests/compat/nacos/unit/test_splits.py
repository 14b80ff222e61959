"""Tests for the weights that Nacos clients see for a service with a split."""

import json
from typing import Any

import pytest

from tests.compat.nacos.unit.harness import NacosHarness
from waypost._compat.listings import without_additions

LIST = "GET /v1/ns/instance/list"
OWN = {1: 7, 2: 0.5, 3: 1.5, 4: 5}
SPLIT = {1: 255, 2: 16, 3: 48}


async def split(nacos: NacosHarness) -> None:
    """Register the versions 1, 2 and 3 through the Nacos API. Version 3 has no share."""
    for (port, weight), version in zip(OWN.items(), "1223", strict=True):
        host = {"port": port, "weight": weight, "clusterName": f"v{version}"}
        await write(nacos, "POST", host | {"metadata": {"version": version}})
    await nacos.server.features.routing.set_split("web", {"1": 80, "2": 20})


async def write(nacos: NacosHarness, method: str, host: dict[str, Any]) -> None:
    fields = {name: host[name] for name in ("port", "weight", "clusterName")}
    fields |= {"ip": "127.0.0.1", "metadata": json.dumps(host["metadata"])}
    await nacos.http(f"{method} /v1/ns/instance", serviceName="web", **fields)


def weights(info: dict[str, Any]) -> dict[int, float]:
    return {host["port"]: host["weight"] for host in info["hosts"]}


async def test_lists_and_pushes_follow_the_split(nacos: NacosHarness) -> None:
    await split(nacos)
    peer = await nacos.connect()
    assert weights(await nacos.http(LIST, serviceName="web")) == SPLIT
    assert weights((await peer.subscribe("web"))["serviceInfo"]) == SPLIT

    await nacos.server.features.routing.set_split("web", {"3": 100})
    assert weights((await peer.pushed())["serviceInfo"]) == {4: 5}

    await nacos.server.features.routing.clear("web")
    assert weights((await peer.pushed())["serviceInfo"]) == OWN
    response = await peer.request("ServiceQueryRequest", serviceName="web")
    assert weights(response["serviceInfo"]) == OWN


async def test_cluster_without_a_share_ignores_the_split(nacos: NacosHarness) -> None:
    await split(nacos)
    assert weights(await nacos.http(LIST, serviceName="web", clusters="v3")) == {4: 5}


@pytest.mark.parametrize("method", ["POST", "PUT"])
async def test_copying_a_listed_host_keeps_its_own_weight(nacos: NacosHarness, method: str) -> None:
    await split(nacos)
    for host in (await nacos.http(LIST, serviceName="web"))["hosts"]:
        await write(nacos, method, host | ({"weight": 9} if host["port"] == 2 else {}))

    await nacos.server.features.routing.clear("web")
    info = await nacos.http(LIST, serviceName="web")
    assert weights(info) == OWN | {2: 9}
    assert all(list(without_additions(host["metadata"])) == ["version"] for host in info["hosts"])
