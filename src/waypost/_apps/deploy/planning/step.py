"""How a deploy changes one program on all machines, and the order of these steps.

A ``Step`` has the installed (``old``) and the wanted version (``versions``) for each machine, and
groups the machines as follows:

- ``changing``: They start new replicas, in ``batches`` that follow each other.
- ``unchanged``: They already have the wanted version.
- ``paused``: They get the wanted version without replicas. Those in ``pausing`` lack that so far.
- ``leaving``: They have the program, but must lose it.
- ``superseded``: They have the program installed, but an earlier deploy has stopped it there.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from waypost._apps.deploy import restarts
from waypost._apps.deploy.messages import AcceptedVersion, ProgramSpec
from waypost._apps.file.programs import ProgramKind


class Step(NamedTuple):
    """Machines are identified by their host names. A step without ``old`` adds its program."""

    name: str  # The program's name within its application, such as "api".

    # The program's name in the registry, which includes the namespace, such as "shop/api".
    service: str

    kind: ProgramKind
    spec: ProgramSpec | None  # The program in the file, or None if it is to be removed.
    old: dict[str, AcceptedVersion]
    superseded: list[str]
    leaving: list[str]
    versions: dict[str, str]

    # The machines that change. Those of one batch start their replicas together.
    batches: list[list[str]]

    # The machines in `versions` that should have no replicas. They are in no batch.
    paused: tuple[str, ...] = ()
    # A paused service that keeps a job which follows it from running, or "".
    paused_service: str = ""
    # The versions that any machine has accepted before the application had a record.
    inherited: frozenset[str] = frozenset()

    # The key for which a one-time job runs once. See `job_key_of` and `following_key_of`.
    job_key: str = ""

    is_canary: bool = False
    # A sentence about a service that replaces an old version without a canary, or "".
    why_no_canary: str = ""

    # Whether a machine must stop the old version before it starts the new one.
    stops_first: bool = False

    relocations: int = 0  # How often a damaged release folder has given the program a new version.

    @property
    def is_removed(self) -> bool:
        """Whether the file no longer has the program, so that it leaves all machines."""
        return self.spec is None

    @property
    def starts_replicas(self) -> bool:
        """Whether any machine gets a new version, or another number of replicas."""
        return bool(self.batches)

    @property
    def changing(self) -> list[str]:
        machines = list[str]()
        for batch in self.batches:
            machines += batch
        return machines

    @property
    def unchanged(self) -> list[str]:
        others = *self.changing, *self.paused
        return [machine for machine in self.versions if machine not in others]

    @property
    def is_paused(self) -> bool:
        """Whether the program should have no replicas on any of its machines."""
        return bool(self.paused) and len(self.paused) == len(self.versions)

    @property
    def pausing(self) -> list[str]:
        """The machines in ``paused`` that still have replicas, or lack the wanted version."""
        return [
            machine
            for machine in self.paused
            if not self.keeps_version(machine)
            or self.old[machine].replicas
            or machine in self.superseded
        ]

    def keeps_version(self, machine: str) -> bool:
        """Return True if a machine already has the wanted version, with any number of replicas."""
        return machine in self.old and self.old[machine].version == self.versions.get(machine)

    @property
    def is_restart(self) -> bool:
        """Whether the step only replaces the processes of the versions that run."""
        has_new_machine = any(machine not in self.old for machine in self.changing)
        if not self.starts_replicas or has_new_machine:
            return False
        return all(
            restarts.is_restart(self.old[name].version, self.versions[name])
            for name in self.changing
        )

    @property
    def running_old_version(self) -> list[str]:
        """The machines that keep running their old version, until it is replaced."""
        stopped = *self.superseded, *self.leaving
        return [machine for machine in self.old if machine not in stopped]

    @property
    def runs_once(self) -> bool:
        return self.spec is not None and self.spec.runs_once

    @property
    def has_data(self) -> bool:
        return self.spec is not None and self.spec.has_data

    @property
    def is_singleton(self) -> bool:
        return self.spec is not None and self.spec.is_singleton

    @property
    def was_singleton(self) -> bool:
        return any(accepted.is_singleton for accepted in self.old.values())

    @property
    def changes_singleton(self) -> bool:
        """Whether only the old or only the new version takes the lock, so that both could run."""
        return self.spec is not None and any(
            accepted.replicas and bool(accepted.is_singleton) != self.is_singleton
            for accepted in self.old.values()
        )

    @property
    def volumes(self) -> tuple[str, ...]:
        return () if self.spec is None else self.spec.volumes

    @property
    def prerequisites(self) -> tuple[str, ...]:
        """The programs that must be released before this one."""
        return () if self.spec is None else self.spec.prerequisites

    @property
    def follows(self) -> tuple[str, ...]:
        """The services after which a one-time job runs."""
        return () if self.spec is None else self.spec.follows

    @property
    def old_prerequisites(self) -> list[str]:
        names = list[str]()
        for accepted in self.old.values():
            names += accepted.prerequisites
        return names

    @property
    def old_versions(self) -> set[str]:
        """The versions that run now."""
        running = [name for name in self.old if name not in self.superseded]
        return {self.old[name].version for name in running if self.old[name].replicas}


def release_order(steps: Mapping[str, Step]) -> list[str]:
    """Return the names of the programs in the order for a new release.

    Each program comes after its prerequisites. Apart from that, one-time jobs come first, then
    services, and then workers and scheduled jobs. Pauses and removals come last, with callers
    before their callees. A job that follows services comes as early as it can.
    """
    return _with_following_jobs(_usual_order(steps), steps)


def _usual_order(steps: Mapping[str, Step]) -> list[str]:
    """Return the order for a new release, without the jobs that follow services."""
    steps = {name: step for name, step in steps.items() if not step.follows}

    def rank(name: str) -> int:
        if steps[name].runs_once:
            return 0
        return 1 if steps[name].kind == "service" else 2

    ending = {
        name: step.old_prerequisites
        for name, step in steps.items()
        if step.is_removed or step.is_paused
    }
    remaining = {name: step.prerequisites for name, step in steps.items() if name not in ending}

    callees_first = _prerequisites_first(sorted(remaining, key=rank), remaining)
    callers_first = reversed(_prerequisites_first(ending, ending))
    return [*callees_first, *callers_first]


def rollback_order(steps: Mapping[str, Step]) -> list[str]:
    """Return the names of the programs in the order for a return to an earlier release.

    The steps lead from the later release to the earlier one. A step that adds a program therefore
    restores one that the later release has removed.

    One-time jobs and the services that the later release has removed or paused come first, because
    the earlier callers need them. The installed programs follow, with callers before their callees,
    and then the remaining programs that the later release has removed.
    """
    usual_order = _usual_order(steps)

    first = list[str]()
    for name in usual_order:
        has_replicas = any(accepted.replicas for accepted in steps[name].old.values())
        is_restored_service = steps[name].kind == "service" and not has_replicas
        if steps[name].runs_once or is_restored_service:
            first.append(name)

    graph = {name: (*step.prerequisites, *step.old_prerequisites) for name, step in steps.items()}
    callers_first = reversed(_prerequisites_first(usual_order, graph))
    others = [name for name in callers_first if name not in first]

    replaced = [name for name in others if steps[name].old]
    restored = [name for name in others if not steps[name].old]
    return _with_following_jobs([*first, *replaced, *restored], steps)


def _with_following_jobs(others: Iterable[str], steps: Mapping[str, Step]) -> list[str]:
    """Put each job that follows services directly behind the last of its prerequisites."""
    order = list(others)
    jobs = {name: step.prerequisites for name, step in steps.items() if step.follows}
    for name in _prerequisites_first(jobs, jobs):
        position = max(map(order.index, jobs[name])) + 1
        while position < len(order) and order[position] in jobs:  # Keep the order of the file.
            position += 1
        order.insert(position, name)
    return order


def _prerequisites_first(names: Iterable[str], graph: Mapping[str, Iterable[str]]) -> list[str]:
    """Sort names so that each follows its prerequisites in ``graph``, and otherwise keep the order.

    A cycle is tolerated, because the prerequisites of two releases together may form one.
    """
    seen = set[str]()
    order = list[str]()

    def visit(name: str) -> None:
        if name in graph and name not in seen:
            seen.add(name)
            for prerequisite in graph[name]:
                visit(prerequisite)
            order.append(name)

    for name in names:
        visit(name)
    return order
