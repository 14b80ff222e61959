"""The catalog's part of mutual TLS: the stamps of identities, and the enforced services."""

from msgspec.structs import replace

from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.commands import (
    AddCredential,
    Apply,
    Command,
    LogIn,
    PutIdentity,
    PutTrustRule,
    Register,
    RevokeIdentity,
    SetMutualTls,
)
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._server.catalog.snapshot_format import dump, load
from waypost.model import MTLS_KEY, SITE_KEY

WEB = PutIdentity("web", Grants(calls=("orders",)), b"1" * 32)
RULE = TrustRule("ci", "https://ci.invalid", "a", (("sub", "*"),), Grants(calls=("orders",)))


def ends_certificates(feed: Feed, name: str, *commands: Command) -> bool:
    before = feed.catalog.identities.by_name[name].stamp
    for command in commands:
        feed.one(command)
    return load(dump(feed.catalog)).identities.by_name[name].stamp != before


def test_stamp_changes_only_when_all_tokens_end() -> None:
    feed = Feed()
    feed.one(WEB)

    assert not ends_certificates(feed, "web", PutIdentity("web", Grants(), b"", replaces=True))
    assert not ends_certificates(
        feed, "web", Apply("git", identities={"web": WEB.grants}, takes_over=True)
    )
    assert not ends_certificates(feed, "web", AddCredential("web", b"2" * 32, 60_000))
    assert ends_certificates(feed, "web", AddCredential("web", b"3" * 32, 0))
    assert ends_certificates(feed, "web", replace(WEB, sha256=b"4" * 32, replaces=True))
    assert ends_certificates(feed, "web", RevokeIdentity("web"), WEB)


def test_stamp_of_a_workload_changes_when_its_rule_narrows() -> None:
    feed, narrow = Feed(), replace(RULE, claims=(("ref", "main"), ("sub", "*")))
    feed.one(PutTrustRule(RULE))

    def login(token: bytes) -> LogIn:
        rule, claims = feed.catalog.identities.rules["ci"], {"ref": "main", "sub": "web"}
        return LogIn("ci@ci", "web", rule, RULE.grants, token * 32, 2**50, "", claims)

    feed.one(login(b"1"))
    version = feed.catalog.identities.callers_version

    assert not ends_certificates(feed, "ci@ci", login(b"2"))
    assert feed.catalog.identities.callers_version is version
    # Every stored token still matches, but a subject that has logged out may not.
    assert ends_certificates(feed, "ci@ci", PutTrustRule(narrow, replaces=True))
    assert feed.catalog.identities.callers_version is not version
    assert not ends_certificates(feed, "ci@ci", PutTrustRule(RULE, replaces=True))


def test_only_an_explicit_key_changes_the_enforcement() -> None:
    feed = Feed()

    def is_enforced_after(**services: DeclaredService) -> bool:
        feed.one(Apply("git", services, prunes=True))
        return bool(load(dump(feed.catalog)).call_settings("orders").mtls)

    assert is_enforced_after(orders=DeclaredService(mtls="enforced"))
    assert is_enforced_after(orders=DeclaredService())
    assert is_enforced_after()
    assert not is_enforced_after(orders=DeclaredService(mtls="optional"))


def test_enforced_service_refuses_instances_without_a_proxy() -> None:
    feed = Feed()
    feed.one(Apply("git", {"orders": DeclaredService(mtls="enforced")}))

    feed.one(Register(instance("i-1", meta={MTLS_KEY: "1"})))
    for meta in {}, {MTLS_KEY: "1", SITE_KEY: "far"}:
        assert "--mtls" in feed.refused(Register(instance("i-2", meta=meta))).message
    feed.one(SetMutualTls("orders", False))
    feed.one(Register(instance("i-2")))
