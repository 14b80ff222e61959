"""The string that 'waypost allow' prints: where a registry is, and the token that it knows.

    wpt_...@10.0.0.1:8300,10.0.0.2:8300#f00d...    a token, addresses, and a fingerprint
    @/run/secrets/waypost                          a file that has such a string
    10.0.0.1:8300                                  addresses alone

With the fingerprint, a client speaks to the nodes of that registry alone, by TLS.  Tokens are
secrets: nothing here, and no error, shows one.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from waypost._protocol.addresses import Address, parse_addresses
from waypost._protocol.identities import validate_token
from waypost._protocol.static_instances import is_static
from waypost.errors import Invalid, Unavailable

_SCHEME: Final = "waypost://"
_VARIABLE: Final = "WAYPOST="
"""What 'waypost allow' prints begins so, and may be kept in a file as it is."""

_SECRET: Final = re.compile(r"(?<=wp[nst]_)\w+")
_FINGERPRINT: Final = re.compile(r"[0-9a-f]{32}")


class ConnectionString(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """What such a string says."""

    addresses: tuple[Address, ...]
    token: str = ""
    fingerprint: str = ""
    """Of the registry's key; with one, only its own nodes are told anything."""
    file: Path | None = None
    """Where it was read, and is read again."""

    def __repr__(self) -> str:
        return f"ConnectionString({','.join(map(str, self.addresses))!r})"

    def present(self) -> "ConnectionString":
        """What it says now: a token in a file may have been replaced.

        Raises ``Unavailable`` if the file cannot be read.
        """
        if self.file is None:
            return self
        try:
            return parse_connection_string(f"@{self.file}")
        except Invalid as error:
            raise Unavailable(error.message) from None


def parse_connection_string(text: str) -> ConnectionString:
    """Read a connection string, or the file that it names; raises ``Invalid``."""
    text = text.strip()
    if not text.startswith("@"):
        return _parse(text.removeprefix(_VARIABLE))
    file = Path(text[1:])
    try:
        found = _parse(file.read_text().strip().removeprefix(_VARIABLE))
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "it is no text"
        raise Invalid(
            f"address: {file} cannot be read ({why}): it should have what 'waypost allow' printed",
            field="address",
        ) from None
    return msgspec.structs.replace(found, file=file)


def connection_text(token: str, addresses: Iterable[object], fingerprint: str) -> str:
    """Write such a string."""
    text = f"{token}@{','.join(map(str, addresses))}#{fingerprint}"
    return text.removeprefix("@").removesuffix("#")


def without_token(text: str) -> str:
    """A connection string as it may be shown."""
    shown = text if text.startswith("@") else text.rpartition("@")[2].partition("#")[0]
    return _SECRET.sub("...", shown)


def _parse(text: str) -> ConnectionString:
    if is_static(text):
        raise Invalid(
            "address: 'static:' lists instances, and this needs a registry: give its 'host:port'",
            field="address",
        )
    token, at, rest = text.removeprefix(_SCHEME).rpartition("@")
    if at:
        validate_token(token)
    elif _SECRET.search(rest):
        raise Invalid(
            "address: there is a token, and no address: write it as 'wpt_...@host:port'",
            field="address",
        )
    else:
        rest = text
    addresses, mark, fingerprint = rest.partition("#")
    if mark and not _FINGERPRINT.fullmatch(fingerprint):
        raise Invalid(
            "address: after '#' there must be 32 hexadecimal digits, the fingerprint of the "
            "registry: copy the whole line",
            field="address",
        )
    return ConnectionString(
        addresses=parse_addresses(addresses), token=token, fingerprint=fingerprint
    )
