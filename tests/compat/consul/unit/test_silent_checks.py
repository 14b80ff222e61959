"""The Consul API shows a silent check as passing while its instance gets calls."""

import asyncio

import pytest

from tests.compat.consul.unit.blocking import WEB, begin
from tests.support.nodes import LocalServer
from waypost._base.protocol.health_checks import ALIVE, Check

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
ANY = "/v1/health/state/any"


async def register(
    server: LocalServer, name: str, port: int, node: str, ttl: str = "1h", host: str = "a.invalid"
) -> None:
    body = {"Name": name, "ID": str(port), "Address": host, "Port": port}
    check = {"Check": {"TTL": ttl, "Status": "passing"}}
    await server.request(f"/v1/agent/service/register?node={node}", method="PUT", json=body | check)


async def passing(server: LocalServer) -> list[str]:
    return [each["Service"]["ID"] for each in (await server.request(f"{WEB}?passing")).json()]


async def failed(server: LocalServer) -> list[str]:
    checks = (await server.request(ANY)).json()
    return [each["CheckID"] for each in checks if each["Status"] != "passing"]


async def test_expired_checks_pass_until_another_instance_is_heard(server: LocalServer) -> None:
    for port in (1, 2):
        await register(server, "web", port, "m1", "1s")
    await asyncio.sleep(4)
    assert (await passing(server), await failed(server)) == (["1", "2"], [])
    queries = [await begin(server, path) for path in (WEB, ANY)]

    await register(server, "web", 3, "m2")

    await asyncio.gather(*queries)
    assert (await passing(server), await failed(server)) == (["3"], ["service:1", "service:2"])


@pytest.mark.parametrize("silent_s", [7, 14], ids=["spare", "evicted"])
async def test_silent_machine_passes_only_for_called_instances(
    server: LocalServer, silent_s: int
) -> None:
    for name, port, node in ("web", 1, "m1"), ("api", 2, "m1"), ("api", 3, "m2"):
        await register(server, name, port, node)
    await asyncio.sleep(1)
    session = Check(ALIVE, ttl_ms=6_000)
    await server.features.checks.put("", "", session, node="m1", status="passing")

    await asyncio.sleep(silent_s)
    assert (await passing(server), await failed(server)) == (["1"], ["waypost:2"])

    await register(server, "web", 4, "m2")
    assert await passing(server) == ["4"]
    assert ALIVE in await failed(server)


async def test_expired_checks_are_critical_if_the_ports_refuse(server: LocalServer) -> None:
    for port in (2, 3):
        await register(server, "web", port, "m1", "1s", "127.0.0.1")

    await asyncio.sleep(3)

    assert await failed(server) == ["service:2", "service:3"]
