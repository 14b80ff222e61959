"""Tests for the drain that instances inherit from their host."""

import pytest
from msgspec.structs import replace

from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.access.identities import EVERYTHING, Grants, Identity, Quota
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    Deregister,
    DrainHost,
    OperatorValues,
    Override,
    PutIdentity,
    Refused,
    Register,
    RegisterChecked,
    RevokeIdentity,
)
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.instances import overrides
from waypost._server.catalog.snapshot_format import dump, load

HOST = instance().host
HOUR_MS = 3_600_000
KEY = "orders", "i-1"
DRAIN = DrainHost(HOST, why="new disk")
REGISTER = Register(instance())
ELSEWHERE = Register(replace(instance(), host="10.0.0.2"))


@pytest.fixture
def feed() -> Feed:
    feed = Feed()
    feed.one(DRAIN)
    return feed


@pytest.mark.parametrize("command", [REGISTER, RegisterChecked(REGISTER, (Check("c"),))])
def test_new_instance_is_drained_from_its_first_change(feed: Feed, command: Command):
    feed = Feed(load(dump(feed.catalog)))

    feed.one(command)

    states = {(change.record.health, change.record.why) for change in feed.changes}
    assert states == {("draining", "drained by an operator: new disk")}


@pytest.mark.parametrize(
    ("drain", "expected"),
    [
        (DrainHost(HOST), ["orders", "eu/orders", "eu/ads"]),
        (DrainHost(HOST, "eu"), ["eu/orders", "eu/ads"]),
        (DrainHost(HOST, service="orders"), ["orders"]),
        (DrainHost("10.0.0.2"), []),
    ],
)
def test_drain_covers_only_its_scope(drain: DrainHost, expected: list[str]):
    feed = Feed()
    services = ["orders", "eu/orders", "eu/ads"]

    feed.apply(drain, *(Register(instance(service=name)) for name in services))

    assert [name for name in services if feed.record(service=name).health == "draining"] == expected


@pytest.mark.parametrize(
    ("grants", "expected"),
    [
        (Grants(register=(EVERYTHING,)), [False, False, False]),
        (Grants(operate=("eu/orders",)), [False, False, True]),
        (Grants(operate=("eu/*",)), [False, True, True]),
        (Grants(operate=("*",)), [False, False, False]),
        (Grants(operate=(EVERYTHING,)), [True, True, True]),
    ],
)
def test_grant_must_cover_the_scope(grants: Grants, expected: list[bool]):
    drains = DrainHost(HOST), DrainHost(HOST, "eu"), DrainHost(HOST, service="eu/orders")

    assert [may(Identity("ann", grants, 1), drain) for drain in drains] == expected


def test_successor_does_not_inherit_the_drain_of_an_instance():
    feed = Feed()
    feed.apply(REGISTER, Override(*KEY, OperatorValues(enabled=False, is_lasting=True)))

    feed.one(Register(instance("i-2")))

    assert feed.record("i-2").health == "passing"


def test_returned_instance_gets_calls_until_it_arrives_again(feed: Feed):
    feed.apply(REGISTER, Override(*KEY, OperatorValues(), ("enabled",)), REGISTER)
    assert feed.record().health == "passing"

    feed.apply(Deregister(*KEY), REGISTER)
    assert feed.record().health == "draining"


def test_inherited_drain_ends_with_its_instance_but_a_weight_remains(feed: Feed):
    feed.apply(REGISTER, Register(instance("i-2")), Override(*KEY, OperatorValues(5.0)))

    feed.apply(Deregister(*KEY), Deregister("orders", "i-2"))
    layers = feed.catalog.overrides.layers
    assert {key: layer.values for key, layer in layers.items()} == {KEY: OperatorValues(5.0)}

    feed.apply(REGISTER, REGISTER)
    assert (feed.record().health, feed.record().instance.weight) == ("draining", 5)


def test_instance_that_moves_follows_its_host(feed: Feed):
    feed.apply(ELSEWHERE, REGISTER)
    assert feed.record().health == "draining"

    feed.one(ELSEWHERE)
    assert feed.record().health == "passing"


@pytest.mark.parametrize(("hours", "health"), [(23, "draining"), (24, "passing")])
def test_drain_ends_a_day_after_its_last_instance(feed: Feed, hours: int, health: str):
    feed.one(REGISTER)
    feed.one(Deregister(*KEY), later_ms=100 * HOUR_MS)

    feed.one(Register(instance("i-2")), later_ms=hours * HOUR_MS)

    assert feed.record("i-2").health == health


def test_open_registry_limits_the_drains(feed: Feed, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(overrides, "HOSTS_MAX", 1)

    feed.refused(DrainHost("10.0.0.2"))
    feed.one(DRAIN)


def test_drain_counts_toward_quota_and_ends_with_its_identity():
    feed = Feed()
    feed.one(PutIdentity("ann", Grants(register=("eu/*",)), b"x"))
    generation = feed.catalog.identities.by_name["ann"].generation
    ann = ActFor("ann", generation, quota=Quota(instances=1, checks=1, bytes=1_000))
    orders = DrainHost(HOST, service="eu/orders")
    ads = DrainHost(HOST, service="eu/ads")

    assert isinstance(feed.apply(ann, orders, ads)[1], Refused)
    assert feed.apply(ann, replace(orders, is_drained=False), ads) == [0, 0]

    feed.one(RevokeIdentity("ann", has_operators=True))
    assert not feed.catalog.overrides.hosts
