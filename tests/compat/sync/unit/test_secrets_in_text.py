"""The errors about a registry's location contain no secrets."""

import traceback

import pytest

from tests.unit.security.leaks import JWT, MALFORMED, OWN_TOKEN, TOKEN, reveals
from waypost._compat.sync.location import parse_location
from waypost.errors import WaypostError


@pytest.mark.parametrize("secret", [TOKEN, OWN_TOKEN, JWT])
@pytest.mark.parametrize("form", MALFORMED)
def test_malformed_location_is_refused_without_its_secret(secret: str, form: str) -> None:
    with pytest.raises(WaypostError) as refused:
        parse_location(form.format(secret))
    assert not reveals("".join(traceback.format_exception(refused.value)), secret)


def test_token_in_place_of_its_file_is_not_revealed() -> None:
    with pytest.raises((WaypostError, OSError)) as refused:
        parse_location(f"consul://127.0.0.1?token-file={OWN_TOKEN}")
    assert not reveals(str(refused.value), OWN_TOKEN)
