"""Divides a pool's instances into groups by its routing rule, and selects the group for a call.

A routing rule ranks the versions of a service in tiers (see ``_base.protocol.routing.ranking``),
and may give each version of the best tier a share of the calls. For example, with the shares
``{"v1": 90, "v2": 10}`` and a rejected "v3", the best tier is v1 and v2, and v3 is a lower tier.

A first attempt goes to the best tier. A retry stays there too, unless it has tried all instances of
that tier and all of them are suspect. A suspect instance that gets only retries is a *retry
reserve*.

A pick needs no lock, because a group is published only after its policy has instances, and a
published ``Versions`` object is never changed.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, count
from typing import Final

from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.routing.preference import shares_among, tiers_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._client.balance.affinity import distance, fraction_of
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.group import Group
from waypost._client.balance.outliers import FAILING
from waypost._client.balance.policy import PolicyFunction, Rng
from waypost._client.balance.policy_names import create_policy
from waypost.model import Record, is_resolvable

_TURN: Final = 1 << 32  # The number of points on the circle that the shares divide.
_GOLDEN_STEP: Final = 0x9E3779B9  # `_TURN` divided by the golden ratio.

# After this many failed attempts, a call prefers the other versions. One failure is usually the
# instance's fault, and leaving the version then would send all retries to a small canary. With the
# default of three attempts, the last one still escapes a broken version.
_ATTEMPTS_PER_VERSION: Final = 2

# After this many seconds with failures of the canary, the pool may eject that version. A rollout
# needs at most four report intervals and about 20 failures for its verdict. If the rule has not
# changed by then, the registry cannot write, or it ignores or lacks this consumer's reports.
FAILING_SECONDS_MAX: Final = 20


def golden_sequence(random: Rng) -> Iterator[int]:
    """Return the points for ``Split.next_version``. Threads can share the iterator."""
    return count(int(random() * _TURN), _GOLDEN_STEP)


class Split:
    """The fraction of the calls that each available version receives.

    Calls without a key follow the golden-ratio sequence, whose error grows only with the logarithm
    of the number of calls (Knuth, The Art of Computer Programming, volume 3, section 6.4). It
    starts at a random point, so a process that makes a single call is unbiased too. It has no
    period, so it does not fall in step with a repeating pattern of requests.

    A key belongs to the version that wins a weighted rendezvous hash. If one share grows and the
    others shrink in proportion, keys therefore move only to the growing version.
    """

    __slots__ = ("_ends", "_points", "_versions", "shares")

    def __init__(self, shares: Mapping[str, float], points: Iterator[int]) -> None:
        """Create a split that draws from ``points``, which is a ``golden_sequence``.

        Pass the same iterator to each new split. If the sequence restarted whenever the shares
        change, the calls would be divided less evenly.
        """
        self.shares = shares
        self._points = points
        self._versions = sorted(shares)
        # The point at which each version's part of the circle ends. The last one has the rest.
        self._ends = list(accumulate(shares[version] * _TURN for version in self._versions[:-1]))

    def next_version(self) -> str:
        """Return the version for the first attempt of a call without a key."""
        point = next(self._points) % _TURN
        return self._versions[bisect_right(self._ends, point)]

    def versions_for(self, key: bytes) -> list[str]:
        """Return the versions in the order in which a key prefers them.

        This is weighted rendezvous hashing. ``distance`` turns a uniform number u into
        ``-log(1 - u)``. Divided by the shares, each version's result is the smallest with a
        probability that equals its share.
        """

        def distance_to(version: str) -> float:
            return distance(fraction_of(key, f"version {version}")) / self.shares[version]

        return sorted(self._versions, key=distance_to)

    def shuffled(self, random: Rng) -> list[str]:
        """Return the versions in a random order, in which larger shares tend to come first."""
        return sorted(self._versions, key=lambda version: distance(random()) / self.shares[version])


def sizes_of(groups: Mapping[str, Group]) -> dict[str, int]:
    return {version: len(group.endpoints) for version, group in groups.items()}


def _ejected_versions(rule: RoutingRule, groups: Mapping[str, Group], now_ns: int) -> list[str]:
    """Return the versions that lose their share because all of their instances are ejected."""
    with_share = shares_among(rule, sizes_of(groups))
    ejected = [version for version in with_share if groups[version].are_all_ejected_at(now_ns)]
    # If every version is ejected, all keep their shares, because the calls must go somewhere.
    return ejected if len(ejected) < len(with_share) else []


class Versions:
    """The eligible versions of a service that has a routing rule, and their current shares.

    A version loses its share while this consumer has ejected all of its instances, except during a
    rollout that the consumer trusts (see ``RolloutTrust``).
    """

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
        # The versions that have lost their share because all of their instances are ejected.
        self.ejected = [] if trusts_rollout else _ejected_versions(rule, groups, now_ns)

        remaining = {
            version: group for version, group in groups.items() if version not in self.ejected
        }
        self.split = Split(shares_among(rule, sizes_of(remaining)), points)

    def pick(self) -> TrackedEndpoint:
        """Pick the instance for a first attempt without a key."""
        return self._groups[self.split.next_version()].policy.pick()

    def first(self, digest: bytes | None) -> Group:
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


class RolloutTrust:
    """Decides whether one pool leaves a failing canary to the rollout, or avoids it by itself.

    If a consumer ejected the canary at the first failures, the registry would see too few of them
    for a verdict. A consumer therefore keeps calling the canary, except in two cases:

    - The consumer's reports do not reach the rollout.
    - The canary has failed for so long that the rollout should have been rolled back.
    """

    def __init__(self) -> None:
        self._rule: RoutingRule | None = None
        self._canary: str | None = None
        self._can_report = True  # Whether the rollout learns the outcomes of this pool's calls.
        self._failing_seconds_left = 0

        # The time from which a failure of the canary uses up another second.
        self._next_second_ns = 0

    @property
    def is_trusted(self) -> bool:
        """Whether a rollout is active, and can be relied on to roll a failing canary back."""
        return self._canary is not None and self._can_report and self._failing_seconds_left > 0

    def set_rule(self, rule: RoutingRule | None, *, can_report: bool) -> None:
        """Set the service's routing rule. Any change of the rule restarts the count of seconds."""
        if rule != self._rule:
            self._failing_seconds_left = FAILING_SECONDS_MAX
        self._rule = rule
        self._can_report = can_report
        # The rollout of another site gets no reports from this one.
        self._canary = None if rule is None or rule.is_remote else rule.canary

    def note_failure(self, endpoint: TrackedEndpoint, now_ns: int) -> bool:
        """Record a failed or rejected call. Return True if it uses up the last second."""
        is_canary = endpoint.instance.version == self._canary
        is_failing_canary = is_canary and endpoint.error_rate > FAILING
        is_new_second = now_ns >= self._next_second_ns
        if not (is_failing_canary and is_new_second and self._failing_seconds_left > 0):
            return False

        self._failing_seconds_left -= 1
        self._next_second_ns = now_ns + 1_000_000_000
        return self._failing_seconds_left == 0


