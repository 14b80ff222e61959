"""Divides a pool's instances into groups by its routing rule, and selects the group for a call.

A routing rule ranks the versions of a service in *tiers* (see ``_protocol.routing.ranking``), and
may give each version of the best tier a *share* of the calls. For example, with the shares
``{"v1": 90, "v2": 10}`` and a rejected "v3", the best tier is v1 and v2, and v3 is a lower tier.

A first attempt goes to the best tier. A retry stays there too, unless it has tried all instances of
that tier and all of them are *suspect*, which means that they have lost contact with the registry.
A suspect instance that gets only retries is a *reserve*.

During a *rollout*, the rule has a *canary*, a new version whose failures the registry watches. This
consumer treats the failures differently only while it trusts that rollout (see ``rollout_trust``).

A pick needs no lock, because a group is published only after its policy has instances, and a
published ``Versions`` object is never changed. In this module, a ``digest`` is the hash of a call's
affinity key, or None if the call has no key.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.group import Group
from waypost._balance.policy import Rng
from waypost._balance.policy_names import create_policy
from waypost._balance.rollout_trust import RolloutTrust
from waypost._balance.split import golden_sequence
from waypost._balance.versions import Versions, sizes_of
from waypost._protocol.calls.call_settings import PolicyName
from waypost._protocol.routing.preference import shares_among, tiers_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost.model import Record, is_resolvable


def _may_be_reserve(record: Record) -> bool:
    """Return True if an instance that may not get first attempts may still get retries.

    Such an instance is always suspect, because a resolvable instance that is not suspect is usable.
    """
    # An unconfirmed instance comes from a restored registry, and ranks below all tiers. As a
    # reserve, it would make its version count as usable.
    return is_resolvable(record) and not is_unconfirmed(record)


def _is_suspect(group: Group) -> bool:
    """Return True if a group uses suspect instances, because it has no healthy one."""
    return group.endpoints[0].record.suspect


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


def _with_reserves(
    instances: tuple[TrackedEndpoint, ...], groups: Iterable[Group]
) -> tuple[TrackedEndpoint, ...]:
    for group in groups:
        instances += group.reserves
    return instances


def _with_lower_tiers(
    instances: tuple[TrackedEndpoint, ...], lower_tiers: list[list[Group]]
) -> tuple[TrackedEndpoint, ...]:
    for tier in lower_tiers:
        instances += _instances_of(tier)
    return instances


def _is_limited_to_retries(rule: RoutingRule, version: str) -> bool:
    """Return True if a group for a version without usable instances would get no first attempts.

    First attempts go to the groups that ``shares_among`` gives a share, or else to the common
    group, which has only usable instances. Under a split, a version with a share is not affected,
    because its suspect instances are usable if it has no healthy one. If the rule has a canary,
    however, ``shares_among`` gives a share to every group that is not rejected. It does so whether
    or not this consumer trusts the rollout.
    """
    return not rule.canary or version in rule.rejected


class Routing:
    """The groups of a pool: one for each version, and one for the calls that ignore versions.

    A change takes two steps. ``replace`` prepares the groups, and ``publish`` makes the picks use
    them. The instances are narrowed down in this order:

    - ``expected``: All instances that are meant to get calls, whether or not they are healthy.
    - ``usable``: The expected instances that may get calls now. Each version's usable instances
      become the ``endpoints`` of its group, and its other suspect instances the ``reserves``.
    - ``_common.endpoints``: The usable instances of the best tier.
    - ``_preferred``: The part of those that gets first attempts, which leaves out ejected
      instances, for example.

    ``serving`` is wider than the last two. It adds the instances that only a retry can reach.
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
        """The groups that ``replace`` has prepared for the next ``publish``."""
        self.versions: Versions | None = None
        """Chooses each call's version. It is None if no usable version has a share."""
        self._lower_tiers: list[list[Group]] = []
        """The tiers that a retry may use after the best one."""

        self.serving: tuple[TrackedEndpoint, ...] = ()
        """The instances that the attempts of a call can reach."""
        self._preferred: tuple[TrackedEndpoint, ...] = ()
        """The instances that the policies pick from for a first attempt."""

    def _new_group(self) -> Group:
        return Group(create_policy(self._policy, self._random), self._random)

    def set_policy(self, policy: PolicyName | PolicyFunction) -> None:
        """Set the policy, which takes effect with the next ``publish``."""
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
        """Set the instances and the rule, which take effect with the next ``publish``.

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

            # A version that has only reserves needs a group, or retries could not reach it.
            if not endpoints and _is_limited_to_retries(rule, version):
                endpoints = reserves
                reserves = ()

            if endpoints:
                group = self.groups.get(version) or self._new_group()
                group.endpoints = endpoints
                group.reserves = reserves
                group.expected = members
                groups[version] = group
        return groups

    def publish(self, now_ns: int) -> int:
        """Update the shares, publish the groups, and return the time of the next update."""
        groups = self._next_groups
        rule = self._rule
        common = self._common
        next_updates_ns = [group.update_shares(self._zone, now_ns) for group in groups.values()]

        shares = shares_among(rule, sizes_of(groups)) if rule else {}
        best_tier = _with_reserves(common.endpoints, [groups[version] for version in shares])
        if rule and shares:
            self._publish_split(rule, groups, now_ns)
        else:  # The calls ignore versions.
            next_updates_ns.append(common.update_shares(self._zone, now_ns))
            self.versions = None
            self._preferred = common.preferred

        lower_tiers = _reachable_lower_tiers(rule, groups, best_tier)
        self.groups = groups
        self._lower_tiers = lower_tiers
        self.serving = _with_lower_tiers(best_tier, lower_tiers)
        return min(next_updates_ns)

    def _publish_split(self, rule: RoutingRule, groups: dict[str, Group], now_ns: int) -> None:
        """Divide the calls between the versions, at least one of which has a share."""
        if self._points is None:
            self._points = golden_sequence(self._random)
        versions = Versions(
            rule, groups, self._points, now_ns, trusts_rollout=self.rollout.is_trusted
        )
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
    def canary(self) -> str | None:
        """The new version of the active rollout, or None if there is none."""
        rollout = self._rule.active_rollout if self._rule else None
        return rollout.version if rollout else None

    def oldest_of(self, versions: frozenset[str]) -> str:
        """Return the version that has served for longest, of some that get first attempts.

        The answer depends only on the registry's data, so all consumers agree on it.
        """
        canary = self.canary
        records = [each.record for each in self.serving if each.instance.version in versions]

        def age_of(record: Record) -> tuple[bool, int, str]:
            version = record.instance.version
            return version == canary, record.since_ms, version

        return min(records, key=age_of).instance.version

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

        Normally, these are all instances of the best tier. During a trusted rollout, they are
        only those of the same version, so that no instance is ejected because its version is bad.
        """
        if self.versions and self.versions.trusts_rollout:
            group = self.groups.get(endpoint.instance.version)
            return group.endpoints if group else ()
        return self._common.endpoints

    def peers_in_use(self, endpoint: TrackedEndpoint) -> Sequence[TrackedEndpoint]:
        """Return the part of ``peers_of`` that currently gets first attempts."""
        if self.versions and self.versions.trusts_rollout:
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
