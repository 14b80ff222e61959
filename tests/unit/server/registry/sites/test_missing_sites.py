"""A consumer keeps its instances of a site while its node has no data, or older data, from it."""

import time
from pathlib import Path

import pytest

import waypost
from tests.support.sites import SiteNetwork, ids
from tests.support.waiting import wait_until
from waypost._client.registry import core_of
from waypost.errors import TooStale

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("name", ["orders", "orders.b"])
@pytest.mark.parametrize("watches", [False, True])
async def test_new_consumer_uses_and_keeps_its_disk_cache(
    network: SiteNetwork, tmp_path: Path, name: str, watches: bool
) -> None:
    a, _, _ = await network.pair()
    await a.registry.deregister("orders", "near")
    relay, link = await network.relay(a), await network.relay()
    restarted = await network.site("a", b=link.address)

    async def look_up() -> list[str]:
        async with waypost.connect(relay.address, cache_dir=tmp_path / "cache") as client:
            if not watches:
                return ids((await client.resolve(name)).records)
            await (service := client.service(name)).ready()
            return ids(service.records)

    for address in (a.native_address, restarted.native_address, ""):
        relay.switch(address)
        assert await look_up() == ["far"]


async def test_cached_local_instances_do_not_replace_a_missing_site(network: SiteNetwork) -> None:
    b, link = await network.site("b"), await network.relay()
    await b.register("orders", "far")
    a = await network.site("a", b=link.address)
    await a.register("orders", "near")
    relay = await network.relay(a)
    client = await network.client(relay.address)
    await client.resolve("orders")
    restarted = await network.site("a", b=link.address)
    relay.switch(restarted.native_address)
    await wait_until(
        lambda: core_of(client).channel.cluster == restarted.node.cluster,
        "the client has reconnected",
    )

    with pytest.raises(TooStale, match="site b"):
        await client.resolve("orders")
    watch = client.watch("orders")
    with pytest.raises(TooStale, match="site b"):
        await watch.ready()

    link.switch(b.native_address)
    assert (await anext(watch)).record.instance.id == "far"


async def test_consumer_ignores_a_node_whose_copy_is_older_than_its_own(
    network: SiteNetwork,
) -> None:
    behind, b, link = await network.pair()
    await behind.registry.deregister("orders", "near")
    assert behind._site_links is not None
    (site,) = behind._site_links.sites
    link.cut()
    await wait_until(lambda: site.unready_reason, "the link is down")
    site.current_at_s = time.monotonic() - 3_600
    await b.register("orders", "new")
    await b.registry.deregister("orders", "far")
    relay = await network.relay(await network.site("a", b=b.native_address))
    client = await network.client(relay.address)
    await (service := client.service("orders")).ready()
    live_view = core_of(client).views.find("orders")
    assert live_view is not None

    relay.switch(behind.native_address)

    await wait_until(lambda: live_view.awaits_site, "the view has rejected the older copy")
    assert ids(service.records) == ids((await client.resolve("orders")).records) == ["new"]
