"""Turns the surveys of the machines into the steps of a deploy. This module performs no I/O."""

import hmac
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from waypost._application.programs import ProgramKind
from waypost._deploy.messages import Accepted, Local, Survey, Wanted
from waypost.errors import Invalid, did_you_mean

_HASH_DIGITS: Final = 6
"""Enough to tell apart the few definitions that share a folder's name, and short enough to type."""


class Step(NamedTuple):
    """The change of one program on all machines."""

    name: str
    kind: ProgramKind
    wanted: Wanted | None
    """The program in the file, or None if it is to be removed."""
    versions: dict[str, str]
    """The version that each of its machines should have."""
    batches: list[list[str]]
    """The machines that change. Those of one batch start their replicas together."""
    leaving: list[str]
    """The machines from which the program is removed."""
    old: dict[str, Accepted]
    """The program as each machine has it now."""
    is_canary: bool

    @property
    def changing(self) -> list[str]:
        return [machine for batch in self.batches for machine in batch]

    @property
    def runs_once(self) -> bool:
        """Whether the deploy itself runs the program to its end."""
        return self.kind == "job" and self.wanted is not None and not self.wanted.is_scheduled

    @property
    def is_exclusive(self) -> bool:
        """Whether the program must leave one machine before it starts on another."""
        return self.kind == "worker" or bool(
            self.wanted and (self.wanted.has_data or self.wanted.is_scheduled)
        )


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
    wanted = surveys[0].wanted
    names = dict.fromkeys((*wanted, *(name for each in surveys for name in each.accepted)))
    is_rollback = _is_rollback(surveys)
    steps = {name: _step_of(name, surveys) for name in names}
    warnings, left = list[str](), dict[str, list[str]]()
    for name in dict.fromkeys((*names, *(name for each in surveys for name in each.placement))):
        before = {machine for each in surveys for machine in each.placement.get(name, ())}
        absent = before.difference(each.machine for each in surveys)
        for machine in absent:
            left.setdefault(machine, []).append(name)
        if name in steps and name not in leaves_data:
            _refuse_moved_data(steps[name], absent)
        if name in steps and len(set(steps[name].versions.values())) > 1:
            warnings.append(f"{name} differs between its machines. Check their .env and scripts.")
    warnings += (
        f"{machine} is not in this deploy, and may still run {_listed(programs)}. Stop them there."
        for machine, programs in left.items()
    )
    order = _rollback_order(steps) if is_rollback else _release_order(steps)
    return Plan([steps[name] for name in order], is_rollback, warnings)


def _check_machines(surveys: Sequence[Survey]) -> None:
    first, machines = surveys[0], [each.machine for each in surveys]
    for each in surveys[1:]:
        if machines.count(each.machine) > 1:
            raise Invalid(
                f"{each.machine}: Two machines have this host name. Name each machine once, and "
                "give each its own host name."
            )
        if each.file_digest != first.file_digest:
            raise Invalid(
                f"{each.machine}: The file differs from that on {first.machine}. Copy the same "
                "release to all machines."
            )
    for name, program in first.wanted.items():
        if program.machines is None and max(len(machines), first.nodes) > 1:
            raise Invalid(
                f'{name} does not say where it runs. Add machines = ["{first.machine}"] or '
                'machines = "all" to its table.'
            )
        for machine in program.machines if isinstance(program.machines, tuple) else ():
            if machine not in machines:
                raise Invalid(
                    f"{name} is placed on {machine!r}, but the host names in this deploy are "
                    f"{', '.join(machines)}.{did_you_mean(machine, machines)} Correct the name, or "
                    "add the machine to --ssh."
                )


def _is_rollback(surveys: Sequence[Survey]) -> bool:
    """Return True if a program returns to an earlier version, and none gets an unknown one."""
    goes_back, first = False, surveys[0]
    for survey in surveys:
        for name, program in survey.local.items():
            before, version = survey.accepted.get(name), _version_of(program, first.key)
            if before is None or before.version == version:
                continue
            # A machine that was added later knows only the later versions.
            history = before.history if version in before.history else first.histories.get(name, ())
            if version not in history:
                return False
            if before.kind != "job" or before.is_scheduled:  # A job keeps its latest version.
                goes_back |= before.version in history[history.index(version) :]
    return goes_back


