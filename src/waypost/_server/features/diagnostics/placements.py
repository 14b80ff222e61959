"""List the deployed applications, and report those that differ from what was deployed.

An application's *record* is the registry's description of what was deployed. A *placement* is one
program on one machine. It has a *fault* if a replica is missing, or if a replica runs although the
record does not have it (see ``placement_comparison``).

The list shows a fault at once. It becomes a problem only after ``GRACE_NS``, to allow for a restart
or a reconnection. A crash loop is a problem of its service or worker, and ``silent_machines``
describes a machine on which every replica is missing.

``Steps`` are generators that yield regularly, so that other work can run.
"""

import shlex
from collections import defaultdict
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from waypost._protocol.native.applications import (
    ApplicationRecord,
    environment_of,
    machine_of_instance,
)
from waypost._protocol.native.placements import ApplicationHealth, ApplicationList
from waypost._protocol.problems import NodeProblem
from waypost._server.features.diagnostics.losses import Losses
from waypost._server.features.diagnostics.placement_comparison import Comparison, HasLostPaths
from waypost._server.features.diagnostics.program_rules import STEADY_MS
from waypost._server.features.diagnostics.programs import GRACE_NS, ProgramStates
from waypost._server.features.diagnostics.service_problems import ServiceProblems
from waypost._server.features.diagnostics.silent_machines import Placed, SilentMachines
from waypost._server.registry.metrics import Metric, metric
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import Steps
from waypost._server.runtime.problems import Shows, listed
from waypost.model import namespace_of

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
        self._silent = SilentMachines()
        self._faults: dict[str, dict[_Fault, _Duration]] = {}
        """The faults of each application at the latest update."""
        self._latest_problems: list[NodeProblem] = []
        """The problems at the latest update."""
        node.problems.add(self._problems, is_private=True)
        node.problems.common_cause = self._common_cause

    def list_applications(self, namespace: str = "") -> Steps[ApplicationList]:
        """Return the states of all applications, but of a removed one only while it still runs.

        With a namespace, return only those whose programs are all in it.
        """
        catalog = self._node.catalog
        applications = list[ApplicationHealth]()

        for _, stored in sorted(catalog.applications.items()):
            if namespace and namespaces_of(stored.record) != {namespace}:
                continue

            now_ms = self._node.writes.cluster_ms(self._node.clock())
            comparison = Comparison(catalog, self._losses, self._has_lost_paths, stored, now_ms)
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
        placed = list[Placed]()

        # The clients of a node that was cut off need time to return, so the grace begins again.
        if not current.is_cut_off:
            for application in current.applications:
                faults[application.name] = yield from self._faults_of(application)
                placed += self._placed(application, faults[application.name])

        self._faults = faults
        self._silent = SilentMachines(placed, self._is_only_reduced)
        self._latest_problems = [
            problem
            for name, found in faults.items()
            for problem in _problems_of(name, found, self._silent.machines)
        ]

    def _placed(
        self, application: ApplicationHealth, faults: dict[_Fault, _Duration]
    ) -> Iterator[Placed]:
        stored = self._node.catalog.applications.get(application.name)
        programs = {} if stored is None else stored.record.programs
        for health in application.placements:
            if program := programs.get(health.program):  # The record may have changed meanwhile.
                missing = faults.get(_Fault("ReplicaMissing", health.machine, health.program))
                is_overdue = missing is not None and missing.is_problem
                yield Placed(application.name, program.service, health, is_overdue)

    def _is_only_reduced(self, placed: Placed, machines: set[str]) -> bool:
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

    def _common_cause(self) -> SilentMachines | None:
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


def namespaces_of(record: ApplicationRecord) -> set[str]:
    """Return the namespaces of an application's programs, where "" stands for none."""
    of_programs = {namespace_of(program.service) for program in record.programs.values()}
    return of_programs or {environment_of(record.source)}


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
