"""Remember the recent crashes, which the catalog does not keep, and find the crash loops.

Crashes are in a row if each follows a restart, and comes within ``CRASH_GAP_MS`` of the one before.
A loop ends after that time without a crash, or when another version has replaced the crashing one.

Unless an instance's crash is part of a loop, the loss is shown until ``LOST_MS`` has passed, or
until the lost instance counts as replaced, which it does in three cases:

- Another instance has registered between the last contact with it and its eviction.
- Its process has restarted and registered again before the eviction.
- The service later has more instances than the crash had left it.

Every node derives the losses from the log, so a node that starts from a snapshot misses earlier
crashes.
"""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from waypost._base.os.terminal import visible
from waypost._base.protocol.native.applications import (
    Confirmation,
    instance_id_of,
    machine_of_instance,
)
from waypost._base.protocol.native.programs import MEMORY_ADVICE, is_memory_failure
from waypost._base.protocol.native.standing import FailedStart
from waypost._server.catalog.configuration.runs import CRASH_GAP_MS
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.features.diagnostics.explanations import located
from waypost._server.registry.node import Node
from waypost._server.runtime.problems import NAMES_MAX
from waypost.model import InstanceId, Record, Revision, ServiceName

# The number of crashes in a row that makes a loop. Two may still have one passing cause.
LOOP_CRASHES: Final = 3

# How long a crash is shown without a replacement. The service may no longer need the instance.
LOST_MS: Final = 5 * 60_000
# How long a crash counts toward a crash loop. That is longer than `LOST_MS`.
_RETAINED_MS: Final = CRASH_GAP_MS

# The number of crashes that are retained per service, which is as many as a message can name.
_LOSSES_MAX: Final = NAMES_MAX

# The number of services whose crashes are retained. No quota bounds removed instances.
_SERVICES_MAX: Final = 1_000

_FAILURE_CHARS_MAX: Final = 100  # The longest failure that a failed start can put into a message.


def clock_text(time_ms: int) -> str:
    """Format a Unix time for a problem's message, whose readers may be in any time zone."""
    return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%H:%M:%S} UTC"


def is_replaced(version: str, first_crash_ms: int, replicas: Iterable[tuple[str, int]]) -> bool:
    """Return True if a version no longer runs, and another has started since its first crash.

    ``replicas`` has the version and the start time of each running replica. An older replica of
    another version does not count, because the crashing version is absent during each restart.
    """
    has_successor = False
    for running_version, since_ms in replicas:
        if running_version == version:
            return False
        if since_ms >= first_crash_ms:
            has_successor = True
    return has_successor


class _Streak(NamedTuple):
    """The failed starts in a row of one replica."""

    confirmation: Confirmation
    latest: FailedStart
    at_ms: int
    repeats: int

    @property
    def note(self) -> str:
        if is_memory_failure(self.latest.failure):
            return (
                f"Instance {self.latest.instance} on {self.confirmation.machine} "
                f"{visible(self.latest.failure[:_FAILURE_CHARS_MAX])} before it registered. "
                f"{MEMORY_ADVICE}"
            )
        return (
            f"Instance {self.latest.instance} on {self.confirmation.machine} keeps crashing before "
            f"it registers (exit code {self.latest.exit_code})."
        )


class _FailedStarts:
    """Counts how often each replica of a deployed service has exited before it could register.

    Such a replica never reaches the log, so ``waypost run`` tells each node. A streak ends when the
    replica registers, when its version is no longer placed, or after ``CRASH_GAP_MS`` without a
    report. The applications' records bound the number of streaks.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._streaks: dict[ServiceName, dict[InstanceId, _Streak]] = {}

    def attach(self) -> None:
        self._node.observers.on_applied.append(self._on_applied)

    def __contains__(self, name: ServiceName) -> bool:
        """Return True if a service has a streak, which may have ended since the last look."""
        return name in self._streaks

    def add(self, own: Confirmation, failure: FailedStart) -> None:
        """Count a failed start, unless the record has no such replica."""
        name = self._placed_service(own, failure.instance)
        if name is None:
            return

        streaks = self._current(name)
        earlier = streaks.get(failure.instance)
        repeats = earlier.repeats + 1 if earlier else 1
        streak = _Streak(own, failure, self._now_ms(), repeats)
        self._streaks[name] = streaks | {failure.instance: streak}

    def loops(self, name: ServiceName) -> list[_Streak]:
        """Return the streaks of a service that are long enough to be crash loops."""
        return [each for each in self._current(name).values() if each.repeats >= LOOP_CRASHES]

    def memory_kills(self, name: ServiceName) -> list[_Streak]:
        """Return the streaks of a service, of any length, that end with a kill at its limit."""
        streaks = self._current(name).values()
        return [streak for streak in streaks if is_memory_failure(streak.latest.failure)]

    def services(self) -> list[ServiceName]:
        """Return the services that have a crash loop, or cannot start within their memory."""
        return [name for name in list(self._streaks) if self.loops(name) or self.memory_kills(name)]

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        # Look at once, because a replica that has registered may leave again before the next look.
        if self._streaks:
            for name in applied.changed:
                self._current(name)

    def _current(self, name: ServiceName) -> dict[InstanceId, _Streak]:
        """Forget a service's streaks that have ended, and return the others."""
        streaks = self._streaks.pop(name, {})
        streaks = {key: each for key, each in streaks.items() if self._lasts(name, each)}
        if streaks:
            self._streaks[name] = streaks
        return streaks

    def _lasts(self, name: ServiceName, streak: _Streak) -> bool:
        instance = streak.latest.instance
        record = self._node.catalog.find(name, instance)
        has_registered = record is not None and not record.suspect
        is_recent = self._now_ms() - streak.at_ms < CRASH_GAP_MS
        is_placed = self._placed_service(streak.confirmation, instance) == name
        return is_recent and is_placed and not has_registered

    def _placed_service(self, own: Confirmation, instance: InstanceId) -> ServiceName | None:
        """Return the service of a replica, or None if the record does not place that replica."""
        stored = self._node.catalog.applications.get(own.source)
        program = stored.record.programs.get(own.program) if stored else None
        if program is None or program.kind != "service":
            return None
        placement = program.machines.get(own.machine)
        if placement is None or placement.version != own.version:
            return None

        numbers = range(1, placement.replicas + 1)
        is_replica = any(
            instance == instance_id_of(own.machine, own.version, each) for each in numbers
        )
        return program.service if is_replica else None

    def _now_ms(self) -> int:
        return self._node.writes.cluster_ms(self._node.clock())


