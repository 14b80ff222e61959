"""Compare the record of one deployed application with the replicas that run.

An application's *record* is the registry's description of what was deployed. A *placement* is one
program on one machine. A replica is *missing* if the record has it but it does not run, and
*unrecorded* if it runs although the record does not have it. A replica is *silent* if the registry
has lost contact with it, and is otherwise *heard*.

``Steps`` are generators that yield regularly, so that other work can run.
"""

from collections import Counter
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from waypost._protocol.native.applications import (
    WRITE_INTERVAL_S,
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
from waypost._server.catalog.runs import split_runs
from waypost._server.catalog.state import Catalog, StoredApplication
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.diagnostics.crash_loops import worker_loops
from waypost._server.features.diagnostics.losses import Losses
from waypost._server.runtime.chunking import Steps

DEPLOY_SILENCE_MS: Final = round(4 * WRITE_INTERVAL_S * 1000)
"""The time without a write after which a deploy counts as interrupted. A few writes may fail."""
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


class Comparison:
    """Compares one application's record with the catalog."""

    def __init__(
        self, catalog: Catalog, losses: Losses, stored: StoredApplication, now_ms: int
    ) -> None:
        self._catalog = catalog
        self._losses = losses
        self._record = stored.record
        self._written_ms = stored.written_ms
        self._now_ms = now_ms

        # A deploy rewrites the record regularly, so an old record means that it was interrupted.
        # A deploy cannot write while it stops a program, which may take up to ``stop_ms``.
        is_recent = now_ms - stored.written_ms < DEPLOY_SILENCE_MS + stored.record.stop_ms
        self._is_deploying = stored.record.is_deploying and is_recent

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
        if not program.machines and not self._is_deploying:
            # A move to another machine was interrupted after it had stopped the program. Expect
            # the program on its former machines (``retired``) that still have its data (``data``).
            with_data = program.retired.keys() & program.data
            program = replace(program, machines={key: program.retired[key] for key in with_data})

        by_machine = {machine: list[Replica]() for machine in program.machines}
        for replica in replicas_of(self._catalog, program):
            by_machine.setdefault(replica.machine, []).append(replica)
            yield

        latest_runs = dict[str, Run]()  # A job's latest ended run on each machine.
        if program.kind == "job":
            _, ended = split_runs(self._catalog, program.service)
            latest_runs = {short_name(run.host): run for run in ended}

        placements = list[PlacementHealth]()
        for machine, replicas in by_machine.items():
            latest_run = latest_runs.get(machine)
            version = program.machines.get(machine, _NOWHERE).version
            if latest_run and latest_run.version != version and not program.is_scheduled:
                # A one-time job is judged only by a run of the version that was deployed here.
                latest_run = None

            placements.append(self._judge(name, program, machine, replicas, latest_run))
            yield
        return placements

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
        heard = [replica for replica in replicas if not replica.is_silent]
        other_versions = [replica for replica in heard if replica.version != placement.version]

        wanted = 0 if program.kind == "job" else placement.replicas
        # During a deploy, the replicas of the other versions still count.
        present = len(heard) if self._is_deploying else len(heard) - len(other_versions)
        missing = max(0, wanted - present)
        unrecorded = sum(not self._is_expected(program, replica) for replica in other_versions)
        groups = _groups_of(program, replicas)

        state: PlacementState
        if missing:
            state = "missing"
        elif unrecorded:
            state = "unrecorded"
        elif other_versions and self._is_deploying:
            state = "deploying"
        elif replicas and self._keeps_crashing(program, machine):
            state = "unhealthy"
        elif replicas:
            state = _summary_of(groups)
        else:
            state = _idle_state_of(program, latest_run)

        return PlacementHealth(
            machine=machine,
            program=name,
            kind=program.kind,
            state=state,
            version=placement.version,
            wanted=wanted,
            missing=missing,
            unrecorded=unrecorded,
            replicas=groups,
            age_ms=self._age_of(replicas, latest_run),
            folder=placement.folder,
            build=placement.build,
        )

    def _keeps_crashing(self, program: RecordedProgram, machine: str) -> bool:
        if program.kind == "service":
            losses = self._losses.loops(program.service)
            return any(machine_of_instance(loss.id, loss.version) == machine for loss in losses)

        runs = worker_loops(self._catalog, program.service, self._now_ms)
        return any(short_name(run.host) == machine for run in runs)

    def _is_expected(self, program: RecordedProgram, replica: Replica) -> bool:
        """Return True if a replica may run although the record does not have it."""
        if self._is_deploying or replica.health == "draining":
            return True

        # A deploy lets a running job finish.
        is_earlier = replica.since_ms <= self._written_ms or replica.version in program.history
        return program.kind == "job" and is_earlier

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
    return "lost" if latest_run.exit_code is None else "succeeded"
