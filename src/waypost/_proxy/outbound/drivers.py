"""Recognizes the URLs of drivers that find their servers themselves, and then bypass the proxy."""

import re
from typing import Final

from waypost.errors import Invalid

_ONE_SERVER: Final = "Register only the primary, and call it with {}://."
_REMEDIES: Final = {
    "mongodb": "Use one host with directConnection=true, and register only the primary.",
    "nats": "Start the servers with --no_advertise.",
    "neo4j": _ONE_SERVER.format("bolt"),
    "sentinel": _ONE_SERVER.format("redis"),
    **dict.fromkeys(
        ("cluster", "kafka", "cassandra", "couchbase"),
        "The proxy cannot serve this protocol, so use the servers' own addresses and TLS.",
    ),
}
"""The remedy for each word of a scheme, such as ``redis+sentinel`` or ``rediss+cluster``."""
_STAYS: Final = re.compile(r"[?&;](directConnection|loadBalanced)=true\b", re.IGNORECASE)
"""The options with which MongoDB's drivers use only the address in the URL."""


def refuse_unusable(scheme: str) -> None:
    """Raise ``Invalid`` for a scheme whose driver never connects to the address in the URL."""
    if scheme.endswith("+srv"):
        raise Invalid(
            f"A URL with {scheme}:// makes the driver look up its servers in DNS, so it cannot use "
            f"the proxy. Write {scheme.removesuffix('+srv')}:// instead.",
            field="upstream",
        )


def bypass_warning(scheme: str, host: str, url: str = "") -> str:
    """Return the warning for an upstream whose driver may leave the proxy, or ""."""
    word = next((each for each in re.split(r"[+.-]", scheme) if each in _REMEDIES), None)
    if word is None or (word == "mongodb" and _STAYS.search(url)):
        return ""
    return (
        f"A driver for {scheme}:// can connect to the addresses that {host} announces. Those "
        f"connections bypass the proxy and its mutual TLS. {_REMEDIES[word]}"
    )
