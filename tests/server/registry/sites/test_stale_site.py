"""A site link keeps its copy if the remote node cannot show that its own data is newer."""

from pathlib import Path

import pytest
from tests.server.cluster.nodes import scenario
from tests.server.registry.sites.world import World, until

from waypost._server import app


async def test_copy_is_not_replaced_by_another_cluster_without_a_quorum(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(app, "LEADER_WAIT_NS", 0)
    async with scenario(tmp_path / "other") as other:
        await other.start(*"abc")
        await other.register("a", "undated")
        await other.stop()
        await other.start("a")
        near, far, link = await world.pair()
        assert near.server._links is not None
        (site,) = near.server._links.sites

        link.lead_to(None)
        link._target = other.line["a"]

        await until(lambda: "lost quorum" in site.unready_reason)
        await other.stop()
        await until(lambda: "lost quorum" not in site.unready_reason)
        assert site.cluster == far.server.node.cluster
        assert set(site.catalog.service("orders") or ()) == {"far"}
