"""The callers of an inbound proxy, and the list of recent ones that it reports to the registry.

The reports show an operator whom the enforcement of mutual TLS would cut off.
"""

from collections.abc import Callable
from math import ceil
from time import monotonic
from typing import Final, NamedTuple

from waypost._protocol.access.holder_certificates import identity_of_name
from waypost._protocol.access.mutual_tls import REMEMBERED_S, ReportedCaller, Verdict

_IDENTITIES_MAX: Final = 200
"""The number of remembered callers with a certificate, which keeps a report small."""
_ADDRESSES_MAX: Final = 20
"""The number of remembered plaintext callers."""


class Peer(NamedTuple):
    """The other side of a connection. A plaintext caller has only an address."""

    address: str
    name: str = ""
    """The name in the certificate, which is that of an identity or of one of its holders."""
    stamp: str = ""
    """A value in the certificate. The certificate is revoked once the identity has a new stamp."""
    issuer: object = None
    """The issuer of the certificate, by which the proxy finds callers that it no longer trusts."""

    @property
    def identity(self) -> str:
        return identity_of_name(self.name)


class _Seen(NamedTuple):
    """The time at which a caller last had a connection, and its verdict at that time."""

    at_s: float
    was_verified: bool


_Key = tuple[str, str]
"""A caller's name and stamp, or the address and an empty stamp for a plaintext caller."""


class RecentCallers:
    """The callers that have recently had a connection."""

    def __init__(
        self, verdict_on: Callable[[Peer], Verdict], *, on_new_caller: Callable[[], None]
    ) -> None:
        """Start empty. ``on_new_caller`` is called for a new caller, unless it displaces one."""
        self._verdict_on = verdict_on
        self._on_new_caller = on_new_caller
        self._identities: dict[_Key, _Seen] = {}
        """The callers with a certificate, the oldest first."""
        self._addresses: dict[_Key, _Seen] = {}
        """The plaintext callers, the oldest first."""

    def add(self, peer: Peer) -> None:
        """Record that a caller has a connection now."""
        seen = self._identities if peer.name else self._addresses
        seen_max = _IDENTITIES_MAX if peer.name else _ADDRESSES_MAX
        key = (peer.name or peer.address, peer.stamp)

        if key in seen:
            del seen[key]  # The caller moves to the end, as the newest.
        elif len(seen) >= seen_max:
            del seen[_least_important(seen)]
        else:
            self._on_new_caller()
        seen[key] = _Seen(monotonic(), was_verified=self._verdict_on(peer) == "verified")

    def report(self, connected_within_s: float) -> tuple[ReportedCaller, ...]:
        """Return the callers of the last ``REMEMBERED_S``, with the time since each was seen.

        That time is 0 if it is below ``connected_within_s``. The proxy adds the caller of each open
        connection again every second, so a connected caller always gets 0.
        """
        now_s = monotonic()
        callers: list[ReportedCaller] = []
        for (name, stamp), seen in (self._identities | self._addresses).items():
            age_s = now_s - seen.at_s
            if age_s < REMEMBERED_S:
                ago_s = 0 if age_s < connected_within_s else ceil(age_s)
                callers.append(ReportedCaller(name, stamp, seen.was_verified, ago_s=ago_s))
        return tuple(callers)


def _least_important(seen: dict[_Key, _Seen]) -> _Key:
    """Return the caller to forget, which is the oldest verified one, or else the oldest.

    The unverified callers matter most, because enforcement would cut them off.
    """
    for key, caller in seen.items():
        if caller.was_verified:
            return key
    return next(iter(seen))
