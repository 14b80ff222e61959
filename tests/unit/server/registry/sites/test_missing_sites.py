"""A consumer keeps its instances of a site while its node has no data, or older data, from it."""

import time
from pathlib import Path

import pytest

import waypost
from tests.unit.server.registry.sites.world import World, ids, until
from waypost._client.registry import core_of
from waypost.errors import TooStale


@pytest.mark.parametrize("name", ["orders", "orders.b"])
@pytest.mark.parametrize("watches", [False, True])
async def test_new_consumer_uses_and_keeps_its_disk_cache(
    world: World, tmp_path: Path, name: str, watches: bool
) -> None:
    a, _, _ = await world.pair()
    await a.registry.deregister("orders", "near")
    way, link = await world.relay(a), await world.relay()
    restarted = await world.site("a", b=link.address)

    async def look_up() -> list[str]:
        async with waypost.connect(way.address, cache_dir=tmp_path / "cache") as client:
            if not watches:
                return ids((await client.resolve(name)).records)
            await (service := client.service(name)).ready()
            return ids(service.records)

    for node in (a, restarted, None):
        way.lead_to(node)
        assert await look_up() == ["far"]


async def test_cached_local_instances_are_not_used_in_place_of_a_missing_site(world: World) -> None:
    b, link = await world.site("b"), await world.relay()
    await b.register("orders", "far")
    a = await world.site("a", b=link.address)
    await a.register("orders", "near")
    way = await world.relay(a)
    client = await world.client(way.address)
    await client.resolve("orders")
    restarted = await world.site("a", b=link.address)
    way.lead_to(restarted)
    await until(lambda: core_of(client).channel.cluster, restarted.server.node.cluster)

    with pytest.raises(TooStale, match="site b"):
        await client.resolve("orders")
    watch = client.watch("orders")
    with pytest.raises(TooStale, match="site b"):
        await watch.ready()

    link.lead_to(b)
    assert (await anext(watch)).record.instance.id == "far"


async def test_consumer_ignores_a_node_whose_copy_is_older_than_its_own(world: World) -> None:
    behind, b, link = await world.pair()
    await behind.registry.deregister("orders", "near")
    assert behind.server._links is not None
    (site,) = behind.server._links.sites
    link.lead_to(None)
    await until(lambda: bool(site.unready_reason))
    site.current_at_s = time.monotonic() - 3_600
    await b.register("orders", "new")
    await b.registry.deregister("orders", "far")
    way = await world.relay(await world.site("a", b=b.server.native_address))
    client = await world.client(way.address)
    await (service := client.service("orders")).ready()
    live_view = core_of(client).views.find("orders")
    assert live_view is not None

    way.lead_to(behind)

    await until(lambda: live_view.awaits_site)
    assert ids(service.records) == ids((await client.resolve("orders")).records) == ["new"]
