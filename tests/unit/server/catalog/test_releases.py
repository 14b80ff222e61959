"""The catalog keeps calls from a new version in the entry in which the version appears."""

import pytest

from tests.unit.server.catalog.feed import Feed, check_invariants, instance
from tests.unit.server.catalog.test_routing import ADMIN, rolling, secured
from waypost._protocol.commands import (
    ActFor,
    Apply,
    Deregister,
    MarkRestored,
    PutIdentity,
    Register,
    SetRouting,
)
from waypost._protocol.declarations import DeclaredService
from waypost._protocol.identities import Grants, Quota
from waypost._protocol.preference import called
from waypost._protocol.routing import RoutingRule
from waypost._protocol.unconfirmed import is_unconfirmed
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.catalog.tables.releases import VERSIONS_MAX

AUTOMATIC = Apply("git", {"orders": DeclaredService(automatic=True, lanes=True)})


def up(version: str, service: str = "orders") -> Register:
    return Register(instance(f"i{version}", service, version=version))


def down(version: str) -> Deregister:
    return Deregister("orders", f"i{version}")


def serving(feed: Feed) -> set[str]:
    records = called(feed.catalog.records("orders"), feed.catalog.routing("orders"))
    return {record.instance.version for record in records}


@pytest.fixture
def feed() -> Feed:
    feed = Feed()
    feed.one(AUTOMATIC)
    feed.one(up("1"))
    return feed


@pytest.mark.parametrize("running", [["1"], ["1", "2"], [""]])
def test_apply_keeps_the_running_versions(running: list[str]) -> None:
    feed = Feed()
    feed.apply(*map(up, running))

    feed.apply(AUTOMATIC, up("3"))

    assert serving(feed) == set(running)
    check_invariants(feed.catalog)


def test_empty_service_adopts_only_its_first_version() -> None:
    feed = Feed()
    feed.one(AUTOMATIC)
    feed.one(Register(instance("broken", version="0"), health="critical"))

    feed.apply(up("1"), up("2"))

    assert serving(feed) == {"1"}


@pytest.mark.parametrize("only", ["2", "1", ""], ids=["new", "replaced", "unversioned"])
def test_only_version_gets_the_calls_and_keeps_them_from_the_next(feed: Feed, only: str) -> None:
    feed.apply(down("1"), up("1.5"))
    feed.one(down("1.5"))

    feed.one(up(only))
    assert serving(feed) == {only}
    feed.one(up("3"))

    assert serving(feed) == {only}
    assert "orders" in feed.last.rerouted or only == "2"


@pytest.mark.parametrize("spare", ["0", ""])
def test_restart_does_not_give_the_share_to_a_spare(feed: Feed, spare: str) -> None:
    feed.one(SetRouting("orders", RoutingRule({"1": 100, "0": 0})))

    for command in down("1"), up(spare), up("1"):
        feed.one(command)

    assert serving(feed) == {"1"}


def test_lane_is_never_adopted(feed: Feed) -> None:
    rule = feed.catalog.routing("orders")

    feed.apply(down("1"), up("2", "orders~fix"))

    assert feed.catalog.routing_rules == {"orders": rule}


def test_restore_distrusts_a_lane_without_adopting_it(feed: Feed) -> None:
    feed.attach("laptop")
    feed.one(Register(instance("dev", "orders~fix", version="2"), "laptop"))

    feed.one(MarkRestored("copy"))

    assert list(map(is_unconfirmed, feed.catalog.records("orders~fix"))) == [True]
    assert serving(feed) == {"1"}


def test_versions_outlast_splits_and_snapshots_within_a_limit(feed: Feed) -> None:
    for number in range(2, VERSIONS_MAX + 2):
        feed.one(SetRouting("orders", RoutingRule({str(number): 100})))

    releases = load(dump(feed.catalog)).releases["orders"]

    assert [n for n in range(1, VERSIONS_MAX + 2) if releases.is_new(str(n))] == [1]


def test_split_cannot_be_removed(feed: Feed) -> None:
    assert "automatic = false" in feed.refused(SetRouting("orders", None)).message


def test_pruning_removes_the_adopted_shares(feed: Feed) -> None:
    feed.one(up("2"))

    feed.one(Apply("git", prunes=True))

    assert serving(feed) == {"1", "2"}
    assert (feed.catalog.routing_rules, feed.catalog.releases) == ({}, {})


@pytest.mark.parametrize("rule", [rolling(), RoutingRule({"1": 100})])
def test_apply_keeps_a_rollout_and_a_split(feed: Feed, rule: RoutingRule) -> None:
    feed.apply(ADMIN, SetRouting("orders", rule))
    stored = feed.catalog.routing("orders")

    for command in Apply("git", prunes=True), AUTOMATIC:
        feed.one(command)
        assert feed.catalog.routing("orders") is stored


def test_team_pays_for_its_rule() -> None:
    feed, _ = secured(1 << 20)
    feed.apply(ADMIN, PutIdentity("team", Grants(operate=("orders",)), b"t" * 32))
    generation = feed.catalog.identities.by_name["team"].generation
    feed.apply(ADMIN, up("1"))

    feed.apply(ActFor("team", generation, "http", "10.0.0.7", Quota(9, 9, 1 << 20)), AUTOMATIC)
    assert feed.catalog.owners.owner_of((ROUTING, "orders")) == "team"
