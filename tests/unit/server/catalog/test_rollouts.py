"""The catalog judges a version in the log entry that registers its first instance."""

import pytest
from msgspec.structs import replace

from tests.support.routing import canary_rule
from tests.unit.server.catalog.feed import (
    ADMIN,
    Feed,
    check_invariants,
    down,
    instance,
    secured_feed,
    up,
)
from waypost._base.protocol.native.commands import (
    Apply,
    CheckKey,
    OnService,
    PutKey,
    Refused,
    Register,
    SetRouting,
    Transact,
)
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import RolloutState, RoutingRule
from waypost._server.catalog.routing.rollouts import in_state
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables.ownership import ROUTING
from waypost._server.features.rollouts.fleet import Fleet
from waypost.model import Health

AUTOMATIC = Apply("git", {"orders": DeclaredService(automatic=True)})


def rule_of(feed: Feed) -> RoutingRule:
    return feed.catalog.routing("orders") or RoutingRule()


def shares(feed: Feed) -> dict[str, float]:
    check_invariants(feed.catalog)
    return Fleet(feed.catalog.records("orders")).shares(rule_of(feed))


def write(feed: Feed, rule: RoutingRule) -> None:
    feed.one(SetRouting("orders", rule, rule_of(feed).revision))


def roll_out(feed: Feed, version: str, end: RolloutState) -> None:
    feed.one(up(version))
    assert rule_of(feed).canary == version
    write(feed, in_state(rule_of(feed), end, "", feed.now_ms))


@pytest.fixture
def feed() -> Feed:
    """Return a catalog in which "orders" has automatic rollouts and runs version 1."""
    feed = Feed()
    feed.apply(AUTOMATIC, up("1"))
    return feed


# Rule 1: Calls follow the instances.


def test_completed_rollout_leaves_no_split(feed: Feed) -> None:
    roll_out(feed, "2", "completed")

    feed.apply(up("2", "another"), up(""))

    assert shares(feed) == {"1": 25, "2": 50, "": 25}


def test_version_is_accepted_unless_rollouts_are_automatic(feed: Feed) -> None:
    roll_out(feed, "2", "rolled_back")

    feed.apply(Apply("git", prunes=True), up("3"))

    assert shares(feed) == {"1": 50, "2": 0, "3": 50}


def test_pruning_removes_an_unused_rule(feed: Feed) -> None:
    feed.one(Apply("git", prunes=True))

    assert not feed.catalog.routing_rules


def test_split_suspends_automatic_rollouts(feed: Feed) -> None:
    feed.apply(SetRouting("orders", RoutingRule({"1": 100})), up("2"))
    assert shares(feed) == {"1": 100, "2": 0}

    feed.apply(SetRouting("orders", None), up("3"))

    assert shares(feed) == {"1": 47.5, "2": 47.5, "3": 5}


@pytest.mark.parametrize("rule", [canary_rule("2"), RoutingRule({"1": 95, "2": 5})])
def test_apply_keeps_a_rollout_and_a_split(feed: Feed, rule: RoutingRule) -> None:
    write(feed, rule)
    feed.one(up("2"))

    for command in Apply("git", prunes=True), AUTOMATIC:
        feed.one(command)
        assert shares(feed) == {"1": 95, "2": 5}


# Rule 2: A canary gets a limited share.


@pytest.mark.parametrize("old", [{"1": 95}, {"1": 47.5, "2": 47.5}, {"": 95}], ids=str)
def test_new_version_beside_another_is_a_canary(old: dict[str, float]) -> None:
    feed = Feed()
    feed.apply(*map(up, old), AUTOMATIC)

    feed.apply(up("3"), up("3", "another"))

    assert shares(feed) == old | {"3": 5}
    assert len(feed.catalog.rule_history.changes) == 1


@pytest.mark.parametrize(("replicas", "canary"), [(1, None), (2, "2")])
def test_replacement_in_place_needs_a_second_replica_for_a_canary(
    feed: Feed, replicas: int, canary: str | None
) -> None:
    feed.one(up("1", f"i{replicas}"))

    feed.one(up("2", "i1"))

    assert (feed.record("i1").instance.version, rule_of(feed).canary) == ("2", canary)


def test_draining_version_is_no_baseline(feed: Feed) -> None:
    feed.apply(down("1"), Register(instance(version="1"), health="draining"), up("2"))

    assert rule_of(feed).accepts("2")


@pytest.mark.parametrize(
    ("at_start", "when_healthy", "verdict"),
    [
        ("critical", "critical", "accepted"),
        ("passing", "critical", "accepted"),
        ("critical", "passing", "canary"),
    ],
)
def test_fix_needs_no_canary_if_the_service_is_down_when_it_becomes_healthy(
    feed: Feed, at_start: Health, when_healthy: Health, verdict: str
) -> None:
    feed.apply(replace(up("1"), health=at_start), replace(up("2"), health="starting"))
    feed.one(replace(up("1"), health=when_healthy))
    feed = Feed(load(dump(feed.catalog)))
    assert rule_of(feed).canary == "2"

    feed.one(up("2"))

    assert rule_of(feed).verdict_on("2") == verdict


def test_later_outage_changes_no_verdict(feed: Feed) -> None:
    feed.one(up("2"))
    feed.apply(down("1"), down("2"))

    feed.one(up("2"))

    assert rule_of(feed).canary == "2"


def test_paused_canary_stays_paused_while_the_service_is_down(feed: Feed) -> None:
    feed.one(replace(up("2"), health="starting"))
    write(feed, in_state(rule_of(feed), "paused", "", feed.now_ms))

    feed.apply(down("1"), up("2"))

    assert rule_of(feed).canary == "2"


