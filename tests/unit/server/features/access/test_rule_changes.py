"""Tests for changing and removing trust rules."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, connection_string_for
from tests.support.waiting import wait_until
from tests.support.workload_logins import (
    KEY,
    OTHER_KEY,
    RULE,
    change_rule,
    jwks,
    log_in,
    signed,
    with_jwt,
)
from tests.support.workload_logins import rule as rule  # noqa: PLC0414
from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.access.claims import Claims
from waypost._base.protocol.access.identities import Credential, Grants, Identity
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.admin_wire import Ended
from waypost._base.protocol.native.commands import (
    ActFor,
    Attach,
    DropTrustRule,
    ExpireCredentials,
    LogIn,
    Outcome,
    PurgeRevoked,
    PutTrustRule,
    Refused,
    Register,
)
from waypost._client.admin import read_status
from waypost._client.registry import core_of
from waypost._server.catalog.access import token_expiry, trust_rules, workloads
from waypost._server.catalog.access.session_ids import session_of
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.features.access import issuer_keys, workload_logins
from waypost._server.features.access.signature_checks import SignatureChecks
from waypost.errors import Denied, Rejected, Unauthenticated, Unavailable

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node"), dns_port=0) as server:
        yield server


def store_login(feed: Feed, name: str, claims: Claims) -> Outcome:
    rule, token = feed.catalog.identities.rules["prod"], b"%d" % feed.catalog.revision
    return feed.apply(LogIn(name, "", rule, Grants(), token, 2**50, "", claims=claims))[0]


def provide(feed: Feed, name: str, count: int) -> None:
    """Register instances with one session."""
    author = ActFor(name, feed.catalog.identities.by_name[name].generation, "", "")
    session = session_of(name, "s")
    instances = (Register(instance(f"{name}-{number}"), session) for number in range(count))
    feed.apply(author, Attach(session, "node", 10_000, 1_000), *instances)


async def test_running_workload_follows_the_new_grants(
    node: LocalServer, rule: TrustRule, tmp_path: Path
) -> None:
    await change_rule(node, rule)
    wider = replace(rule.grants, register=("{name}", "{name}-admin"))
    with pytest.raises(Rejected, match="--replace"):
        await administer(node, "trust", rule=replace(rule, grants=wider))
    async with waypost.connect(with_jwt(node, tmp_path / "jwt", signed())) as registry:
        await registry.register("orders", host="127.0.0.1", port=80, wait=True)
        connection = core_of(registry).channel.connection

        assert await change_rule(node, rule, grants=wider) == Ended()
        await registry.register("orders-admin", host="127.0.0.1", port=80, wait=True)
        assert await change_rule(node, rule) == Ended()
        with pytest.raises(Denied):
            await registry.register("orders-admin", host="127.0.0.1", port=81, wait=True)

        assert node.node.catalog.service("orders")
        assert core_of(registry).channel.connection is connection


async def test_narrowed_claim_ends_only_the_subjects_that_no_longer_match(
    node: LocalServer, rule: TrustRule
) -> None:
    await change_rule(node, rule, claims=(("sub", "{name}:*"),))
    kept, *lost = [
        connection_string_for(node, (await log_in(node, signed(sub=subject))).token)
        for subject in ("orders:main", "orders:fork", "pay:fork")
    ]

    assert await change_rule(node, rule, claims=(("sub", "{name}:main"),)) == Ended(1, 2)

    await read_status(kept)
    for each in lost:
        with pytest.raises(Unauthenticated, match="revoked"):
            await read_status(each)
    assert list(node.node.catalog.identities.by_name) == ["orders@prod"]


async def test_token_without_the_new_claim_must_log_in_again(
    node: LocalServer, rule: TrustRule, tmp_path: Path
) -> None:
    await change_rule(node, rule)
    other = connection_string_for(node, (await log_in(node, signed(team="b"))).token)
    async with waypost.connect(with_jwt(node, tmp_path / "jwt", signed(team="a"))) as registry:
        await registry.register("orders", host="127.0.0.1", port=80, wait=True)

        ended = await change_rule(node, rule, claims=(*rule.globs, ("team", "a")))

        assert ended.tokens
        assert not ended.instances
        with pytest.raises(Unauthenticated, match="expired"):
            await read_status(other)
        await wait_until(lambda: node.node.catalog.identities.by_token_hash, "the client logs in")
        assert node.node.catalog.service("orders")


async def test_any_number_of_subjects_can_share_a_name(
    node: LocalServer, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workload_logins, "SHARED_TOKENS_MAX", 2)
    await change_rule(node, rule, claims=(("sub", "{name}:*"),))

    for subject in "x" * workload_logins.RECORDED_BYTES_MAX, *"abcdef":
        await log_in(node, signed(sub=f"orders:{subject}"))

    tokens = node.node.catalog.identities.by_name["orders@prod"].credentials
    assert [each.claims for each in tokens if each.claims] == [{"sub": "orders:a"}]
    assert len(tokens) <= 3  # A period may end between two logins.


@pytest.mark.parametrize(
    ("changes", "state"),
    [
        ({"lifetime_ms": 5_000, "jwks_file": "/keys"}, "valid"),
        ({"claims": (("node", "{name}"), ("sub", "s*"))}, "valid"),
        ({"claims": (("node", "{name}"), ("groups", "other"))}, "expired"),
        ({"audience": "other"}, "expired"),
        ({"claims": (("new", "a"), ("node", "{name}"), ("sub", "other"))}, "revoked"),
        ({"claims": (("sub", "{name}"),)}, "revoked"),
        ({"claims": (("sub", "*"),), "grants": Grants()}, "revoked"),
        ({"issuer": "https://other.invalid"}, "revoked"),
        ({"grants": Grants(register=("{name}",))}, "revoked"),
        ({"grants": Grants(keys=("k" * 506 + "{name}",))}, "revoked"),
    ],
)
def test_change_keeps_only_the_tokens_that_are_known_to_match(
    changes: dict[str, Any], state: str
) -> None:
    feed, name = Feed(), "m1.example@prod"
    claims = ("groups", "ops"), ("node", "{name}")
    rule = replace(RULE, claims=claims, grants=Grants(agent=("{name}",)))
    feed.one(PutTrustRule(rule))
    store_login(feed, name, {"sub": "s", "groups": ("ops",), "node": "m1.example"})
    provide(feed, name, 1)
    feed = Feed(load(dump(feed.catalog)))

    feed.one(PutTrustRule(replace(rule, **changes), replaces=True))

    table = feed.catalog.identities
    assert bool(table.by_token_hash) == (state == "valid")
    assert bool(table.by_expired_hash) == (state == "expired")
    assert bool(feed.catalog.service("orders")) == (state != "revoked")


def test_large_removal_takes_several_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust_rules, "PURGE_MAX", 10)
    feed = Feed()
    feed.one(PutTrustRule(RULE))
    for name in "b@prod", "a@prod":
        store_login(feed, name, {})
        provide(feed, name, 15)

    feed.one(DropTrustRule("prod"))

    assert not feed.catalog.identities.by_token_hash
    assert feed.catalog.services.instance_count == 20
    feed.one(PutTrustRule(RULE))
    refusal = store_login(feed, "b@prod", {})
    assert isinstance(refusal, Refused)
    assert refusal.code == Unavailable.code
    restarted = Feed(load(dump(feed.catalog)))
    for _ in range(3):
        for each in feed, restarted:
            each.one(PurgeRevoked())
        assert list(dump(restarted.catalog)) == list(dump(feed.catalog))
    catalog = feed.catalog
    assert (catalog.identities.by_name, catalog.owners.owned, len(catalog.sessions)) == ({}, {}, 0)
    assert store_login(feed, "b@prod", {}) == 0


@pytest.mark.parametrize(
    ("changes", "is_refused"),
    [
        ({}, True),
        ({"claims": (("sub", "*"),), "grants": Grants()}, True),
        ({"claims": (("sub", "shop:a"), ("team", "{name}"))}, True),
        ({"claims": (("sub", "shop"), ("team", "{name}"))}, False),
        ({"claims": (("sub", "shop2:{name}"),)}, False),
        ({"audience": "other"}, False),
        ({"jwks_url": ""}, False),
        ({"name": RULE.name}, False),
    ],
)
def test_key_url_cannot_take_the_logins_of_another_rule(
    changes: dict[str, Any], is_refused: bool
) -> None:
    feed, other = Feed(), replace(RULE, name="other", jwks_url="https://other.invalid")
    feed.one(PutTrustRule(RULE))

    (outcome,) = feed.apply(PutTrustRule(replace(other, **changes), replaces=True))

    assert isinstance(outcome, Refused) == is_refused


@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize("file", ["jwks", "copy"])
async def test_later_rule_captures_no_login(
    node: LocalServer,
    rule: TrustRule,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    file: str,
    has_room: bool,
) -> None:
    (tmp_path / file).write_text(jwks(KEY))
    other = replace(rule, name="a", jwks_file=str(tmp_path / file), leeway_ms=3_600_000)
    await change_rule(node, other, claims=(("sub", "other:{name}"),))
    await change_rule(node, rule)
    await change_rule(node, other)
    await change_rule(node, other, name="b")
    await change_rule(node, rule, lifetime_ms=600_000, claims=(*rule.globs, ("aud", "*")))

    with pytest.raises(Unauthenticated, match="expired"):
        await log_in(node, signed(exp=time.time() - 600))
    monkeypatch.setattr(SignatureChecks, "has_room", lambda *_: has_room)
    assert (await log_in(node, signed())).identity == "orders@prod"
    assert [each.name for each in (await administer(node, "list")).rules] == ["prod", "a", "b"]


@pytest.mark.parametrize("has_old_keys", [True, False])
async def test_copied_keys_get_no_login_while_the_original_is_unavailable(
    node: LocalServer, rule: TrustRule, tmp_path: Path, has_old_keys: bool
) -> None:
    original = tmp_path / "original"
    if has_old_keys:
        original.write_text(jwks(OTHER_KEY))
    await change_rule(node, rule, jwks_file=str(original))
    original.unlink(missing_ok=True)
    await change_rule(node, rule, name="copy")

    with pytest.raises(Unavailable, match="Another trust rule"):
        await log_in(node, signed())


async def test_older_rule_can_neither_copy_nor_block_the_key_of_another_cluster(
    node: LocalServer, rule: TrustRule, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "older").write_text(jwks(OTHER_KEY))
    older = replace(rule, name="older", jwks_file=str(tmp_path / "older"))
    await change_rule(node, older)
    await change_rule(node, rule)
    assert (await log_in(node, signed(OTHER_KEY))).identity == "orders@older"
    assert (await log_in(node, signed())).identity == "orders@prod"
    catalog = node.node.catalog
    assert load(dump(catalog)).identities.rules == catalog.identities.rules

    (tmp_path / "older").write_text(jwks(KEY))
    await change_rule(node, older)
    assert (await log_in(node, signed(sub="shop:pay"))).identity == "pay@prod"

    (tmp_path / "older").write_text("{}")
    monkeypatch.setattr(issuer_keys, "RETRY_NS", 0)
    await change_rule(node, older)
    await change_rule(node, rule, claims=(("sub", "*:{name}"),))
    assert (await log_in(node, signed(sub="shop:cart"))).identity == "cart@prod"


def test_large_expiry_takes_several_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_expiry, "EXPIRY_TOKENS_MAX", 1)
    feed = Feed()
    table = feed.catalog.identities
    for until_ms, name in enumerate(("b@prod", "a@prod", "static"), 1):
        table.put(Identity(name, Grants(), 1, (Credential(name.encode(), until_ms),)))

    assert feed.one(ExpireCredentials()) == 2
    assert (list(table.by_token_hash), table.next_end_ms) == ([b"a@prod"], 2)
    assert feed.one(ExpireCredentials()) == 1


def test_expired_tokens_of_one_rule_displace_none_of_another(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(workloads, "_TOKENS_MAX", 40)
    feed = Feed()
    for name in *(f"{number}@evil" for number in range(12)), "web@prod":
        tokens = tuple(Credential(f"{name}{number}".encode(), 1) for number in range(5))
        feed.catalog.identities.put(Identity(name, Grants(), 1, tokens))

    for _ in range(2):
        feed.one(ExpireCredentials())

    assert len(feed.catalog.identities.by_name["web@prod"].expired) == 5


@pytest.mark.virtual_time
async def test_leader_finishes_a_removal_whose_request_has_failed(
    node: LocalServer, rule: TrustRule, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust_rules, "PURGE_MAX", 1)
    await change_rule(node, rule)
    async with waypost.connect(with_jwt(node, tmp_path / "jwt", signed())) as registry:
        await registry.register("orders", host="127.0.0.1", port=80, wait=True)

        await node.registry.write_as_node([ActFor("operator", 0, "", ""), DropTrustRule("prod")])

        await wait_until(lambda: not node.node.catalog.identities.by_name, "the identity is gone")
