"""Compare the deployed applications with their records, and report the differences.

A placement has a fault if the record has a replica that does not run (a missing one), or the
reverse (an unrecorded one). The list shows a fault at once. It becomes a problem only after
``GRACE_NS``, to allow for a restart or a reconnection. A crash loop is a problem of its service or
worker instead.

A machine whose programs are all suspect is one problem. Its loss also degrades each service and
worker that has other replicas, and may take a member of the cluster with it. Those effects become
sentences of that problem. A program that is down, or has any other fault, keeps its own.
"""

import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from operator import attrgetter
from pathlib import PurePosixPath
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._base.protocol.native.applications import (
    Placement,
    RecordedProgram,
    environment_of,
    machine_of_instance,
    namespaces_of,
    short_name,
)
from waypost._base.protocol.native.declarations import EntryKind
from waypost._base.protocol.native.placements import (
    ApplicationHealth,
    ApplicationList,
    PlacementHealth,
    PlacementState,
    ReplicaGroup,
    ReplicaState,
    kept_releases,
)
from waypost._base.protocol.native.programs import MEMORY_ADVICE, is_memory_failure
from waypost._base.protocol.problems import NodeProblem
from waypost._client.settings.variables import NO_NAMESPACE
from waypost._server.catalog.configuration.applications import Replica, is_deploying, replicas_of
from waypost._server.catalog.configuration.runs import split_runs
from waypost._server.catalog.state import StoredApplication
from waypost._server.catalog.tables.declarations import Run
from waypost._server.features.applications.missed_runs import missed_machines
from waypost._server.features.applications.programs import (
    GRACE_NS,
    STEADY_MS,
    ProgramStates,
    recent_memory_kills,
    worker_loops,
)
from waypost._server.features.applications.singletons import Roles, roles_of, unconfirmed_runs
from waypost._server.features.diagnostics.crashes import Losses
from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost._server.runtime.problems import Shows, listed
from waypost.model import ServiceName

# A callback that takes an application, a machine and a program, and returns True if a replica has
# lost a mount.
HasLostPaths = Callable[[str, str, str], bool]

# The placement of a program on a machine where it should not run.
_NOWHERE: Final = Placement(version="", folder="", replicas=0, build="", deploy=0)
# The table of declarations for each kind of program.
_TABLES: Final[dict[str, EntryKind]] = {"service": "services", "worker": "workers", "job": "jobs"}

# The state of a placement, by the state of its worst replica. The worst state comes first.
_SUMMARIES: Final[dict[ReplicaState, PlacementState]] = {
    "critical": "unhealthy",
    "warning": "unhealthy",
    "starting": "starting",
    "draining": "draining",
    "passing": "healthy",
    "running": "running",
}

_MESSAGES: Final = {
    "ReplicaMissing": (
        "The application {application} lacks replicas on {places}. Run 'waypost logs' there to "
        "see why they do not start."
    ),
    "ReplicaUnrecorded": (
        "The application {application} runs replicas on {places} that are not in its record, as "
        "after a restore. Deploy the current release again. If a copy of that machine runs, stop "
        "it."
    ),
}


class _Difference(NamedTuple):
    """How the replicas of a program on one machine differ from the record."""

    missing: int
    unrecorded: int
    # Whether a deploy is in progress and replicas of another version still run.
    is_being_replaced: bool


