"""Tests for the addresses that Consul clients see, and for the tokens that they send in URLs."""

import socket
from pathlib import Path
from typing import Any

import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import ADMIN_TOKEN, enforce
from waypost._server.api.http_server.hosts import main_address_of_this_machine
from waypost._server.cluster.node_config import NodeConfig

REGISTER = "/v1/agent/service/register"
PROXIED = {"proxy_from": ["127.0.0.1"]}
REMOTE = {"x-forwarded-for": "10.0.0.7"}


@pytest.mark.parametrize("address", ["", "10.0.0.7", "172.17.0.2", "web.invalid"])
async def test_service_of_another_machine_keeps_its_address(address: str) -> None:
    async with running_server(**PROXIED) as server:
        body = {"Name": "web", "Address": address, "Check": {"TTL": "1m"}}
        await server.request(REGISTER, method="PUT", json=body, headers=REMOTE)

        (entry,) = (await server.request("/v1/health/service/web")).json()
        assert (entry["Service"]["Address"], entry["Node"]["Address"]) == (address, "10.0.0.7")


async def test_service_on_a_node_without_an_address_shows_its_own(server: LocalServer) -> None:
    await server.register("web", "web", host="172.17.0.2", node="m1")

    (entry,) = (await server.request("/v1/health/service/web")).json()
    assert entry["Service"]["Address"] == "172.17.0.2"


async def test_consumers_get_the_advertised_address() -> None:
    async with running_server(NodeConfig(address="10.0.0.1:8300"), host="0.0.0.0") as server:
        await server.request(REGISTER, method="PUT", json={"Name": "web"})

        assert (await server.request("/v1/status/leader")).json() == "10.0.0.1:8300"
        assert server.registry.unfiltered.record("web", "web").instance.host == "10.0.0.1"


async def test_node_on_one_address_also_serves_loopback(tmp_path: Path) -> None:
    host = main_address_of_this_machine()
    if not host:
        pytest.skip("this machine has no network")
    config = NodeConfig(name="a", data_dir=str(tmp_path))
    # With port 0, the kernel could choose a port that another test uses on loopback.
    ports = dict(zip(("native_port", "http_port", "dns_port"), free_ports(3), strict=True))
    async with running_server(config, host=host, **ports) as server:
        for address in server.addresses.values():
            socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2]))).close()

        # The client connects to ``host``, and not to the loopback address.
        assert (await server.request("/v1/agent/self")).json()["Config"]["NodeName"] == "a"


async def test_remote_localhost_check_does_not_probe_the_node() -> None:
    async with running_server(check_allow=["127.0.0.1"], **PROXIED) as server:
        check = {"TCP": server.http_address, "Interval": "1s"}
        body = {"Name": "web", "Check": check}
        await server.request(REGISTER, method="PUT", json=body, headers=REMOTE)

        async def probed() -> Any:
            (check,) = (await server.request("/v1/health/checks/web")).json()
            return check["Output"] and check

        check = await wait_until(probed, "the check has a result")
        assert check["Status"] == "critical"
        assert "10.0.0.7" in check["Output"]


@pytest.mark.needs("eureka")
@pytest.mark.parametrize("is_allowed", [False, True])
async def test_query_token_needs_the_option_and_tls(*, is_allowed: bool) -> None:
    async with running_server(api_options={"allow_query_token": is_allowed}, **PROXIED) as server:
        await enforce(server)
        by_tls = {**REMOTE, "x-forwarded-proto": "https"}

        for path in ("/v1/catalog/services", "//v1//catalog/services"):
            url = f"http://{server.http_address}{path}?token={ADMIN_TOKEN}"
            await server.request(url, 200 if is_allowed else 403, headers=by_tls)
            assert "--allow-query-token" in (await server.request(url, 403)).text
        await server.request(f"/eureka/apps?token={ADMIN_TOKEN}", 401, headers=by_tls)