def test_only_a_successful_transaction_starts_a_canary(feed: Feed) -> None:
    new = OnService("set", "n", ("i2",), instance("i2", version="2", node="n"), is_server=True)
    feed.apply(Transact([new, CheckKey("missing", 3)]))
    assert (rule_of(feed).rollout, len(feed.catalog.rule_history.changes)) == (None, 0)

    feed.apply(Transact([new, PutKey("k", b"")]))

    assert (shares(feed), len(feed.catalog.rule_history.changes)) == ({"1": 95, "2": 5}, 1)


@pytest.mark.parametrize("order", [1, -1], ids=["before", "after"])
def test_manual_rollout_may_precede_or_follow_its_version(order: int) -> None:
    feed = Feed()

    feed.apply(up("1"), *(SetRouting("orders", canary_rule("2", limit=0), 0), up("2"))[::order])

    assert shares(feed) == {"1": 95, "2": 5}


@pytest.mark.parametrize(("version", "verdict"), [("1", "canary"), ("2", "accepted")])
def test_snapshot_keeps_the_last_ten_accepted_versions(
    feed: Feed, version: str, verdict: str
) -> None:
    for number in range(2, 12):
        roll_out(feed, str(number), "completed")
        feed.one(down(str(number - 1)))
    feed = Feed(load(dump(feed.catalog)))

    feed.one(up(version))

    assert rule_of(feed).verdict_on(version) == verdict


def test_running_version_is_never_new(feed: Feed) -> None:
    for number in range(2, 12):
        roll_out(feed, str(number), "completed")
    (forgotten,) = shares(feed).keys() - rule_of(feed).accepted

    feed.one(up(forgotten, "another"))

    assert rule_of(feed).canary is None


@pytest.mark.parametrize(
    ("rule", "is_stopped", "end", "verdict"),
    [
        (canary_rule("2"), False, ("completed", "not measured"), "accepted"),
        (canary_rule("2", is_failing=True), False, ("rolled_back", ""), "rejected"),
        (canary_rule("2"), True, ("canceled", ""), "canary"),
        (canary_rule("2", state="paused", has_failed=True), False, ("rolled_back", ""), "rejected"),
        (
            canary_rule("2", plan=RolloutPlan(require_evidence=True)),
            False,
            ("rolled_back", ""),
            "rejected",
        ),
    ],
)
def test_newer_version_overtakes_a_canary(
    feed: Feed, rule: RoutingRule, is_stopped: bool, end: tuple[str, str], verdict: str
) -> None:
    feed.one(up("2"))
    write(feed, rule)
    if is_stopped:
        feed.one(down("2"))

    feed.one(up("3"))

    ended = (feed.catalog.rule_history.changes[-2].rule or RoutingRule()).rollout
    assert ended is not None
    assert ((ended.state, ended.label), shares(feed)["3"]) == (end, 5)
    feed.one(up("2", "another"))
    assert rule_of(feed).verdict_on("2") == verdict


# Rule 4: A rejected version gets calls only when no other version can take them.


@pytest.mark.parametrize("end", ["rolled_back", "aborted"])
def test_rejected_version_gets_calls_only_while_it_is_alone(feed: Feed, end: RolloutState) -> None:
    roll_out(feed, "2", end)

    feed.apply(down("1"), down("2"), up("2"))
    assert shares(feed) == {"2": 100}
    feed.one(up("1"))

    assert shares(feed) == {"1": 100, "2": 0}


def test_rejected_version_is_the_baseline_if_no_other_runs(feed: Feed) -> None:
    roll_out(feed, "2", "rolled_back")

    feed.apply(down("1"), up("3"))

    assert shares(feed) == {"2": 95, "3": 5}


def test_rejection_outlasts_a_split(feed: Feed) -> None:
    roll_out(feed, "2", "rolled_back")

    feed.one(SetRouting("orders", RoutingRule({"2": 100})))
    assert shares(feed) == {"1": 0, "2": 100}
    feed.one(SetRouting("orders", None))

    assert shares(feed) == {"1": 100, "2": 0}


@pytest.mark.parametrize(("version", "share"), [("2", 5), ("3", 0)])
def test_snapshot_keeps_the_last_ten_rejected_versions(
    feed: Feed, version: str, share: int
) -> None:
    for number in range(2, 13):
        roll_out(feed, str(number), "rolled_back")
        feed.one(down(str(number)))
    feed = Feed(load(dump(feed.catalog)))

    feed.one(up(version))

    assert shares(feed)[version] == share


# Quotas


def test_declarer_pays_for_the_rule_and_a_full_quota_stops_no_canary() -> None:
    feed, ops = secured_feed(quota_bytes=10_000)
    assert feed.apply(ops, AUTOMATIC) == [1]
    assert isinstance(feed.apply(ops, SetRouting("other", RoutingRule({"1": 100})))[0], Refused)

    feed.apply(ADMIN, up("1"), up("2"))

    assert (feed.catalog.owners.owner_of((ROUTING, "orders")), shares(feed)["2"]) == ("ops", 5)


def test_one_entry_judges_only_a_few_new_versions(feed: Feed) -> None:
    feed.apply(*(up(f"v{number}") for number in range(100)))

    assert len(feed.catalog.rule_history.changes) <= 5


@pytest.mark.parametrize("is_paused", [False, True])
def test_overtaken_canary_is_rejected_if_paused_or_unhealthy(feed: Feed, is_paused: bool) -> None:
    if is_paused:
        roll_out(feed, "2", "paused")
    else:
        feed.one(Register(instance("i2", version="2"), health="starting"))

    feed.one(up("3"))

    assert (rule_of(feed).rejected, rule_of(feed).canary) == (("2",), "3")
