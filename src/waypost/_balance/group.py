"""A set of instances among which a policy chooses.

A pool without a routing rule has one group. With a rule, each version is a group of its own, so the
panic threshold, overload, slow start and zones never move calls from one version to another.
"""

from collections.abc import Container, Sequence
from typing import Final

from waypost._balance.affinity import Ranking
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.least_response_time import LeastResponseTime
from waypost._balance.policy import Policy, Rng
from waypost._balance.random import Random
from waypost._balance.round_robin import RoundRobin
from waypost._balance.shares import assign_shares
from waypost.model import InstanceId

SCANNED_MAX: Final = 64
"""The maximum group size at which all instances are considered for a retry.

In larger groups, only a random sample is considered, which keeps retries cheap.
"""
SAMPLE_SIZE: Final = 16
"""The number of instances that are sampled for retries and outlier detection in large pools.

Sampling keeps the cost of these operations independent of the pool size.
"""
_WORKING_RATE: Final = 0.05
"""The error rate below which an instance works. A single failure stays below this rate."""


class Group:
    """Some instances of a service, and the state of the policy that picks among them."""

    def __init__(self, policy: Policy, random: Rng) -> None:
        self.policy = policy
        self._random = random
        self.next_policy = policy
        """The policy that the next ``share_out`` publishes."""
        self._ranked: tuple[object, Ranking] = (), Ranking(())
        """The latest ranking, and the value of ``endpoints`` for which it is valid."""
        self.endpoints: tuple[TrackedEndpoint, ...] = ()
        """The healthy instances, or the suspect ones if none is healthy."""
        self.reserves: tuple[TrackedEndpoint, ...] = ()
        """The other suspect instances of a version, which receive only retries."""
        self.expected: Sequence[TrackedEndpoint] = ()
        """The instances that should be serving, whether or not they are healthy."""
        self.preferred: tuple[TrackedEndpoint, ...] = ()
        """The instances that the policy picks from. It is empty only if ``endpoints`` is."""

    def share_out(self, zone: str, now_ns: int) -> int:
        """Update the instances' shares and the policy, and return the time of the next update."""
        self.endpoints = tuple(
            [endpoint for endpoint in self.endpoints if not endpoint.is_withdrawn]
        )
        uses_weights = not isinstance(self.next_policy, Random | RoundRobin)
        due_ns = assign_shares(
            self.endpoints, self.expected, zone, now_ns, uses_weights=uses_weights
        )

        preferred = tuple(endpoint for endpoint in self.endpoints if endpoint.share)
        if preferred:
            self.next_policy.replace(preferred)
            self.policy = self.next_policy
        self.preferred = preferred
        return due_ns

    def is_ejected(self, now_ns: int) -> bool:
        """Return True if every instance has qualified for an ejection."""
        return all(endpoint.ejection.returns_ns > now_ns for endpoint in self.endpoints)

    def ranking(self) -> Ranking:
        """Return the ranking for keys. It is built on demand, because most services have none."""
        endpoints, (ranked, ranking) = self.endpoints, self._ranked
        if ranked is not endpoints:
            ranking = ranking if ranking.is_current(endpoints) else Ranking(endpoints)
            self._ranked = endpoints, ranking
        return ranking

    def pick(self, digest: bytes) -> TrackedEndpoint:
        """Pick the instance for the first attempt of a call with a key."""
        if isinstance(self.policy, LeastResponseTime):
            self.policy.compared = ()  # An earlier comparison must not explain this pick.
        usable = (e for e in self.ranking().of(digest) if not (e.is_ejected or e.is_withdrawn))
        return next(usable, None) or self.policy.pick()

    def pick_working(self) -> TrackedEndpoint | None:
        """Pick an instance without recent failures, unless most instances have some.

        In an overload, the first instance to recover must not get the calls of all others.
        """

        some = self._some()
        working = [
            each
            for each in some
            if each.error_rate < _WORKING_RATE and not (each.ejection.strikes or each.is_withdrawn)
        ]
        return self.policy.choose(working) if working and 2 * len(working) >= len(some) else None

    def pick_except(
        self, skipped: Container[InstanceId], digest: bytes | None, now_ns: int
    ) -> TrackedEndpoint | None:
        """Pick an instance that is neither skipped nor ejected at ``now_ns``, if there is one."""
        reserves = (
            e for e in self.reserves if e.id not in skipped and e.ejection.returns_ns <= now_ns
        )
        return self._untried(skipped, digest, now_ns) or next(reserves, None)

    def _untried(
        self, skipped: Container[InstanceId], digest: bytes | None, now_ns: int
    ) -> TrackedEndpoint | None:
        if digest is not None:
            ranked = (e for e in self.ranking().of(digest) if e.ejection.returns_ns <= now_ns)
            return next((e for e in ranked if e.id not in skipped and not e.is_withdrawn), None)
        if self.is_ejected(now_ns):
            return None
        not_ejected = (each for each in self.endpoints if each.ejection.returns_ns <= now_ns)
        for some in (self._some(), self.preferred, not_ejected):
            if untried := [e for e in some if e.id not in skipped and not e.is_withdrawn]:
                return self.policy.choose(untried)
        return None

    def _some(self) -> Sequence[TrackedEndpoint]:
        """Return the candidate endpoints for a retry. In a large group, return a random sample."""
        endpoints = self.preferred
        n = len(endpoints)
        if n <= SCANNED_MAX:
            return endpoints
        return [endpoints[int(self._random() * n)] for _ in range(SAMPLE_SIZE)]


def sample_of(endpoints: Sequence[TrackedEndpoint]) -> Sequence[TrackedEndpoint]:
    """Return an evenly spaced sample of the endpoints, as a baseline for outlier detection."""
    return endpoints[:: len(endpoints) // SAMPLE_SIZE + 1]
