"""The catalog applies all entries of a configuration or none."""

import pytest
from hypothesis import HealthCheck, given, settings
from msgspec.structs import replace

from tests.support.configurations import CONFIGURATIONS
from tests.support.routing import canary_rule
from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.access.credentials import DNS
from waypost._base.protocol.access.identities import Grants, Quota, sha256_of
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.commands import (
    ActFor,
    Apply,
    Outcome,
    PutIdentity,
    Refused,
    Register,
    SetAccess,
    SetRouting,
)
from waypost._base.protocol.native.declarations import DeclaredService, EntrySource
from waypost._server.catalog.configuration import declarations
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog

RULE = TrustRule("a", "https://a.invalid", "a", (("sub", "*"),), Grants())


def state_of(catalog: Catalog) -> object:
    keys = declarations.stored_keys(catalog)
    entries = {key: declarations.stored_entry(catalog, key, None) for key in keys}
    return entries, dict(catalog.declarations.sources)


def declaring(*names: str) -> Apply:
    return Apply("git", dict.fromkeys(names, DeclaredService()), prunes=True)


@pytest.mark.slow
@settings(max_examples=25, suppress_health_check=list(HealthCheck))
@given(CONFIGURATIONS, CONFIGURATIONS)
def test_result_depends_only_on_the_last_accepted_configuration(old: Apply, new: Apply) -> None:
    feed, fresh = Feed(), Feed()
    feed.one(old)
    before = state_of(feed.catalog)
    rivals = {"a": RULE, "b": replace(RULE, name="b", jwks_url="https://b.invalid")}

    feed.refused(replace(new, trust=new.trust | rivals))
    assert state_of(feed.catalog) == before
    restored = Feed(load(dump(feed.catalog)))
    restored.one(new)
    fresh.one(new)
    assert state_of(restored.catalog) == state_of(fresh.catalog)
    assert restored.one(new) == 0


def test_trust_rules_are_checked_against_their_new_values() -> None:
    feed, rules = Feed(), {"a": RULE, "b": replace(RULE, name="b")}
    feed.one(Apply("git", trust=rules))

    moved = {name: replace(rule, jwks_url="https://b.invalid") for name, rule in rules.items()}

    assert feed.one(Apply("git", trust=moved)) == 2


def test_rollout_and_instances_outlive_changes_to_the_declaration() -> None:
    feed = Feed()
    feed.one(Register(instance()))
    feed.one(SetRouting("orders", canary_rule("2"), 0))
    rule = feed.catalog.routing("orders")

    for command in declaring("orders"), declaring():
        assert feed.one(command) == 1
        assert (feed.catalog.routing("orders"), feed.ids()) == (rule, ["i-1"])


def test_pruning_the_dns_identity_does_not_restore_its_default_grant() -> None:
    feed = Feed()
    feed.one(Apply("git", identities={DNS: Grants(resolve=("web",))}))

    feed.one(declaring())

    assert feed.catalog.identities.by_name[DNS].grants == Grants()


def test_declarations_count_toward_the_quota() -> None:
    feed = Feed()
    feed.one(PutIdentity("team", Grants(operate=("*",)), sha256_of("team")))
    feed.one(SetAccess(True, has_operators=True))
    team = ActFor("team", feed.catalog.identities.by_name["team"].generation)

    def outcome(*names: str) -> Outcome:
        return feed.apply(replace(team, quota=Quota(1, 1, 20_000)), declaring(*names))[0]

    assert isinstance(outcome("a", "b", "c"), Refused)
    assert (outcome("a", "b"), outcome("a", "b")) == (2, 0)
    assert isinstance(outcome("a", "b", "c"), Refused)
    assert outcome("c", "d") == 4
    assert (outcome(), feed.catalog.owners.total_of("team").bytes) == (2, 0)


def test_subjects_of_a_trust_rule_do_not_share_a_source() -> None:
    feed = Feed()
    feed.one(SetAccess(True, has_operators=True))
    shop, ads = (declarations.applier_of(feed.catalog, name) for name in ("shop@ci", "ads@ci"))
    source = EntrySource("git", "", shop.identity)

    assert (shop.acts_for(source), ads.acts_for(source)) == (True, False)


def test_open_registry_limits_its_declarations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(declarations, "DECLARATIONS_MAX", 2)
    feed = Feed()
    feed.one(declaring("a", "b"))

    feed.refused(declaring("a", "b", "c"))
    assert feed.one(declaring("c", "d")) == 4


def test_anonymous_client_cannot_change_identities_once_there_is_an_admin() -> None:
    feed = Feed()
    feed.one(Apply("git", identities={"orders": Grants()}))
    feed.one(PutIdentity("ann", Grants(admin=True), sha256_of("ann")))

    feed.refused(Apply("git", identities={"orders": Grants(admin=True)}))
    assert feed.one(declaring()) == 0
