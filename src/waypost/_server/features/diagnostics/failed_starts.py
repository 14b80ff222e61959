"""Count how often each replica of a deployed service has exited before it could register.

Such a replica never reaches the log, so ``waypost run`` tells each node. The count ends when the
replica registers, when its version is no longer placed, or after ``CRASH_GAP_MS`` without a report.
"""

from typing import NamedTuple

from waypost._protocol.native.applications import Confirmation, instance_id_of
from waypost._protocol.native.standing import FailedStart
from waypost._server.catalog.runs import CRASH_GAP_MS
from waypost._server.catalog.state import Applied
from waypost._server.features.diagnostics.crash_loops import LOOP_CRASHES
from waypost._server.registry.node import Node
from waypost.model import InstanceId, Revision, ServiceName


class Streak(NamedTuple):
    """The failed starts in a row of one replica."""

    confirmation: Confirmation
    latest: FailedStart
    at_ms: int
    repeats: int

    @property
    def note(self) -> str:
        return (
            f"Instance {self.latest.instance} on {self.confirmation.machine} keeps crashing before "
            f"it registers (exit code {self.latest.exit_code})."
        )


class FailedStarts:
    """The current streaks of each service. The records bound their number."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._streaks: dict[ServiceName, dict[InstanceId, Streak]] = {}
        node.observers.on_applied.append(self._on_applied)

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
        streak = Streak(own, failure, self._now_ms(), repeats)
        self._streaks[name] = streaks | {failure.instance: streak}

    def loops(self, name: ServiceName) -> list[Streak]:
        """Return the streaks of a service that are long enough to be crash loops."""
        return [each for each in self._current(name).values() if each.repeats >= LOOP_CRASHES]

    def services(self) -> list[ServiceName]:
        """Return the services that have a crash loop."""
        return [name for name in list(self._streaks) if self.loops(name)]

    def _on_applied(self, _: Revision, applied: Applied) -> None:
        # Look at once, because a replica that has registered may leave again before the next look.
        if self._streaks:
            for name in applied.changed:
                self._current(name)

    def _current(self, name: ServiceName) -> dict[InstanceId, Streak]:
        """Forget a service's streaks that have ended, and return the others."""
        streaks = self._streaks.pop(name, {})
        streaks = {key: each for key, each in streaks.items() if self._lasts(name, each)}
        if streaks:
            self._streaks[name] = streaks
        return streaks

    def _lasts(self, name: ServiceName, streak: Streak) -> bool:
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
