"""Every member reports a broken link between any two members."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._base.protocol.native.admin_wire import UNREACHABLE, ClusterRequest
from waypost._server.cluster import peer_nodes

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@contextmanager
def blocked_link(source: peer_nodes.Cluster, target: int) -> Generator[None]:
    """Keep one node from connecting to another. The opposite direction still works."""
    dial_options = source.peers.dial_options

    def firewall(nid: int) -> dict[str, Any]:
        if nid == target:
            raise PermissionError("The connection is blocked.")
        return dial_options(nid)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(source.peers, "dial_options", firewall)
        source.peers._links[target].abort()
        yield


async def test_every_member_reports_a_one_way_link_failure(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        await cluster.register("a", "i")
        leader = (await cluster.request("status")).leader
        src, dst = (cluster.up[name].node for name in "abc" if name != leader)
        assert isinstance(src.peers, peer_nodes.Cluster)
        assert isinstance(dst.peers, peer_nodes.Cluster)

        def reporting() -> int:
            expected = tuple(
                f"Node {one} at {cluster.addresses[one]} cannot reach node {other} at "
                for one, other in ((src.name, dst.name), (dst.name, src.name))
            )
            return sum(
                any(each.message.startswith(expected) for each in server.node.problems.current())
                for server in cluster.up.values()
            )

        with blocked_link(src.peers, dst.peers.peers.me.nid):
            await wait_until(lambda: reporting() == 3, "every member reports the link")
        await wait_until(lambda: reporting() == 0, "no member reports the link")


async def test_member_that_cannot_be_reached_is_away_although_it_is_heard(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch()
        state = await cluster.request("status")
        member = next(each for each in state.members if each.name != state.leader)
        leader = cluster.up[state.leader].node.peers
        assert isinstance(leader, peer_nodes.Cluster)

        with blocked_link(leader, member.nid):
            await wait_until(lambda: not leader.peers.is_up(member.nid), "the link is down")
            state = await leader.handle(ClusterRequest("status"))

        away = {each.name: each.last_contact_ms for each in state.members if each.role == "away"}
        assert away == {member.name: UNREACHABLE}
