"""Simulates rollouts on virtual time, with the code that nodes run.

The speeds of the replicas vary by 10%, and their latencies are log-normal. A replica takes time to
start. Calls are drawn in bulk for each report.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from statistics import NormalDist
from typing import Literal

from msgspec.structs import replace

from waypost._base.protocol.reports.traffic import (
    BUCKETS,
    REPORT_S,
    Counts,
    InstanceCounts,
    TrafficSource,
    bucket_of,
    upper_bound_s,
)
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import RolloutStatus
from waypost._base.protocol.routing.rules import Rollout, RolloutState, RoutingRule
from waypost._server.catalog.routing.rollouts import begun, in_state, started
from waypost._server.features.rollouts.decisions import current_status, decide
from waypost._server.features.rollouts.explanations import status_of
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.features.rollouts.progress import Progress
from waypost._server.tenants import tenant_of
from waypost.model import Health, Instance, Record

OLD, NEW = "2.14", "2.15"
MEDIAN_S, SIGMA, SPEED_SPREAD = 0.02, 0.5, 0.1
START_S = 10
"""The time from a replica's launch until it is healthy."""
CROSS_ZONE_S = 0.09
COLD_CALLS = 100


@dataclass(frozen=True)
class Version:
    """The behavior of a version. Rates are shares of its calls."""

    replicas: int = 4
    zones: Sequence[str] = ("a",)
    errors: float = 0.005
    slower: float = 1.0
    cold_slower: float = 1.0
    """The slowdown of each replica's first calls."""
    tail: float = 0.0
    tail_slower: float = 30.0
    not_found: float = 0.0
    redirects: float = 0.0
    fails_for: str = ""
    """A consumer whose calls all fail."""
    crashes_every_s: int = 0
    has_hook: bool = False
    """Whether the replicas report the requests that they serve."""


@dataclass(frozen=True)
class Consumer:
    """One process that calls the service."""

    identity: str = "shop"
    calls_per_s: float = 200
    zone: str = "a"
    source: TrafficSource = "python"
    lost_reports: float = 0.0
    """The share of its reports that never arrive."""
    is_late: bool = False
    """Whether it began to call only after the rollout had started."""
    invents: Mapping[str, Counts] | None = None
    """The counts by version that it reports instead of making calls."""
    route_slower: float = 1.0
    route_errors: float = 0.0
    route_not_found: float = 0.0
    """The slowdown and the rates that its route adds on every version."""
    reaches: Literal["shares", "old", "each"] = "shares"
    """A Kubernetes Service reaches only the old version, and a probe calls each replica."""
    only_at_s: int = 0
    """The second of a job's single burst, or 0 for steady calls."""


@dataclass
class _Pending:
    """The expected calls from one consumer to one replica since the last report."""

    calls: float = 0.0
    errors: float = 0.0


@dataclass(eq=False)
class Replica:
    id: str
    version: str
    zone: str
    speed: float
    phase: int
    ready_s: int = 0
    incarnation: int = 1
    is_suspect: bool = False
    calls: int = 0
    served: Counts = field(default_factory=Counts)


