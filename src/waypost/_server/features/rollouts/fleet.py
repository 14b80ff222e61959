"""The instances that a rollout observes: their number, zones and restarts."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from waypost._base.protocol.generated_ids import primary_id, secondary_id
from waypost._base.protocol.reports.traffic import InstanceCounts
from waypost._base.protocol.routing.offers import Candidate, Offers, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import InstanceId, Record, is_resolvable

# Within this time, a new instance counts as the restart of one that has left cleanly. Supervisors
# restart a program sooner, and autoscalers wait longer before they reverse a decision.
REPLACED_MS: Final = 30_000
# Within this time, a new instance counts as the restart of one that turned suspect. Kubernetes
# delays a restart by up to five minutes.
RESTARTED_MS: Final = 360_000
# The zone of calls that may have gone to any of several zones. No real zone has this name.
_UNKNOWN_ZONE: Final = "\1"

# The number of restarts that fail a version. One or two can be the fault of a machine.
RESTARTS_MAX: Final = 3

# The restarts per instance that fail a large fleet, which always has some restarts.
RESTARTED_SHARE_MAX: Final = 0.25


class _Process(NamedTuple):
    """The identity of a process, which stays the same if its instance gets a secondary id.

    In a reload, the older process continues under a secondary id.
    """

    primary_id: InstanceId
    incarnation: int


class _Member(NamedTuple):
    version: str
    zone: str
    incarnation: int
    is_resolvable: bool
    is_suspect: bool
    is_critical: bool


class Fleet:
    """The instances of a service at one time.

    The keys of ``running`` and ``healthy`` are exactly the versions with an instance that is not
    draining, even an unusable one. ``version in running`` therefore tests whether a version runs,
    and ``running[version]`` may still be 0.
    """

    def __init__(self, records: Iterable[Record] = ()) -> None:
        self.members: dict[InstanceId, _Member] = {}

        # The number of resolvable instances of each version that runs.
        self.running = Counter[str]()

        # The number of resolvable instances of each version that are not suspect.
        self.healthy = Counter[str]()

        self._arrivals: dict[str, int] = {}  # The lowest incarnation of each running version.
        # The resolvable instances by kind, from which `Offers` computes shares.
        self._candidates = Counter[Candidate]()
        # The zones of each version's resolvable instances.
        self._zones = defaultdict[str, set[str]](set)
        self.add(records)

    def add(self, records: Iterable[Record]) -> None:
        for record in records:
            instance = record.instance
            resolves = is_resolvable(record)
            version = instance.version
            zone = instance.zone
            is_critical = record.health == "critical"
            self.members[instance.id] = _Member(
                version, zone, instance.incarnation, resolves, record.suspect, is_critical
            )

            if record.health != "draining":
                # Adding 0 still creates the key, so ``version in running`` is then true.
                self.running[version] += 1 if resolves else 0
                self.healthy[version] += 1 if resolves and not record.suspect else 0
                first = self._arrivals.get(version, instance.incarnation)
                self._arrivals[version] = min(first, instance.incarnation)
            if resolves:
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
        """Return the zone that has served a row. Some reporters name only the version."""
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
        self._healthy = set[_Process]()  # The processes that were healthy in the latest fleet.
        # For each process that has left, the deadline for a new one to count as its restart.
        self._missing: dict[_Process, int] = {}

        # The instances that have crashed, for as long as a fleet may still list them.
        self._crashed = set[_Process]()

        self.count = 0  # The number of crashes, failed checks and replacements so far.
        self.instances = 1  # The highest number of healthy instances so far.

    def note_crash(self, last: Record) -> None:
        """Count a crash that a provider has reported, even if no fleet has listed the instance."""
        if self._includes(last.instance.version):
            process = _Process(primary_id(last.instance.id), last.instance.incarnation)
            # ``observe`` counts an instance that fails its checks, and then drops it from _healthy.
            is_already_counted = last.health == "critical" and process not in self._healthy
            if not is_already_counted:
                self.count += 1
            self._healthy.discard(process)
            self._missing.pop(process, None)
            self._crashed.add(process)

    def observe(self, fleet: Fleet, now_ms: int) -> list[InstanceId]:
        """Take note of the current instances, and return those that have just started."""
        healthy = self._healthy_processes(fleet)
        self._ignore_crashed(healthy)
        lost = self._healthy - healthy
        appeared = healthy - self._healthy

        self._expire_missing(now_ms)
        for process in lost:
            self._note_lost(process, fleet, now_ms)
        started = self._note_appeared(appeared)

        self._healthy = healthy
        self.instances = max(self.instances, len(healthy))
        return [process.primary_id for process in started]

    def _healthy_processes(self, fleet: Fleet) -> set[_Process]:
        return {
            _Process(primary_id(name), member.incarnation)
            for name, member in fleet.members.items()
            if self._includes(member.version) and member.is_resolvable and not member.is_suspect
        }

    def _ignore_crashed(self, healthy: set[_Process]) -> None:
        """Remove from ``healthy`` the crashed processes that a fleet still lists as healthy.

        Once a fleet no longer does so, the crash need not be remembered.
        """
        still_listed = self._crashed & healthy
        healthy.difference_update(still_listed)
        self._crashed = still_listed

    def _expire_missing(self, now_ms: int) -> None:
        """Forget the missing processes that were not replaced in time."""
        self._missing = {
            process: deadline_ms
            for process, deadline_ms in self._missing.items()
            if deadline_ms > now_ms
        }

    def _note_lost(self, process: _Process, fleet: Fleet, now_ms: int) -> None:
        """Count a process that fails its checks now. Any other counts only if it is replaced."""
        secondary = secondary_id(process.primary_id, process.incarnation)
        member = fleet.members.get(secondary) or fleet.members.get(process.primary_id)
        if member is not None and member.is_critical:
            self.count += 1
        else:
            is_suspect = member is not None and member.is_suspect
            self._missing[process] = now_ms + (RESTARTED_MS if is_suspect else REPLACED_MS)

    def _note_appeared(self, appeared: Iterable[_Process]) -> list[_Process]:
        """Count the replacements among newly healthy processes. Return those that have started."""
        started = list[_Process]()
        for process in appeared:
            has_returned = self._missing.pop(process, None) is not None
            if not has_returned:
                started.append(process)

        # Each new process replaces the one that has been missing longest, which is a restart.
        for replaced in list(self._missing)[: len(started)]:
            del self._missing[replaced]
            self.count += 1
        return started


class RestartComparison:
    """The restarts of both versions during one rollout.

    Only the canary's restarts in excess of the old version's rate count. Their limit is
    ``RESTARTS_MAX``, or more if the canary has many instances.
    """

    def __init__(self, rule: RoutingRule, new_version: str) -> None:
        self.new = Restarts(lambda version: version == new_version)
        self.old = Restarts(rule.accepts)

        # The canary's number of restarts when it last had a healthy instance.
        self.count_when_healthy = 0

    @property
    def is_fault(self) -> bool:
        """Whether the excess has reached the limit."""
        return self._share_of_limit() >= 1

    @property
    def has_excess(self) -> bool:
        """Whether the excess is one restart, or the same share of a higher limit."""
        return self._share_of_limit() >= 1 / RESTARTS_MAX

    def _share_of_limit(self) -> float:
        # Twice the old version's rate is allowed, because the counts are small and noisy.
        explained = 2 * self.old.count * self.new.instances / self.old.instances
        excess = self.new.count - explained
        limit = max(RESTARTS_MAX, RESTARTED_SHARE_MAX * self.new.instances)
        return excess / limit