class _Comparison:
    """Compares one application's record with the catalog, which lists the replicas that run."""

    def __init__(
        self,
        node: Node,
        losses: Losses,
        has_lost_paths: HasLostPaths,
        programs: ProgramStates,
        stored: StoredApplication,
        now_ms: int,
    ) -> None:
        self._node = node
        self._catalog = node.catalog
        self._losses = losses
        self._has_lost_paths = has_lost_paths
        self._programs = programs
        self._stored = stored
        self._record = stored.record
        self._now_ms = now_ms
        self._is_deploying = is_deploying(stored, now_ms)

    def application(self) -> Steps[ApplicationHealth]:
        placements = list[PlacementHealth]()
        for name, program in self._record.programs.items():
            if self._is_declared(program):
                placements += yield from self._placements_of(name, program)
            yield

        placements.sort(key=attrgetter("machine", "program"))
        is_unfinished = bool(self._record.unfinished) and not self._is_deploying
        return ApplicationHealth(
            self._record.source,
            self._is_deploying,
            placements,
            is_unfinished,
            release=PurePosixPath(self._record.current).name,
            releases=[PurePosixPath(folder).name for folder in kept_releases(self._record)],
            last_good_release=PurePosixPath(self._record.last_good).name,
        )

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

        missed = missed_machines(self._stored, name)
        running, _ = split_runs(self._catalog, program.service)
        roles = roles_of(self._catalog, program.service, running)
        standbys = _standby_machines(program, roles)
        unconfirmed = {_machine_of(program, run) for run in unconfirmed_runs(self._node, roles)}
        memory_kills = self._memory_kills(program, latest_runs)
        why_down = self._programs.why_down(program.service)

        placements = list[PlacementHealth]()
        for machine, replicas in by_machine.items():
            health = self._judge(name, program, machine, replicas, latest_runs.get(machine))
            is_missed = machine in missed
            health = replace(
                health,
                state="failed" if is_missed else health.state,
                label="",
                is_singleton=bool(standbys) or self._is_singleton(program),
                is_standby=machine in standbys,
                is_unconfirmed=machine in unconfirmed,
                is_missed=is_missed,
                why=memory_kills.get(machine, ""),
            )
            if why_down and health.label == "standby":
                health = replace(health, state="unhealthy", label="", why=health.why or why_down)
            placements.append(health)
            yield
        return placements

    def _is_singleton(self, program: RecordedProgram) -> bool:
        table = self._catalog.declarations
        entry = table.workers.get(program.service) or table.jobs.get(program.service)
        return entry is not None and entry.singleton

    def _memory_kills(
        self, program: RecordedProgram, latest_runs: dict[str, Run]
    ) -> dict[str, str]:
        """Return a note for each machine on which the memory limit has lately killed a program."""
        if program.kind == "service":
            kills = self._losses.memory_kills(program.service)
            return {program.current_name(machine): note for machine, note in kills.items()}

        if program.kind == "worker":
            runs = recent_memory_kills(*split_runs(self._catalog, program.service), self._now_ms)
        else:
            runs = [run for run in latest_runs.values() if is_memory_failure(run.failure)]
        return {_machine_of(program, run): f"It {run.failure}. {MEMORY_ADVICE}" for run in runs}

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
        if self._is_singleton(program):
            # A success on any machine makes up for the earlier runs on all of them.
            successes = [at for at, run in enumerate(ended) if _has_succeeded(run)]
            ended = ended[max(successes, default=0) :]

        latest_runs = {_machine_of(program, run): run for run in ended}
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
        heard = [replica for replica in replicas if not replica.is_suspect]
        other_versions = [replica for replica in heard if replica.version != version]

        if self._is_deploying:
            # Old and new versions run side by side, so a replica of any version counts.
            missing = max(0, wanted - len(heard))
            return _Difference(missing, unrecorded=0, is_being_replaced=bool(other_versions))

        up_to_date = len(heard) - len(other_versions)
        missing = max(0, wanted - up_to_date)
        strays = [replica for replica in other_versions if not self._may_finish(program, replica)]
        # A copy of a machine can run a worker under the original's name. A singleton's lock makes
        # that harmless, and a run that has lost the lock often cannot record its end.
        may_be_copied = program.kind == "worker" and not self._is_singleton(program)
        surplus = max(0, up_to_date - wanted) if may_be_copied else 0
        return _Difference(missing, unrecorded=len(strays) + surplus, is_being_replaced=False)

    def _may_finish(self, program: RecordedProgram, replica: Replica) -> bool:
        """Return True if a replica of another version is only finishing its work."""
        if replica.health == "draining":
            return True
        if program.kind != "job":
            return False

        # A deploy does not stop a running job, so a run from an earlier deploy may still be there.
        started_before_deploy_ended = replica.since_ms <= self._stored.written_ms
        version_was_deployed = replica.version in program.history
        return started_before_deploy_ended or version_was_deployed

    def _keeps_crashing(self, program: RecordedProgram, machine: str) -> bool:
        if program.kind == "service":
            streaks = self._losses.failed_starts.loops(program.service)
            crashes = self._losses.loops(program.service)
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


def _machine_of(program: RecordedProgram, run: Run) -> str:
    return program.current_name(short_name(run.host))


def _standby_machines(program: RecordedProgram, roles: Roles) -> set[str]:
    machines = {_machine_of(program, run) for run in roles.standbys}
    if roles.active is not None:
        machines.discard(_machine_of(program, roles.active))
    return machines


def _has_succeeded(ended: Run) -> bool:
    return ended.exit_code is not None and not ended.failure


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
    if replica.is_suspect:
        return "silent"
    # Nothing checks the health of a worker or a job.
    return replica.health if program.kind == "service" else "running"


def _summary_of(groups: list[ReplicaGroup]) -> PlacementState:
    """Return the state of the worst replica that is not suspect, or "lost" if all are."""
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