@dataclass
class Run:
    """A rollout, the replicas of both versions, and their consumers."""

    new: Version = Version(replicas=2)
    old: Version = Version()
    consumers: Sequence[Consumer] = (Consumer(),)
    plan: RolloutPlan = field(default_factory=RolloutPlan)
    seed: int = 0
    outage: Callable[[int], tuple[float, float]] = lambda _second: (0.0, 1.0)
    """The error rate and the slowdown that a shared dependency causes at a time."""
    second: int = 0
    reported: int = 0
    """The calls to the new version that consumers have reported."""

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)
        self.replicas: list[Replica] = []
        self.launch(OLD, self.old.replicas, start_s=0)
        self.launch(NEW, self.new.replicas, start_s=0)
        known = (c for c in self.consumers if c.lost_reports < 1 and not c.is_late)
        callers = tuple({tenant_of(c.identity) for c in known})
        rule = started(RoutingRule(), NEW, self.plan, "", 0)
        self.rule = begun(rule, {OLD: self.old.replicas}, 0).with_rollout(callers=callers)
        self.restart_node()
        self._phases = [self.rng.randrange(int(REPORT_S)) for _ in self.consumers]
        self._pending: list[dict[Replica, _Pending]] = [{} for _ in self.consumers]
        self._records: list[tuple[Replica, Health, bool, int]] = []
        self._fleet = Fleet()

    @property
    def rollout(self) -> Rollout:
        assert self.rule.rollout is not None
        return self.rule.rollout

    @property
    def status(self) -> RolloutStatus:
        if not self.rollout.is_active:
            return status_of("orders", self.rule, self._fleet)
        return current_status(self.progress, "orders")

    @property
    def shares(self) -> dict[str, float]:
        return self._fleet.shares(self.rule)

    def of(self, version: str) -> list[Replica]:
        return [each for each in self.replicas if each.version == version]

    def launch(self, version: str, count: int, start_s: int = START_S) -> None:
        zones = self._behavior(version).zones
        for _ in range(count):
            zone = zones[len(self.of(version)) % len(zones)]
            speed = math.exp(self.rng.gauss(0, SPEED_SPREAD))
            name, phase = f"r{self.rng.getrandbits(32)}", self.rng.randrange(int(REPORT_S))
            self.replicas.append(Replica(name, version, zone, speed, phase, self.second + start_s))

    def stop(self, replicas: Sequence[Replica]) -> None:
        self.replicas = [each for each in self.replicas if each not in replicas]

    def restart_node(self) -> None:
        self.progress = Progress(self.rule, self.second * 1000, lambda name: name == "deployer")

    def write(self, rule: RoutingRule) -> None:
        self.rule = rule
        self.progress.follow(rule)

    def pause(self) -> None:
        self.write(in_state(self.rule, "paused", "Paused.", self.second * 1000))

    def until(self, second: int) -> Run:
        """Run until a time, or until the rollout has ended."""
        while self.second < second and self.rollout.is_active:
            self.second += 1
            self._manage_replicas()
            self._call()
            # A node decides a second after a report, which is the delay of its relay.
            if (decided := decide(self.progress, self.second * 1000, self._fleet)) is not None:
                self.write(decided)
            if self.rollout.is_active:
                self._report()
        return self

    def outcome(self) -> RolloutState:
        """Run until the rollout has ended, or only a person could make it continue."""
        while self.rollout.state == "running":
            self.until(self.second + 10)
        return self.rollout.state

    def _behavior(self, version: str) -> Version:
        return self.new if version == NEW else self.old

    def _manage_replicas(self) -> None:
        second = self.second
        for replica in self.replicas:
            period_s = self._behavior(replica.version).crashes_every_s
            if period_s and second >= replica.ready_s and self.rng.random() < 1 / period_s:
                replica.ready_s, replica.calls = second + START_S, 0
                replica.incarnation += 1
        records: list[tuple[Replica, Health, bool, int]] = [
            (r, "passing" if second >= r.ready_s else "starting", r.is_suspect, r.incarnation)
            for r in self.replicas
        ]
        if records != self._records:
            self._records, self._fleet = records, Fleet(_record(*each) for each in records)

    def _call(self) -> None:
        """Divide one second's calls among the replicas."""
        ready = {v: [r for r in self.of(v) if self.second >= r.ready_s] for v in (OLD, NEW)}
        shares, (shared_errors, _) = self.shares, self.outage(self.second)
        probed = {version: 100.0 * len(each) for version, each in ready.items()}
        reached = {"shares": shares, "old": {OLD: 100.0}, "each": probed}
        for consumer, pending in zip(self.consumers, self._pending, strict=False):
            if consumer.invents or consumer.only_at_s not in (0, self.second):
                continue
            for version, share in reached[consumer.reaches].items():
                behavior = self._behavior(version)
                good = (1 - behavior.errors) * (1 - shared_errors) * (1 - consumer.route_errors)
                good *= behavior.fails_for != consumer.identity
                targets = [r for r in ready[version] if r.zone == consumer.zone] or ready[version]
                for replica in targets:
                    calls = consumer.calls_per_s * share / 100 / len(targets)
                    expected = pending.setdefault(replica, _Pending())
                    expected.calls += calls
                    expected.errors += calls * (1 - good)

    def _report(self) -> None:
        phase = self.second % REPORT_S
        for at, consumer in enumerate(self.consumers):
            if phase == self._phases[at]:
                pending, self._pending[at] = self._pending[at], {}
                rows = list(self._rows(consumer, pending))
                if self.rng.random() >= consumer.lost_reports:
                    self.progress.add(consumer.identity, rows, consumer.source)
                    self.reported += sum(row.counts.requests for row in rows if row.version == NEW)
        for replica in self.replicas:
            if phase == replica.phase and replica.served.requests:
                row = InstanceCounts(replica.id, replica.version, replica.served)
                self.progress.add("orders", [row], "provider")
                replica.served = Counts()

    def _rows(
        self, consumer: Consumer, pending: Mapping[Replica, _Pending]
    ) -> Iterator[InstanceCounts]:
        for version, counts in (consumer.invents or {}).items():
            yield InstanceCounts("", version, counts)
        for replica, expected in pending.items():
            if not (calls := self._poisson(expected.calls)):
                continue
            behavior = self._behavior(replica.version)
            errors = self._binomial(calls, expected.errors / expected.calls)
            counts = Counts(calls, errors, self._latency(replica, calls - errors, consumer))
            if missing := self._binomial(
                calls - errors, behavior.not_found + consumer.route_not_found
            ):
                counts.client_errors, counts.statuses = missing, {"404": missing}
            counts.redirects = self._binomial(calls - errors - missing, behavior.redirects)
            replica.calls += calls
            if behavior.has_hook:
                replica.served.add(counts)
            if consumer.source == "grpc":  # Load reports have neither instances nor durations.
                yield InstanceCounts("", replica.version, Counts(calls, errors))
                continue
            if replica.zone != consumer.zone:
                counts.latency = _delayed(counts.latency, CROSS_ZONE_S)
            yield InstanceCounts(replica.id, replica.version, counts)

    def _latency(self, replica: Replica, calls: int, consumer: Consumer) -> dict[int, int]:
        behavior = self._behavior(replica.version)
        median_s = MEDIAN_S * replica.speed * behavior.slower * self.outage(self.second)[1]
        median_s *= consumer.route_slower
        cold = min(calls, max(0, COLD_CALLS - replica.calls))
        tail = self._binomial(calls - cold, behavior.tail)
        tail += (cold_tail := self._binomial(cold, behavior.tail))
        latency: dict[int, int] = {}
        for count, factor in (
            (cold - cold_tail, behavior.cold_slower),
            (tail, behavior.tail_slower),
            (calls - cold + cold_tail - tail, 1),
        ):
            left = count
            for bucket, chance in _chances(median_s * factor) if count else ():
                if drawn := self._binomial(left, chance):
                    latency[bucket] = latency.get(bucket, 0) + drawn
                    if not (left := left - drawn):
                        break
        return latency

    def _poisson(self, mean: float) -> int:
        return self._binomial(10**7, mean / 10**7)

    def _binomial(self, trials: int, chance: float) -> int:
        if not (trials and chance > 0):
            return 0
        if chance > 0.5:
            return trials - self._binomial(trials, 1 - chance)
        if (mean := trials * chance) > 20:  # The normal distribution is close enough.
            return min(trials, max(0, round(self.rng.gauss(mean, math.sqrt(mean * (1 - chance))))))
        count, left, mass = 0, self.rng.random(), (1 - chance) ** trials
        while left > mass and count < trials and mass:
            left, count = left - mass, count + 1
            mass *= (trials - count + 1) / count * chance / (1 - chance)
        return count


def _record(replica: Replica, health: Health, is_suspect: bool, incarnation: int) -> Record:
    instance = Instance("orders", replica.id, "127.0.0.1", 80, None, replica.zone, replica.version)
    return Record(replace(instance, incarnation=incarnation), health, 0, "", is_suspect, "", 0)


@lru_cache(maxsize=256)
def _chances(median_s: float) -> list[tuple[int, float]]:
    """Return the buckets, most likely first, each with its chance if no earlier one was drawn."""
    distribution = NormalDist(math.log(median_s), SIGMA)
    below = [0.0, *(distribution.cdf(math.log(upper_bound_s(each))) for each in range(BUCKETS))]
    masses = Counter({each: below[each + 1] - below[each] for each in range(BUCKETS)})
    chances, left = list[tuple[int, float]](), 1.0
    for bucket, mass in masses.most_common():
        chances.append((bucket, mass / left if left - mass > 1e-9 else 1))
        left -= mass
    return chances


def _delayed(latency: Mapping[int, int], seconds: float) -> dict[int, int]:
    delayed = Counter[int]()
    for bucket, count in latency.items():
        delayed[bucket_of(round((upper_bound_s(bucket - 0.5) + seconds) * 1e9))] += count
    return dict(delayed)
