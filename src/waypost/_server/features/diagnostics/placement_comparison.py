"""Compare the record of one deployed application with the replicas that run.

An application's *record* is the registry's description of what was deployed. A *placement* is one
program on one machine. A replica is *missing* if the record has it but it does not run, and
*unrecorded* if it runs although the record does not have it. A replica is *silent* if the registry
has lost contact with it, and is otherwise *heard*.

``Steps`` are generators that yield regularly, so that other work can run.
"""

from collections import Counter
from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._protocol.native.applications import (
    Placement,
    RecordedProgram,
    machine_of_instance,
    short_name,
)
from waypost._protocol.native.declarations import EntryKind
from waypost._protocol.native.placements import (
    ApplicationHealth,
    PlacementHealth,
    PlacementState,
    ReplicaGroup,
    ReplicaState,
)
from waypost._server.catalog.applications import Replica, replicas_of
from waypost._server.catalog.deploys import is_deploying
from waypost._server.catalog.runs import split_runs
from waypost._server.catalog.state import Catalog, StoredApplication
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.diagnostics.crash_loops import worker_loops
from waypost._server.features.diagnostics.losses import Losses
from waypost._server.runtime.chunking import Steps

HasLostPaths = Callable[[str, str, str], bool]
"""Takes an application, a machine and a program. Returns True if a replica has lost a mount."""
_NOWHERE: Final = Placement(version="", folder="", replicas=0, build="", deploy=0)
"""The placement of a program on a machine where it should not run."""
_TABLES: Final[dict[str, EntryKind]] = {"service": "services", "worker": "workers", "job": "jobs"}
"""The table of declarations for each kind of program."""
_SUMMARIES: Final[dict[ReplicaState, PlacementState]] = {
    "critical": "unhealthy",
    "warning": "unhealthy",
    "starting": "starting",
    "draining": "draining",
    "passing": "healthy",
    "running": "running",
}
"""The state of a placement whose worst replica has each state, the worst first."""


class _Difference(NamedTuple):
    """How the replicas of a program on one machine differ from the record."""

    missing: int
    unrecorded: int
    is_being_replaced: bool
    """Whether a deploy is in progress and replicas of another version still run."""


