"""The instances that a rollout observes: their number, zones, warm-up and restarts.

An instance is *usable* if clients can resolve it, and *suspect* if the registry has lost contact
with it. Its *incarnation* identifies the process, and is higher for one that has started later.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final, NamedTuple

from waypost._protocol.generated_ids import primary_id, secondary_id
from waypost._protocol.reports.traffic import InstanceCounts
from waypost._protocol.routing.offers import Candidate, Offers, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.features.traffic.rollouts.comparison import Sample, Warmth
from waypost.model import InstanceId, Record, is_resolvable

COLD_CALLS: Final = 100
"""The number of calls for which a new instance is cold. Lazy setup and small caches need fewer."""
REPLACED_MS: Final = 30_000
"""The time within which a new instance counts as the restart of one that has left cleanly.

Supervisors restart a program sooner, and autoscalers wait longer before they reverse a decision.
"""
RESTARTED_MS: Final = 360_000
"""The time within which a new instance counts as the restart of one that went silent.

Kubernetes delays a restart by up to five minutes.
"""
_UNKNOWN_ZONE: Final = "\1"
"""The zone of calls that may have gone to any of several zones. No real zone has this name."""

_Process = tuple[InstanceId, int]
"""The primary id and the incarnation, which a process keeps if it gets a secondary id."""


class _Member(NamedTuple):
    version: str
    zone: str
    incarnation: int
    is_usable: bool
    is_suspect: bool
    is_critical: bool


class Fleet:
    """The instances of a service at one time."""

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self.members: dict[InstanceId, _Member] = {}
        self.running = Counter[str]()
        """The usable instances of each version that has an instance which is not draining."""
        self.healthy = Counter[str]()
        """The usable instances of the same versions that are not suspect."""
        self._arrivals: dict[str, int] = {}
        """The lowest incarnation of each running version."""
        self._candidates = Counter[Candidate]()
        """The usable instances, in the form from which ``Offers`` computes the shares."""
        self._zones = defaultdict[str, set[str]](set)
        """The zones of each version's usable instances."""
        self.add(records)

    def add(self, records: Iterable[Record]) -> None:
        for record in records:
            instance = record.instance
            is_usable = is_resolvable(record)
            version = instance.version
            zone = instance.zone
            is_critical = record.health == "critical"
            self.members[instance.id] = _Member(
                version, zone, instance.incarnation, is_usable, record.suspect, is_critical
            )

            if record.health != "draining":
                # Adding 0 still creates the key, so ``version in running`` is then true.
                self.running[version] += 1 if is_usable else 0
                self.healthy[version] += 1 if is_usable and not record.suspect else 0
                first = self._arrivals.get(version, instance.incarnation)
                self._arrivals[version] = min(first, instance.incarnation)
            if is_usable:
                self._candidates[candidate_of(record)] += 1
                self._zones[version].add(zone)

    def shares(self, rule: RoutingRule) -> dict[str, float]:
        """Return the percentage of the calls that each running version gets."""
        offers = Offers(rule)
        offers.add(self._candidates)
        parts = offers.shares or offers.counts
        total = sum(parts.values()) or 1
        return {version: round(100 * parts.get(version, 0) / total, 2) for version in self.running}

    def is_newer(self, version: str, other: str) -> bool:
        """Return True if a version is running, and has registered after another running one."""
        return version in self._arrivals and self._arrivals[version] > self._arrivals[other]

    def zone_of(self, row: InstanceCounts) -> str:
        """Return the zone that has served a row. Some sources name only the version."""
        member = self.members.get(row.id)
        return self.only_zone([row.version]) if member is None else member.zone

    def only_zone(self, versions: Iterable[str]) -> str:
        """Return the zone of some versions if they have exactly one, or else ``_UNKNOWN_ZONE``."""
        zones = {zone for version in versions for zone in self._zones.get(version, ())}
        return zones.pop() if len(zones) == 1 else _UNKNOWN_ZONE


