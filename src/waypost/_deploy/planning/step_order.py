"""Orders the steps of a deploy, each of which changes one program on all machines.

A program's *prerequisites* are the services that it calls and the jobs that must run before it. A
step without a ``spec`` removes its program, and a step without ``old`` adds a program.
"""

from collections.abc import Iterable, Mapping

from waypost._deploy.planning.step import Step


def release_order(steps: Mapping[str, Step]) -> list[str]:
    """Return the names of the programs in the order for a new release.

    Each program comes after its prerequisites. Apart from that, one-time jobs come first, then
    services, and then workers and scheduled jobs. Removals come last, with callers before their
    callees.
    """

    def rank(name: str) -> int:
        if steps[name].runs_once:
            return 0
        return 1 if steps[name].kind == "service" else 2

    remaining = {name: step.prerequisites for name, step in steps.items() if step.spec}
    removed = {name: step.old_prerequisites for name, step in steps.items() if not step.spec}

    callees_first = _prerequisites_first(sorted(remaining, key=rank), remaining)
    callers_first = reversed(_prerequisites_first(removed, removed))
    return [*callees_first, *callers_first]


def rollback_order(steps: Mapping[str, Step]) -> list[str]:
    """Return the names of the programs in the order for a return to an earlier release.

    The steps lead from the later release to the earlier one. A step that adds a program therefore
    restores one that the later release has removed.

    One-time jobs and the services that the later release has removed come first, because the
    earlier callers need them. The installed programs follow, with callers before their callees, and
    then the remaining programs that the later release has removed.
    """
    usual_order = release_order(steps)

    first = list[str]()
    for name in usual_order:
        is_restored_service = steps[name].kind == "service" and not steps[name].old
        if steps[name].runs_once or is_restored_service:
            first.append(name)

    graph = {name: (*step.prerequisites, *step.old_prerequisites) for name, step in steps.items()}
    callers_first = reversed(_prerequisites_first(usual_order, graph))
    others = [name for name in callers_first if name not in first]

    replaced = [name for name in others if steps[name].old]
    restored = [name for name in others if not steps[name].old]
    return [*first, *replaced, *restored]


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
