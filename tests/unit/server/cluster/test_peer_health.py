"""Every member reports a broken link between any two members."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from tests.support.waiting import wait_until
from waypost._server.cluster import peer_nodes

pytestmark = pytest.mark.virtual_time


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
        peers, blocked = src.peers.peers, dst.peers.peers.me.nid
        dial_options = peers.dial_options

        def firewall(nid: int) -> dict[str, Any]:
            if nid == blocked:
                raise PermissionError("The connection is blocked.")
            return dial_options(nid)

        def reporting() -> int:
            expected = tuple(
                f"Node {one} at {cluster.addresses[one]} cannot reach node {other} at "
                for one, other in ((src.name, dst.name), (dst.name, src.name))
            )
            return sum(
                any(each.message.startswith(expected) for each in server.node.problems.current())
                for server in cluster.up.values()
            )

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(peers, "dial_options", firewall)
            peers._links[blocked].abort()
            await wait_until(lambda: reporting() == 3, "every member reports the link")
        await wait_until(lambda: reporting() == 0, "no member reports the link")
