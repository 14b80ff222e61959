"""Chooses the version for each attempt of a call, if a routing rule gives versions shares of calls.

The instances of each version are a ``Group``. A version loses its share while this consumer has
ejected all of its instances. That does not apply during a rollout that the consumer trusts, because
the rollout must see the failures of a bad version to roll it back (see ``rollout_trust``).

A ``digest`` is the hash of a call's affinity key, or None if the call has no key.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.group import Group
from waypost._balance.policy import Rng
from waypost._balance.split import Split
from waypost._protocol.routing.preference import shares_among
from waypost._protocol.routing.rules import RoutingRule

_ATTEMPTS_PER_VERSION: Final = 2
"""The number of failed attempts after which a call prefers the other versions.

One failure is usually the instance's fault, and leaving the version then would send all retries to
a small canary. With the default of three attempts, the last one still escapes a broken version.
"""


def sizes_of(groups: Mapping[str, Group]) -> dict[str, int]:
    """Return the number of instances of each version."""
    return {version: len(group.endpoints) for version, group in groups.items()}


def _ejected_versions(rule: RoutingRule, groups: Mapping[str, Group], now_ns: int) -> list[str]:
    """Return the versions that lose their share because all of their instances are ejected."""
    with_share = shares_among(rule, sizes_of(groups))
    ejected = [version for version in with_share if groups[version].are_all_ejected_at(now_ns)]
    # If every version is ejected, all keep their shares, because the calls must go somewhere.
    return ejected if len(ejected) < len(with_share) else []


class Versions:
    """The usable versions of a service that has a routing rule, and their current shares."""

    def __init__(
        self,
        rule: RoutingRule,
        groups: Mapping[str, Group],
        points: Iterator[int],
        now_ns: int,
        *,
        trusts_rollout: bool,
    ) -> None:
        """Compute the shares. At least one of the groups must have a share in the rule."""
        self._groups = groups
        self.trusts_rollout = trusts_rollout
        """Whether a rollout compares the versions, and can be relied on to roll back."""
        self.ejected = [] if trusts_rollout else _ejected_versions(rule, groups, now_ns)
        """The versions that have lost their share because all of their instances are ejected."""

        remaining = {
            version: group for version, group in groups.items() if version not in self.ejected
        }
        self.split = Split(shares_among(rule, sizes_of(remaining)), points)

    def pick(self) -> TrackedEndpoint:
        """Pick the instance for a first attempt without a key."""
        return self._groups[self.split.next_version()].policy.pick()

    def first(self, digest: bytes | None) -> Group:
        """Return the group for a first attempt."""
        if digest:
            version = self.split.versions_for(digest)[0]
        else:
            version = self.split.next_version()
        return self._groups[version]

    def for_retry(
        self, tried: Iterable[TrackedEndpoint], digest: bytes | None, random: Rng
    ) -> list[Group]:
        """Return the groups that a retry may use, beginning with the best."""
        failures = Counter(endpoint.instance.version for endpoint in tried)
        versions = self.split.versions_for(digest) if digest else self.split.shuffled(random)
        # Move the versions that have failed too often to the end. The sort keeps the rest in order.
        versions.sort(key=lambda version: failures[version] >= _ATTEMPTS_PER_VERSION)
        return [self._groups[version] for version in (*versions, *self.ejected)]
