"""Tests for the validation of trust rules, and for the matching of claims."""

from typing import Any

import pytest
from msgspec.structs import replace

from waypost._base.protocol.access.claims import select_claims
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import (
    Match,
    TrustRule,
    grants_for,
    match_claims,
    validate_trust_rule,
)
from waypost.errors import Invalid

RULE = TrustRule("prod", "https://issuer.invalid", "waypost", "shop:{name}", Grants(("{name}",)))
GITHUB = "https://token.actions.githubusercontent.com"


def requiring(*claims: str, **changes: Any) -> TrustRule:
    pairs = tuple(claim.partition("=")[::2] for claim in claims)
    return replace(RULE, **{"claims": pairs, "grants": Grants(), **changes})


def name_for(rule: TrustRule, payload: dict[str, Any]) -> str | None:
    validate_trust_rule(rule)
    match = match_claims(rule, select_claims(payload, dict(rule.globs)))
    return match.name if isinstance(match, Match) else None


@pytest.mark.parametrize("name", ["", "*", "a*", "a/b", "a:b", "a.b", "Orders", "a\n", "a" * 64])
def test_name_matches_one_segment(name: str) -> None:
    assert name_for(RULE, {"sub": f"shop:{name}"}) is None


@pytest.mark.parametrize(
    ("glob", "value", "name"),
    [
        ("repo:acme@1/{name}@{any}:ref", "repo:acme@1/orders@345:ref", "orders"),
        ("repo:acme/{name}:*", "repo:acme/orders:ref:refs/heads/release/1.2", "orders"),
        ("repo:acme/*:ref:main", "repo:acme/orders:ref:main", "prod"),
        ("repo:acme/*:ref:main", "repo:acme/orders:environment:a:ref:main", None),
        ("repo:acme*", "repo:acme-rival/orders", None),
        ("shop:{any}", "shop:a:b", None),
        ("shop:{any}", "shop:", None),
        ("*@example.com", "ann@example.com", "prod"),
        ("*@example.com", "ann@exampleXcom", None),
        ("*@example.com", "ann@example.com.invalid", None),
        ("*", "a:b/c", "prod"),
        ("*", "", None),
        ("*", "a\nb", None),
        ("*", "\ud800", None),
        ("*", None, None),
        ("*", {"a": "b"}, None),
        ("*", [], None),
        ("true", True, "prod"),
        ("true", 1, None),
        ("42", 42, "prod"),
        ("ops", ["dev", "ops"], "prod"),
        ("ops", [["ops"]], None),
        ("app:{name}", ["ops", "app:pay"], "pay"),
        ("app:{name}", ["app:orders", "app:pay"], None),
    ],
)
def test_glob_matches(glob: str, value: object, name: str | None) -> None:
    assert name_for(requiring(f"c={glob}"), {"c": value}) == name


def test_every_claim_must_match() -> None:
    rule = requiring("azp={name}", "groups=a", "groups=b")
    assert name_for(rule, {"azp": "orders", "groups": ["b", "a"]}) == "orders"
    assert name_for(rule, {"azp": "orders", "groups": ["a"]}) is None
    assert name_for(rule, {"groups": ["a", "b"]}) is None


def test_only_a_leading_slash_makes_a_pointer() -> None:
    payload = {"a.b/c": "flat", "a.b": {"c": "nested", "d/~": "escaped"}}
    for claim, name in ("a.b/c", "flat"), ("/a.b/c", "nested"), ("/a.b/d~1~0", "escaped"):
        assert name_for(requiring(claim + "={name}"), payload) == name
    assert name_for(requiring("/a.b/c/d={name}"), payload) is None


def test_lowercasing_accepts_only_ascii() -> None:
    rule = replace(RULE, lowercases_name=True)
    assert name_for(rule, {"sub": "shop:Orders"}) == "orders"
    assert name_for(rule, {"sub": "SHOP:orders"}) is None
    assert name_for(rule, {"sub": "shop:\N{KELVIN SIGN}eys"}) is None


@pytest.mark.parametrize("grant", ["register", "resolve", "operate"])
def test_name_has_dots_only_if_it_names_no_service(grant: str) -> None:
    machine = f"ip-10-0-0-1.{'a' * 63}.internal"
    rule = requiring("node={name}", grants=Grants(resolve=("*",), agent=("{name}",)))
    assert name_for(rule, {"node": machine}) == machine
    assert grants_for(rule, machine).agent == (machine,)

    rule = replace(rule, grants=replace(rule.grants, **{grant: ("shop/{name}",)}))
    assert name_for(rule, {"node": "a.b"}) is None


@pytest.mark.parametrize(
    "rule",
    [
        replace(RULE, name="a@b"),
        replace(RULE, issuer="http://issuer"),
        replace(RULE, audience=""),
        replace(RULE, grants=Grants(admin=True)),
        replace(RULE, lifetime_ms=0),
        replace(RULE, jwks_file="keys"),
        replace(RULE, jwks_url="http://issuer"),
        replace(RULE, jwks_file="/keys", jwks_url=RULE.issuer),
        replace(RULE, leeway_ms=-1),
        requiring(),
        requiring(*(f"c{number}=a" for number in range(9))),
        requiring("sub"),
        requiring("=a"),
        requiring("sub={other}"),
        requiring("sub={name}:{name}"),
        requiring("sub={name}", "azp={name}"),
        requiring("sub=shop:*", grants=RULE.grants),
        requiring("sub=shop:*", lowercases_name=True),
        requiring("sub=shop:{name}-{any}"),
        requiring("sub=*.{name}"),
        requiring("sub=*@*"),
        requiring("sub=*", issuer=GITHUB),
        requiring("sub=repo:*/{name}:*", issuer=GITHUB),
        requiring("repository=acme*/{name}", "ref=refs/heads/main", issuer=GITHUB),
    ],
)
def test_unsafe_rule_is_invalid(rule: TrustRule) -> None:
    with pytest.raises(Invalid):
        validate_trust_rule(rule)


@pytest.mark.parametrize("claim", ["sub=repo:acme/*", "repository=acme/*", "repository_owner_id=1"])
def test_public_issuer_is_accepted_with_an_owner(claim: str) -> None:
    validate_trust_rule(requiring(claim, issuer=GITHUB))


def test_glob_of_the_subject_is_the_same_rule_as_its_pair() -> None:
    paired = TrustRule(
        RULE.name, RULE.issuer, RULE.audience, (("sub", "shop:{name}"),), RULE.grants
    )

    assert isinstance(RULE.claims, str)
    assert RULE.without_catalog_state == paired