def _step_of(name: str, surveys: Sequence[Survey]) -> Step:
    wanted, key = surveys[0].wanted.get(name), surveys[0].key
    histories = {each.machine: each.histories.get(name, ()) for each in surveys}
    old = {each.machine: each.accepted[name] for each in surveys if name in each.accepted}
    local = {each.machine: each.local[name] for each in surveys if name in each.local}
    versions = {machine: _version_of(each, key) for machine, each in local.items()}
    leaving = [machine for machine in old if machine not in local]
    if wanted is None:
        return Step(name, old[leaving[0]].kind, None, {}, [], leaving, old, is_canary=False)
    batches = dict[str, list[str]]()
    for machine, program in local.items():
        before, version = old.get(machine), versions[machine]
        if before is not None and before.kind != wanted.kind:
            raise Invalid(
                f"{machine}: {name} is a {before.kind}, and cannot become a {wanted.kind}. Give "
                "it another name."
            )
        is_current = before is not None and (before.version, before.replicas) == (
            version,
            program.replicas,
        )
        if (
            wanted.kind == "job"
            and not wanted.is_scheduled
            and not (before and before.is_scheduled)
        ):
            is_current = version in histories[machine]
        if not is_current:
            # Two canaries at once would end each other's rollout.
            is_alone = program.stops_first or wanted.kind == "job"
            batches.setdefault(machine if is_alone else version, []).append(machine)
    is_new = not {e for machine in local for e in histories[machine]}.issuperset(versions.values())
    is_canary = is_new and any(each.is_canary for each in local.values())
    return Step(name, wanted.kind, wanted, versions, [*batches.values()], leaving, old, is_canary)


def _version_of(program: Local, key: str) -> str:
    digest = hmac.digest(key.encode(), program.digest.encode(), "sha256")
    return f"{program.label}-{digest.hex()[:_HASH_DIGITS]}"


def _refuse_moved_data(step: Step, absent: set[str]) -> None:
    has_data = step.wanted is not None and step.wanted.has_data
    before = {machine for machine, each in step.old.items() if each.has_data}
    before |= absent if has_data else set()
    after = set(step.versions) if has_data else set[str]()
    if before and before != after:
        change = f"run on {_listed(after)}" if after else "no longer have it"
        raise Invalid(
            f"{step.name} has data on {_listed(before)}, and would {change}. Waypost neither "
            "copies nor deletes data. If you have moved it or no longer need it, add "
            f"--leave-data {step.name}."
        )


def _release_order(steps: Mapping[str, Step]) -> list[str]:
    """Put callees before their callers, workers and timers after both, and removals last."""

    def rank(name: str) -> int:
        step = steps[name]
        return 0 if step.runs_once else 1 if step.kind == "service" else 2

    kept = {name: step.wanted.prerequisites for name, step in steps.items() if step.wanted}
    removed = {name: _old_prerequisites(step) for name, step in steps.items() if not step.wanted}
    return [
        *_prerequisites_first(sorted(kept, key=rank), kept),
        *reversed(_prerequisites_first(removed, removed)),
    ]


def _rollback_order(steps: Mapping[str, Step]) -> list[str]:
    """Put callers first, also those that only the later release has."""
    order = _release_order(steps)
    graph = {
        name: (*(step.wanted.prerequisites if step.wanted else ()), *_old_prerequisites(step))
        for name, step in steps.items()
    }
    # The earlier callers need the services that the later release has removed.
    first = [
        name
        for name in order
        if steps[name].runs_once or (steps[name].kind == "service" and not steps[name].old)
    ]
    others = [name for name in reversed(_prerequisites_first(order, graph)) if name not in first]
    return [*first, *sorted(others, key=lambda name: not steps[name].old)]


def _old_prerequisites(step: Step) -> list[str]:
    return [name for each in step.old.values() for name in each.prerequisites]


def _prerequisites_first(names: Iterable[str], graph: Mapping[str, Iterable[str]]) -> list[str]:
    """Sort topologically, and otherwise keep the order. Two releases together may have a cycle."""
    seen = set[str]()

    def visit(name: str) -> Iterator[str]:
        if name in graph and name not in seen:
            seen.add(name)
            for each in graph[name]:
                yield from visit(each)
            yield name

    return [each for name in names for each in visit(name)]


def _listed(names: Iterable[str]) -> str:
    return ", ".join(sorted(names))
