"""Tests for the changes of a rollout in the history, the audit log and watches."""

import json
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from tests.support.nodes import running_server
from tests.support.secured import administer, allow, bearer, connected, connection_string_for
from tests.unit.server.catalog.feed import Feed, down, up
from waypost._base.protocol.access.identities import OPERATOR, Grants, Quota
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import (
    ActFor,
    PutIdentity,
    Refused,
    SetAccess,
    SetRouting,
)
from waypost._base.protocol.native.diagnostics import PastChanges
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import Rollout, RoutingRule, validate_rule
from waypost._cli.history import rows_of
from waypost._client.admin import read_audit
from waypost._server.catalog.routing.rollouts import in_state
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.features.diagnostics.history import with_rules
from waypost.errors import Invalid
from waypost.model._limits import RULE_ITEMS_MAX, STRING_CHARS_MAX, TEXT_CHARS_MAX

URL = "http://127.0.0.1:1/secret"
PLAN = RolloutPlan(steps=(10, 100), witnesses=("t-named",), check_url=URL, notify_url=URL)
ROLLOUT = Rollout("2", plan=PLAN, callers=("t-caller",))


def started(rollout: Rollout = ROLLOUT) -> RoutingRule:
    return RoutingRule(rollout=rollout)


async def test_history_describes_each_kind_of_change() -> None:
    feed = Feed()
    feed.apply(up("1"), SetRouting("orders", started(), 0))
    feed.one(up("2"))
    rule = in_state(
        feed.catalog.routing_rules["orders"], "rolled_back", "It is slow.", 0, decided_by=("web",)
    )
    feed.one(SetRouting("orders", rule, rule.revision))
    for split in RoutingRule({"1": 100}), None:
        feed.apply(ActFor(OPERATOR, 0, "http"), SetRouting("orders", split))
    feed.apply(down("1"), up("3"))
    feed.one(up("4"))  # A version that is simply accepted needs no entry.

    request = wire.Inspect("history", limit=10)
    page = await with_rules(PastChanges([]), feed.catalog.rule_history, request, bool, bool)

    changes = page.splits[::-1]
    assert [each.event for each in changes] == ["waiting", "running", "rolled_back", *["split"] * 3]
    named = "; named witnesses: t-named"
    assert [str(row[3]) for row in rows_of(changes, with_service=False)] == [
        f"version 2: waiting for its first instance{named}",
        f"version 2: running at step 1 of 2 with at most 10% of the calls{named}",
        f"version 2: rolled back. It is slow; decided by: web{named}",
        "1=100",
        "removed",
        "the rejected versions that ran have become the baseline of a new one",
    ]


@pytest.mark.slow
async def test_only_operators_see_witnesses_and_nobody_sees_urls(tmp_path: Path) -> None:
    rule = started(replace(ROLLOUT, limit=10))
    rule = in_state(rule, "paused", "It is slow.", 0, decided_by=("t-witness",))
    names = ("t-witness", "t-named")
    async with running_server(NodeConfig(data_dir=str(tmp_path))) as server:
        tokens = [
            (await allow(server, "ops", operate=("orders",)), True),
            (await allow(server, "viewer", viewer=True), True),
            (await allow(server, "other", operate=("stock",)), False),
            (await allow(server, "orders"), False),
        ]
        await administer(server, "secure")
        await server.registry.write_as_node([SetRouting("orders", rule, 0)])

        for token, sees_names in tokens:
            for path in ("history", "history?service=orders", "releases/orders"):
                text = (await server.request(f"/api/v1/{path}", headers=bearer(token))).text
                assert ("It is slow." in text, "secret" in text) == (True, False)
                assert [name in text for name in names] == [sees_names] * len(names)
            async with connected(server, token) as peer:
                peer.request(wire.WATCH, wire.Watch("orders", rule=True))
                kind, _, body = await peer.frame()
            assert kind == wire.RULE
            sent = wire.decode_rule(body)
            assert sent is not None
            assert sent.rollout == Rollout("2", 10, state="paused")
            assert len(body) < 150
        chunks = read_audit(connection_string_for(server), 60_000, wire.AUDIT)
        audit = b"".join([chunk async for chunk in chunks])

    assert b"secret" not in audit
    did = next(d for line in audit.splitlines() for d in json.loads(line)["did"] if "rollout" in d)
    roles = ("decided_by", "named_witnesses")
    assert [did[role] for role in roles] == [[name] for name in names]


def test_history_outlasts_16_of_the_largest_rules() -> None:
    def longest(first: int) -> tuple[str, ...]:  # Each of these characters takes four bytes.
        return tuple(chr(0x20000 + first + n) * TEXT_CHARS_MAX for n in range(RULE_ITEMS_MAX))

    shares, tenants = dict.fromkeys(longest(0), 100 / RULE_ITEMS_MAX), ("t" * 64,) * RULE_ITEMS_MAX
    url = f"{URL}{chr(0x20000) * STRING_CHARS_MAX}"[:STRING_CHARS_MAX]
    plan = replace(PLAN, witnesses=longest(100), check_url=url, notify_url=url)
    rollout = replace(ROLLOUT, plan=plan, callers=tenants, decided_by=tenants)
    rule = RoutingRule(shares, rollout, rejected=longest(200)[:10], accepted=longest(300)[:10])
    feed = Feed()

    for n in range(16):
        feed.one(SetRouting("hostile", validate_rule(rule.with_rollout(since_ms=n)), n))

    assert len(feed.catalog.rule_history.changes) == 16
    assert b"secret" not in msgspec.msgpack.encode(list(feed.catalog.rule_history.changes))


def test_plan_counts_toward_the_quota() -> None:
    feed, admin = Feed(), ActFor(OPERATOR, 0)
    feed.apply(admin, PutIdentity("ops", Grants(operate=("*",)), bytes(32)))
    feed.apply(admin, SetAccess(is_enforced=True, has_operators=True))
    generation = feed.catalog.identities.by_name["ops"].generation
    ops = ActFor("ops", generation, "http", "127.0.0.1", Quota(0, 0, 2_000))
    large = replace(ROLLOUT, plan=replace(PLAN, check_url=URL + "x" * 2_000))

    outcomes = [
        feed.apply(ops, SetRouting("orders", started(each), 0))[0] for each in (large, ROLLOUT)
    ]

    assert list(map(type, outcomes)) == [Refused, int]


def test_witness_with_control_characters_is_refused() -> None:
    with pytest.raises(Invalid, match="witnesses"):
        validate_rule(started(replace(ROLLOUT, plan=replace(PLAN, witnesses=("a\x1b[2J",)))))