class Comparison:
    """Compares one application's record with the catalog, which lists the replicas that run.

    ``losses`` holds the recent crashes of service instances. It is only used to find crash loops.
    """

    def __init__(
        self,
        catalog: Catalog,
        losses: Losses,
        has_lost_paths: HasLostPaths,
        stored: StoredApplication,
        now_ms: int,
    ) -> None:
        self._catalog = catalog
        self._service_crashes = losses
        self._has_lost_paths = has_lost_paths
        self._record = stored.record
        self._written_ms = stored.written_ms
        self._now_ms = now_ms
        self._is_deploying = is_deploying(stored, now_ms)

    def application(self) -> Steps[ApplicationHealth]:
        """Return the state of every placement of the application."""
        placements = list[PlacementHealth]()
        for name, program in self._record.programs.items():
            if self._is_declared(program):
                placements += yield from self._placements_of(name, program)
            yield

        placements.sort(key=attrgetter("machine", "program"))
        is_unfinished = bool(self._record.unfinished) and not self._is_deploying
        return ApplicationHealth(self._record.source, self._is_deploying, placements, is_unfinished)

    def _is_declared(self, program: RecordedProgram) -> bool:
        """Return True unless a program was pruned, or another source has taken its name."""
        source = self._catalog.declarations.sources.get((_TABLES[program.kind], program.service))
        return source is not None and source.name == self._record.source

    def _placements_of(self, name: str, program: RecordedProgram) -> Steps[list[PlacementHealth]]:
        """Judge a program on each machine where it should run or has a replica."""
        is_move_interrupted = not program.machines and not self._is_deploying
        if is_move_interrupted:
            program = _on_former_machines(program)

        by_machine = yield from self._replicas_by_machine(program)
        latest_runs = self._latest_job_runs(program)

        placements = list[PlacementHealth]()
        for machine, replicas in by_machine.items():
            latest_run = latest_runs.get(machine)
            placements.append(self._judge(name, program, machine, replicas, latest_run))
            yield
        return placements

    def _replicas_by_machine(self, program: RecordedProgram) -> Steps[dict[str, list[Replica]]]:
        """Group a program's replicas. A recorded machine without any gets an empty list."""
        by_machine = {machine: list[Replica]() for machine in program.machines}
        for replica in replicas_of(self._catalog, program):
            by_machine.setdefault(replica.machine, []).append(replica)
            yield
        return by_machine

    def _latest_job_runs(self, program: RecordedProgram) -> dict[str, Run]:
        """Return a job's latest ended run on each machine, or nothing for other programs."""
        if program.kind != "job":
            return {}

        _, ended = split_runs(self._catalog, program.service)
        latest_runs = {program.current_name(short_name(run.host)): run for run in ended}
        if program.is_scheduled:
            return latest_runs

        # A one-time job is judged only by a run of the version that was deployed on the machine.
        return {
            machine: run
            for machine, run in latest_runs.items()
            if run.version == program.machines.get(machine, _NOWHERE).version
        }

    def _judge(
        self,
        name: str,
        program: RecordedProgram,
        machine: str,
        replicas: list[Replica],
        latest_run: Run | None,
    ) -> PlacementHealth:
        """Compare a program's replicas on one machine with its recorded placement there."""
        placement = program.machines.get(machine, _NOWHERE)
        wanted = 0 if program.kind == "job" else placement.replicas
        is_paused = machine in program.machines and not placement.replicas
        difference = self._compare(program, replicas, placement.version, wanted)
        groups = _groups_of(program, replicas)

        is_crashing = bool(replicas or wanted) and self._keeps_crashing(program, machine)

        # A difference from the record takes precedence over the health of the replicas, unless a
        # crash loop explains it.
        state: PlacementState
        if difference.missing and not is_crashing:
            state = "missing"
        elif difference.unrecorded:
            state = "unrecorded"
        elif difference.is_being_replaced:
            state = "deploying"
        elif is_crashing or (replicas and self._has_lost_paths(self._record.source, machine, name)):
            state = "unhealthy"
        elif replicas:
            state = _summary_of(groups)
        elif is_paused:  # Released clients can decode no further state.
            state = "done"
        else:
            state = _idle_state_of(program, latest_run)

        return PlacementHealth(
            machine=machine,
            program=name,
            kind=program.kind,
            state=state,
            version=placement.version,
            wanted=wanted,
            missing=difference.missing,
            unrecorded=difference.unrecorded,
            replicas=groups,
            age_ms=self._age_of(replicas, latest_run),
            folder=placement.folder,
            build=placement.build,
            is_crashing=is_crashing,
            is_paused=is_paused,
        )

    def _compare(
        self, program: RecordedProgram, replicas: list[Replica], version: str, wanted: int
    ) -> _Difference:
        """Compare the heard replicas on one machine with the recorded version and number."""
        heard = [replica for replica in replicas if not replica.is_silent]
        other_versions = [replica for replica in heard if replica.version != version]

        if self._is_deploying:
            # Old and new versions run side by side, so a replica of any version counts.
            missing = max(0, wanted - len(heard))
            return _Difference(missing, unrecorded=0, is_being_replaced=bool(other_versions))

        up_to_date = len(heard) - len(other_versions)
        missing = max(0, wanted - up_to_date)
        strays = [replica for replica in other_versions if not self._may_finish(program, replica)]
        # A copy of a machine can run a worker under the original's name.
        surplus = max(0, up_to_date - wanted) if program.kind == "worker" else 0
        return _Difference(missing, unrecorded=len(strays) + surplus, is_being_replaced=False)

    def _may_finish(self, program: RecordedProgram, replica: Replica) -> bool:
        """Return True if a replica of another version is only finishing its work."""
        if replica.health == "draining":
            return True
        if program.kind != "job":
            return False

        # A deploy does not stop a running job, so a run from an earlier deploy may still be there.
        started_before_deploy_ended = replica.since_ms <= self._written_ms
        version_was_deployed = replica.version in program.history
        return started_before_deploy_ended or version_was_deployed

    def _keeps_crashing(self, program: RecordedProgram, machine: str) -> bool:
        if program.kind == "service":
            streaks = self._service_crashes.failed_starts.loops(program.service)
            crashes = self._service_crashes.loops(program.service)
            names = [streak.confirmation.machine for streak in streaks]
            names += [machine_of_instance(crash.id, crash.version) for crash in crashes]
        else:
            runs = worker_loops(self._catalog, program.service, self._now_ms)
            names = [short_name(run.host) for run in runs]
        return machine in map(program.current_name, names)

    def _age_of(self, replicas: list[Replica], latest_run: Run | None) -> int | None:
        """Return the age of the newest replica, or else of the latest run, or else None."""
        if replicas:
            since_ms = max(replica.since_ms for replica in replicas)
        elif latest_run is not None:
            since_ms = latest_run.since_ms
        else:
            return None
        # The catalog may have changed since the comparison began.
        return max(0, self._now_ms - since_ms)


def _on_former_machines(program: RecordedProgram) -> RecordedProgram:
    """Return a copy of a program that is placed on the former machines that still have its data.

    A move to another machine first stops the program. If the move is then interrupted, the record
    has no machine for the program. With this copy, it is reported as missing where its data is.
    """
    with_data = program.retired.keys() & program.data
    return replace(program, machines={machine: program.retired[machine] for machine in with_data})


def _groups_of(program: RecordedProgram, replicas: list[Replica]) -> list[ReplicaGroup]:
    counts = Counter[tuple[str, ReplicaState]]()
    for replica in replicas:
        counts[replica.version, _state_of(program, replica)] += 1

    return [
        ReplicaGroup(version, state, counts[version, state]) for version, state in sorted(counts)
    ]


def _state_of(program: RecordedProgram, replica: Replica) -> ReplicaState:
    if replica.is_silent:
        return "silent"
    # Nothing checks the health of a worker or a job.
    return replica.health if program.kind == "service" else "running"


def _summary_of(groups: list[ReplicaGroup]) -> PlacementState:
    """Return the state of the worst replica that is not silent, or "lost" if all are silent."""
    states = {group.state for group in groups}
    for state, summary in _SUMMARIES.items():
        if state in states:
            return summary
    return "lost"


def _idle_state_of(program: RecordedProgram, latest_run: Run | None) -> PlacementState:
    """Return the state of a program that has no process on a machine, and needs none."""
    if latest_run is None:
        return "scheduled" if program.is_scheduled else "done"
    if latest_run.failure:
        return "failed"
    if latest_run.exit_code is None:  # The run never reported how it ended.
        return "lost"
    return "succeeded"
