"""Divides a pool's instances into groups by its routing rule, and selects the group for a call.

A routing rule ranks the versions of a service in *tiers* (see ``_protocol.routing.offers``), and
may give each version of the best tier a *share* of the calls. For example, with the shares
``{"v1": 90, "v2": 10}`` and a rejected "v3", the best tier is v1 and v2, and v3 is a lower tier.

A first attempt goes to the best tier. A retry stays there too, unless it has tried all instances of
that tier and all of them are *suspect*, which means that they have lost contact with the registry.
A suspect instance that gets only retries is a *reserve*.

A version loses its share while this consumer has ejected all of its instances. That does not apply
during a rollout, which must see the failures of a bad version (see ``rollout_trust``).

A pick needs no lock, because a group is published only after its policy has instances, and a
published ``Versions`` object is never changed. In this module, a ``digest`` is the hash of a call's
affinity key, or None if the call has no key.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.group import Group
from waypost._balance.policy import Rng
from waypost._balance.policy_names import create_policy
from waypost._balance.rollout_trust import RolloutTrust
from waypost._balance.split import Split, golden_sequence
from waypost._protocol.calls.call_settings import PolicyName
from waypost._protocol.routing.preference import shares_among, tiers_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import Record, is_resolvable

_ATTEMPTS_PER_VERSION: Final = 2
"""The number of failed attempts after which a call prefers the other versions.