class _Placed(NamedTuple):
    """A service or a worker on one machine."""

    application: str
    service: ServiceName
    health: PlacementHealth
    is_overdue: bool  # Whether a replica has been missing for longer than a restart takes.


class _SilentMachines:
    """The machines on which no deployed service or worker runs, and the effects of that."""

    def __init__(
        self,
        placements: Sequence[_Placed] = (),
        is_only_reduced: Callable[[_Placed, set[str]], bool] = lambda _placed, _machines: False,
    ) -> None:
        """Find the silent machines.

        ``is_only_reduced`` tells whether a program is degraded, but only lacks its replicas on the
        given machines.
        """
        self.machines = _silent_machines(placements)  # The placements on each silent machine.

        silent = set(self.machines)
        faulty_elsewhere = {
            placed.service
            for placed in placements
            if placed.health.machine not in silent
            and (placed.health.why or placed.health.state not in ("healthy", "running"))
        }
        # The services and workers whose warnings the silent machines explain.
        self.degraded = {
            placed.service
            for lost in self.machines.values()
            for placed in lost
            if placed.service not in faulty_elsewhere and is_only_reduced(placed, silent)
        }

    def merged_into(self, problems: Iterable[NodeProblem]) -> list[NodeProblem]:
        """Add a problem for each silent machine, or extend the one about the machine's node."""
        unnamed = dict(self.machines)
        merged = list[NodeProblem]()
        for problem in problems:
            machine = _unreachable_machine(problem)
            if machine in unnamed:
                message = f"{problem.message} {self._describe(machine, unnamed.pop(machine))}"
                merged.append(replace(problem, message=message, command="waypost ps"))
            else:
                merged.append(problem)

        for machine, lost in unnamed.items():
            message = self._describe(machine, lost)
            problem = NodeProblem("ReplicaMissing", "warning", message, f"machine {machine}")
            merged.append(replace(problem, command="waypost ps", scope="clients"))
        return merged

    def _describe(self, machine: str, lost: list[_Placed]) -> str:
        programs = defaultdict[str, list[str]](list)
        for placed in lost:
            programs[placed.application].append(placed.health.program)
        places = [f"{application} ({listed(names)})" for application, names in programs.items()]

        sentences = [f"No deployed program on {machine} responds: {listed(places)}."]
        if degraded := sorted(self.degraded.intersection(placed.service for placed in lost)):
            sentences.append(f"That leaves fewer replicas of {listed(degraded)}.")
        sentences.append(
            "If the machine is off, start it or deploy without it. Otherwise, run 'waypost logs' "
            "there."
        )
        sentences += (
            f"The deploys of {application} need --namespace {environment_of(application)}."
            for application in programs
            if environment_of(application)
        )
        return " ".join(sentences)


def _silent_machines(placements: Sequence[_Placed]) -> dict[str, list[_Placed]]:
    by_machine = defaultdict[str, list[_Placed]](list)
    for placed in placements:
        by_machine[placed.health.machine].append(placed)

    silent = dict[str, list[_Placed]]()
    for machine, on_machine in sorted(by_machine.items()):
        groups = (group for placed in on_machine for group in placed.health.replicas)
        is_heard = any(group.state != "silent" for group in groups)
        lost = [placed for placed in on_machine if placed.health.state == "missing"]
        # A crash loop shows that the machine runs, even between two starts. So does a kill at the
        # memory limit of a replica that is missing.
        has_crashes = any(placed.health.is_crashing for placed in on_machine)
        has_crashes |= any(placed.health.why for placed in lost)
        if not is_heard and not has_crashes and any(placed.is_overdue for placed in lost):
            silent[machine] = lost
    return silent


def _unreachable_machine(problem: NodeProblem) -> str:
    """Return the machine of the member that this node cannot reach, or else ""."""
    if problem.kind != "MemberDown" or not problem.is_failure or "," in problem.subject:
        return ""
    return short_name(problem.subject.partition(" ")[0])  # The subject is "NAME at ADDRESS".


class _Fault(NamedTuple):
    """A difference between a record and the replicas of one program on one machine."""

    kind: str
    machine: str
    program: str


class _Duration(NamedTuple):
    since_ns: int
    is_problem: bool


