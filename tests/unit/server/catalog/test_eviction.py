"""Tests for each row of the table that decides about silent instances."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.routing import canary_rule, rejecting_rule
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.eviction import HOLD_MS, TABLE, Case, Census, decide
from waypost.model import Instance, Record, Silence


def evicts(
    silent_ms: int = 60_000,
    *,
    heard: str = "",
    silent: str = "",
    rule: RoutingRule | None = None,
    source: Any = "session",
    health: Any = "passing",
    service: str = "web",
    **facts: Any,
) -> bool:
    """Decide about an instance of version "a" with a lease of 10 s.

    Each letter of ``heard`` and ``silent`` is the version of another instance.
    """
    silence, census = Silence(source, 0, 10_000), Census(rule)
    record = Record(Instance(service, "i", "h", 80, version="a"), health, 0, "", True, "s", 1)
    census.add(record)
    for versions, is_silent in ((heard, False), (silent, True)):
        for version in versions:
            instance = Instance(service, "other", "h", 81, version=version)
            census.add(Record(instance, "passing", 0, "", is_silent, "s", 1))
    return decide(Case(record, silence, census, silent_ms, **facts)).evicts


def test_reused_address_evicts_at_once() -> None:
    assert evicts(0, has_lost_address=True)


def test_revoked_login_evicts_at_once() -> None:
    assert evicts(0, is_revoked=True)


def test_single_ttl_check_evicts_on_time() -> None:
    assert evicts(10_000, source="ttl")
    assert not evicts(source="ttl", silent="a")
    assert not evicts(source="check")


def test_lost_connection_has_its_lease() -> None:
    assert not evicts(9_999, health="draining")


@pytest.mark.parametrize("health", ["starting", "draining", "critical"])
def test_instance_without_calls_has_one_lease(health: str) -> None:
    assert evicts(10_000, health=health)


def test_others_get_a_second_lease_to_fall_silent() -> None:
    assert not evicts(19_999, heard="aaa")
    assert evicts(20_000, heard="aaa")


def test_half_of_a_version_can_replace_the_rest() -> None:
    assert evicts(heard="aa", silent="a")
    assert not evicts(heard="a", silent="a")
    assert evicts(heard="b")
    assert not evicts(heard="b", rule=RoutingRule({"a": 50, "b": 50}))


def test_calls_move_only_to_a_larger_share() -> None:
    for make in (canary_rule, rejecting_rule, lambda v: RoutingRule({"a": 95, "b": 95, v: 5})):
        assert evicts(heard="b", rule=make("a"))
        assert not evicts(silent="b", rule=make("a"))
        assert not evicts(heard="bbb", rule=make("b"))


def test_one_heard_instance_replaces_a_backup() -> None:
    assert evicts(source="restore", heard="a", silent="aaa")
    assert not evicts(source="restore", silent="aaa")


def test_hold_time_ends_every_silence() -> None:
    assert evicts(HOLD_MS)
    assert evicts(hold_ms=60_000)


def test_last_instance_is_kept() -> None:
    assert not evicts(HOLD_MS - 1)


def test_docs_have_the_same_table() -> None:
    rows = "".join(f"| {r.condition} | {'Evict' if r.evicts else 'Keep'} |\n" for r in TABLE)
    page = Path(__file__).parents[4] / "docs/reference/outages.md"

    assert f"|---|---|\n{rows}\n" in page.read_text()
