"""The facts that reset a long-lived connection, and the doubts that do not."""

import pytest
from msgspec.structs import replace

from waypost._apps.proxy.outbound.resets import has_replacement, why_leave
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import SITE_KEY, Instance, Query, Record, Silence

CONNECTED = Instance("db", "a", "127.0.0.1", 5001, version="2", tags=("primary",))
PRIMARY = Query(tags=("primary",))
REJECTING = RoutingRule(rejected=("2",))


def record(*, instance: dict | None = None, **fields: object) -> Record:
    return replace(
        Record(replace(CONNECTED, **instance or {}), "passing", 0, "", False, "", 1), **fields
    )


@pytest.mark.parametrize(
    ("now", "rule", "why"),
    [
        (record(instance={"port": 5002}), None, "replaced"),
        (record(instance={"host": "127.0.0.2"}), None, "replaced"),
        (record(instance={"tags": ()}), None, "tag"),
        (record(), REJECTING, "rejected"),
        (record(health="draining"), REJECTING, "rejected"),
        (record(health="critical", has_failed_check=True), None, "check"),
        (record(health="draining", cause="maintenance", has_failed_check=True), None, "check"),
    ],
)
def test_fact_makes_an_instance_wrong(now: Record, rule: RoutingRule | None, why: str) -> None:
    assert why in why_leave(CONNECTED, now, PRIMARY, rule)


@pytest.mark.parametrize(
    ("now", "rule"),
    [
        (None, REJECTING),
        (record(health="critical"), None),
        (record(instance={"port": 5002, "meta": {SITE_KEY: "west"}}), None),
        (record(health="draining", has_failed_check=True), None),
        (record(suspect=True, silence=Silence("session", 0, 0)), None),
        (record(instance={"port": 5002}, suspect=True, silence=Silence("restore", 0, 0)), None),
        (record(instance={"weight": 0, "incarnation": 9}), None),
        (record(), RoutingRule(shares={"1": 100, "2": 0})),
        (record(), RoutingRule(shares={"2": 100}, rejected=("2",))),
    ],
)
def test_doubt_or_preference_does_not(now: Record | None, rule: RoutingRule | None) -> None:
    assert not why_leave(CONNECTED, now, PRIMARY, rule)


@pytest.mark.parametrize(
    ("other", "is_replacement"),
    [
        (record(instance={"port": 5002, "version": "1"}), True),
        (record(instance={"port": 5002}), False),
        (record(instance={"port": 5002, "version": "1"}, suspect=True), False),
        (record(instance={"id": "b", "version": "1"}), False),
    ],
)
def test_replacement_is_healthy_accepted_and_elsewhere(other: Record, is_replacement: bool) -> None:
    assert has_replacement(CONNECTED, [other], REJECTING) is is_replacement
