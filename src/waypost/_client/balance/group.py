"""A set of instances among which a policy chooses.

A pool without a routing rule has one group. With a rule, each version is a group of its own, so the
panic threshold, overload, slow start and zones never move calls from one version to another.

Two tests tell whether an instance is ejected:

- First attempts do not read the clock, and use the flag ``endpoint.is_ejected``. ``update_shares``
  sets the flag for at most half of the instances, so that the others keep receiving calls.
- ``_has_ejection_at`` compares the end of the ejection with the time of a retry, and so also finds
  the ejected instances without the flag.
"""

from collections.abc import Container, Sequence
from typing import Final

from waypost._client.balance.affinity import Ranking
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.least_response_time import LeastResponseTime
from waypost._client.balance.policy import Policy, Rng
from waypost._client.balance.shares import assign_shares
from waypost.model import InstanceId

# The maximum group size at which all instances are considered for a retry. In larger groups, only a
# random sample is considered, which keeps retries cheap.
SCANNED_MAX: Final = 64

# The number of instances that are sampled for retries and outlier detection in large pools.
# Sampling keeps the cost of these operations independent of the pool size.
SAMPLE_SIZE: Final = 16

# The error rate below which an instance works. A single failure stays below this rate.
_WORKING_RATE: Final = 0.05


class Group:
    def __init__(self, policy: Policy, random: Rng) -> None:
        self.policy = policy
        self._random = random

        # The policy that the group should use. `Routing.set_policy` assigns a new one here. A new
        # policy cannot pick until it has instances. `update_shares` therefore passes the instances
        # to `next_policy` first, and only then makes it the `policy`.
        self.next_policy = policy

        # The value of `endpoints` that was last ranked, and its ranking.
        self._cached_ranking: tuple[tuple[TrackedEndpoint, ...], Ranking] = (), Ranking(())

        # The healthy instances, or the suspect ones if none is healthy.
        self.endpoints: tuple[TrackedEndpoint, ...] = ()
        # The other suspect instances of a version, which receive only retries.
        self.reserves: tuple[TrackedEndpoint, ...] = ()
        # The instances that should be serving, whether or not they are healthy.
        self.expected: Sequence[TrackedEndpoint] = ()
        # The instances that the policy picks from. It is empty only if `endpoints` is.
        self.preferred: tuple[TrackedEndpoint, ...] = ()

    def update_shares(self, zone: str, now_ns: int) -> int:
        """Update the instances' shares and the policy, and return the time of the next update."""
        remaining = [endpoint for endpoint in self.endpoints if not endpoint.is_withdrawn]
        self.endpoints = tuple(remaining)

        due_ns = assign_shares(
            self.endpoints, self.expected, zone, now_ns, uses_weights=self.next_policy.uses_weights
        )

        preferred = tuple(endpoint for endpoint in self.endpoints if endpoint.share)
        if preferred:
            self.next_policy.replace(preferred)
            self.policy = self.next_policy
        self.preferred = preferred
        return due_ns

    def are_all_ejected_at(self, now_ns: int) -> bool:
        """Return True if every instance has an ejection that lasts beyond ``now_ns``."""
        return all(_has_ejection_at(endpoint, now_ns) for endpoint in self.endpoints)

    def ranking(self) -> Ranking:
        """Return the ranking for keys. It is built on demand, because most services have none."""
        endpoints = self.endpoints
        ranked_endpoints, ranking = self._cached_ranking
        if ranked_endpoints is endpoints:
            return ranking

        if not ranking.is_current(endpoints):
            ranking = Ranking(endpoints, previous=ranking)
        self._cached_ranking = endpoints, ranking
        return ranking

    def pick(self, digest: bytes) -> TrackedEndpoint:
        """Pick the instance for the first attempt of a call with a key."""
        if isinstance(self.policy, LeastResponseTime):
            self.policy.compared = ()  # An earlier comparison must not explain this pick.

        for endpoint in self.ranking().of(digest):
            if not endpoint.is_ejected and not endpoint.is_withdrawn:
                return endpoint
        return self.policy.pick()

    def pick_working(self) -> TrackedEndpoint | None:
        """Pick an instance without recent failures, unless most instances have some.

        If most have failures, return None. The service may be overloaded, and the first instance
        to recover would otherwise get the calls of all others.
        """
        candidates = self._retry_candidates()
        working = [endpoint for endpoint in candidates if _is_working(endpoint)]

        are_most_failing = 2 * len(working) < len(candidates)
        if not working or are_most_failing:
            return None
        return self.policy.pick_among(working)

    def pick_except(
        self, skipped: Container[InstanceId], digest: bytes | None, now_ns: int
    ) -> TrackedEndpoint | None:
        """Pick an instance that is neither skipped nor ejected at ``now_ns``, if there is one."""
        if digest is None:
            picked = self._pick_by_policy(skipped, now_ns)
        else:
            picked = self._pick_by_key(skipped, digest, now_ns)
        if picked is not None:
            return picked

        for reserve in self.reserves:
            if reserve.id not in skipped and not _has_ejection_at(reserve, now_ns):
                return reserve
        return None

    def _pick_by_key(
        self, skipped: Container[InstanceId], digest: bytes, now_ns: int
    ) -> TrackedEndpoint | None:
        """Return the key's best instance that a retry may use."""
        for endpoint in self.ranking().of(digest):
            if _is_available(endpoint, skipped) and not _has_ejection_at(endpoint, now_ns):
                return endpoint
        return None

    def _pick_by_policy(
        self, skipped: Container[InstanceId], now_ns: int
    ) -> TrackedEndpoint | None:
        """Let the policy choose for a retry. Widen the search until an instance is available."""
        if self.are_all_ejected_at(now_ns):
            return None

        # The first two searches use ``preferred``, which already lacks the instances with the flag
        # ``is_ejected``. Only the third search includes those, so it must test for ejections.
        available = _available(self._retry_candidates(), skipped)
        if not available:
            available = _available(self.preferred, skipped)
        if not available:
            others = _available(self.endpoints, skipped)
            available = [endpoint for endpoint in others if not _has_ejection_at(endpoint, now_ns)]

        return self.policy.pick_among(available) if available else None

    def _retry_candidates(self) -> Sequence[TrackedEndpoint]:
        """Return the candidate endpoints for a retry. In a large group, return a random sample."""
        endpoints = self.preferred
        n = len(endpoints)
        if n <= SCANNED_MAX:
            return endpoints
        return [endpoints[int(self._random() * n)] for _ in range(SAMPLE_SIZE)]


def sample_of(endpoints: Sequence[TrackedEndpoint]) -> Sequence[TrackedEndpoint]:
    """Return an evenly spaced sample of the endpoints, as a baseline for outlier detection."""
    stride = len(endpoints) // SAMPLE_SIZE + 1
    return endpoints[::stride]


def _is_working(endpoint: TrackedEndpoint) -> bool:
    has_failures = endpoint.error_rate >= _WORKING_RATE or endpoint.ejection.failure_streak > 0
    return not has_failures and not endpoint.is_withdrawn


def _has_ejection_at(endpoint: TrackedEndpoint, now_ns: int) -> bool:
    return endpoint.ejection.returns_ns > now_ns


def _is_available(endpoint: TrackedEndpoint, skipped: Container[InstanceId]) -> bool:
    return endpoint.id not in skipped and not endpoint.is_withdrawn


def _available(
    endpoints: Sequence[TrackedEndpoint], skipped: Container[InstanceId]
) -> list[TrackedEndpoint]:
    return [endpoint for endpoint in endpoints if _is_available(endpoint, skipped)]
