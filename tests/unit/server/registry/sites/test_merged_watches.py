"""Tests for watches that include the instances of other sites."""

import pytest

from tests.support.sites import SiteNetwork
from tests.support.waiting import wait_until
from tests.unit.server.registry.recorders import Reader
from waypost._base.protocol.native.commands import Register
from waypost._server.registry.reads.watcher import WatchOptions
from waypost.model import Instance

pytestmark = pytest.mark.slow


async def test_merged_watch_resumes_after_a_long_history(network: SiteNetwork) -> None:
    b = await network.site("b")
    await b.register("orders", "far", host="127.0.0.2")
    a = await network.site("a", b=b.native_address)
    reads, reader, revisions = a.registry.unfiltered.across_sites(), Reader(), list[int]()
    for first in range(0, 4_000, 500):
        down = (Instance("orders", f"i{n}", "127.0.0.1", 1 + n) for n in range(first, first + 500))
        await a.registry.write([Register(each, health="critical") for each in down])
        revisions.append(a.node.revision)
    await wait_until(
        lambda: any(each.site for each in reads.catalog.records("orders")),
        "the remote instance is copied",
    )

    watcher = reads.begin_watch("orders", reader, revisions[0], WatchOptions())
    await wait_until(lambda: ("orders", "far") in reader.view, "the watch has the remote instance")
    reads.end_watch(watcher)

    assert reader.revisions == sorted(reader.revisions)
