"""Routing rules in the catalog: conditions, limits, snapshots and the audit log."""

import contextlib
import json
from pathlib import Path

import pytest

from tests.support.routing import canary_rule
from tests.unit.server.catalog.feed import ADMIN, Feed, check_invariants, instance, secured_feed
from waypost._base.protocol.native.commands import (
    Deregister,
    LogBatch,
    Outcome,
    Refused,
    Register,
    RevokeIdentity,
    SetRouting,
)
from waypost._base.protocol.routing.rules import RolloutState, RoutingRule
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.routing import rules
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables import routing as routing_table
from waypost._server.registry.audit.trail import AuditTrail

SPLIT = RoutingRule({"1": 95.0, "2": 5.0})


def rolling(state: RolloutState = "running", why: str = "") -> RoutingRule:
    return canary_rule("2", state=state, why=why)


def test_rule_precedes_and_outlives_instances() -> None:
    feed = Feed()
    feed.one(SetRouting("orders", SPLIT))
    assert (list(feed.last.changed), feed.catalog.service_names()) == (["orders"], [])

    feed.one(Register(instance()))
    feed.one(SetRouting("orders", rolling(), 1))
    assert feed.catalog.service_revision("orders") == 3
    feed.one(Deregister("orders", "i-1"))

    assert feed.catalog.routing("orders") == RoutingRule({}, rolling().rollout, 3)
    check_invariants(feed.catalog)


def test_conditional_write_needs_the_current_revision() -> None:
    feed = Feed()
    feed.refused(SetRouting("orders", SPLIT, 1))
    feed.one(SetRouting("orders", SPLIT, 0))
    feed.refused(SetRouting("orders", SPLIT, 0))

    won, lost = feed.apply(SetRouting("orders", rolling(), 2), SetRouting("orders", None, 2))

    assert (won, type(lost)) == (1, Refused)


@pytest.mark.parametrize("state", ["running", "paused"])
def test_split_cannot_displace_an_active_rollout(state: RolloutState) -> None:
    feed = Feed()
    feed.one(SetRouting("orders", rolling(state), 0))
    assert "waypost rollout abort /orders" in feed.refused(SetRouting("orders", SPLIT)).message
    feed.refused(SetRouting("orders", None))

    feed.one(SetRouting("orders", rolling("aborted"), 1))

    assert [feed.one(SetRouting("orders", None)) for _ in range(2)] == [1, 0]


def test_open_registry_limits_the_number_of_rules(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "RULES_MAX", 1)
    feed = Feed()
    feed.one(SetRouting("a", SPLIT))

    feed.refused(SetRouting("b", SPLIT))
    feed.one(SetRouting("a", rolling(), 1))


def test_quota_limits_rules_but_not_ending_a_rollout() -> None:
    feed, ops = secured_feed(quota_bytes=1_000)

    def write(service: str, rule: RoutingRule | None) -> Outcome:
        before = feed.catalog.routing(service) or RoutingRule()
        return feed.apply(ops, SetRouting(service, rule, before.revision))[0]

    assert write("a", rolling()) == 1
    assert isinstance(write("b", SPLIT), Refused)
    assert write("a", rolling("aborted", "x" * 512)) == 1
    assert (write("a", None), write("b", SPLIT)) == (1, 1)

    feed.apply(ADMIN, RevokeIdentity("ops", has_operators=True))
    assert (list(feed.catalog.routing_rules), feed.catalog.owners.owned) == (["b"], {})


def test_only_a_node_may_set_a_rule_without_identity() -> None:
    catalog = secured_feed(quota_bytes=0)[0].catalog
    batch = LogBatch(
        1, [[SetRouting("a", SPLIT)], [SetRouting("b", SPLIT)]], protocols=["http", ""]
    )

    apply_entry(catalog, catalog.revision + 1, batch)

    assert list(catalog.routing_rules) == ["b"]


def test_snapshot_keeps_the_rules_and_their_bounded_history(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(routing_table, "HISTORY_BYTES_MAX", 2_000)
    feed = Feed()
    for number in range(100):
        feed.one(SetRouting(f"s{number}", rolling(), 0))
    chunks, expected = dump(feed.catalog), b"".join(dump(feed.catalog))
    feed.one(SetRouting("later", SPLIT))

    loaded = load(chunks)

    assert b"".join(dump(loaded)) == expected
    assert list(loaded.routing_rules.items()) == list(feed.catalog.routing_rules.items())[:100]
    assert 0 < len(loaded.rule_history.changes) < 20
    assert loaded.rule_history.services_after(98) == {"s98", "s99"}
    assert loaded.rule_history.services_after(1) is None


def test_audit_log_records_operators_and_the_node(tmp_path: Path) -> None:
    feed, ops = secured_feed(quota_bytes=1_000)
    with contextlib.closing(AuditTrail(str(tmp_path), lambda: 0)) as trail:
        for write in (
            (ops, SetRouting("orders", SPLIT)),
            (
                SetRouting(
                    "orders", rolling("rolled_back", "20% errors"), feed.catalog.revision + 1
                ),
            ),
            (ops, SetRouting("orders", None)),
        ):
            feed.apply(*write)
            trail.applied(feed.catalog.revision, feed.last)
        lines = [json.loads(line) for chunk in trail.lines("") for line in chunk.splitlines()]

    what = {"what": "set-routing", "service": "orders"}
    split = what | {"shares": SPLIT.shares}
    step = {"rollout": "2", "state": "rolled_back", "step": 0, "why": "20% errors"}
    assert [(line["by"], *line["did"]) for line in lines] == [
        ("ops", split),
        ("", what | {"shares": {}} | step),
        ("ops", what | {"removed": True}),
    ]
