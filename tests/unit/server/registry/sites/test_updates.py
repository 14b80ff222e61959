"""The events of a watch are applied to the replica of a remote site."""

from unittest.mock import AsyncMock

from msgspec.structs import replace

from waypost._server.cluster.site_updates import SiteUpdater
from waypost._server.registry.sites.site import Site
from waypost.model import Instance, Record, Silence

RUNNING = Record(Instance("orders", "1", "127.1.0.1", 1), "passing", 0, "", False, "", 1)
UNCONFIRMED = replace(RUNNING, suspect=True, silence=Silence("restore", 0, 1_000))


async def test_second_snapshot_during_a_hold_may_lack_an_unconfirmed_instance() -> None:
    site = Site("far", "127.1.0.1:1", AsyncMock())
    updater = SiteUpdater(site)
    updater.add_snapshot_part([RUNNING])
    await updater.apply_snapshot(1)
    updater.begin_hold()
    updater.add_snapshot_part([UNCONFIRMED])
    await updater.apply_snapshot(2)

    updater.add_snapshot_part([])  # A watch that lags too far gets another snapshot.
    await updater.apply_snapshot(3)

    assert site.catalog.service("orders"), "the removal is held back"
    await updater.apply_held()
    assert site.catalog.service("orders") is None
