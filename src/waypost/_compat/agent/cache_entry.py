"""One response in an agent's cache, with what the cache needs to find, refresh and evict it.

For example, a client with the token T reads ``/v1/health/service/web``. The response is stored
under the key ``(sha256(T), b"/v1/health/service/web")``, so only a client with T can get it. Such a
read, which finds services or their instances, is called a *lookup*.
"""

import enum
import time
from typing import Final

import msgspec

from waypost._server.api.http_server.responses import Headers

DNS_TOKEN_KEY: Final = b"dns"
"""The ``token_key`` of all DNS answers, because DNS clients have no tokens."""
DEFAULT_TOKEN_KEY: Final = b"default"
"""The ``token_key`` of the responses for the token that the agent lends to clients without one.

It is no hash, so that the entries are still found if that token is replaced during an outage.
"""
XDS_SUBJECT: Final = b"xds "
"""The prefix of the subjects of xDS entries. Those of the Consul API start with a slash."""
_ENTRY_BYTES: Final = 1_024
"""The approximate memory that an entry uses in addition to its subject and body."""

Key = tuple[bytes, bytes]
"""The ``token_key`` and the ``subject`` of an entry."""


class Rank(enum.IntEnum):
    """How valuable an entry is. A full cache evicts a tenant's entries of the lowest rank first."""

    DISPOSABLE = 0
    """A response that any made-up name yields, such as "not found"."""
    MINOR = 1
    """A response that is not a lookup, such as the value of a KV key."""
    LOOKUP = 2
    DNS_LOOKUP = 3
    """A lookup through DNS.

    DNS clients cannot send a token, so they share a tenant with all anonymous HTTP clients. This
    rank keeps those clients from displacing the DNS answers.
    """


class Entry(msgspec.Struct, kw_only=True, gc=False):
    """A response from a node. The encoded names of the fields are the format of the cache file."""

    token_key: bytes = msgspec.field(name="owner")
    """The hash of the request's token, ``DEFAULT_TOKEN_KEY`` or ``DNS_TOKEN_KEY``."""
    account: str = ""
    """The identity or client address whose share of the cache the entry uses."""
    subject: bytes
    """What was read, such as a path or a DNS question."""

    # The response
    body: bytes
    status: int = 0
    headers: Headers = []
    cluster: str
    """The id of the registry that responded."""
    revision: int

    # How the entry is treated
    request: bytes = b""
    """The request that refreshes the entry, or b"" if the entry is not refreshed."""
    uses_default_token: bool = False
    is_minor: bool = False
    """True if the entry is not a lookup (see ``Rank.MINOR``)."""
    is_disposable: bool = False
    """True if any made-up name yields such a response (see ``Rank.DISPOSABLE``)."""
    is_saved: bool = True
    """True if the entry is written to the file, and False if it stays in memory."""

    # Whether the entry is outdated. Each second, the node sends the agent an array of *change
    # counters*. When a service changes, its counter advances.
    counters: tuple[int, ...] = ()
    """The positions in that array of the services that the response depends on."""
    stamp: bytes = b""
    """The values of those counters before the request was sent, or b"" to force a refresh.

    The entry is outdated once the current values differ from these.
    """

    fetched_s: float = msgspec.field(default_factory=time.monotonic)
    used_s: float = msgspec.field(default_factory=time.monotonic)
    attempted_s: float = 0.0
    """The time of the latest refresh or attempt at one, or 0 if that is ``fetched_s``."""

    @property
    def key(self) -> Key:
        return self.token_key, self.subject

    @property
    def is_lookup(self) -> bool:
        return not self.is_minor

    @property
    def rank(self) -> Rank:
        if self.is_disposable:
            return Rank.DISPOSABLE
        if self.is_minor:
            return Rank.MINOR
        return Rank.DNS_LOOKUP if self.token_key == DNS_TOKEN_KEY else Rank.LOOKUP

    @property
    def checked_s(self) -> float:
        """The time at which the entry was last fetched, or a refresh was attempted."""
        return self.attempted_s or self.fetched_s

    @property
    def size(self) -> int:
        return _ENTRY_BYTES + len(self.subject) + len(self.request) + len(self.body)
