"""Contract tests for the status that each node reports about itself and its cluster."""

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import WITH_LEADER, on
from tests.system.contract.watches import raw_watch


async def test_status_reports_the_engine_and_its_durability(cluster: Cluster) -> None:
    for name in cluster.names:
        async with cluster.client(name) as client:
            status = await client.status()
        assert status.engine == cluster.engine.name
        assert status.durable == cluster.engine.is_durable
        assert status.writable
        assert status.released
        assert status.epoch >= 1
        assert status.version
        assert status.uptime_s >= 0
        assert status.age_ms < 60_000


async def test_nodes_report_the_same_cluster_and_revision(cluster: Cluster, service: str) -> None:
    def has_settled() -> bool:
        # Background writes can change the revision between two statuses.
        now = [cluster.status(name) for name in cluster.names]
        seen = {(len(each.members), each.revision, each.leader) for each in now}
        return seen == {(len(now), now[0].revision, now[0].leader)}

    async with cluster.client() as client:
        await client.register(service, port=80)
        for name in cluster.names:
            await cluster.state(name)
        await wait_until(has_settled)
        statuses = [cluster.status(name) for name in cluster.names]

    assert [status.node for status in statuses] == list(cluster.names)
    assert all(sorted(status.members) == sorted(cluster.names) for status in statuses)
    same = {
        (each.cluster, each.epoch, each.services, each.instances, each.revision, each.leader)
        for each in statuses
    }
    assert len(same) == 1


@on(WITH_LEADER)
async def test_all_nodes_report_the_same_leader(cluster: Cluster) -> None:
    statuses = [cluster.status(name) for name in cluster.names]
    (leader,) = {status.leader for status in statuses}
    roles = {status.node: status.role for status in statuses}
    assert roles.pop(leader) == "leader"
    assert set(roles.values()) == {"follower"}


async def test_http_status_matches_and_readiness_passes(cluster: Cluster) -> None:
    for name in cluster.names:
        async with cluster.http(name) as http:
            over_http = (await http.get("/status")).json()
            ready = await http.get(f"http://{cluster.up[name].http_address}/readyz")
        status = cluster.status(name)
        assert over_http["node"] == name
        assert over_http["cluster"] == status.cluster
        assert over_http["engine"] == status.engine
        assert ready.status_code == 200


async def test_status_counts_connections_sessions_and_watchers(
    cluster: Cluster, service: str
) -> None:
    name = cluster.names[-1]
    before = cluster.status(name)
    async with cluster.peer(name) as peer:
        await peer.attach(f"s-{service}")
        await peer.register(service, "o1", f"s-{service}")
        await raw_watch(peer, service)
        during = cluster.status(name)
        assert during.connections == before.connections + 1
        assert during.sessions == before.sessions + 1
        assert (during.services, during.instances) == (before.services + 1, before.instances + 1)
        assert during.watchers == before.watchers + 1
        assert during.revision > before.revision
