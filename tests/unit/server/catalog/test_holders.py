"""Tests for the tokens that have a holder, and for the grant ``deploy``."""

import pytest

from tests.unit.server.catalog.holders import stamp, tokens, write
from waypost._base.protocol.access.identities import (
    CREDENTIALS_MAX,
    HOLDERS_MAX,
    OPERATOR,
    Grants,
    validate_identity,
)
from waypost._base.protocol.native.commands import (
    AddCredential,
    Apply,
    Command,
    ExpireCredentials,
    ObtainToken,
    PutIdentity,
    RevokeIdentity,
    SetAccess,
)
from waypost._server.catalog.state import Catalog
from waypost.errors import Invalid


def regrant(name: str, grants: Grants) -> PutIdentity:
    return PutIdentity(name, grants, b"", replaces=True)


@pytest.fixture
def catalog() -> Catalog:
    """Return a catalog in which "api" has an ordinary token and the holders m1, m4 and m5."""
    catalog = Catalog()
    machines = {"m4": Grants(deploy=("api", "later")), "m5": Grants(deploy=("api",))}
    write(catalog, OPERATOR, SetAccess(True, has_operators=True))
    write(catalog, OPERATOR, Apply("git", identities=machines))
    for name in "api", "db":
        write(catalog, OPERATOR, PutIdentity(name, Grants(), name.encode()))
    for author, holder in (OPERATOR, "m1"), ("m4", "m4"), ("m5", "m5"):
        assert not write(catalog, author, ObtainToken("api", holder.encode(), holder))
    return catalog


def test_token_replaces_only_that_of_its_holder(catalog: Catalog) -> None:
    before = stamp(catalog)

    for _ in range(2):
        assert not write(catalog, "m4", ObtainToken("api", b"new", "m4"))

    assert tokens(catalog) == {b"api", b"m1", b"new", b"m5"}
    assert (catalog.identities.next_end_ms, stamp(catalog)) == (0, before)


def test_identity_cannot_replace_an_admins_token_for_its_name(catalog: Catalog) -> None:
    write(catalog, OPERATOR, ObtainToken("api", b"by admin", "m4"))
    write(catalog, "m4", ObtainToken("api", b"new", "m4"))
    write(catalog, OPERATOR, RevokeIdentity("m4", True))

    assert tokens(catalog) == {b"api", b"m1", b"by admin", b"m5"}


@pytest.mark.parametrize(
    ("author", "command", "code"),
    [
        ("m4", ObtainToken("db", b"x", "m4"), "denied"),
        ("m4", ObtainToken("api", b"x", "m5"), "denied"),
        ("m4", ObtainToken("m4", b"x", "m4"), "denied"),
        ("api", ObtainToken("api", b"x", "api"), "denied"),
        ("m4", ObtainToken("later", b"x", "m4"), "rejected"),
        ("m4", ObtainToken("api", b"m5", "m4"), "rejected"),
        (OPERATOR, ObtainToken("m4", b"x", "m1"), "rejected"),
    ],
)
def test_catalog_refuses(catalog: Catalog, author: str, command: Command, code: str) -> None:
    before = dict(catalog.identities.by_name)

    assert write(catalog, author, command) == code
    assert catalog.identities.by_name == before


@pytest.mark.parametrize(
    "command",
    [
        RevokeIdentity("m4", True),
        regrant("m4", Grants(deploy=("later",))),
        AddCredential("m4", b"new", 0),
        PutIdentity("m4", Grants(deploy=("api",)), b"new", replaces=True),
        Apply("git", identities={"m4": Grants()}),
        Apply("git", identities={"m5": Grants(deploy=("api",))}, prunes=True),
    ],
)
def test_machine_loses_its_tokens_and_certificates(catalog: Catalog, command: Command) -> None:
    before = stamp(catalog)

    assert not write(catalog, OPERATOR, command)

    assert tokens(catalog) == {b"api", b"m1", b"m5"}
    assert stamp(catalog) != before


@pytest.mark.parametrize("grants", [Grants(admin=True), Grants(deploy=("db",))])
@pytest.mark.parametrize("is_applied", [False, True])
def test_promoted_identity_has_no_holders(
    catalog: Catalog, grants: Grants, is_applied: bool
) -> None:
    command = Apply("other", identities={"api": grants}) if is_applied else regrant("api", grants)

    assert not write(catalog, OPERATOR, command)

    assert write(catalog, "m4", ObtainToken("api", b"x", "m4")) == "rejected"
    assert tokens(catalog) == {b"api"}


def test_only_an_immediate_rotation_ends_the_holders_tokens(catalog: Catalog) -> None:
    write(catalog, OPERATOR, AddCredential("m4", b"routine", 10))
    for number in range(2 * CREDENTIALS_MAX):
        write(catalog, OPERATOR, AddCredential("api", b"%d" % number, 10))
    write(catalog, OPERATOR, ExpireCredentials(), at_ms=100)
    assert tokens(catalog) == {b"7", b"m1", b"m4", b"m5"}

    write(catalog, OPERATOR, AddCredential("api", b"new", 0))
    assert tokens(catalog) == {b"new"}


def test_token_with_a_new_expiry_keeps_its_holder(catalog: Catalog) -> None:
    write(catalog, OPERATOR, PutIdentity("api", Grants(), b"m4", 50, replaces=True))
    write(catalog, "m5", ObtainToken("api", b"new", "m5"))
    assert {each.until_ms for each in catalog.identities.by_name["api"].credentials} == {51}

    write(catalog, OPERATOR, ExpireCredentials(), at_ms=100)
    write(catalog, OPERATOR, RevokeIdentity("m4", True))
    assert catalog.identities.owner_of(b"m4") is None


def test_holders_are_bounded(catalog: Catalog) -> None:
    for number in range(HOLDERS_MAX - 3):
        assert not write(catalog, OPERATOR, ObtainToken("api", b"%d" % number, f"h{number}"))

    assert write(catalog, OPERATOR, ObtainToken("api", b"x", "another")) == "rejected"
    assert not write(catalog, "m4", ObtainToken("api", b"x", "m4"))


@pytest.mark.parametrize(
    ("name", "target"),
    [("m4", "*"), ("m4", "a@rule"), ("m4", "operator"), ("m4", "anyone"), ("local", "api")],
)
def test_grant_needs_exact_names_and_a_token(name: str, target: str) -> None:
    with pytest.raises(Invalid):
        validate_identity(name, Grants(deploy=(target,)))
