"""Report a machine whose deployed programs have all gone silent as one problem.

The loss of a machine also degrades each service and worker that has other replicas, and may take a
member of the cluster with it. Those effects become sentences of the one problem. A program that is
down, or has any other fault, keeps its own problem.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from waypost._protocol.native.applications import environment_of, short_name
from waypost._protocol.native.placements import PlacementHealth
from waypost._protocol.problems import NodeProblem
from waypost._server.runtime.problems import listed
from waypost.model import ServiceName


class Placed(NamedTuple):
    """A service or a worker on one machine."""

    application: str
    service: ServiceName
    health: PlacementHealth
    is_overdue: bool
    """Whether a replica has been missing for longer than a restart takes."""


class SilentMachines:
    """The machines on which no deployed service or worker runs, and the effects of that."""

    def __init__(
        self,
        placements: Sequence[Placed] = (),
        is_only_reduced: Callable[[Placed, set[str]], bool] = lambda _placed, _machines: False,
    ) -> None:
        """Find the silent machines.

        ``is_only_reduced`` tells whether a program is degraded, but only lacks its replicas on the
        given machines.
        """
        self.machines = _silent_machines(placements)
        """The placements on each silent machine."""

        silent = set(self.machines)
        faulty_elsewhere = {
            placed.service
            for placed in placements
            if placed.health.machine not in silent
            and placed.health.state not in ("healthy", "running")
        }
        self.degraded = {
            placed.service
            for lost in self.machines.values()
            for placed in lost
            if placed.service not in faulty_elsewhere and is_only_reduced(placed, silent)
        }
        """The services and workers whose warnings the silent machines explain."""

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

    def _describe(self, machine: str, lost: list[Placed]) -> str:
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


def _silent_machines(placements: Sequence[Placed]) -> dict[str, list[Placed]]:
    by_machine = defaultdict[str, list[Placed]](list)
    for placed in placements:
        by_machine[placed.health.machine].append(placed)

    silent = dict[str, list[Placed]]()
    for machine, on_machine in sorted(by_machine.items()):
        groups = (group for placed in on_machine for group in placed.health.replicas)
        is_heard = any(group.state != "silent" for group in groups)
        lost = [placed for placed in on_machine if placed.health.state == "missing"]
        # A crash loop shows that the machine runs, even between two starts.
        has_crashes = any(placed.health.is_crashing for placed in on_machine)
        if not is_heard and not has_crashes and any(placed.is_overdue for placed in lost):
            silent[machine] = lost
    return silent


def _unreachable_machine(problem: NodeProblem) -> str:
    """Return the machine of the member that this node cannot reach, or else ""."""
    if problem.kind != "MemberDown" or not problem.is_failure or "," in problem.subject:
        return ""
    return short_name(problem.subject.partition(" ")[0])  # The subject is "NAME at ADDRESS".