One failure is usually the instance's fault, and leaving the version then would send all retries to
a small canary. With the default of three attempts, the last one still escapes a broken version.
"""


def _may_be_reserve(record: Record) -> bool:
    # An unconfirmed instance comes from a restored registry, and ranks below all tiers. As a
    # reserve, it would make its version count as usable.
    return is_resolvable(record) and not is_unconfirmed(record)


def _is_suspect(group: Group) -> bool:
    """Return True if a group uses suspect instances, because it has no healthy one."""
    return group.endpoints[0].record.suspect


def _sizes(groups: Mapping[str, Group]) -> dict[str, int]:
    return {version: len(group.endpoints) for version, group in groups.items()}


def _ejected_versions(rule: RoutingRule, groups: Mapping[str, Group], now_ns: int) -> list[str]:
    """Return the versions that lose their share because all of their instances are ejected."""
    with_share = shares_among(rule, _sizes(groups))
    ejected = [version for version in with_share if groups[version].is_ejected(now_ns)]
    # If every version is ejected, all keep their shares, because the calls must go somewhere.
    return ejected if len(ejected) < len(with_share) else []


def _reachable_lower_tiers(
    rule: RoutingRule | None, groups: Mapping[str, Group], best_tier: Sequence[TrackedEndpoint]
) -> list[list[Group]]:
    """Return each tier below the best one that has only suspect instances above it."""
    lower_tiers: list[list[Group]] = []
    tier_above = best_tier
    for versions in tiers_of(rule, groups)[1:]:
        if not all(endpoint.record.suspect for endpoint in tier_above):
            break
        # Within a tier, the versions with healthy instances come first.
        tier = sorted((groups[version] for version in versions), key=_is_suspect)
        lower_tiers.append(tier)
        tier_above = _instances_of(tier)
    return lower_tiers


def _instances_of(groups: Iterable[Group]) -> tuple[TrackedEndpoint, ...]:
    instances: tuple[TrackedEndpoint, ...] = ()
    for group in groups:
        instances += group.endpoints + group.reserves
    return instances


class Versions:
    """The usable versions of a service that has a routing rule, and their current shares."""

    def __init__(
        self,
        rule: RoutingRule,
        groups: Mapping[str, Group],
        points: Iterator[int],
        now_ns: int,
        *,
        is_rollout: bool,
    ) -> None:
        """Compute the shares. At least one of the groups must have a share in the rule."""
        self._groups = groups
        self.is_rollout = is_rollout
        """Whether a rollout compares the versions, and can be relied on to roll back."""
        self.ejected = [] if is_rollout else _ejected_versions(rule, groups, now_ns)
        """The versions that have lost their share because all of their instances are ejected."""

        remaining = {
            version: group for version, group in groups.items() if version not in self.ejected
        }
        self.split = Split(shares_among(rule, _sizes(remaining)), points)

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


class Routing:
    """The groups of a pool: one for each version, and one for the calls that ignore versions.

    A change takes two steps. ``replace`` prepares the groups, and ``share_out`` publishes them to
    the picks.
    """

    def __init__(self, policy: PolicyName | PolicyFunction, zone: str, random: Rng) -> None:
        self._policy: PolicyName | PolicyFunction = policy
        self._zone = zone
        self._random = random

        self._rule: RoutingRule | None = None
        self.rollout = RolloutTrust()
        self._points: Iterator[int] | None = None
        """The sequence from which a split draws versions. Each new split continues it."""

        self._common = self._new_group()
        """All instances of the best tier. Picks use this group only if no version has a share."""
        self.groups: dict[str, Group] = {}
        """The instances of each usable version, if there is a rule."""
        self._next_groups: dict[str, Group] = self.groups
        """The groups that the next ``share_out`` publishes."""
        self.versions: Versions | None = None
        """The split, or None if there is no rule or no version with a share is usable."""
        self._lower_tiers: list[list[Group]] = []
        """The tiers that a retry may use after the best one."""

        self.serving: tuple[TrackedEndpoint, ...] = ()
        """The instances that the attempts of a call can reach."""
        self._preferred: tuple[TrackedEndpoint, ...] = ()
        """The instances that the policies pick from for a first attempt."""

    def _new_group(self) -> Group:
        return Group(create_policy(self._policy, self._random), self._random)

    def set_policy(self, policy: PolicyName | PolicyFunction) -> None:
        """Set the policy, which takes effect with the next ``share_out``."""
        self._policy = policy
        for group in (self._common, *self.groups.values()):
            group.next_policy = create_policy(policy, self._random)

    def replace(
        self,
        usable: tuple[TrackedEndpoint, ...],
        expected: Sequence[TrackedEndpoint],
        rule: RoutingRule | None,
        *,
        can_report: bool,
    ) -> None:
        """Set the instances and the rule, which take effect with the next ``share_out``.

        Args:
            usable: The instances that may get calls.
            expected: The instances that are meant to get calls, including the unhealthy ones.
            rule: The service's routing rule.
            can_report: Whether the rule's rollout learns the outcomes of this pool's calls.
        """
        self.rollout.set_rule(rule, can_report=can_report)
        self._rule = rule
        self._next_groups = {}

        if rule is not None and usable:
            self._next_groups = self._group_by_version(set(usable), expected, rule)
            best = set(tiers_of(rule, self._next_groups)[0])
            usable = tuple(endpoint for endpoint in usable if endpoint.instance.version in best)
            expected = [endpoint for endpoint in expected if endpoint.instance.version in best]

        self._common.endpoints = usable
        self._common.expected = expected

    def _group_by_version(
        self, usable: set[TrackedEndpoint], expected: Sequence[TrackedEndpoint], rule: RoutingRule
    ) -> dict[str, Group]:
        """Return a group for each version that calls can reach. Existing groups are reused."""
        by_version: dict[str, list[TrackedEndpoint]] = {}
        for endpoint in expected:
            by_version.setdefault(endpoint.instance.version, []).append(endpoint)

        groups: dict[str, Group] = {}
        for version, members in by_version.items():
            endpoints = tuple(member for member in members if member in usable)
            unusable = [member for member in members if member not in usable]
            reserves = tuple(member for member in unusable if _may_be_reserve(member.record))

            # A version that has only reserves needs a group, or retries could not reach it. During
            # a rollout, however, every group that is not rejected gets a share of the first
            # attempts, and reserves must not get any.
            may_promote_reserves = not rule.canary or version in rule.rejected
            if not endpoints and may_promote_reserves:
                endpoints = reserves
                reserves = ()

            if endpoints:
                group = self.groups.get(version) or self._new_group()
                group.endpoints = endpoints
                group.reserves = reserves
                group.expected = members
                groups[version] = group
        return groups

    def share_out(self, now_ns: int) -> int:
        """Update the shares, publish the groups, and return the time of the next update."""
        groups = self._next_groups
        rule = self._rule
        common = self._common
        dues_ns = [group.share_out(self._zone, now_ns) for group in groups.values()]

        best_tier = common.endpoints
        shares = shares_among(rule, _sizes(groups)) if rule else {}
        if rule and shares:
            self._publish_split(rule, groups, now_ns)
            for version in shares:
                best_tier += groups[version].reserves
        else:  # The calls ignore versions.
            dues_ns.append(common.share_out(self._zone, now_ns))
            self.versions = None
            self._preferred = common.preferred

        lower_tiers = _reachable_lower_tiers(rule, groups, best_tier)
        serving = best_tier
        for tier in lower_tiers:
            serving += _instances_of(tier)

        self.groups = groups
        self._lower_tiers = lower_tiers
        self.serving = serving
        return min(dues_ns)

    def _publish_split(self, rule: RoutingRule, groups: dict[str, Group], now_ns: int) -> None:
        """Divide the calls between the versions, at least one of which has a share."""
        if self._points is None:
            self._points = golden_sequence(self._random)
        is_rollout = self.rollout.is_trusted
        versions = Versions(rule, groups, self._points, now_ns, is_rollout=is_rollout)
        self.versions = versions

        for version in versions.ejected:
            for endpoint in groups[version].endpoints:
                endpoint.why = f"ejected because {endpoint.ejection.why}"

        preferred: list[TrackedEndpoint] = []
        for version in versions.split.shares:
            preferred += groups[version].preferred
        self._preferred = tuple(preferred)

    def for_retry(
        self, tried: Iterable[TrackedEndpoint], digest: bytes | None
    ) -> list[list[Group]]:
        """Return the groups that a retry may use, by tier and beginning with the best."""
        versions = self.versions
        best = versions.for_retry(tried, digest, self._random) if versions else [self._common]
        return [best, *self._lower_tiers]

    def called_versions(self) -> frozenset[str]:
        """Return the versions that get first attempts."""
        if self.versions:
            return frozenset(self.versions.split.shares)
        # Several versions can get calls without a split. After a rollout has accepted a version,
        # for example, the old one gets calls until its instances are gone.
        return frozenset({endpoint.record.instance.version for endpoint in self._common.endpoints})

    @property
    def groups_in_use(self) -> Iterable[Group]:
        return self.groups.values() if self.versions else (self._common,)

    @property
    def pick(self) -> Callable[[], TrackedEndpoint] | None:
        """The function that picks for a call without a key, or None if there is no instance."""
        if self.versions:
            return self.versions.pick
        return self._common.policy.pick if self._preferred else None

    def first(self, digest: bytes | None) -> Group | None:
        """Return the group for a first attempt, or None if there is no instance."""
        if versions := self.versions:
            return versions.first(digest)
        return self._common if self._common.preferred else None

    def group_of(self, endpoint: TrackedEndpoint) -> Group:
        """Return the group of an instance's version, or the common group if there is no split."""
        group = self.groups.get(endpoint.instance.version) if self.versions else None
        return group or self._common

    def may_keep_affinity(self, endpoint: TrackedEndpoint) -> bool:
        """Return True if the calls with an affinity key may stay on an instance."""
        versions = self.versions
        has_share = not versions or endpoint.instance.version in versions.split.shares
        # The ranking has the same instances as the group, in a dict that is faster to search.
        is_in_group = endpoint in self.group_of(endpoint).ranking().weights
        return has_share and is_in_group and not (endpoint.is_ejected or endpoint.is_withdrawn)

    def peers_of(self, endpoint: TrackedEndpoint) -> Sequence[TrackedEndpoint]:
        """Return the instances with which an instance's failures are compared.

        Normally, these are all instances of the best tier. During a rollout, they are only those
        of the same version, so that an instance is not ejected because its whole version is bad.
        """
        if self.versions and self.versions.is_rollout:
            group = self.groups.get(endpoint.instance.version)
            return group.endpoints if group else ()
        return self._common.endpoints

    def peers_in_use(self, endpoint: TrackedEndpoint) -> Sequence[TrackedEndpoint]:
        """Return the part of ``peers_of`` that currently gets first attempts."""
        if self.versions and self.versions.is_rollout:
            group = self.groups.get(endpoint.instance.version)
            return group.preferred if group else ()
        return self._preferred

    def why_unused(self, endpoint: TrackedEndpoint) -> str:
        """Return the reason why a usable instance's version receives no calls, or ""."""
        rule = self._rule
        versions = self.versions
        version = endpoint.instance.version

        if versions and version in versions.ejected:
            return endpoint.why
        if rule is None:
            return ""

        best_tier = tiers_of(rule, [version, *self.groups])[0]
        if version in best_tier:
            return ""
        is_rejected = version in rule.rejected
        return f"version {version!r} {'was rejected' if is_rejected else 'has no share'}"
