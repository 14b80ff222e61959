"""Turns the surveys of the machines into the steps of a deploy. This module performs no I/O."""

import hmac
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from waypost._application.programs import ProgramKind
from waypost._deploy.messages import AcceptedVersion, LocalSpec, ProgramSpec, Survey
from waypost.errors import Invalid, did_you_mean

_HASH_DIGITS: Final = 6
"""Enough to tell apart the few definitions that share a folder's name, and short enough to type."""


class Step(NamedTuple):
    """The change of one program on all machines."""

    name: str
    kind: ProgramKind
    spec: ProgramSpec | None
    """The program in the file, or None if it is to be removed."""
    versions: dict[str, str]
    """The version that each of its machines should have."""
    batches: list[list[str]]
    """The machines that change. Those of one batch start their replicas together."""
    leaving: list[str]
    """The machines from which the program is removed."""
    old: dict[str, AcceptedVersion]
    """The program as each machine has it now."""
    is_canary: bool = False
    stops_first: bool = False
    """Whether a machine must stop the old version before it starts the new one."""

    @property
    def changing(self) -> list[str]:
        return [machine for batch in self.batches for machine in batch]

    @property
    def runs_once(self) -> bool:
        """Whether the deploy itself runs the program to its end."""
        return self.spec is not None and self.spec.runs_once

    @property
    def has_data(self) -> bool:
        return self.spec is not None and self.spec.has_data

    @property
    def prerequisites(self) -> tuple[str, ...]:
        return () if self.spec is None else self.spec.prerequisites

    @property
    def old_prerequisites(self) -> list[str]:
        return [name for accepted in self.old.values() for name in accepted.prerequisites]

    @property
    def old_versions(self) -> set[str]:
        return {accepted.version for accepted in self.old.values()}


class Plan(NamedTuple):
    steps: list[Step]
    is_rollback: bool
    warnings: list[str]


def make_plan(surveys: Sequence[Survey], leaves_data: Collection[str]) -> Plan:
    """Return the steps in their order, or raise ``Invalid``.

    Args:
        surveys: One survey of each machine. The first is trusted, whereas another machine may be
            compromised, and must not decide how the programs of others are deployed.
        leaves_data: The programs with data that may move or end.
    """
    _check_machines(surveys)
    _check_placement(surveys)

    names = list(surveys[0].specs)
    for survey in surveys:
        names += survey.accepted
    steps = {name: _step_of(name, surveys) for name in names}

    absent = _absent_machines(surveys)
    for step in steps.values():
        if step.name not in leaves_data:
            _refuse_moved_data(step, absent)

    is_rollback = _is_rollback(surveys)
    order = _rollback_order(steps) if is_rollback else _release_order(steps)
    return Plan([steps[name] for name in order], is_rollback, _warnings(steps.values(), absent))


def listed(names: Iterable[str]) -> str:
    """Format names in alphabetical order, each only once."""
    return ", ".join(sorted(set(names)))


def _check_machines(surveys: Sequence[Survey]) -> None:
    first, *others = surveys
    machines = [survey.machine for survey in surveys]

    for survey in others:
        if machines.count(survey.machine) > 1:
            raise Invalid(
                f"{survey.machine}: Two machines have this host name. Name each machine once, and "
                "give each its own host name."
            )
        if survey.file_digest != first.file_digest:
            raise Invalid(
                f"{survey.machine}: The file differs from that on {first.machine}. Copy the same "
                "release to all machines."
            )


def _check_placement(surveys: Sequence[Survey]) -> None:
    first = surveys[0]
    machines = [survey.machine for survey in surveys]
    is_spread = len(machines) > 1 or first.nodes > 1

    for name, spec in first.specs.items():
        if spec.machines is None and is_spread:
            raise Invalid(
                f'{name} does not say where it runs. Add machines = ["{first.machine}"] or '
                'machines = "all" to its table.'
            )
        if not isinstance(spec.machines, tuple):
            continue

        for machine in spec.machines:
            if machine not in machines:
                raise Invalid(
                    f"{name} is placed on {machine!r}, but the host names in this deploy are "
                    f"{', '.join(machines)}.{did_you_mean(machine, machines)} Correct the name, or "
                    "add the machine to --ssh."
                )


def _is_rollback(surveys: Sequence[Survey]) -> bool:
    """Return True if a program returns to an earlier version, and none gets an unknown one."""
    first = surveys[0]
    goes_back = False

    for survey in surveys:
        for name, local in survey.local.items():
            before = survey.accepted.get(name)
            version = _version_of(local, first.key)
            if before is None or before.version == version:
                continue

            history = before.history
            if version not in history:  # A machine that was added later knows only later versions.
                history = first.histories.get(name, ())
            if version not in history:
                return False

            later_versions = history[history.index(version) :]
            if before.version in later_versions and not before.runs_once:  # A job never goes back.
                goes_back = True
    return goes_back


