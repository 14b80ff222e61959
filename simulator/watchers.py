"""Simulated clients that watch services through the production ``Watches`` and record the events.

A watcher moves between nodes and resumes from its last revision. It also pauses, like a client with
a full buffer. Its connection is not simulated, because a watch stream is ordered and reliable until
it ends, and a move has the same effect as a broken connection.
"""

from random import Random
from typing import Final

from simulator.checkers.watch_order import WatchHistory
from simulator.effects import ChangeSummary, watch_event
from simulator.machine import Machine
from simulator.marks import Marks
from simulator.plan import MS
from simulator.process import Process
from simulator.violation import Violation
from waypost._server.catalog.rows import Records
from waypost._server.registry.reads.watcher import ALL, ChangeBatch, Watcher, WatchOptions

WATCHERS_EVERY: Final = 40 * MS
"""Interval between watcher actions.

It is shorter than an election, so watchers also move while nodes are lagging.
"""
WATCHED: Final = (ALL, "svc-0", "batch-0", "checked-0")
"""All services, and one service of each kind that the workload changes."""


class SimulatedWatcher:
    """One client's watch. It implements ``Reader``."""

    def __init__(self, service: str, machines: list[Machine], rng: Random, marks: Marks) -> None:
        self.is_slow = False
        self.histories: list[WatchHistory[ChangeSummary]] = []
        """One history for each message that advanced the watch."""
        self._service = service
        self._machines = machines
        self._rng = rng
        self._marks = marks
        self._revision = 0
        self._watch: tuple[Process, Watcher] | None = None

    def act(self) -> None:
        """Move to another node, pause, resume or get a bookmark. Half of the calls do nothing."""
        running = [machine.process for machine in self._machines if machine.process is not None]
        action = self._rng.randrange(10)
        if self._watch is None or self._watch[0] not in running or action == 0:
            if running:
                self._move(self._rng.choice(running))
        elif action == 1:
            self.is_slow = True
        elif action < 5:
            self.catch_up()

    def catch_up(self) -> None:
        """Resume reading, and request a bookmark from the node."""
        self.is_slow = False
        if self._watch is not None:
            process, watcher = self._watch
            process.watches.catch_up(watcher)
            process.watches.bookmark()

    def _move(self, process: Process) -> None:
        if self._watch is not None:
            self._watch[0].watches.end(self._watch[1])
        self._watch, self.is_slow = None, False
        if self._revision > process.catalog.revision:
            self._marks.hit("watch ahead of its node")
        watcher = process.watches.begin(
            self._service, self, self._revision, WatchOptions(confirms=False, may_be_ahead=True)
        )
        self._watch = process, watcher

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        """Continue from the revision of a snapshot."""
        self._advance(revision)

    def send_changes(self, batch: ChangeBatch) -> None:
        """Record a batch of changes."""
        is_live = self._watch is not None and self._watch[0].is_publishing
        self._marks.hit("watch got live changes" if is_live else "watch caught up")
        events = tuple(map(watch_event, batch.changes))
        since = self._advance(batch.revision)
        self.histories.append(
            WatchHistory("a client", self._service, since, events, batch.revision, not is_live)
        )

    def send_bookmark(self, revision: int) -> None:
        """Record the report that nothing has changed up to a revision."""
        if (since := self._advance(revision)) < revision:
            self.histories.append(WatchHistory("a client", self._service, since, (), revision))

    def _advance(self, revision: int) -> int:
        """Advance to a revision and return the previous one."""
        since, self._revision = self._revision, revision
        if revision < since:
            watched = self._service or "all services"
            raise Violation(
                "watch", f"The watch of {watched} went back from revision {since} to {revision}."
            )
        return since
