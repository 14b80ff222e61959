"""Tests for watches that include the instances of other sites."""

from tests.unit.server.registry.recorders import Reader
from tests.unit.server.registry.sites.world import World, until
from waypost._protocol.commands import Register
from waypost._server.registry.reads.watches import WatchOptions
from waypost.model import Instance


async def test_watch_of_a_failed_over_service_resumes_after_a_long_history(world: World) -> None:
    b = await world.site("b")
    await b.register("orders", "far", host="127.0.0.2")
    a = await world.site("a", b=b.server.native_address)
    reads, reader, revisions = a.registry.unfiltered.across_sites(), Reader(), list[int]()
    for first in range(0, 4_000, 500):
        down = (Instance("orders", f"i{n}", "127.0.0.1", 1 + n) for n in range(first, first + 500))
        await a.registry.write([Register(each, health="critical") for each in down])
        revisions.append(a.server.node.revision)
    await until(lambda: any(each.site for each in reads.catalog.records("orders")))

    watcher = reads.begin_watch("orders", reader, revisions[0], WatchOptions())
    await until(lambda: ("orders", "far") in reader.view)
    reads.end_watch(watcher)

    assert reader.revisions == sorted(reader.revisions)