def _may_be_reserve(record: Record) -> bool:
    """Return True if an instance that may not get first attempts may still get retries.

    Such an instance is always suspect, because every pickable instance is eligible.
    """
    # An unconfirmed instance comes from a restored registry, and ranks below all tiers. As a
    # reserve, it would make its version count as eligible.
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
    """Return True if a group for a version without eligible instances would get no first attempts.

    First attempts go to the groups that ``shares_among`` gives a share, or else to the common
    group, which has only eligible instances. Under a split, a version with a share is not affected,
    because its suspect instances are eligible if it has no healthy one. If the rule has a canary,
    however, ``shares_among`` gives a share to every group that is not rejected. It does so whether
    or not this consumer trusts the rollout.
    """
    return not rule.canary or version in rule.rejected


class Routing:
    """The groups of a pool: one for each version, and one for the calls that ignore versions.

    A change takes two steps. ``replace`` prepares the groups, and ``publish`` makes the picks use
    them. The instances are narrowed down in this order:

    - ``expected``: All instances that are meant to get calls, whether or not they are healthy.
    - ``eligible``: The expected instances that may get calls now. Each version's eligible instances
      become the ``endpoints`` of its group, and its other suspect instances the ``reserves``.
    - ``_common.endpoints``: The eligible instances of the best tier.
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
        # The sequence from which a split draws versions. Each new split continues it.
        self._points: Iterator[int] | None = None

        # All instances of the best tier. Picks use this group only if no version has a share.
        self._common = self._new_group()
        # The instances of each eligible version, if there is a rule.
        self.groups: dict[str, Group] = {}

        # The groups that `replace` has prepared for the next `publish`.
        self._next_groups: dict[str, Group] = self.groups

        # The object that chooses each call's version, or None if no eligible version has a share.
        self.versions: Versions | None = None

        # The tiers that a retry may use after the best one.
        self._lower_tiers: list[list[Group]] = []

        # The instances that the attempts of a call can reach.
        self.serving: tuple[TrackedEndpoint, ...] = ()
        # The instances that the policies pick from for a first attempt.
        self._preferred: tuple[TrackedEndpoint, ...] = ()

    def _new_group(self) -> Group:
        return Group(create_policy(self._policy, self._random), self._random)

    def set_policy(self, policy: PolicyName | PolicyFunction) -> None:
        """Set the policy, which takes effect with the next ``publish``."""
        self._policy = policy
        for group in (self._common, *self.groups.values()):
            group.next_policy = create_policy(policy, self._random)

    def replace(
        self,
        eligible: tuple[TrackedEndpoint, ...],
        expected: Sequence[TrackedEndpoint],
        rule: RoutingRule | None,
        *,
        can_report: bool,
    ) -> None:
        """Set the instances and the rule, which take effect with the next ``publish``.

        The ``eligible`` instances may get calls. The ``expected`` ones are meant to get calls, and
        include the unhealthy ones. ``can_report`` states whether the rule's rollout learns the
        outcomes of this pool's calls.
        """
        self.rollout.set_rule(rule, can_report=can_report)
        self._rule = rule
        self._next_groups = {}

        if rule is not None and eligible:
            self._next_groups = self._group_by_version(set(eligible), expected, rule)
            best = set(tiers_of(rule, self._next_groups)[0])
            eligible = tuple(endpoint for endpoint in eligible if endpoint.instance.version in best)
            expected = [endpoint for endpoint in expected if endpoint.instance.version in best]

        self._common.endpoints = eligible
        self._common.expected = expected

    def _group_by_version(
        self, eligible: set[TrackedEndpoint], expected: Sequence[TrackedEndpoint], rule: RoutingRule
    ) -> dict[str, Group]:
        """Return a group for each version that calls can reach. Existing groups are reused."""
        by_version: dict[str, list[TrackedEndpoint]] = {}
        for endpoint in expected:
            by_version.setdefault(endpoint.instance.version, []).append(endpoint)

        groups: dict[str, Group] = {}
        for version, members in by_version.items():
            endpoints = tuple(member for member in members if member in eligible)
            ineligible = [member for member in members if member not in eligible]
            reserves = tuple(member for member in ineligible if _may_be_reserve(member.record))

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
        """Return the reason why an eligible instance's version receives no calls, or ""."""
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
