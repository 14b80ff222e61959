"""Decide whether a suspect instance is dead, from attempts to connect to its port.

A refused connection normally proves that the provider is dead. However, a firewall that rejects
packets also refuses connections. If a firewall may have caused the silence, the first test decides
how to continue:

- The port is not refused. No firewall rejects it, so a later refusal proves death.
- The port is refused. Refusals then prove nothing. If the port opens later and the provider does
  not return within ``RETURN_NS``, another program has taken its address, so the provider is dead.
"""

from typing import Final, Literal

import msgspec

from waypost._base.net.ip import is_loopback

# The time in which a provider returns after a firewall opens. It exceeds the clients' backoff.
RETURN_NS: Final = 10_000_000_000

# Whether a provider's port accepts connections, refuses them, or could not be reached.
PortState = Literal["open", "closed", "unknown"]


class PortEvidence(msgspec.Struct):
    """The results of the tests during one silence."""

    # Whether a refusal may come from a firewall. Loopback is assumed to have none.
    may_be_filtered: bool

    has_refused: bool = False  # Whether there was a refusal that may have come from a firewall.
    opened_ns: int | None = None  # The time since which a port that has refused has been open.
    is_dead: bool = False

    def shows_death(self, host: str, state: PortState, now_ns: int) -> bool:
        """Add the result of a test, and return True if the provider is dead."""
        if self.is_dead:
            return True

        if state == "closed" and self.may_be_filtered and not is_loopback(host):
            # This refusal may come from a firewall.
            self.has_refused = True
            self.opened_ns = None
        elif not self.has_refused:
            # No firewall is rejecting the port, so a refusal proves death, now or later. This also
            # holds for "unknown", because a firewall that drops packets causes no refusals.
            self.may_be_filtered = False
            self.is_dead = state == "closed"
        elif state == "open":
            # The port was refused before, so a firewall may have opened. Wait for the provider.
            self.opened_ns = self.opened_ns or now_ns
            self.is_dead = now_ns - self.opened_ns > RETURN_NS
        return self.is_dead
