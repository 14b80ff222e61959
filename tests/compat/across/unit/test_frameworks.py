"""Replay the requests of frameworks, and read the responses by each framework's rules.

The requests were written from these sources, not recorded. Other frameworks run for real in
tests/interop/frameworks. The results are in docs/compat/frameworks.md.

    go-kratos/kratos 3.0.0                contrib/registry/consul and nacos, selector
    zeromicro/zero-contrib dc194d0        zrpc/registry/consul
    hertz-contrib/registry 0.1.1          consul
    kitex-contrib/registry-consul 0.2.0   It sends the same requests as Hertz by default.
    micro/go-micro 77fc793 (6.10)         registry/consul, without its watcher
    fabiolb/fabio 2456d96 (1.7.3)         registry/consul/service.go and passing.go
    micronaut-discovery-client 4.4        AbstractConsulClient and ConsulServiceInstance
"""

import socket
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

import pytest

from tests.support.nacos_peer import Peer
from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs("consul", "nacos")


HOST = "127.0.0.1"
NAME = "orders.grpc"
"""Kratos appends the protocol in Nacos. The names of go-zero and Hertz usually have dots too."""
HEALTH = f"health/service/{NAME}"
Weights = dict[int, int]
"""The weight of each port that a consumer would call."""


class Client:
    """The connections of a framework to the Consul and Nacos APIs."""

    def __init__(self, server: LocalServer, nacos: Peer) -> None:
        self._server, self.nacos = server, nacos
        self._index: dict[str, str] = {}
        self._is_subscribed = False

    async def get(self, path: str, **query: str) -> Any:
        return (await self._server.request(f"/v1/{path}", params=query)).json()

    async def watch(self, path: str, **query: str) -> Any:
        """Block until the result is newer than the previous one."""
        response = await self._server.request(f"/v1/{path}", params=query | self._index)
        self._index = {"index": response.headers["x-consul-index"]}
        return response.json()

    async def put(self, path: str, **body: Any) -> None:
        await self._server.request(f"/v1/agent/{path}", method="PUT", json=body or None)

    async def register(self, id_: str, port: int, **fields: Any) -> None:
        await self.put("service/register", ID=id_, Name=NAME, Address=HOST, Port=port, **fields)

    async def pushed_hosts(self) -> Any:
        push = await (self.nacos.pushed() if self._is_subscribed else self.nacos.subscribe(NAME))
        self._is_subscribed = True
        return push["serviceInfo"]["hosts"]


@pytest.fixture
async def client(server: LocalServer) -> AsyncIterator[Client]:
    nacos = await Peer.connect(server.addresses["nacos"])
    yield Client(server, nacos)
    nacos.transport.abort()


# Consumers


async def kratos_consul(client: Client) -> Weights:
    services = [entry["Service"] for entry in await client.watch(HEALTH, passing="1")]
    return {
        int(tagged["Address"].rpartition(":")[2]): int(service["Meta"].get("weight", 100))
        for service in services
        for tagged in service.get("TaggedAddresses", {}).values()
        if tagged["Address"].startswith("grpc://")
    }


async def kratos_nacos(client: Client) -> Weights:
    return {
        host["port"]: int(host["metadata"].get("weight", 100))
        for host in await client.pushed_hosts()
        if host["clusterName"] == "DEFAULT" and host["metadata"].get("kind", "grpc") == "grpc"
    }


async def go_zero(client: Client) -> Weights:
    return {entry["Service"]["Port"]: 1 for entry in await client.watch(HEALTH, near="_agent")}


async def hertz(client: Client) -> Weights:
    services = [entry["Service"] for entry in await client.get(HEALTH, passing="1")]
    return {each["Port"]: each["Weights"]["Passing"] for each in services if each["Address"]}


def _not_critical(entries: list[Any]) -> Weights:
    return {
        entry["Service"]["Port"]: 1
        for entry in entries
        if all(check["Status"] != "critical" for check in entry["Checks"])
    }


async def go_micro(client: Client) -> Weights:
    entries = await client.get(HEALTH, stale="")
    return _not_critical([entry for entry in entries if entry["Service"]["Service"] == NAME])


async def micronaut(client: Client) -> Weights:
    return _not_critical(await client.get(HEALTH, passing="false"))


async def fabio(client: Client) -> Weights:
    checks = await client.watch("health/state/any", consistent="")
    check_ids = {check["CheckID"] for check in checks}
    routed = {
        (check["Node"], check["ServiceID"])
        for check in checks
        if check["Status"] == "passing"
        and any(tag.startswith("urlprefix-") for tag in check["ServiceTags"])
        and f"_service_maintenance:{check['ServiceID']}" not in check_ids
    }
    rows = await client.get(f"catalog/service/{NAME}", consistent="")
    return {row["ServicePort"]: 1 for row in rows if (row["Node"], row["ServiceID"]) in routed}


