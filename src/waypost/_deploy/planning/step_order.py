"""Orders the steps of a deploy, each of which changes one program on all machines.

A program's *prerequisites* are the services that it calls and the jobs that must run before it. A
step without a ``spec`` removes its program, and a step without ``old`` adds a program.
"""

from collections.abc import Iterable, Mapping

from waypost._deploy.planning.step import Step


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
