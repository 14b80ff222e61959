"""Divides a pool's instances into groups by its routing rule, and selects the group for a call.

Invariants:

- Calls follow the order of ``_protocol.routing.offers``. A first attempt goes to the best tier of
  versions. A retry leaves a tier only if it has tried all of its instances, and all are suspect.
- During a rollout, only the registry's health states take a version's share away. Otherwise, a
  consumer would avoid a bad version, and the rollout would not see its failures. The exception
  is a rollout that cannot see them, or that has seen enough and has not rolled back.
- A group is published only after its policy has instances, and a published ``Versions`` object is
  not changed, so a pick needs no lock.

This module uses these terms:

- A tier is a set of versions that the rule prefers equally. The rejected versions are one tier.
- A split divides the first attempts between versions, each of which has a share of them.
- A canary is the new version of a rollout.
- A suspect instance has lost the registry, but may still work. A reserve is a suspect instance that
  gets only retries.
- The usable instances may get calls. The expected ones should be serving, even if they are
  unhealthy.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.group import Group
from waypost._balance.outliers import FAILING
from waypost._balance.policy import Rng
from waypost._balance.policy_names import create_policy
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
FAILING_SECONDS_MAX: Final = 20
"""The number of different seconds in which a canary may fail before it is treated like any version.

A rollout needs at most four report intervals and about 20 failures for its verdict. If the rule has
not changed by then, the registry cannot write, or it ignores or lacks this consumer's reports.
"""


def _may_be_reserve(record: Record) -> bool:
    # An unconfirmed instance must not make its version count as usable.
    return is_resolvable(record) and not is_unconfirmed(record)


def _is_suspect(group: Group) -> bool:
    """Return True if a group uses suspect instances, because it has no healthy one."""
    return group.endpoints[0].record.suspect


def _sizes(groups: Mapping[str, Group]) -> dict[str, int]:
    return {version: len(group.endpoints) for version, group in groups.items()}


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
        sizes = _sizes(groups)
        shares = shares_among(rule, sizes)

        ejected: list[str] = []
        if not is_rollout:
            ejected = [version for version in shares if groups[version].is_ejected(now_ns)]
        # If every version is ejected, all keep their shares, because the calls must go somewhere.
        self.ejected = ejected if len(ejected) < len(shares) else []
        """The versions that have lost their share because all of their instances are ejected."""

        sizes = {version: size for version, size in sizes.items() if version not in self.ejected}
        self.split = Split(shares_among(rule, sizes), points)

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
        self._canary: str | None = None
        """The new version of the active rollout, if there is one."""
        self._failing_seconds_left = 0
        """The remaining seconds of ``FAILING_SECONDS_MAX``."""
        self._next_second_ns = 0
        """The time from which a failure of the canary uses up another second."""
        self._can_report = True
        """Whether the rollout learns the outcomes of this pool's calls."""
        self._points: Iterator[int] | None = None
        """The sequence from which a split draws versions. Each new split continues it."""

        self._whole = self._new_group()
        """The instances of the best tier. The group is used only if that tier has no shares."""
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
        for group in (self._whole, *self.groups.values()):
            group.next_policy = create_policy(policy, self._random)

    def replace(
        self,
        usable: tuple[TrackedEndpoint, ...],
        expected: Sequence[TrackedEndpoint],
        rule: RoutingRule | None,
        *,
        can_report: bool,
    ) -> None:
        """Set the instances and the rule, which take effect with the next ``share_out``."""
        if rule != self._rule:
            self._failing_seconds_left = FAILING_SECONDS_MAX
        self._canary = None if rule is None or rule.is_remote else rule.canary
        self._rule = rule
        self._next_groups = {}
        self._can_report = can_report

        if rule is not None and usable:
            self._next_groups = self._group_by_version(set(usable), expected, rule)
            best = set(tiers_of(rule, self._next_groups)[0])
            usable = tuple(endpoint for endpoint in usable if endpoint.instance.version in best)
            expected = [endpoint for endpoint in expected if endpoint.instance.version in best]

        self._whole.endpoints = usable
        self._whole.expected = expected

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

            # Retries can still reach a version that has only reserves, unless it would get a share.
            would_get_share = bool(rule.canary) and version not in rule.rejected
            if not endpoints and not would_get_share:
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
        whole = self._whole
        dues_ns = [group.share_out(self._zone, now_ns) for group in groups.values()]

        serving = whole.endpoints
        shares = shares_among(rule, _sizes(groups)) if rule else {}
        if rule and shares:
            self._publish_split(rule, groups, now_ns)
            for version in shares:
                serving += groups[version].reserves
        else:
            dues_ns.append(whole.share_out(self._zone, now_ns))
            self.versions = None
            self._preferred = whole.preferred

        # A retry can reach a lower tier only while all instances above that tier are suspect.
        lower_tiers: list[list[Group]] = []
        for tier in tiers_of(rule, groups)[1:]:
            if not all(endpoint.record.suspect for endpoint in serving):
                break
            tier_groups = sorted((groups[version] for version in tier), key=_is_suspect)
            lower_tiers.append(tier_groups)
            for group in tier_groups:
                serving += group.endpoints + group.reserves

        self.groups = groups
        self._lower_tiers = lower_tiers
        self.serving = serving
        return min(dues_ns)

    def _publish_split(self, rule: RoutingRule, groups: dict[str, Group], now_ns: int) -> None:
        """Divide the calls between the versions, at least one of which has a share."""
        if self._points is None:
            self._points = golden_sequence(self._random)
        is_rollout = (
            self._canary is not None and self._can_report and self._failing_seconds_left > 0
        )
        versions = Versions(rule, groups, self._points, now_ns, is_rollout=is_rollout)
        self.versions = versions

        for version in versions.ejected:
            for endpoint in groups[version].endpoints:
                endpoint.why = f"ejected because {endpoint.ejection.why}"

        preferred: list[TrackedEndpoint] = []
        for version in versions.split.shares:
            preferred += groups[version].preferred
        self._preferred = tuple(preferred)

    def note_failure(self, endpoint: TrackedEndpoint, now_ns: int) -> bool:
        """Record a failed or rejected call. Return True if ``share_out`` must follow.

        Each second in which the canary fails counts toward ``FAILING_SECONDS_MAX``. After the last
        one, the pool stops relying on the rollout, so the shares must be computed again.
        """
        is_canary = endpoint.instance.version == self._canary
        is_failing_canary = is_canary and endpoint.error_rate > FAILING
        is_new_second = now_ns >= self._next_second_ns
        if not (is_failing_canary and is_new_second and self._failing_seconds_left > 0):
            return False

        self._failing_seconds_left -= 1
        self._next_second_ns = now_ns + 1_000_000_000
        return self._failing_seconds_left == 0

    def for_retry(
        self, tried: Iterable[TrackedEndpoint], digest: bytes | None
    ) -> list[list[Group]]:
        """Return the groups that a retry may use, by tier and beginning with the best."""
        versions = self.versions
        best = versions.for_retry(tried, digest, self._random) if versions else [self._whole]
        return [best, *self._lower_tiers]

    def called_versions(self) -> frozenset[str]:
        """Return the versions that get first attempts."""
        if self.versions:
            return frozenset(self.versions.split.shares)
        # An accepted version has no split, but shares the calls until the old instances are gone.
        return frozenset({endpoint.record.instance.version for endpoint in self._whole.endpoints})

    @property
    def groups_in_use(self) -> Iterable[Group]:
        return self.groups.values() if self.versions else (self._whole,)

    @property
    def pick(self) -> Callable[[], TrackedEndpoint] | None:
        """The function that picks for a call without a key, or None if there is no instance."""
        if self.versions:
            return self.versions.pick
        return self._whole.policy.pick if self._preferred else None

    def first(self, digest: bytes | None) -> Group | None:
        """Return the group for a first attempt, or None if there is no instance."""
        if versions := self.versions:
            return versions.first(digest)
        return self._whole if self._whole.preferred else None

    def group_of(self, endpoint: TrackedEndpoint) -> Group:
        """Return the group of an instance's version, or the common group if there is no split."""
        group = self.groups.get(endpoint.instance.version) if self.versions else None
        return group or self._whole

    def accepts_keys(self, endpoint: TrackedEndpoint) -> bool:
        """Return True if an instance is usable and not ejected, and its version has a share."""
        versions = self.versions
        has_share = not versions or endpoint.instance.version in versions.split.shares
        is_usable = endpoint in self.group_of(endpoint).ranking().weights
        return has_share and is_usable and not (endpoint.is_ejected or endpoint.is_withdrawn)

    def rivals(
        self, endpoint: TrackedEndpoint
    ) -> tuple[Sequence[TrackedEndpoint], Sequence[TrackedEndpoint]]:
        """Return the instances that an instance's failures are compared with, and those in use.

        During a rollout, the rollout compares the versions, so the pool does not.
        """
        if self.versions and self.versions.is_rollout:
            group = self.groups.get(endpoint.instance.version)
            return (group.endpoints, group.preferred) if group else ((), ())
        return self._whole.endpoints, self._preferred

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