def _step_of(name: str, surveys: Sequence[Survey]) -> Step:
    spec = surveys[0].specs.get(name)
    old = {survey.machine: survey.accepted[name] for survey in surveys if name in survey.accepted}
    placed = [survey for survey in surveys if name in survey.local]
    versions = {
        survey.machine: _version_of(survey.local[name], surveys[0].key) for survey in placed
    }
    leaving = [machine for machine in old if machine not in versions]
    if spec is None:
        return Step(name, old[leaving[0]].kind, None, {}, [], leaving, old)

    batches = dict[str, list[str]]()
    stops_first = False
    for survey in placed:
        machine = survey.machine
        if _is_current(survey, name, spec, versions[machine]):
            continue

        # Two canaries at once would end each other's rollout, so a batch has only one version.
        local = survey.local[name]
        is_alone = local.stops_first or spec.kind == "job"
        batches.setdefault(machine if is_alone else versions[machine], []).append(machine)
        stops_first |= local.stops_first and machine in old

    known_versions = {version for survey in placed for version in survey.histories.get(name, ())}
    is_new = not known_versions.issuperset(versions.values())
    is_canary = is_new and any(survey.local[name].is_canary for survey in placed)
    return Step(
        name,
        spec.kind,
        spec,
        versions,
        list(batches.values()),
        leaving,
        old,
        is_canary,
        stops_first,
    )


def _is_current(survey: Survey, name: str, spec: ProgramSpec, version: str) -> bool:
    """Return True if a machine already runs a version, or has run it in the case of a job."""
    before = survey.accepted.get(name)
    if before is not None and before.kind != spec.kind:
        raise Invalid(
            f"{survey.machine}: {name} is a {before.kind}, and cannot become a {spec.kind}. Give "
            "it another name."
        )

    was_scheduled = before is not None and before.is_scheduled
    if spec.runs_once and not was_scheduled:
        return version in survey.histories.get(name, ())

    if before is None:
        return False
    return before.version == version and before.replicas == survey.local[name].replicas


def _version_of(local: LocalSpec, key: str) -> str:
    digest = hmac.digest(key.encode(), local.digest.encode(), "sha256")
    return f"{local.label}-{digest.hex()[:_HASH_DIGITS]}"


def _absent_machines(surveys: Sequence[Survey]) -> dict[str, set[str]]:
    """Return the programs of each machine that an earlier deploy had, and that this one lacks."""
    present = {survey.machine for survey in surveys}

    absent = dict[str, set[str]]()
    for survey in surveys:
        for name, machines in survey.placement.items():
            for machine in sorted(set(machines) - present):
                absent.setdefault(machine, set()).add(name)
    return absent


def _refuse_moved_data(step: Step, absent: Mapping[str, set[str]]) -> None:
    before = {machine for machine, accepted in step.old.items() if accepted.has_data}
    after = set[str]()
    if step.has_data:
        before |= {machine for machine, names in absent.items() if step.name in names}
        after = set(step.versions)

    if before and before != after:
        change = f"run on {listed(after)}" if after else "no longer have it"
        raise Invalid(
            f"{step.name} has data on {listed(before)}, and would {change}. Waypost neither "
            "copies nor deletes data. If you have moved it or no longer need it, add "
            f"--leave-data {step.name}."
        )


def _warnings(steps: Iterable[Step], absent: Mapping[str, set[str]]) -> list[str]:
    warnings = list[str]()
    for step in steps:
        if len(set(step.versions.values())) > 1:
            warnings.append(
                f"{step.name} differs between its machines. Check their .env and scripts."
            )

    for machine, names in absent.items():
        warnings.append(
            f"{machine} is not in this deploy, and may still run {listed(names)}. Stop them there."
        )
    return warnings


def _release_order(steps: Mapping[str, Step]) -> list[str]:
    """Put callees before their callers, workers and timers after both, and removals last."""

    def rank(name: str) -> int:
        if steps[name].runs_once:
            return 0
        return 1 if steps[name].kind == "service" else 2

    kept = {name: step.prerequisites for name, step in steps.items() if step.spec}
    removed = {name: step.old_prerequisites for name, step in steps.items() if not step.spec}

    callees_first = _prerequisites_first(sorted(kept, key=rank), kept)
    callers_first = reversed(_prerequisites_first(removed, removed))
    return [*callees_first, *callers_first]


def _rollback_order(steps: Mapping[str, Step]) -> list[str]:
    """Put callers first, also those that only the later release has."""
    release_order = _release_order(steps)

    # The earlier callers need the services that the later release has removed.
    first = list[str]()
    for name in release_order:
        is_restored_service = steps[name].kind == "service" and not steps[name].old
        if steps[name].runs_once or is_restored_service:
            first.append(name)

    graph = {name: (*step.prerequisites, *step.old_prerequisites) for name, step in steps.items()}
    callers_first = reversed(_prerequisites_first(release_order, graph))
    others = [name for name in callers_first if name not in first]

    replaced = [name for name in others if steps[name].old]
    restored = [name for name in others if not steps[name].old]
    return [*first, *replaced, *restored]


def _prerequisites_first(names: Iterable[str], graph: Mapping[str, Iterable[str]]) -> list[str]:
    """Sort topologically, and otherwise keep the order. Two releases together may have a cycle."""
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
