"""Compare the records of the deployed applications with the replicas that run.

The states show a difference at once. It becomes a problem after the same grace as a worker's
absence, so that neither a restart nor a reconnection is a problem.

An application's *record* is the registry's description of what was deployed. A *placement* is one
program on one machine. A replica is *unrecorded* if it runs although the record does not have it.
``Steps`` are generators that yield regularly, so that other work can run.
"""

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._protocol.native.applications import (
    WRITE_INTERVAL_S,
    Placement,
    RecordedProgram,
    environment_of,
    machine_of_instance,
    short_name,
)
from waypost._protocol.native.declarations import EntryKind
from waypost._protocol.native.placements import (
    ApplicationHealth,
    ApplicationList,
    PlacementHealth,
    PlacementState,
    ReplicaGroup,
    ReplicaState,
)
from waypost._protocol.problems import NodeProblem
from waypost._server.catalog.applications import Replica, replicas_of
from waypost._server.catalog.runs import split_runs
from waypost._server.catalog.state import Catalog, StoredApplication
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.diagnostics.crash_loops import worker_loops
from waypost._server.features.diagnostics.losses import Losses
from waypost._server.features.diagnostics.programs import GRACE_NS, STEADY_MS
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost._server.runtime.problems import listed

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
_MESSAGES: Final = {
    "ReplicaMissing": (
        "The application {application} lacks replicas on {places}. If the machine is off, start "
        "it or deploy without it. Otherwise, run 'waypost logs' there."
    ),
    "ReplicaUnrecorded": (
        "The application {application} runs replicas on {places} that are not in its record, as "
        "after a restore. Deploy the current folder again."
    ),
}


class _Fault(NamedTuple):
    """A difference between a record and the replicas of one program on one machine."""

    kind: str
    machine: str
    program: str


class _Duration(NamedTuple):
    """How long a fault has existed."""

    since_ns: int
    is_problem: bool
    """True if the fault has lasted for ``GRACE_NS``."""


class PlacementStates:
    """The only source of the state of a deployed program on a machine."""

    def __init__(self, node: Node, losses: Losses) -> None:
        self._node = node
        self._losses = losses
        self._faults: dict[str, dict[_Fault, _Duration]] = {}
        """The faults of each application at the latest update."""
        self._found: list[NodeProblem] = []
        """The problems at the latest update."""
        node.problems.add(self._problems, is_private=True)

    def listed(self) -> Steps[ApplicationList]:
        """Return the states of all applications, but of a removed one only while it still runs."""
        catalog = self._node.catalog
        applications = list[ApplicationHealth]()

        for _, stored in sorted(catalog.applications.items()):
            now_ms = self._node.writes.cluster_ms(self._node.clock())
            comparison = _Comparison(catalog, self._losses, stored, now_ms)
            application = yield from comparison.application()

            is_active = bool(application.placements) or application.is_deploying
            if is_active or not stored.record.is_removed:
                applications.append(application)

        return ApplicationList(applications, self._node.is_cut_off)

    def update(self) -> Steps[None]:
        """Find the problems of all applications."""
        current = yield from self.listed()
        faults = dict[str, dict[_Fault, _Duration]]()
        problems = list[NodeProblem]()

        # The clients of a node that was cut off need time to return, so the grace begins again.
        if not current.is_cut_off:
            for application in current.applications:
                faults[application.name] = yield from self._faults_of(application)
                problems += _problems_of(application.name, faults[application.name])

        self._faults = faults
        self._found = problems

    def _faults_of(self, application: ApplicationHealth) -> Steps[dict[_Fault, _Duration]]:
        """Return an application's faults. Those of the previous update keep their start time."""
        earlier = self._faults.get(application.name, {})
        faults = dict[_Fault, _Duration]()

        for placement in application.placements:
            missing = _Fault("ReplicaMissing", placement.machine, placement.program)
            is_new = placement.age_ms is not None and placement.age_ms < STEADY_MS
            if placement.missing:
                faults[missing] = self._extended(earlier.get(missing))
            elif missing in earlier and placement.wanted and is_new:
                # The replica has only just returned and may crash again. Keep the fault, so that a
                # crash loop is reported as one lasting problem.
                faults[missing] = earlier[missing]

            if placement.unrecorded:
                unrecorded = _Fault("ReplicaUnrecorded", placement.machine, placement.program)
                faults[unrecorded] = self._extended(earlier.get(unrecorded))
            yield

        return faults

    def _extended(self, earlier: _Duration | None) -> _Duration:
        """Return the duration of a fault that exists now."""
        now_ns = self._node.clock()
        since_ns = now_ns if earlier is None else earlier.since_ns
        return _Duration(since_ns, is_problem=now_ns - since_ns >= GRACE_NS)

    def _problems(self) -> list[NodeProblem]:
        return [] if self._node.is_cut_off else self._found


def _problems_of(application: str, faults: dict[_Fault, _Duration]) -> Iterator[NodeProblem]:
    """Yield at most one problem of each kind, which names the programs by machine."""
    for kind, template in _MESSAGES.items():
        programs = defaultdict[str, list[str]](list)
        for fault, duration in faults.items():
            if fault.kind == kind and duration.is_problem:
                programs[fault.machine].append(fault.program)

        if programs:
            places = [f"{machine} ({listed(names)})" for machine, names in programs.items()]
            message = template.format(application=application, places=listed(places))
            if environment := environment_of(application):
                message += f" Its deploys need --namespace {environment}."

            command = f"waypost ps {shlex.quote(application)}"
            yield NodeProblem(
                kind, "warning", message, application, command=command, scope="clients"
            )


class _Comparison:
    """Compares one application's record with the catalog."""

    def __init__(
        self, catalog: Catalog, losses: Losses, stored: StoredApplication, now_ms: int
    ) -> None:
        self._catalog = catalog
        self._losses = losses
        self._record = stored.record
        self._written_ms = stored.written_ms
        self._now_ms = now_ms

        is_recent = now_ms - stored.written_ms < DEPLOY_SILENCE_MS + stored.record.stop_ms
        self._is_deploying = stored.record.is_deploying and is_recent

    def application(self) -> Steps[ApplicationHealth]:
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
            # An interrupted move has stopped the program where its data is.
            with_data = program.retired.keys() & program.data
            program = replace(program, machines={key: program.retired[key] for key in with_data})

        by_machine = {machine: list[Replica]() for machine in program.machines}
        for replica in replicas_of(self._catalog, program):
            by_machine.setdefault(replica.machine, []).append(replica)
            yield

        latest_runs = dict[str, Run]()
        if program.kind == "job":
            _, ended = split_runs(self._catalog, program.service)
            latest_runs = {short_name(run.host): run for run in ended}

        placements = list[PlacementHealth]()
        for machine, replicas in by_machine.items():
            latest_run = latest_runs.get(machine)
            version = program.machines.get(machine, _NOWHERE).version
            if latest_run and latest_run.version != version and not program.is_scheduled:
                latest_run = None  # The row is about the version that has succeeded.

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
