"""Notice that a scheduled run has not started, and write that to the log.

A job runs even if it cannot reach the registry, so only a node that has worked since before the due
time knows that a run is missing. Any such node writes ``MarkMissed``. The mark is in the catalog,
so all nodes show the same, and their restarts do not end the problem.

A time that a node has not watched is excused, as is one during a deploy, which stops timers. The
node then expects a run within the schedule's longest gap, so a dead timer is still found. Later
deploys do not begin that wait again, because one that replaces a timer also stores a new due time.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from waypost._base.protocol.native.applications import RecordedProgram, identity_of
from waypost._base.protocol.native.commands import Command, MarkMissed, Outcome
from waypost._server.catalog.configuration.applications import (
    application_of,
    is_deploying,
    replicas_of,
)
from waypost._server.catalog.state import Catalog, Due, StoredApplication
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost.errors import WaypostError
from waypost.model import ServiceName

MISSED_MS: Final = 5 * 60_000  # How late a run may start. That allows for a reboot.

# The further time for a job with `calls`. It waits a little over five minutes for its callees, and
# only then records its run.
_CALLER_MS: Final = 60_000

# How much later a stored time may be than the real one, because its write has taken a while.
_WRITE_DELAY_MS: Final = 15_000

# The time between two updates beyond which the node was paused. They come about once a second.
_PAUSE_MS: Final = 15_000

_ELECTION_MS: Final = 3_000  # How long a node may refuse writes. A job's record waits longer.

_MARKS_MAX: Final = 100  # The marks in one write. The others follow with the next updates.


def missed_machines(stored: StoredApplication, program: str) -> list[str]:
    """Return the machines on which a job's scheduled run has not started."""
    return [machine for machine, due in stored.dues.get(program, {}).items() if due.is_missed]


def missed_machines_of(catalog: Catalog, job: ServiceName) -> list[str]:
    """Return ``missed_machines`` for the name under which a job is declared."""
    return [machine for machine, due in _dues_of(catalog, job).items() if due.is_missed]


def _dues_of(catalog: Catalog, job: ServiceName) -> Mapping[str, Due]:
    stored = application_of(catalog, "jobs", job)
    if stored is not None:
        for name, dues in stored.dues.items():
            if stored.record.programs[name].service == job:
                return dues
    return {}


class MissedRuns:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._now_ms = 0  # The cluster time of the latest update.
        self._ready_ms = 0  # The latest time at which the node has accepted writes.
        self._blind_ms = 0  # The latest time at which a run may have gone unrecorded.
        # When a run was last seen, for each job that has had one going beyond its next time.
        self._held_up_ms: dict[tuple[ServiceName, str], int] = {}
        # For each excused time of a job on a machine, when the record had been written by then.
        self._excused_ms: dict[tuple[ServiceName, str, int], int] = {}
        self._is_writing = False

    def update(self) -> Steps[None]:
        """Mark the runs that are too late."""
        node = self._node
        now_ms = node.writes.cluster_ms(node.clock())
        if not node.unready_reason:
            self._ready_ms = now_ms
        if now_ms - self._now_ms > _PAUSE_MS or now_ms - self._ready_ms > _ELECTION_MS:
            self._blind_ms = now_ms
        self._now_ms = now_ms
        self._held_up_ms = {
            key: at_ms for key, at_ms in self._held_up_ms.items() if now_ms - at_ms < 2 * MISSED_MS
        }

        self._excused_ms = {
            key: at_ms for key, at_ms in self._excused_ms.items() if self._is_stored(*key)
        }

        marks = list[Command]()
        for stored in list(node.catalog.applications.values()):
            if not is_deploying(stored, now_ms):
                for name in stored.dues:
                    marks += self._marks_of(stored, name)
                    yield

        if marks and not self._is_writing:
            self._is_writing = True
            node.writes.own.offer(marks[:_MARKS_MAX], self)

    def _is_stored(self, job: ServiceName, machine: str, due_ms: int) -> bool:
        due = _dues_of(self._node.catalog, job).get(machine)
        return due is not None and due.at_ms == due_ms

    def _marks_of(self, stored: StoredApplication, name: str) -> Iterator[MarkMissed]:
        catalog = self._node.catalog
        program = stored.record.programs[name]
        job = catalog.declarations.jobs.get(program.service)
        if job is None:
            return

        times = {
            machine: due.at_ms
            for machine, due in stored.dues[name].items()
            if due.at_ms is not None and not due.is_missed
        }
        if job.singleton:
            groups = [times] if times else []
        else:
            groups = [{machine: at_ms} for machine, at_ms in times.items()]

        for group in groups:
            machine = max(group, key=group.__getitem__)
            if self._is_late(stored, program, machine, group[machine], job.singleton):
                for each, at_ms in group.items():
                    yield MarkMissed(stored.record.source, name, each, at_ms)

    def _is_late(
        self,
        stored: StoredApplication,
        program: RecordedProgram,
        machine: str,
        due_ms: int,
        is_singleton: bool,
    ) -> bool:
        catalog = self._node.catalog
        excuse = program.service, machine, due_ms
        written_ms = self._excused_ms.get(excuse, stored.written_ms)
        blind_ms = max(self._blind_ms, written_ms, catalog.restored_ms) + _WRITE_DELAY_MS
        if due_ms <= blind_ms:
            self._excused_ms[excuse] = written_ms
            gap_ms = program.machines[machine].gap_ms
            if not gap_ms:
                return False
            # A timer that a deploy has stopped and started again needs time to catch up.
            due_ms = max(blind_ms + gap_ms, stored.written_ms)
        if self._now_ms < due_ms:
            return False

        # A run that is still going holds up the next, which gets its full time after that.
        key = program.service, machine
        if any(is_singleton or run.machine == machine for run in replicas_of(catalog, program)):
            self._held_up_ms[key] = self._now_ms
        due_ms = max(due_ms, self._held_up_ms.get(key, 0))

        identity = catalog.identities.by_name.get(identity_of(program.service))
        if identity is not None and identity.grants.calls:
            due_ms += _CALLER_MS
        return self._now_ms - due_ms >= MISSED_MS

    # The write queue reports the result of the marks to these methods.

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:  # noqa: ARG002
        self._is_writing = False

    def failed(self, request_id: int, error: WaypostError) -> None:  # noqa: ARG002
        self._is_writing = False
        self._blind_ms = self._now_ms  # The log may have refused the job's writes too.