WEIGHTED = [kratos_consul, kratos_nacos, hertz]


@pytest.mark.parametrize("look_up", [*WEIGHTED, go_zero, go_micro, micronaut, fabio])
async def test_consumer_sees_a_split_a_rollback_and_a_drain(
    look_up: Callable[[Client], Awaitable[Weights]], client: Client, server: LocalServer
) -> None:
    facts: dict[str, Any] = {"zone": "east", "meta": {"scheme": "grpc"}, "tags": ("urlprefix-/",)}
    for port, version in {8001: "1", 8002: "1", 8003: "2"}.items():
        await server.register(NAME, str(port), host=HOST, port=port, version=version, **facts)
    assert set(await look_up(client)) == {8001, 8002, 8003}

    if look_up in WEIGHTED:
        await server.features.routing.set_split(NAME, {"1": 90, "2": 10})
        weights = await look_up(client)
        assert weights[8003] / sum(weights.values()) == pytest.approx(0.1, abs=0.01)

    await server.features.routing.set_split(NAME, {"1": 100})
    assert set(await look_up(client)) == {8001, 8002}

    await server.registry.drain(NAME, "8002", 0)
    assert set(await look_up(client)) == {8001}


# Providers


@pytest.fixture
def port() -> Iterator[int]:
    """A port that passes a TCP check."""
    with socket.create_server((HOST, 0)) as listener:
        yield listener.getsockname()[1]


def _tcp_check(port: int) -> dict[str, str]:
    # The frameworks' intervals of 5 and 10 s would only delay the test.
    return {"TCP": f"{HOST}:{port}", "Interval": "1s", "Timeout": "5s"}


async def kratos_consul_provider(client: Client, port: int) -> None:
    urls = {"grpc": {"Address": f"grpc://{HOST}:{port}", "Port": port}}
    checks = [_tcp_check(port), {"CheckID": "service:a", "TTL": "20s"}]
    await client.register("a", port, Tags=["version=2"], TaggedAddresses=urls, Checks=checks)
    await client.put("check/update/service:a", Status="passing", Output="pass")


async def kratos_nacos_provider(client: Client, port: int) -> None:
    metadata = {"kind": "grpc", "version": "2"}
    await client.nacos.register(NAME, port, weight=100, clusterName="DEFAULT", metadata=metadata)


async def go_zero_provider(client: Client, port: int) -> None:
    id_ = f"{NAME}-{HOST}-{port}"
    check = {"TTL": "20s", "Status": "passing", "DeregisterCriticalServiceAfter": "60s"}
    await client.register(id_, port, Meta={"version": "2"}, Checks=[check | {"CheckID": id_}])
    await client.put("check/register", ID=id_, Name=NAME, ServiceID=id_, **check)
    await client.put(f"check/update/{id_}", Status="passing", Output="")


async def hertz_provider(client: Client, port: int) -> None:
    id_, weights = f"{NAME}:{HOST}:{port}", {"Passing": 10, "Warning": 10}
    await client.register(id_, port, Tags=["version:2"], Weights=weights, Check=_tcp_check(port))


async def go_micro_provider(client: Client, port: int) -> None:
    # Waypost does not decode the compressed tag, so the metadata repeats the version.
    tags, meta = [f"v-{zlib.compress(b'2').hex()}"], {"protocol": "mucp", "version": "2"}
    await client.register("a", port, Tags=tags, Meta=meta, Check={"TTL": "1m30s"})
    await client.put("check/pass/service:a?note=")


@pytest.mark.parametrize(
    ("register", "look_up"),
    [
        (kratos_consul_provider, kratos_consul),
        (kratos_nacos_provider, kratos_nacos),
        (go_zero_provider, go_zero),
        (hertz_provider, hertz),
        (go_micro_provider, go_micro),
    ],
)
async def test_provider_becomes_healthy_with_its_name_and_version(
    register: Callable[[Client, int], Awaitable[None]],
    look_up: Callable[[Client], Awaitable[Weights]],
    client: Client,
    server: LocalServer,
    port: int,
) -> None:
    await register(client, port)
    await wait_until(lambda: client.get(HEALTH, passing="1"))

    records = server.registry.unfiltered.catalog.records(NAME)
    assert [(each.instance.service, each.instance.version) for each in records] == [(NAME, "2")]
    assert set(await look_up(client)) == {port}
