"""The features that need messages between the nodes work in the same way on every engine."""

import asyncio
import contextlib
from collections import Counter
from functools import partial
from typing import Any

import pytest

import waypost
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import REPLICATED, on
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._client.probes.probe_result import ProbeResult
from waypost._server.cluster import client_counts


async def test_load_reports_steer_consumers_at_every_node(cluster: Cluster, service: str) -> None:
    def share_of_failing(view: waypost.Service) -> float:
        return sum(view.pick().id == "failing" for _ in range(200)) / 200

    async with cluster.client(cluster.names[0]) as provider, contextlib.AsyncExitStack() as stack:
        for instance_id, failed in (("healthy", 0), ("failing", 10)):
            await provider.register(service, host="127.1.0.1", port=80 + failed, id=instance_id)
            report = waypost.LoadReport(
                service, instance_id, completed=10 - failed, failed=failed, open_s=0.01
            )
            reporting = asyncio.create_task(provider.report_load(lambda report=report: report))
            stack.callback(reporting.cancel)

        for name in cluster.names:
            await cluster.state(name)
            async with cluster.client(name) as consumer:
                view = consumer.service(service)
                await view.ready()

                await wait_until(lambda view=view: share_of_failing(view) < 0.2, f"node {name}")
                assert (await consumer.status()).node == name


@on(REPLICATED)
async def test_failed_probe_is_confirmed_by_another_node(
    cluster: Cluster, service: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    probes, failing = Counter[str](), set[str]()

    async def probe(name: str, _: object) -> ProbeResult:
        if not probes:  # The node that is responsible for the check has a broken network.
            failing.add(name)
        probes[name] += 1
        if name in failing:
            return ProbeResult("critical", "no route to host", is_unreachable=True)
        return ProbeResult("passing", "connected")

    async def has_health(health: str) -> bool:
        return (await cluster.state(cluster.names[0]))[service, "o1"].health == health

    for name, server in cluster.up.items():
        monkeypatch.setattr(
            server.features.check_runner._prober._probes, "probe", partial(probe, name)
        )
    check = waypost.Check(tcp="orders.invalid:80", interval=1, up_after=1)
    async with cluster.client() as provider:
        await provider.register(service, host="127.1.0.1", port=80, id="o1", checks=[check])

        await wait_until(lambda: has_health("passing"))
        assert len(failing) == 1
        assert probes.keys() > failing

        failing.update(cluster.names)
        await wait_until(lambda: has_health("critical"))


@pytest.mark.grants("viewer")
async def test_console_at_every_node_has_the_details_of_all_nodes(cluster: Cluster) -> None:
    for name in cluster.names:
        async with cluster.http(name) as http:

            async def complete_report() -> dict[str, Any] | None:
                # A node that responds late on a busy machine is left out of the details.
                report = (await http.get("/cluster")).json()
                return report if report["details"].keys() == set(cluster.names) else None

            report = await wait_until(complete_report, f"node {name} has all details")

        assert report is not None
        assert sorted(member["name"] for member in report["members"]) == list(cluster.names)
        assert all(member["lag"] is not None for member in report["members"])
        assert all(details["uptime_s"] > 0 for details in report["details"].values())


@on(REPLICATED)
async def test_cluster_status_at_every_node_lists_all_members(cluster: Cluster) -> None:
    for server in cluster.up.values():
        state = await server.registry.admin.cluster(ClusterRequest("status"))

        assert {member.name: member.address for member in state.members} == cluster.addresses
        assert all(member.votes for member in state.members)


@on(REPLICATED)
async def test_node_with_all_clients_moves_some_to_other_nodes(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_counts, "QUIET_NS", 0)
    crowded = cluster.names[0]
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.client(crowded)) for _ in range(12)]

        async def are_on_all_nodes() -> bool:
            return {(await client.status()).node for client in clients} == set(cluster.names)

        await wait_until(are_on_all_nodes)
