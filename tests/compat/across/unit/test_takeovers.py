"""Tests that a dead instance stays out while another service has its address, in every API."""

import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

import waypost
from tests.compat.agent.running import running
from tests.support.clusters import Cluster
from tests.support.nodes import LocalServer
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._base.protocol.health_checks import Check
from waypost._server.features.checks.takeovers import is_hold
from waypost.model import Instance

pytestmark = [pytest.mark.slow, pytest.mark.needs("consul", "nacos", "agent")]

HOST = "127.0.0.1"
Register = Callable[[str, int], Awaitable[object]]


def statuses(server: LocalServer) -> list[str]:
    """Return the results of the checks of 'orders', with "held" for a hold."""
    catalog = server.node.catalog
    [record] = catalog.records("orders")
    states = catalog.checks.own(("orders", record.instance.id))
    return sorted("held" if is_hold(state) else state.status for state in states)


async def wait_for(server: LocalServer, *expected: str) -> None:
    await wait_until(lambda: statuses(server) == list(expected), f"the checks are {expected}")


async def wait_for_problem(server: LocalServer) -> None:
    def names_both() -> bool:
        messages = (each.message for each in server.node.problems.current())
        return any("orders" in message and "billing" in message for message in messages)

    await wait_until(names_both, "a problem names both services")


@contextlib.asynccontextmanager
async def registering(api: str, server: LocalServer) -> AsyncIterator[Register]:
    """Yield a function that registers a permanent instance with a TCP check through an API."""

    def consul_form(port: int) -> dict[str, object]:
        return {"Address": HOST, "Port": port, "Check": {"TCP": f"{HOST}:{port}", "Interval": "1s"}}

    async def http(name: str, port: int) -> None:
        check = {"id": "tcp", "kind": "tcp", "target": f"{HOST}:{port}", "interval": 1}
        body = {"host": HOST, "port": port, "ttl": 0, "checks": [check]}
        response = await server.client.put(f"/api/v1/services/{name}/instances/1", json=body)
        response.raise_for_status()

    async def consul(name: str, port: int) -> None:
        form = {"Name": name, **consul_form(port)}
        await server.request("/v1/agent/service/register", method="PUT", json=form)

    async def nacos(name: str, port: int) -> None:
        query = {"serviceName": name, "ip": HOST, "port": port, "ephemeral": "false"}
        await server.request("/nacos/v1/ns/instance", method="POST", params=query)

    if api == "agent":
        async with running(server.native_address) as agent:
            yield lambda name, port: agent.register(name, 200, "", **consul_form(port))
    else:
        yield {"http": http, "consul": consul, "nacos": nacos}[api]


@pytest.mark.parametrize("api", ["http", "consul", "nacos", "agent"])
async def test_hold_lasts_until_the_taker_leaves_or_the_instance_returns(
    server: LocalServer, api: str
) -> None:
    port = free_port()
    async with registering(api, server) as register:
        with socket.create_server((HOST, port)):
            await register("orders", port)
            await wait_for(server, "passing")
        await wait_for(server, "critical")

        with socket.create_server((HOST, port)):
            await register("billing", port)
            await wait_for(server, "held", "passing")
            await wait_for_problem(server)
            assert (await server.request("/v1/health/service/orders?passing")).json() == []
            listed = await server.request("/nacos/v1/ns/instance/list?serviceName=orders")
            assert not any(host["healthy"] for host in listed.json()["hosts"])

            [billing] = server.node.catalog.records("billing")
            await server.registry.deregister("billing", billing.instance.id)
            await wait_for(server, "passing")

            await register("billing", port)
            await wait_for(server, "held", "passing")
            await register("orders", port)
            await wait_for(server, "passing")


async def test_hold_survives_an_election_and_a_restart(tmp_path: Path) -> None:
    port = free_port()
    check = Check("tcp", kind="tcp", target=f"{HOST}:{port}", interval_ms=1000)
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        leader = await cluster.leader()
        server = next(each for name, each in cluster.up.items() if name != leader)
        with socket.create_server((HOST, port)):
            orders = Instance("orders", "1", HOST, port)
            await server.registry.register(orders, ttl_ms=0, checks=(check,))
            await wait_for(server, "passing")
        await wait_for(server, "critical")

        await cluster.kill(leader)
        await cluster.leader()
        with socket.create_server((HOST, port)):
            async with waypost.connect(server.native_address, cache_dir=None) as client:
                await client.register("billing", host=HOST, port=port, id="1")
                await wait_for(server, "held", "passing")
                await cluster.start(leader)
                await wait_for_problem(cluster.up[leader])
                assert statuses(cluster.up[leader]) == ["held", "passing"]
            await wait_for(server, "passing")
