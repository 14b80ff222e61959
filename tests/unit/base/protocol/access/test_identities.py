"""Tests for the format of generated tokens and the validation of user-supplied tokens."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._base.protocol.access.credentials import validate_token
from waypost._base.protocol.access.identities import (
    Grants,
    covers_service,
    may_register,
    token_of,
    validate_grants,
)
from waypost.errors import Invalid, Unauthenticated
from waypost.model import qualified, validate_service

seeds = st.binary(min_size=32, max_size=32)


@given(seeds, seeds)
def test_tokens_are_alphanumeric_and_unique(a: bytes, b: bytes) -> None:
    token = token_of(a)

    validate_token(token)
    assert token.removeprefix("wpt_").isalnum()
    assert token.isascii()
    assert (token == token_of(b)) == (a == b)


@given(seeds, st.integers(4, 52), st.sampled_from("0aZ"))
def test_truncated_or_mistyped_token_is_rejected(seed: bytes, at: int, letter: str) -> None:
    token = token_of(seed)
    mistyped = token[:at] + letter + token[at + 1 :]

    for wrong in {token[:at], token + letter, mistyped} - {token}:
        with pytest.raises(Unauthenticated, match="Copy it again"):
            validate_token(wrong)


@pytest.mark.parametrize(
    "token",
    [
        "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08",
        "d1b191d6-7fc7-4f6c-95b4-8fbcc368adca",
    ],
)
def test_random_hex_token_is_accepted(token: str) -> None:
    validate_token(token)


@pytest.mark.parametrize(
    "token", ["", "hunter2", "correct-horse-battery-staple-and-more", "0" * 64]
)
def test_guessable_token_is_rejected_with_a_fix(
    token: str,
) -> None:
    with pytest.raises(Invalid, match="openssl rand -hex 32") as caught:
        validate_token(token)

    assert not token or token not in caught.value.message


def test_service_names_in_grants_are_normalized() -> None:
    grants = validate_grants(
        Grants(register=("Orders", "orders", "pay.service.team-a.ns"), resolve=("Te*",))
    )

    assert grants == Grants(register=("orders", "team-a/pay"), resolve=("te*",))


@pytest.mark.parametrize(
    ("name", "full"),
    [
        ("Ratings", "staging/ratings"),
        ("prod/ratings", "prod/ratings"),
        ("ratings.service.prod.ns", "prod/ratings"),
        ("/ratings", "ratings"),
    ],
)
def test_default_namespace_applies_only_to_bare_names(name: str, full: str) -> None:
    assert validate_service(qualified(name, "staging")) == full


def test_grants_are_limited_to_their_namespace() -> None:
    given = Grants(register=("ratings",), resolve=("*", "/login"), namespace="staging")
    grants = validate_grants(given)

    assert validate_grants(grants) == grants
    names = ["staging/orders", "login", "orders", "prod/orders"]
    assert [name for name in names if covers_service(grants.resolve, name)] == names[:2]
    names = ["staging/ratings", "prod/ratings", "staging/orders"]
    assert [name for name in names if may_register(grants, name)] == names[:1]
