"""Every node learns the traffic that the clients of every other node report."""

from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._base.protocol.reports.traffic import CallCounts, Counts, InstanceCounts, TrafficReport

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_members_and_learners_receive_each_report_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch()
        await cluster.register("a", "o-1")
        await cluster.launch("d", "e", seeds=(cluster.addresses["a"],), follows_only=True)
        nodes = {name: server.node for name, server in cluster.up.items()}
        await wait_until(
            lambda: all(
                len(node.peers.builds()) == 4 and node.catalog.service("orders")
                for node in nodes.values()
            ),
            "every node has its peers and the service",
        )
        traffics = {name: server.features.traffic for name, server in cluster.up.items()}
        seen = {name: list[str]() for name in nodes}
        for name, traffic in traffics.items():
            traffic.on_counts.append(lambda identity, *_, n=name: seen[n].append(identity))

        for name, traffic in traffics.items():
            rows = [InstanceCounts("o-1", "", Counts(3, 1, {9: 2}))]
            traffic.report(name, TrafficReport("shop", 5_000, {"orders": rows}))

        await wait_until(
            lambda: all(set(identities) == set(nodes) for identities in seen.values()),
            "every node has every report",
        )
        assert {len(identities) for identities in seen.values()} == {len(nodes)}
        for traffic in traffics.values():  # Prometheus adds up the nodes' own counts.
            assert [counts.requests for *_, counts in traffic.store.own_counts()] == [3]

        traffics["d"].report("shop", TrafficReport("shop", 1, {}, {"orders": CallCounts(0, 9)}))
        await wait_until(
            lambda: all(
                "calls to orders" in str(each.problems.current()) for each in nodes.values()
            ),
            "every node reports the failing calls",
        )
