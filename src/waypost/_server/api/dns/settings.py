"""Configuration for the DNS API."""

from collections.abc import Mapping
from typing import Final

import msgspec

from waypost._base.protocol.calls.service_hosts import DOMAINS

DATACENTER: Final = "dc1"

# The largest configurable TTL. Many resolvers cap TTLs at one day anyway.
TTL_S_MAX: Final = 86_400


class DnsSettings(msgspec.Struct, frozen=True, gc=False):
    """The TTLs, upstream servers and domains of the DNS API."""

    ttl_s: int = 0  # The default TTL for records and negative answers.
    ttls_s: Mapping[str, int] = {}  # TTL overrides, keyed by service name.
    # The IP addresses and ports of the upstream servers for external names.
    forward: tuple[tuple[str, int], ...] = ()

    # The domains that the registry serves. Answers to reverse lookups use the first domain.
    domains: tuple[str, ...] = DOMAINS

    datacenter: str = DATACENTER

    def ttl_of(self, service: str) -> int:
        """Return the TTL for a service's records, in seconds."""
        return self.ttls_s.get(service, self.ttl_s)
