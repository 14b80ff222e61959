"""Tests for identities in the catalog, which checks permissions again when applying a write."""

import pytest

from tests.unit.server.catalog.feed import Feed, instance
from waypost._base.protocol.access.identities import CREDENTIALS_MAX, Grants, Identity
from waypost._base.protocol.native.commands import (
    IDENTITY_CHANGED,
    ActFor,
    AddCredential,
    Command,
    ExpireCredentials,
    PutIdentity,
    Refused,
    Register,
    RevokeIdentity,
    SetAccess,
    Sweep,
)
from waypost._server.catalog.snapshot_format import digest, dump, load

ADMIN = PutIdentity("ann", Grants(admin=True), b"a" * 32)
ORDERS = PutIdentity("orders", Grants(register=("orders",)), b"o" * 32)


def act_for(feed: Feed, name: str) -> Command:
    return ActFor(name, feed.catalog.identities.by_name[name].generation)


def code(outcome: object) -> str:
    assert isinstance(outcome, Refused), outcome
    return outcome.code


def secured() -> Feed:
    feed = Feed()
    feed.apply(ORDERS)
    feed.apply(ADMIN)
    assert feed.apply(act_for(feed, "ann"), SetAccess(True)) == [0]
    return feed


def test_write_of_an_earlier_generation_is_refused() -> None:
    feed = secured()
    earlier = act_for(feed, "orders")
    feed.apply(act_for(feed, "ann"), AddCredential("orders", b"n" * 32, 1))

    late = feed.apply(earlier, Register(instance("o-1")), Register(instance("o-2")))

    assert [code(each) for each in late] == [IDENTITY_CHANGED] * 2
    assert not feed.catalog.service_names()
    assert feed.apply(act_for(feed, "orders"), Register(instance("o-1"))) != late


def test_recreated_identity_refuses_pending_writes() -> None:
    feed = secured()
    earlier = act_for(feed, "orders")

    feed.apply(act_for(feed, "ann"), RevokeIdentity("orders"), ORDERS)

    assert code(feed.apply(earlier, Register(instance()))[0]) == IDENTITY_CHANGED


def test_enforced_catalog_refuses_anonymous_writes() -> None:
    feed = secured()

    assert code(feed.apply(Register(instance()))[0]) == "denied"
    assert code(feed.apply(SetAccess(False))[0]) == "denied"
    assert feed.apply(Sweep()) == [0], "a node's own writes need no identity"


def test_first_enforcement_applies_only_without_identities() -> None:
    new, used = Feed(), Feed()
    used.apply(ORDERS)

    for feed in (new, used):
        assert feed.apply(SetAccess(True, is_first=True)) == [0]

    assert new.catalog.identities.is_enforced
    assert not used.catalog.identities.is_enforced
    operator = ActFor("operator", 0)
    assert new.apply(operator, ORDERS, ADMIN) == [1, 1]
    assert code(new.apply(operator, RevokeIdentity("ann"))[0]) == "rejected", "the only admin"


def test_identities_survive_a_snapshot() -> None:
    feed = secured()

    loaded = load(dump(feed.catalog))

    assert digest(loaded) == digest(feed.catalog)
    table = loaded.identities
    assert table.is_enforced
    assert table.has_admin
    assert table.by_token_hash == {b"a" * 32: "ann", b"o" * 32: "orders"}
    assert code(Feed(loaded).apply(Register(instance()))[0]) == "denied"


def test_token_expires_by_the_entrys_timestamp() -> None:
    feed = secured()
    feed.apply(act_for(feed, "ann"), AddCredential("orders", b"n" * 32, 1_000))
    assert feed.catalog.identities.next_end_ms == feed.now_ms + 1_000

    assert feed.apply(ExpireCredentials(), later_ms=999) == [0]
    assert feed.apply(ExpireCredentials(), later_ms=1) == [1]

    assert list(feed.catalog.identities.by_token_hash) == [b"a" * 32, b"n" * 32]
    assert feed.catalog.identities.next_end_ms == 0


@pytest.mark.parametrize("later_ms", [1, 1_000, 10**12])
def test_rotation_repeats_the_lifetime_even_after_an_expiry(later_ms: int) -> None:
    feed = Feed()
    feed.apply(PutIdentity("ci", Grants(), b"c" * 32, 1_000))
    feed.apply(PutIdentity("ci", Grants(viewer=True), b"", replaces=True))
    feed.apply(ExpireCredentials(), later_ms=later_ms)

    feed.apply(AddCredential("ci", b"n" * 32, 0))

    (token,) = feed.catalog.identities.by_name["ci"].credentials
    assert token.until_ms == feed.now_ms + 1_000


def test_oldest_token_is_dropped_at_the_limit() -> None:
    feed = secured()
    for number in range(CREDENTIALS_MAX + 1):
        assert feed.apply(
            act_for(feed, "ann"), AddCredential("orders", bytes([number]) * 32, 9)
        ) == [0]

    orders: Identity = feed.catalog.identities.by_name["orders"]
    assert [credential.sha256[0] for credential in orders.credentials] == [1, 2, 3, 4]
    assert len(feed.catalog.identities.by_token_hash) == CREDENTIALS_MAX + 1


def test_identities_cannot_share_a_token() -> None:
    feed = secured()
    pay = PutIdentity("pay", Grants(), ORDERS.sha256)

    assert code(feed.apply(act_for(feed, "ann"), pay)[0]) == "rejected"
    taken = AddCredential("ann", ORDERS.sha256, 1)
    assert code(feed.apply(act_for(feed, "ann"), taken)[0]) == "rejected"


def test_repeated_identity_changes_nothing() -> None:
    feed = secured()
    before = feed.catalog.identities.by_name["orders"]

    assert feed.apply(act_for(feed, "ann"), ORDERS) == [0]

    assert feed.catalog.identities.by_name["orders"] == before
    other = PutIdentity("orders", Grants(register=("pay",)), ORDERS.sha256)
    assert code(feed.apply(act_for(feed, "ann"), other)[0]) == "rejected"


def test_grants_are_not_added_to_an_identity_that_has_changed() -> None:
    feed, read = Feed(), Grants(resolve=("a",))
    feed.one(PutIdentity("web", read, b"web"))
    first, second = (
        PutIdentity("web", Grants(resolve=("a", name)), b"", replaces=True, previous=read)
        for name in "bc"
    )

    assert feed.one(first) == 1
    assert isinstance(feed.apply(second)[0], Refused)
