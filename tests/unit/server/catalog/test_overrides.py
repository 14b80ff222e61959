"""Tests for the values that an operator sets above the provider's."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from waypost._base.protocol.access.identities import Grants, Identity, Quota
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    ActFor,
    Attach,
    Command,
    Deregister,
    Detach,
    OperatorValues,
    Override,
    PutIdentity,
    Refused,
    Register,
    RegisterChecked,
    ReportCheck,
    RevokeIdentity,
    SetHealth,
    cost_of,
)
from waypost._server.catalog.access.permissions import may
from waypost._server.catalog.instances import overrides
from waypost._server.catalog.snapshot_format import digest, dump, load

KEY = "orders", "i-1"
DISABLE = Override(*KEY, OperatorValues(enabled=False))
ENABLE = Override(*KEY, OperatorValues(enabled=True))
WEIGH = Override(*KEY, OperatorValues(5.0, None, {"gray": "true"}))
RESET = Override(*KEY, OperatorValues(), ("weight", "enabled", "meta"))
PROVIDE = Register(instance(weight=2.0, meta={"protocol": "dubbo", "gray": "false"}))
COLD = Register(instance(), "", "draining", cause="nacos_disabled")


@pytest.fixture
def feed() -> Feed:
    feed = Feed()
    feed.apply(PROVIDE, Register(instance("i-2")))
    return feed


def test_override_changes_no_more_records_than_it_costs(feed: Feed):
    command = Override("orders", "orders-80-0123456789", OperatorValues(5.0))
    ids = command.id, *(f"{command.id}.{number}" for number in range(500))

    feed.apply(*(Register(instance(each)) for each in ids), command)

    assert 1 < len(feed.catalog.overrides.layers) <= cost_of(command)


def test_values_outlive_a_restart_and_a_snapshot(feed: Feed):
    feed.apply(WEIGH, DISABLE, Deregister(*KEY))
    feed = Feed(load(dump(feed.catalog)))
    feed.one(PROVIDE, later_ms=overrides.RETAINED_MS - 1)
    feed.one(PROVIDE, later_ms=10 * overrides.RETAINED_MS)
    record = feed.record()
    assert (record.health, record.instance.weight) == ("draining", 5)
    assert record.instance.meta == {"protocol": "dubbo", "gray": "true"}
    assert not feed.changes

    feed.one(RESET)
    record = feed.record()
    assert (record.health, record.instance.weight) == ("passing", 2)
    assert record.instance.meta == PROVIDE.instance.meta
    assert not feed.catalog.overrides.layers


def test_override_expires_after_its_instance(feed: Feed):
    feed.apply(DISABLE, Deregister(*KEY))
    feed.one(PROVIDE, later_ms=overrides.RETAINED_MS)
    assert feed.record().health == "passing"
    assert not feed.catalog.overrides.layers


@pytest.mark.parametrize(("hours", "health"), [(23, "draining"), (24, "passing")])
def test_drain_outlives_its_instance_for_a_day(feed: Feed, hours: int, health: str):
    feed.apply(Override(*KEY, OperatorValues(enabled=False, is_lasting=True)), Deregister(*KEY))
    feed.apply(Override("orders", "i-2", WEIGH.values), Deregister("orders", "i-2"))
    feed.one(Register(instance("i-3")), later_ms=3_600_000)
    assert list(feed.catalog.overrides.layers) == [KEY]

    feed = Feed(load(dump(feed.catalog)))
    feed.one(PROVIDE, later_ms=(hours - 1) * 3_600_000)
    assert feed.record().health == health


def test_open_registry_limits_overrides_without_instance(
    feed: Feed, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(overrides, "GONE_MAX", 1)
    feed.apply(DISABLE, Override("orders", "i-2", DISABLE.values))
    feed.apply(Deregister(*KEY), Deregister("orders", "i-2"))
    feed.attach()
    assert list(feed.catalog.overrides.layers) == [("orders", "i-2")]


def test_health_report_does_not_end_maintenance(feed: Feed):
    feed.apply(DISABLE, SetHealth(*KEY, "passing", "", feed.record().instance.incarnation))
    feed.apply(SetHealth(*KEY, "passing"))
    assert feed.record().health == "draining"


def test_reason_follows_the_flag(feed: Feed):
    feed.apply(DISABLE, Override(*KEY, OperatorValues(enabled=False, why="new disk")), WEIGH)
    assert feed.record().why == "drained by an operator: new disk"
    feed.one(Override(*KEY, OperatorValues(), ("enabled",)))
    assert feed.catalog.overrides.values_of(KEY) == WEIGH.values


def test_registration_built_from_the_record_keeps_provider_health(feed: Feed):
    feed.apply(SetHealth(*KEY, "critical", "ill"), DISABLE)
    record = feed.record()
    feed.apply(Register(record.instance, "", record.health, record.why, record.cause), RESET)
    assert (feed.record().health, feed.record().why) == ("critical", "ill")


def test_removing_an_override_does_not_end_a_drain(feed: Feed):
    feed.apply(ENABLE, SetHealth(*KEY, "draining", "stopping"), PROVIDE, RESET)
    assert feed.record().health == "draining"


def test_late_copy_of_a_maintenance_can_be_ended(feed: Feed):
    feed.apply(Register(instance(), "", "draining", cause="maintenance"), WEIGH)
    assert feed.record().health == "draining"
    feed.one(RESET)
    assert feed.record().health == "passing"


def test_enabled_instance_can_still_be_drained(feed: Feed):
    feed.apply(COLD, ENABLE, COLD)
    assert feed.record().health == "passing"
    feed.apply(SetHealth(*KEY, "draining", "stopping"), COLD, WEIGH)
    assert feed.record().health == "draining"


def test_override_counts_toward_quota_until_revocation(feed: Feed):
    feed.one(PutIdentity("ann", Grants(register=("orders",)), b"x"))
    generation = feed.catalog.identities.by_name["ann"].generation
    ann = ActFor("ann", generation, quota=Quota(instances=1, checks=1, bytes=1_000))
    large = Override(*KEY, OperatorValues(meta={"k": "v" * 900}))
    assert isinstance(feed.apply(ann, large)[0], Refused)
    assert feed.apply(ann, WEIGH, RESET) == [0, 0]
    assert feed.catalog.owners.total_of("ann").bytes == 0
    feed.apply(ann, WEIGH, Deregister(*KEY))
    assert feed.catalog.owners.total_of("ann").bytes > 0
    feed.one(RevokeIdentity("ann", has_operators=True))
    assert not feed.catalog.overrides.layers


def test_oversized_override_is_refused(feed: Feed):
    feed.refused(Override(*KEY, OperatorValues(meta={"k": "v" * overrides.VALUES_BYTES_MAX})))


@pytest.mark.parametrize("key", ["eureka.vipAddress", "nacos.alias"])
def test_override_cannot_claim_another_name(key: str):
    ann = Identity("ann", Grants(register=("orders",)), 1)
    assert may(ann, WEIGH)
    assert not may(ann, Override(*KEY, OperatorValues(meta={key: "payments"})))


COMMANDS: list[Command] = [
    *(DISABLE, ENABLE, WEIGH, RESET, PROVIDE, COLD, Deregister(*KEY)),
    *(Attach("s", "n", 10_000, 2_000), Register(instance(), "s"), Detach("s")),
    *(SetHealth(*KEY, "passing"), SetHealth(*KEY, "critical", "ill")),
    RegisterChecked(PROVIDE, (Check("c", kind="manual"),)),
    ReportCheck(*KEY, "", "c", "passing"),
]


@pytest.mark.slow
@settings(max_examples=40)
@given(st.lists(st.sampled_from(COMMANDS), min_size=5, max_size=20))
def test_record_shows_override_before_and_after_loading(commands: list[Command]):
    feed, reloaded = Feed(), Feed()
    for command in [Register(instance("i-2")), PROVIDE, *commands]:
        reloaded = Feed(load(dump(reloaded.catalog)))
        assert feed.apply(command) == reloaded.apply(command)
        assert digest(feed.catalog) == digest(reloaded.catalog)
        check_invariants(feed.catalog)
        table, is_registered = feed.catalog.overrides, "i-1" in feed.ids()
        assert (KEY in table.gone) == (KEY in table.layers and not is_registered)
        if is_registered:
            values, record = table.values_of(KEY), feed.record()
            assert (record.instance.weight == 5) == (values.weight == 5)
            assert (record.cause == "maintenance") == (values.enabled is False)
