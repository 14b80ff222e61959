"""Parse the list of addresses at which a registry can be reached.

The following forms are accepted:

    waypost://10.0.0.1:8300,10.0.0.2:8300      several members of one registry
    registry.internal                          a host with the default port
    [2001:db8::1]:8300                         IPv6 in brackets (RFC 3986, section 3.2.2)

This module does not read environment variables. The caller supplies the text to parse.
"""

import re
from typing import Final

import msgspec

from waypost._base.net.host_port import join_host_port, parse_host_port
from waypost._base.protocol.access.credentials import is_random
from waypost.errors import Invalid, redacted, shortened

PORT_DEFAULT: Final = 8300
ADDRESS_DEFAULT: Final = f"127.0.0.1:{PORT_DEFAULT}"

# The most addresses in a list. A client may have to try them all, so more would slow connecting.
ADDRESSES_MAX: Final = 64

_SCHEME: Final = "waypost"
_REMEDY: Final = "Use 'host:port', or 'waypost://host:port,host:port' for several nodes."


class Address(msgspec.Struct, frozen=True, order=True, gc=False):
    """The host and port of a native protocol listener."""

    host: str
    port: int

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


def parse_addresses(text: str) -> tuple[Address, ...]:
    """Parse a comma-separated list of addresses, preserving the order and dropping duplicates.

    Raises:
        Invalid: The list is empty, malformed or too long.
    """
    rest = text.strip()
    # A text that may contain a token must neither be quoted in an error nor be looked up in DNS.
    has_random_word = any(is_random(word) for word in re.split(r"[\s,/#]", rest))
    if "@" in rest or redacted(rest) != rest or has_random_word:
        raise Invalid(
            "The address contains a user name or a token. Use 'host:port', or the entire "
            "connection string where one is accepted.",
            field="address",
        )

    scheme, separator, after = rest.partition("://")
    if separator:
        if scheme != _SCHEME:
            raise _invalid(
                text, f"{scheme}:// is not the scheme of the native protocol", _wrong_scheme(scheme)
            )
        rest = after

    rest = rest.removesuffix("/")
    if not rest:
        raise _invalid(text, "it contains no host")

    listed = [_parse_one(text, part.strip()) for part in rest.split(",")]
    addresses = tuple(dict.fromkeys(listed))
    if len(addresses) > ADDRESSES_MAX:
        raise _invalid(
            text, f"it lists {len(addresses)} addresses, but the limit is {ADDRESSES_MAX}"
        )
    return addresses


def _parse_one(text: str, part: str) -> Address:
    if not part:
        raise _invalid(text, "the list has an empty entry, caused by an extra comma")
    if part.count(":") > 1 and not part.startswith("["):
        raise _invalid(text, f"{part!r} is an IPv6 address without brackets", f"Use [{part}]:8300.")
    try:
        return Address(*parse_host_port(part, PORT_DEFAULT))
    except ValueError as error:
        raise _invalid(text, str(error)) from None


def _invalid(text: str, what: str, remedy: str = _REMEDY) -> Invalid:
    shown = shortened(text, 80)
    return Invalid(f"The address {shown!r} is invalid: {what}. {remedy}", field="address")


def _wrong_scheme(scheme: str) -> str:
    if scheme in ("http", "https"):
        return f"Use the registry's native port ({PORT_DEFAULT} by default), without {scheme}://."
    return _REMEDY
