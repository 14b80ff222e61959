"""Divides a pool's instances into groups by its routing rule, and selects the group for a call.

Invariants:

- A version without a share receives only pinned calls, unless no version with a share is healthy.
- During a rollout, only the registry's health states take a version's share away. Otherwise, a
  consumer would avoid a bad version, and the rollout would not see its failures.
- A ``Versions`` object is not changed after it is published, so a pick needs no lock.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from waypost._protocol.routing import RoutingRule
from waypost.balance.endpoint import Endpoint
from waypost.balance.group import Group
from waypost.balance.policy import Rng
from waypost.balance.split import Split

_ATTEMPTS_PER_VERSION: Final = 2
"""The number of failed attempts after which a call prefers the other versions.

One failure is usually the instance's fault, and leaving the version then would send all retries to
a small canary. With the default of three attempts, the last one still escapes a broken version.
"""


class Versions:
    """The healthy versions of a service that has a routing rule, and their current shares."""

    def __init__(
        self, rule: RoutingRule, groups: Mapping[str, Group], points: Iterator[int], now_ns: int
    ) -> None:
        """Compute the shares. At least one of the groups must have a share in the rule."""
        self._groups = groups
        self.is_rollout = rule.rollout is not None and rule.rollout.is_active
        shares = rule.shares_among(groups)
        ejected = [] if self.is_rollout else [v for v in shares if groups[v].is_ejected(now_ns)]
        self.ejected = ejected if len(ejected) < len(shares) else []
        """The versions that have lost their share because all of their instances are ejected."""
        self.split = Split(rule.shares_among(shares.keys() - self.ejected), points)

    def pick(self) -> Endpoint:
        """Pick the instance for a first attempt without a key."""
        return self._groups[self.split.next_version()].policy.pick()

    def first(self, digest: bytes | None) -> Group:
        """Return the group for a first attempt."""
        split = self.split
        return self._groups[split.versions_for(digest)[0] if digest else split.next_version()]

    def for_retry(
        self, tried: Iterable[Endpoint], digest: bytes | None, random: Rng
    ) -> list[Group]:
        """Return the groups that a retry may use, beginning with the best."""
        failures = Counter(each.instance.version for each in tried)
        versions = self.split.versions_for(digest) if digest else self.split.shuffled(random)
        versions.sort(key=lambda version: failures[version] >= _ATTEMPTS_PER_VERSION)
        return [self._groups[version] for version in (*versions, *self.ejected)]

    def why_unused(self, endpoint: Endpoint) -> str:
        """Return the reason why a healthy instance's version receives no calls, or ""."""
        version = endpoint.instance.version
        if version in self.ejected:
            return endpoint.why
        return "" if version in self.split.shares else f"version {version!r} has no share"