def _put_newest[T](by_service: dict[ServiceName, T], name: ServiceName, value: T) -> None:
    """Store a service's value, and forget the least recently stored one beyond the limit."""
    by_service.pop(name, None)
    by_service[name] = value
    if len(by_service) > _SERVICES_MAX:
        del by_service[next(iter(by_service))]


class _Loss(NamedTuple):
    """One crash of an instance."""

    id: InstanceId
    host: str
    label: str  # The instance and its machine, as the start of a sentence.
    why: str
    at_ms: int
    time_ms: int  # The Unix time of the crash. `at_ms` is its cluster time.
    instances_left: int  # The number of instances that the service had without this one.
    is_replaced: bool
    repeats: int  # The number of crashes in a row of this version on this host.
    version: str
    first_crash_ms: int  # The time of the first of the crashes that `repeats` counts.

    @property
    def memory_note(self) -> str:
        return (
            f"{self.label} crashed at {clock_text(self.time_ms)} ({self.why}). {MEMORY_ADVICE} "
            f"Without another crash, that ends at {clock_text(self.time_ms + _RETAINED_MS)}."
        )


class _Arrivals:
    """The latest registrations of each service, which may turn out to replace a lost instance.

    A platform often starts the replacement before the registry evicts the lost instance.
    """

    def __init__(self) -> None:
        # The time and the encoded record of each registration.
        self._by_service: dict[ServiceName, list[tuple[int, Row]]] = {}

    def record(self, applied: Applied, catalog: Catalog) -> None:
        """Add the registrations in a log entry, and forget the services that it has emptied."""
        for name, kind, _author, row in applied.entry.changes:
            if kind == "up":
                earlier = self._by_service.get(name, [])[-_LOSSES_MAX:]
                _put_newest(self._by_service, name, [*earlier, (catalog.now_ms, row)])
            elif kind == "down" and not catalog.service(name):
                self._by_service.pop(name, None)

    def take_replacement(self, lost: Record) -> bool:
        """Return True if another instance has registered since ``lost`` was last heard from.

        That registration is then removed, so that it replaces only one instance.
        """
        if lost.silence is None:
            return False

        arrivals = self._by_service.get(lost.instance.service, [])
        for at_ms, row in arrivals:
            if at_ms > lost.silence.heard_ms and unpack(row).instance.id != lost.instance.id:
                arrivals.remove((at_ms, row))
                return True
        return False