class PlacementStates:
    """Decides the state of each deployed program on a machine, for all parts that show it."""

    def __init__(
        self,
        node: Node,
        losses: Losses,
        has_lost_paths: HasLostPaths,
        services: ServiceProblems,
        programs: ProgramStates,
    ) -> None:
        self._node = node
        self._has_lost_paths = has_lost_paths
        self._losses = losses
        self._services = services
        self._programs = programs
        self._silent = _SilentMachines()
        # The faults of each application at the latest update.
        self._faults: dict[str, dict[_Fault, _Duration]] = {}
        self._latest_problems: list[NodeProblem] = []

    def attach(self) -> None:
        self._node.problems.add(self._problems, is_private=True)
        self._node.problems.common_cause = self._common_cause

    def list_applications(self, namespace: str = "", chosen: str = "") -> Steps[ApplicationList]:
        """Return the states of all applications, but of a removed one only while it still runs.

        With a namespace, return only those whose programs are all in it. With ``chosen``, return
        only those that have a program in that namespace, where "/" stands for none.
        """
        catalog = self._node.catalog
        applications = list[ApplicationHealth]()

        for _, stored in sorted(catalog.applications.items()):
            namespaces = {each or NO_NAMESPACE for each in namespaces_of(stored.record)}
            if (namespace and namespaces != {namespace}) or (chosen and chosen not in namespaces):
                continue

            now_ms = self._node.writes.cluster_ms(self._node.clock())
            comparison = _Comparison(
                self._node, self._losses, self._has_lost_paths, self._programs, stored, now_ms
            )
            application = yield from comparison.application()

            is_active = bool(application.placements) or application.is_deploying
            if is_active or not stored.record.is_removed:
                applications.append(application)

        return ApplicationList(applications, self._node.is_cut_off)

    def metrics(self, shows: Shows) -> list[Metric]:
        names = sorted(filter(shows, self._silent.degraded))
        return [metric("waypost_degraded_by_machine", [({"service": name}, 1.0) for name in names])]

    def update(self) -> Steps[None]:
        """Find the problems of all applications."""
        current = yield from self.list_applications()
        faults = dict[str, dict[_Fault, _Duration]]()
        placed = list[_Placed]()

        # The clients of a node that was cut off need time to return, so the grace begins again.
        if not current.is_cut_off:
            for application in current.applications:
                faults[application.name] = yield from self._faults_of(application)
                placed += self._placed(application, faults[application.name])

        self._faults = faults
        self._silent = _SilentMachines(placed, self._is_only_reduced)
        self._latest_problems = [
            problem
            for name, found in faults.items()
            for problem in _problems_of(name, found, self._silent.machines)
        ]

    def _placed(
        self, application: ApplicationHealth, faults: dict[_Fault, _Duration]
    ) -> Iterator[_Placed]:
        stored = self._node.catalog.applications.get(application.name)
        programs = {} if stored is None else stored.record.programs
        for health in application.placements:
            if program := programs.get(health.program):  # The record may have changed meanwhile.
                missing = faults.get(_Fault("ReplicaMissing", health.machine, health.program))
                is_overdue = missing is not None and missing.is_problem
                yield _Placed(application.name, program.service, health, is_overdue)

    def _is_only_reduced(self, placed: _Placed, machines: set[str]) -> bool:
        """Return True if a program is degraded, and its only faults are on the given machines."""
        if placed.health.kind == "worker":
            worker = self._programs.judge(placed.service)
            return worker is not None and worker.state == "degraded"

        judgment = self._services.judgments.get(placed.service)
        if judgment is None or judgment.reason not in ("too few", "partly silent", "impaired"):
            return False
        health = judgment.health
        faulty_on = {machine_of_instance(name, placed.health.version) for name in health.faulty}
        return not health.cause and faulty_on <= machines

    def _common_cause(self) -> _SilentMachines | None:
        return self._silent if self._silent.machines and not self._node.is_cut_off else None

    def _faults_of(self, application: ApplicationHealth) -> Steps[dict[_Fault, _Duration]]:
        """Return an application's faults. Those of the previous update keep their start time."""
        earlier = self._faults.get(application.name, {})
        faults = dict[_Fault, _Duration]()

        for placement in application.placements:
            missing = _Fault("ReplicaMissing", placement.machine, placement.program)
            is_new = placement.age_ms is not None and placement.age_ms < STEADY_MS
            if placement.is_crashing:
                pass  # The problem of the service or the worker names the cause.
            elif placement.is_singleton and application.is_deploying and missing not in earlier:
                pass  # The deploy starts no replica until the active one has drained.
            elif placement.missing:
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
        return [] if self._node.is_cut_off else self._latest_problems


def _problems_of(
    application: str, faults: dict[_Fault, _Duration], silent: Container[str]
) -> Iterator[NodeProblem]:
    """Yield at most one problem of each kind, which names the programs by machine."""
    for kind, template in _MESSAGES.items():
        programs = defaultdict[str, list[str]](list)
        for fault, duration in faults.items():
            if fault.kind == kind and duration.is_problem and fault.machine not in silent:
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
