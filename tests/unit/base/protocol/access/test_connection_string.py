"""Tests for connection strings, which contain addresses and a token or a token file."""

from pathlib import Path

import pytest

from waypost._base.protocol.access.addresses import parse_addresses
from waypost._base.protocol.access.connection_string import (
    connection_text,
    parse_connection_string,
    without_token,
)
from waypost._base.protocol.access.identities import token_of
from waypost.errors import Invalid, Unavailable, WaypostError

TOKEN = token_of(bytes(range(32)))
OTHER = token_of(bytes(32))
FINGERPRINT = "f00d" * 8


@pytest.mark.parametrize("scheme", ["", "waypost://"])
@pytest.mark.parametrize("token", ["", TOKEN])
@pytest.mark.parametrize("fingerprint", ["", FINGERPRINT])
@pytest.mark.parametrize("namespace", ["", "staging"])
def test_connection_string_is_parsed(
    scheme: str, token: str, fingerprint: str, namespace: str
) -> None:
    text = scheme + connection_text(token, ["a:1", "b:2"], fingerprint, namespace)

    found = parse_connection_string(text)

    assert found.addresses == parse_addresses("a:1,b:2")
    assert (found.token, found.fingerprint) == (token, fingerprint)
    assert found.namespace == namespace
    assert found.present().token == token


def test_token_file_is_read_for_each_connection(tmp_path: Path) -> None:
    file = tmp_path / "waypost"
    file.write_text(f"WAYPOST={TOKEN}@a:1\n")
    found = parse_connection_string(f"@{file}")
    assert found.present().token == TOKEN

    file.write_text(f"{OTHER}@a:1")
    assert found.present().token == OTHER

    file.unlink()
    with pytest.raises(Unavailable, match="cannot be read"):
        found.present()


@pytest.mark.parametrize(
    "text",
    [
        TOKEN,
        f"{TOKEN}x@a",
        f"{TOKEN}@",
        f"{TOKEN}@a:0",
        f"{TOKEN}@a:1/b/c",
        f"{TOKEN}@a:1/-b",
        f"{OTHER}@a:1/{TOKEN}",
        f"hunter2@a,{TOKEN}",
        f"{TOKEN}@a#f00d",
    ],
)
def test_errors_omit_the_token(text: str) -> None:
    with pytest.raises(WaypostError) as caught:
        parse_connection_string(text)

    assert TOKEN not in str(caught.value)


def test_printed_connection_string_omits_the_token() -> None:
    text = f"{TOKEN}@a:1"

    assert without_token(text) == "a:1"
    assert TOKEN not in repr(parse_connection_string(text))


def test_missing_file_error_names_the_fix(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match="printed by 'waypost allow'"):
        parse_connection_string(f"@{tmp_path / 'none'}")


@pytest.mark.parametrize("cut", ["", FINGERPRINT[:-1], FINGERPRINT + "0", "x" * 32])
def test_malformed_fingerprint_is_rejected(cut: str) -> None:
    with pytest.raises(Invalid, match="Copy the entire connection string"):
        parse_connection_string(f"{TOKEN}@a:1#{cut}")
