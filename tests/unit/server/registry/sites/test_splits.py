"""Calls to another site follow the split of that site."""

import pytest

from tests.support.dig import hosts
from tests.support.routing import (
    canary_rule,
    declare_calls,
    loaded_view,
    rejecting_rule,
    write_rule,
)
from tests.support.secured import administer, allow, connection_string_for
from tests.support.sites import SPILLING, SiteNetwork, add, catch_up, ids, picks, split, watched
from tests.support.waiting import wait_until
from waypost._base.protocol.calls.call_settings import CallSettings
from waypost._base.protocol.native.commands import Attach, Register, Suspect
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.api.native import watches
from waypost._server.cluster import site_updates
from waypost._server.registry import observers
from waypost._server.registry.writes.errors import unwrap
from waypost.model import NO_PORT, Attachment, Instance

pytestmark = pytest.mark.slow


@pytest.mark.needs("consul")
@pytest.mark.parametrize(
    ("at_b", "at_c", "share"),
    [
        (RoutingRule({"old": 90, "new": 10}), RoutingRule({"new": 100}), 0.1),
        (canary_rule("new", 10), rejecting_rule("old"), 0.1),
        (canary_rule("new", 90), rejecting_rule("old"), 0.5),
    ],
)
async def test_each_site_keeps_its_own_rule_in_a_spill_over(
    network: SiteNetwork, at_b: RoutingRule, at_c: RoutingRule, share: float
) -> None:
    b, c = await network.site("b"), await network.site("c")
    await add(b, old=1, new=2)
    await add(c, old=3, new=4)
    await write_rule(b, "orders", at_b)
    await write_rule(c, "orders", at_c)
    a = await network.site("a", b=b.native_address, c=c.native_address)

    service = await watched(await network.client(a), "orders")

    counts = picks(service, 2_000)
    assert counts.keys() == {"1", "2", "4"}
    assert counts["2"] / (counts["1"] + counts["2"]) == pytest.approx(share, abs=0.04)
    for name in SPILLING:
        assert await hosts(a, name) == "124"


@pytest.mark.needs("consul")
async def test_spill_over_avoids_a_rolled_back_version_at_each_site(network: SiteNetwork) -> None:
    b = await network.site("b")
    await add(b, new=1)
    a = await network.site("a", b=b.native_address)
    await add(a, new=2)
    await write_rule(a, "orders", rejecting_rule("new"))
    service = await watched(await network.client(a), "orders")
    assert set(picks(service)) == {"1"}
    for name in SPILLING:
        assert await hosts(a, name) == "1"

    await write_rule(b, "orders", rejecting_rule("new"))
    await a.registry.deregister("orders", "2")
    # The consumer would drop a suspect whose port refuses.
    instance = Instance("orders", "3", "127.0.0.3", NO_PORT, version="old")
    done = await a.registry.write([Attach("s", a.node.name, 60_000, 0), Register(instance, "s")])
    await a.registry.write([Suspect("s", Attachment(unwrap(done.outcomes[0])))])

    await wait_until(lambda: set(picks(service)) == {"3"}, "the local suspect is preferred")


async def test_link_copies_many_rules_and_frees_them(
    network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watches, "RULES_PER_FRAME", 2)
    b, names = await network.site("b"), ["orders", *"vwxyz"]
    for name in names:
        await b.register(name, "one")
        await b.features.routing.set_split(name, {"old": 100})
    await write_rule(b, "orders", canary_rule("new"))
    a = await network.site("a", b=b.native_address)
    assert a.registry._sites is not None
    rules = a.registry._sites.other("b").catalog.routing_rules
    assert sorted(rules) == names
    assert (rules["orders"].canary, rules["orders"].is_remote) == ("new", True)

    await b.registry.deregister("z", "one")
    await catch_up(a)

    assert sorted(rules) == names[:-1]


async def test_copy_follows_a_site_that_lost_its_data(
    network: SiteNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(site_updates, "HOLD_S", 0.0)
    before, after = await network.site("b"), await network.site("b")
    await add(before, old=1, new=2)
    await split(before, old=100)
    await add(after, new=2, newer=3)
    link = await network.relay(before)
    copy = (await network.site("a", b=link.address)).registry.unfiltered.at_site("b").catalog

    link.switch(after.native_address)

    await wait_until(lambda: ids(copy.records("orders")) == ["2", "3"], "the copy is replaced")
    assert copy.routing("orders") is None


async def test_copy_outlives_the_token_of_its_link(network: SiteNetwork) -> None:
    b = await network.site("b", secured=True)
    admin = await network.client(connection_string_for(b))
    await admin.register("orders", port=1, id="1")
    await admin.split("orders", {"": 100})
    token = await allow(b, "site-a", register=())
    a = await network.site("a", b=connection_string_for(b, token))

    await administer(b, "rotate", "site-a", sha256=bytes(32), ms=1)

    await wait_until(lambda: a.registry.status().sites[0].unready_reason, "the token is refused")
    across = a.registry.unfiltered.across_sites().catalog
    assert ids(across.records("orders")) == ["1"]
    assert across.routing("orders") is not None


@pytest.mark.needs("consul")
@pytest.mark.parametrize(
    ("rule", "expected"), [(rejecting_rule("new"), "1"), (canary_rule("new"), "12")]
)
async def test_rule_without_shares_keeps_calls_local_and_is_copied(
    network: SiteNetwork, rule: RoutingRule, expected: str
) -> None:
    b = await network.site("b")
    await add(b, old=3)
    a = await network.site("a", b=b.native_address)
    await add(a, old=1, new=2)

    await write_rule(a, "orders", rule)
    c = await network.site("c", a=a.native_address)

    for name in SPILLING:
        assert (await hosts(a, name), await hosts(c, name)) == (expected, expected), name


@pytest.mark.parametrize("name", ["orders", "orders.b"])
@pytest.mark.grants("operate")
async def test_call_settings_come_from_the_own_site(
    network: SiteNetwork, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(observers, "BOOKMARK_NS", 1 << 62)  # A bookmark would also send them.
    b = await network.site("b")
    await declare_calls(b, CallSettings(server_name="b.invalid"))
    await add(b, old=1)
    a = await network.site("a", b=b.native_address)
    await catch_up(a)
    view = await loaded_view(await network.client(a), name)
    assert (len(view.view.records), view.calls) == (1, CallSettings())

    await declare_calls(a, CallSettings(server_name="a.invalid"))

    await wait_until(lambda: view.calls.server_name == "a.invalid")
