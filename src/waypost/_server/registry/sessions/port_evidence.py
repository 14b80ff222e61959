"""Decide from the tests of its port whether a silent provider is dead.

A refused connection means death, but a firewall that rejects packets imitates a closed port. If a
firewall may have caused the silence, a port that has refused from the start therefore does not
count. If that port opens and its provider does not return, another program has the address.
"""

from typing import Final, Literal

import msgspec

from waypost._net.ip import is_loopback

RETURN_NS: Final = 10_000_000_000
"""The time in which a provider returns after a firewall opens. It exceeds the clients' backoff."""

PortState = Literal["open", "closed", "unknown"]
"""Whether a provider's port accepts connections, refuses them, or could not be reached."""


class PortEvidence(msgspec.Struct):
    """The results of the tests during one silence."""

    may_be_filtered: bool
    """Whether a refusal may come from a firewall. Loopback is assumed to have none."""
    has_refused: bool = False
    opened_ns: int | None = None
    """The time since which a port that has refused has been open."""
    is_dead: bool = False

    def shows_death(self, host: str, state: PortState, now_ns: int) -> bool:
        """Add the result of a test, and return True if the provider is dead."""
        if self.is_dead:
            return True

        if state == "closed" and self.may_be_filtered and not is_loopback(host):
            self.has_refused = True
            self.opened_ns = None
        elif not self.has_refused:
            self.may_be_filtered = False
            self.is_dead = state == "closed"
        elif state == "open":
            self.opened_ns = self.opened_ns or now_ns
            self.is_dead = now_ns - self.opened_ns > RETURN_NS
        return self.is_dead
