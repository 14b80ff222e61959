"""A site link keeps its copy if the remote node cannot show that its own data is newer."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from tests.support.sites import SiteNetwork
from tests.support.waiting import wait_until
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.freshness import CUT_OFF_MS

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def other(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Yield a cluster of three nodes, of which only node a has restarted."""
    async with Cluster(tmp_path / "other") as other:
        await other.start()
        await other.register("a", "undated")  # A node without data would wait for its peers.
        await other.stop()
        await other.launch("a")
        yield other


async def test_copy_is_not_replaced_from_a_node_without_a_quorum(
    network: SiteNetwork, other: Cluster
) -> None:
    near, far, link = await network.pair()
    assert near._site_links is not None
    (site,) = near._site_links.sites

    link.switch(other.addresses["a"])

    await wait_until(lambda: "lost quorum" in site.unready_reason, "the link reaches the node")
    await other.stop()
    await wait_until(lambda: "lost quorum" not in site.unready_reason, "the link has lost the node")
    assert site.cluster == far.node.cluster
    assert set(site.catalog.service("orders") or ()) == {"far"}


async def test_first_copy_is_not_taken_from_a_node_without_a_quorum(
    network: SiteNetwork, other: Cluster
) -> None:
    near = await network.site("near", far=other.addresses["a"])

    assert near._site_links is not None
    (link,) = near._site_links._links
    assert "lost quorum" in link.site.unready_reason
    assert (link._watch_id, link.site.cluster) == (0, "")


async def test_link_to_a_site_on_a_slow_etcd_stays_up(
    network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    near, far, _ = await network.pair()
    assert near._site_links is not None
    (site,) = near._site_links.sites
    reasons: list[str] = []
    monkeypatch.setattr(MemberEngine, "has_external_quorum", True)
    monkeypatch.setattr(far.node.freshness, "age_ms", lambda: 2 * CUT_OFF_MS)
    monkeypatch.setattr(site, "set_unready_reason", reasons.append)

    await wait_until(lambda: reasons, "the link reports its state")

    assert reasons[-1] == ""
