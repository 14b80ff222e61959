"""Every member reports a broken link between any two members."""

from pathlib import Path
from typing import Any

import pytest

from tests.system.etcd.world import until
from tests.unit.server.cluster.nodes import scenario
from waypost._server.cluster.peer_nodes import Cluster


async def test_every_member_reports_a_one_way_link_failure(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        await world.register("a", "i")
        leader = (await world.request("status")).leader
        src, dst = (world.up[name].node for name in "abc" if name != leader)
        assert isinstance(src.peers, Cluster)
        assert isinstance(dst.peers, Cluster)
        peers, blocked = src.peers.peers, dst.peers.peers.me.nid
        dial_options = peers.dial_options

        def firewall(nid: int) -> dict[str, Any]:
            if nid == blocked:
                raise PermissionError("The connection is blocked.")
            return dial_options(nid)

        def reporting() -> int:
            expected = (
                f"Node {src.name} at {world.line[src.name]} cannot reach node {dst.name} at ",
                f"Node {dst.name} at {world.line[dst.name]} cannot reach node {src.name} at ",
            )
            return sum(
                any(each.message.startswith(expected) for each in server.node.problems.current())
                for server in world.up.values()
            )

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(peers, "dial_options", firewall)
            peers._links[blocked].abort()
            await until(lambda: reporting() == 3)
        await until(lambda: reporting() == 0)
