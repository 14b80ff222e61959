"""The catalog remembers the services whose last instance has crashed, within its limits."""

from msgspec.structs import replace

from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.native.commands import (
    Deregister,
    Detach,
    Expire,
    Register,
    SetHealth,
    Sweep,
)
from waypost._server.catalog.instances.crashes import CRASH_MS, CRASHES_MAX
from waypost._server.catalog.snapshot_format import dump, load


def crash(feed: Feed, service: str = "orders") -> None:
    feed.apply(Register(instance(service=service)), Deregister(service, "i-1", crash="killed"))


def test_only_an_unrequested_end_of_the_last_instance_is_a_crash() -> None:
    feed = Feed()
    expiring = feed.attach("expiring")
    feed.attach("closed")
    feed.one(Register(instance(service="expired"), "expiring"))
    feed.one(Register(instance(service="drained"), "expiring", "draining"))
    feed.one(Register(instance(service="closed"), "closed"))
    feed.one(Register(instance("other", "replicated")))
    feed.apply(Expire("expiring", expiring), Detach("closed"))
    crash(feed, "replicated")
    crash(feed, "killed")

    restored = load(dump(feed.catalog))
    assert {name: each.why for name, each in restored.crashes.items()} == {
        "expired": "lease expired",
        "killed": "crashed: killed",
    }


def test_crash_lasts_until_an_instance_is_usable_or_the_time_is_up() -> None:
    feed = Feed()
    crash(feed)
    crash(feed, "retired")
    feed.refused(Deregister("orders", "i-1", crash="a late report"))
    feed.one(Register(instance("new"), health="starting"))
    assert list(feed.catalog.crashes) == ["orders", "retired"]
    feed.one(SetHealth("orders", "new", "passing"), later_ms=CRASH_MS - 1)
    assert list(feed.catalog.crashes) == ["retired"]
    feed.one(Sweep(), later_ms=1)
    assert not feed.catalog.crashes


def test_one_tenant_cannot_displace_the_crashes_of_another() -> None:
    feed = Feed()
    crash(feed)
    feed.catalog.crashes["orders"] = replace(feed.catalog.crashes["orders"], owner="victim")
    for number in range(2 * CRASHES_MAX):
        crash(feed, f"job-{number}")

    assert "orders" in feed.catalog.crashes
    assert len(feed.catalog.crashes) <= CRASHES_MAX
