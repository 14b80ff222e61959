"""Simulates rollouts on virtual time, with the code that nodes run.

Each version has two replicas, whose speeds vary by 10%. Latencies are log-normal.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from statistics import NormalDist
from typing import cast

from waypost._protocol.routing import Rollout, RoutingRule
from waypost._protocol.traffic import BUCKETS, REPORT_S, Counts, TrafficSource, upper_bound_s
from waypost._server.features.traffic.rollouts.progress import Progress, at_step

OLD, NEW = "2.14", "2.15"
MEDIAN_S, SIGMA, SPEED_SPREAD = 0.02, 0.5, 0.1
ERRORS = 0.005

Reporter = Callable[[RoutingRule, float], dict[str, Counts]]
"""A function that returns a consumer's report for a number of seconds."""


@dataclass(frozen=True)
class Version:
    errors: float = ERRORS
    slower: float = 1.0

    def medians_s(self, rng: random.Random) -> list[float]:
        return [MEDIAN_S * self.slower * math.exp(rng.gauss(0, SPEED_SPREAD)) for _ in range(2)]


GOOD, FAILING, SLOW = Version(), Version(errors=0.2), Version(slower=5)


class Service:
    """Two versions, whose calls are drawn in bulk."""

    def __init__(self, rng: random.Random, new: Version, old: Version = GOOD) -> None:
        self._rng = rng
        self.errors = {OLD: old.errors, NEW: new.errors}
        self._cumulative = {
            OLD: _cumulative(old.medians_s(rng)),
            NEW: _cumulative(new.medians_s(rng)),
        }

    def consumer(self, calls_per_s: float) -> Reporter:
        return partial(self._report, calls_per_s)

    def _report(self, calls_per_s: float, rule: RoutingRule, seconds: float) -> dict[str, Counts]:
        calls = int(calls_per_s * seconds + self._rng.random())
        to_new = self._binomial(calls, rule.shares[NEW] / 100)
        return {OLD: self._counts(OLD, calls - to_new), NEW: self._counts(NEW, to_new)}

    def _counts(self, version: str, calls: int) -> Counts:
        errors = self._binomial(calls, self.errors[version])
        weights = self._cumulative[version]
        buckets = self._rng.choices(range(BUCKETS), cum_weights=weights, k=calls - errors)
        return Counts(calls, errors, dict(Counter(buckets)))

    def _binomial(self, trials: int, probability: float) -> int:
        draw = self._rng.random
        return sum(draw() < probability for _ in range(trials))


def _cumulative(medians_s: Sequence[float]) -> list[float]:
    replicas = [NormalDist(math.log(each), SIGMA) for each in medians_s]
    bounds = (math.log(upper_bound_s(bucket)) for bucket in range(BUCKETS))
    return [sum(each.cdf(bound) for each in replicas) for bound in bounds]


@dataclass
class Run:
    """A rollout with consumers that report at different phases."""

    rng: random.Random
    consumers: Sequence[tuple[str, Reporter]]
    """The reporters by identity, which has a prefix such as "grpc:" unless the source is Python."""
    steps: tuple[float, ...] = (1, 10, 50, 100)
    hold_s: int = 120
    has_instance: bool = True
    is_confirmed: bool = True
    second: int = 0
    rule: RoutingRule = field(init=False)

    def __post_init__(self) -> None:
        rollout = Rollout(NEW, {OLD: 100}, self.steps, self.hold_s * 1000)
        self.rule = at_step(RoutingRule({}), rollout, 0, 0)
        self.progress = Progress(self.rule, 0)
        self._phases = [self.rng.randrange(int(REPORT_S)) for _ in self.consumers]

    @property
    def rollout(self) -> Rollout:
        assert self.rule.rollout is not None
        return self.rule.rollout

    @property
    def waiting(self) -> str:
        return self.progress.status("orders", self.second * 1000).waiting

    def write(self, rule: RoutingRule) -> None:
        self.rule = rule
        self.progress.follow(rule)

    def until(self, second: int) -> "Run":
        """Run until a time, or until the rollout has ended."""
        while self.second < second and self.rollout.is_active:
            self.second += 1
            # A node decides a second after a report, which is the delay of its relay.
            decided = self.progress.decide(
                self.second * 1000, has_instance=self.has_instance, is_confirmed=self.is_confirmed
            )
            if decided is not None:
                self.write(decided)
            for (name, report), phase in zip(self.consumers, self._phases, strict=True):
                if self.second % REPORT_S == phase:
                    source, _, identity = name.rpartition(":")
                    counts = report(self.rule, min(self.second, REPORT_S))
                    self.progress.add(identity, counts, cast("TrafficSource", source or "python"))
        return self
