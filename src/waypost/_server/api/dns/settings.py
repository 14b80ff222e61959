"""What can be chosen of the DNS door."""

from collections.abc import Mapping
from typing import Final

import msgspec

DOMAINS: Final = ("consul", "waypost")
DATACENTER: Final = "dc1"
TTL_S_MAX: Final = 86_400


class DnsSettings(msgspec.Struct, frozen=True, gc=False):
    """How long resolvers may cache answers, and which servers know other names."""

    ttl_s: int = 0
    """The TTL of every record, and of negative answers."""
    ttls_s: Mapping[str, int] = {}
    """TTLs of single services that differ from it."""
    forward: tuple[tuple[str, int], ...] = ()
    """Hosts (addresses, no names) and ports of servers that are asked for names of others."""
    domains: tuple[str, ...] = DOMAINS
    """The domains of the registry; names in answers are below the first."""
    datacenter: str = DATACENTER

    def ttl_of(self, service: str) -> int:
        """Tell how long the records of a service may be kept."""
        return self.ttls_s.get(service, self.ttl_s)
