"""A site link keeps its copy if the remote node cannot show that its own data is newer."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.unit.server.cluster import nodes
from tests.unit.server.registry.sites.world import World, until
from waypost._server import app
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.freshness import CUT_OFF_MS


@pytest.fixture
async def other(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[nodes.World]:
    """Yield a cluster of three nodes, of which only node a has restarted."""
    monkeypatch.setattr(app, "LEADER_WAIT_NS", 0)
    async with nodes.scenario(tmp_path / "other") as other:
        await other.start(*"abc")
        await other.register("a", "undated")
        await other.stop()
        await other.start("a")
        yield other


async def test_copy_is_not_replaced_by_another_cluster_without_a_quorum(
    world: World, other: nodes.World
) -> None:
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


async def test_first_copy_is_not_taken_from_a_node_without_a_quorum(
    world: World, other: nodes.World
) -> None:
    near = await world.site("near", far=other.line["a"])

    assert near.server._links is not None
    (link,) = near.server._links._links
    assert "lost quorum" in link.site.unready_reason
    assert (link._watch_id, link.site.cluster) == (0, "")


async def test_link_to_a_site_on_a_slow_etcd_stays_up(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    near, far, _ = await world.pair()
    assert near.server._links is not None
    (site,) = near.server._links.sites
    reasons: list[str] = []
    monkeypatch.setattr(MemberEngine, "has_external_quorum", True)
    monkeypatch.setattr(far.server.node.freshness, "age_ms", lambda: 2 * CUT_OFF_MS)
    monkeypatch.setattr(site, "set_unready_reason", reasons.append)

    await until(lambda: bool(reasons))

    assert reasons[-1] == ""
