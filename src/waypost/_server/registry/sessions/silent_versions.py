"""Judge the silence of a service that has a split by version, for the eviction pause.

DNS and Consul clients have no last resort. If the last instance of a version is evicted, they send
its calls to the next version in the order of preference, which may be a small or a faulty one.
"""

from collections import Counter
from collections.abc import Container, Iterable

import msgspec

from waypost._protocol.preference import shares_among, tiers_of
from waypost._protocol.routing import RoutingRule
from waypost._server.catalog.eviction import exceeds_share
from waypost.model import InstanceId, Record, is_resolvable


class SilentVersions(msgspec.Struct, frozen=True):
    """The effect that the eviction of a service's silent instances would have on its versions."""

    exceeds_share: bool = False
    """Whether more than ``EVICTIONS_PERCENT`` of a version with a share are silent."""
    irreplaceable: frozenset[str] = frozenset()
    """The versions without a responsive instance whose calls would go to a smaller share."""


def silent_versions(
    rule: RoutingRule, records: Iterable[Record], silent_ids: Container[InstanceId]
) -> SilentVersions:
    """Examine all instances of a service, of which those in ``silent_ids`` are silent."""
    usable, silent, responsive = Counter[str](), Counter[str](), set[str]()
    for record in filter(is_resolvable, records):
        version = record.instance.version
        usable[version] += 1
        if record.instance.id in silent_ids:
            silent[version] += 1
        elif not record.suspect:
            responsive.add(version)
    if not rule.shares:  # The accepted versions can replace each other, so they count as one.
        accepted = frozenset(filter(rule.accepts, usable))
        if len(accepted) == len(usable):
            return SilentVersions()
        return SilentVersions(
            exceeds_share(sum(silent[v] for v in accepted), sum(usable[v] for v in accepted)),
            accepted if accepted.isdisjoint(responsive) else frozenset(),
        )
    shared = shares_among(rule, silent)
    return SilentVersions(
        any(exceeds_share(silent[version], usable[version]) for version in shared),
        frozenset(v for v in shared if v not in responsive and _has_smaller_heir(rule, v, usable)),
    )


def _has_smaller_heir(rule: RoutingRule, version: str, usable: Iterable[str]) -> bool:
    """Return True if a version with a smaller share would receive some of a version's calls."""
    tiers = tiers_of(rule, (other for other in usable if other != version))
    return bool(tiers) and any(rule.shares.get(v, 0) < rule.shares[version] for v in tiers[0])