class Losses:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._losses: dict[ServiceName, list[_Loss]] = {}
        self._arrivals = _Arrivals()
        self.failed_starts = _FailedStarts(node)

    def attach(self) -> None:
        self.failed_starts.attach()
        self._node.observers.on_applied.append(self._on_applied)

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        self._arrivals.record(applied, self._node.catalog)

        for record in applied.crashed:
            self._add(record, record.why, is_replaced=self._arrivals.take_replacement(record))

        for record, _incarnation in applied.superseded:
            if record.suspect:  # The process has restarted before its eviction.
                self._add(record, "connection lost", is_replaced=True)

        if self._losses:
            for name in applied.changed:
                if name in self._losses:
                    self._mark_replaced(name)

    def _mark_replaced(self, name: ServiceName) -> None:
        """Mark the losses that new instances make up for.

        The mark is permanent, so a loss does not reappear if the service is scaled down later.
        """
        count = self._count(name)
        self._losses[name] = [
            loss._replace(is_replaced=True) if count > loss.instances_left else loss
            for loss in self._losses[name]
        ]

    def _count(self, name: ServiceName) -> int:
        return len(self._node.catalog.service(name) or ())

    def _add(self, record: Record, why: str, *, is_replaced: bool) -> None:
        """Record a crash.

        An earlier loss of the same version on the same host that was replaced counts as a restart.
        The new loss takes its place, and continues its count of ``repeats``.
        """
        catalog = self._node.catalog
        instance = record.instance
        rule = catalog.routing(instance.service)
        if rule and not rule.accepts(instance.version):
            # The version is a canary, or its rollout has rejected it. The rollout reports this
            # crash, and the instance needs no replacement.
            return

        losses = self._recent(instance.service, catalog.now_ms)
        place = instance.host, instance.version
        restarted = [old for old in losses if (old.host, old.version) == place and old.is_replaced]
        earlier_repeats = max((old.repeats for old in restarted), default=0)
        first_crash_ms = min((old.first_crash_ms for old in restarted), default=catalog.now_ms)

        loss = _Loss(
            id=instance.id,
            host=instance.host,
            label=located(instance),
            why=why.rstrip("."),
            at_ms=catalog.now_ms,
            time_ms=catalog.wall_ms or catalog.now_ms,
            instances_left=self._count(instance.service),
            is_replaced=is_replaced,
            repeats=earlier_repeats + 1,
            version=instance.version,
            first_crash_ms=first_crash_ms,
        )

        others = [other for other in losses if other not in restarted]
        _put_newest(self._losses, instance.service, [*others, loss][-_LOSSES_MAX:])

    def _recent(self, name: ServiceName, now_ms: int) -> list[_Loss]:
        return [loss for loss in self._losses.get(name, ()) if now_ms - loss.at_ms < _RETAINED_MS]

    def has_any(self, name: ServiceName) -> bool:
        """Return True if a service has a retained crash or failed start."""
        if name in self._losses:
            now_ms = self._node.writes.cluster_ms(self._node.clock())
            if self._recent(name, now_ms):
                return True
        return name in self.failed_starts

    def loops(self, name: ServiceName) -> list[_Loss]:
        """Return the latest crash of each of a service's current crash loops."""
        now_ms = self._node.writes.cluster_ms(self._node.clock())

        loops = list[_Loss]()
        for loss in self._recent(name, now_ms):
            if loss.repeats >= LOOP_CRASHES and not self._has_newer_version_taken_over(name, loss):
                loops.append(loss)
        return loops

    def _has_newer_version_taken_over(self, name: ServiceName, loss: _Loss) -> bool:
        records = self._node.catalog.records(name)
        replicas = ((record.instance.version, record.since_ms) for record in records)
        return is_replaced(loss.version, loss.first_crash_ms, replicas)

    def _killed_for_memory(self, name: ServiceName) -> list[_Loss]:
        """Return the recent kills at the memory limit. A restart does not remove their cause."""
        now_ms = self._node.writes.cluster_ms(self._node.clock())
        return [
            loss
            for loss in self._recent(name, now_ms)
            if is_memory_failure(loss.why) and not self._has_newer_version_taken_over(name, loss)
        ]

    def memory_kills(self, name: ServiceName) -> dict[str, str]:
        """Return a note for each machine on which the memory limit has lately killed a replica."""
        notes = dict[str, str]()
        for loss in self._killed_for_memory(name):
            notes[machine_of_instance(loss.id, loss.version)] = loss.memory_note
        for streak in self.failed_starts.memory_kills(name):
            notes[streak.confirmation.machine] = streak.note
        return notes

    def notes(self, name: ServiceName) -> dict[InstanceId, str]:
        """Return a sentence for each instance that keeps crashing, or has not been replaced."""
        now_ms = self._node.writes.cluster_ms(self._node.clock())

        notes = dict[InstanceId, str]()
        for loss in self._recent(name, now_ms):
            is_missing = not loss.is_replaced and now_ms - loss.at_ms < LOST_MS
            if is_missing and loss.repeats < LOOP_CRASHES:
                notes[loss.id] = f"{loss.label} was lost ({loss.why})."

        for loss in self._killed_for_memory(name):
            notes[loss.id] = loss.memory_note

        for loss in self.loops(name):
            notes[loss.id] = (
                f"{loss.label} keeps crashing ({loss.why}), last at {clock_text(loss.time_ms)}. "
                f"Without another crash, that ends at {clock_text(loss.time_ms + _RETAINED_MS)}."
            )
            if is_memory_failure(loss.why):
                notes[loss.id] += f" {MEMORY_ADVICE}"
        for streak in self.failed_starts.loops(name) + self.failed_starts.memory_kills(name):
            notes[streak.latest.instance] = streak.note
        return notes
