"""Parse the list of addresses at which a registry can be reached.

The following forms are accepted:

    waypost://10.0.0.1:8300,10.0.0.2:8300      several members of one registry
    registry.internal                          a host with the default port
    [2001:db8::1]:8300                         IPv6 in brackets (RFC 3986, section 3.2.2)

This module does not read environment variables. The caller supplies the text to parse. No error
quotes that text, because a malformed one may contain a token.
"""

import re
from typing import Final

import msgspec

from waypost._base.net.host_port import MalformedAddress, join_host_port, parse_host_port
from waypost._base.protocol.access.credentials import is_random
from waypost.errors import Invalid, redacted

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
    if scheme in ("http", "https") and separator:
        raise _invalid(
            f"{scheme}:// is not the scheme of the native protocol",
            f"Use the registry's native port ({PORT_DEFAULT} by default), without {scheme}://.",
        )
    if separator:
        if scheme != _SCHEME:
            raise _invalid("the text before '://' is not the scheme of the native protocol")
        rest = after

    rest = rest.removesuffix("/")
    if not rest:
        raise _invalid("it contains no host")

    parts = rest.split(",")
    listed = [
        _parse_one(part.strip(), f"Address {number}" if len(parts) > 1 else "The address")
        for number, part in enumerate(parts, 1)
    ]
    addresses = tuple(dict.fromkeys(listed))
    if len(addresses) > ADDRESSES_MAX:
        raise _invalid(f"it lists {len(addresses)} addresses, but the limit is {ADDRESSES_MAX}")
    return addresses


def _parse_one(part: str, subject: str) -> Address:
    if not part:
        raise _invalid("the list has an empty entry, caused by an extra comma")
    if part.count(":") > 1 and not part.startswith("["):
        remedy = "Use 'host:port', with brackets around an IPv6 host, as in [::1]:8300."
        raise _invalid("it has more than one ':'", remedy, subject)
    try:
        return Address(*parse_host_port(part, PORT_DEFAULT))
    except MalformedAddress as error:
        raise _invalid(error.unquoted, subject=subject) from None


def _invalid(what: str, remedy: str = _REMEDY, subject: str = "The address") -> Invalid:
    return Invalid(f"{subject} is invalid: {what}. {remedy}", field="address")