class Restarts:
    """Counts how often the instances of some versions crash, fail their checks or are replaced.

    A suspect instance may only have lost the registry, so it counts only if another replaces it.
    """

    def __init__(self, includes: Callable[[str], bool]) -> None:
        self._includes = includes
        self._healthy = set[_Process]()
        """The processes that were healthy in the latest fleet."""
        self._missing: dict[_Process, int] = {}
        """The time until which each instance that has left can be replaced."""
        self._crashed = set[_Process]()
        """The instances that have crashed, for as long as a fleet may still list them."""
        self.count = 0
        self.instances = 1
        """The highest number of healthy instances so far."""

    def note_crash(self, last: Record) -> None:
        """Count a crash that a provider has reported, even if no fleet has listed the instance."""
        if self._includes(last.instance.version):
            process = primary_id(last.instance.id), last.instance.incarnation
            # An instance that has failed its checks is already counted.
            if last.health != "critical" or process in self._healthy:
                self.count += 1
            self._healthy.discard(process)
            self._missing.pop(process, None)
            self._crashed.add(process)

    def observe(self, fleet: Fleet, now_ms: int) -> list[InstanceId]:
        """Take note of the current instances, and return those that have just started."""
        healthy = {
            (primary_id(name), member.incarnation)
            for name, member in fleet.members.items()
            if self._includes(member.version) and member.is_usable and not member.is_suspect
        }
        # A fleet may still list a crashed process as healthy. Ignore it until it has disappeared.
        self._crashed &= healthy
        healthy -= self._crashed

        # A process that is no longer healthy counts at once if it fails its checks. Otherwise, it
        # is missing, and counts only if another process starts in time.
        missing = {process: at_ms for process, at_ms in self._missing.items() if at_ms > now_ms}
        for process in self._healthy - healthy:
            name, incarnation = process
            member = fleet.members.get(secondary_id(name, incarnation)) or fleet.members.get(name)
            if member is not None and member.is_critical:
                self.count += 1
            else:
                is_silent = member is not None and member.is_suspect
                missing[process] = now_ms + (RESTARTED_MS if is_silent else REPLACED_MS)

        started = list[_Process]()
        for process in healthy - self._healthy:
            has_returned = missing.pop(process, None) is not None
            if not has_returned:
                started.append(process)
        # Each new process replaces the one that has been missing longest, which is a restart.
        for replaced in list(missing)[: len(started)]:
            del missing[replaced]
            self.count += 1

        self._healthy = healthy
        self._missing = missing
        self.instances = max(self.instances, len(healthy))
        return [name for name, _ in started]


class Sampler:
    """Labels the rows of a report with their path, and with the warm-up of their instance."""

    def __init__(self, rule: RoutingRule) -> None:
        assert rule.rollout is not None
        self._rollout = rule.rollout
        self._is_old = rule.accepts
        self._first_ms: dict[InstanceId, int] = {}
        """The time of each new instance's first report. The id "" stands for unnamed instances."""
        self._called = Counter[InstanceId]()
        self._served = Counter[InstanceId]()
        """The calls to each new instance that providers report. ``_called`` has the consumers'."""

    def retain(self, fleet: Fleet, started: Collection[InstanceId]) -> None:
        """Forget the instances that have left or restarted."""
        departed = self._first_ms.keys() - fleet.members.keys() - {""}
        for name in departed.union(started):
            self._first_ms.pop(name, None)
            del self._called[name], self._served[name]

    def take(
        self, rows: Sequence[InstanceCounts], fleet: Fleet, now_ms: int, *, is_provider: bool
    ) -> list[Sample]:
        """Return the samples for the rows of a report, and advance the warm-up by their calls."""
        version = self._rollout.version
        zones = [fleet.zone_of(row) for row in rows]
        old_calls = Counter[str]()
        for row, zone in zip(rows, zones, strict=True):
            if row.version != version:
                old_calls[zone] += row.counts.requests

        # A report does not name its consumer's zone. Consumers prefer their own zone, so take the
        # one that has received most of the calls to the old version.
        origin = max(old_calls, key=old_calls.__getitem__, default=None)
        if origin is None:
            origin = fleet.only_zone(filter(self._is_old, fleet.running))

        samples = list[Sample]()
        for row, zone in zip(rows, zones, strict=True):
            is_new = row.version == version
            path = ("" if is_provider else origin, zone)
            warmth = self._warmth(row.id, fleet, now_ms) if is_new else "warm"
            samples.append(Sample(is_new, path, warmth, row.counts))

        calls = self._served if is_provider else self._called
        for row in rows:
            if row.version == version:
                self._first_ms.setdefault(row.id, now_ms)
                calls[row.id] += row.counts.requests
        return samples

    def _warmth(self, name: InstanceId, fleet: Fleet, now_ms: int) -> Warmth:
        if now_ms - self._first_ms.get(name, now_ms) < self._rollout.plan.warm_up_ms:
            return "ignored"
        # The calls without an instance id are spread over all instances of the new version.
        instances = 1 if name else max(1, fleet.running[self._rollout.version])
        calls = max(self._called[name], self._served[name])
        return "cold" if calls < COLD_CALLS * instances else "warm"
