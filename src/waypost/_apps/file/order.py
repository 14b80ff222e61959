"""The order in which the programs of a file start.

A program needs the services that it calls, and the programs in its ``after``. It normally starts
after everything that it needs, directly or through other programs. If programs need each other in a
cycle, that is impossible, and ``prerequisites`` decides which of them wait.

A job follows the services in its ``after``, and those that the jobs in its ``after`` follow.

All programs and services are identified by their full names, which include the namespace.
"""

from collections.abc import Collection, Iterable, Mapping
from graphlib import CycleError, TopologicalSorter

from waypost._apps.file.local_programs import outside_addresses
from waypost._apps.file.programs import FileProgram
from waypost._apps.file.variables import Environment
from waypost._base.protocol.access.identities import covers_service
from waypost._base.protocol.native.declarations import key_text
from waypost.errors import did_you_mean
from waypost.model import qualified

_Programs = Mapping[str, FileProgram]
_Graph = Mapping[str, set[str]]  # Maps the name of each program to the names of other programs.


def callees_of(program: FileProgram, environment: Environment) -> dict[str, str]:
    """Return the services that a program calls through Waypost on this machine.

    A service is left out if a variable has replaced its address with one outside Waypost, such as
    that of a managed database.

    Returns:
        The TOML key that declares each service, as in
        ``{"orders": "calls", "db": "upstreams.DATABASE_URL"}``. A name from ``calls`` may be a
        pattern with a ``*``.
    """
    replaced_upstreams = outside_addresses(program, environment)

    proxied_services = set[str]()
    for upstream, services in program.upstream_services.items():
        if upstream not in replaced_upstreams:
            proxied_services.update(services)

    callees = dict[str, str]()
    for service, toml_key in program.dependencies.items():
        if toml_key == "calls" or service in proxied_services:
            callees[qualified(service, program.namespace)] = toml_key
    return callees


def with_dependencies(
    programs: _Programs, names: Iterable[str], environment: Environment
) -> set[str]:
    """Return the named programs, and all programs that they need directly or indirectly."""
    return _reachable(_direct_needs(programs, environment), names)


def prerequisites(programs: _Programs, environment: Environment) -> dict[str, set[str]]:
    """Return, for each program, the programs for which it waits before it starts.

    The result has no cycles. It follows from three rules:

    1. A program always waits for the programs in its ``after``.
    2. A program waits for each program that it needs, unless that program needs it in turn. Two
       services that call each other therefore start together.
    3. A job also waits for a service that needs it in turn, if that causes no deadlock. A service
       that starts too early can keep running until its callee is up, but a job would fail and
       exit. The job's table must have the service's exact name, because a pattern such as "*"
       permits calls without showing that the job makes them.
    """
    direct_needs = _direct_needs(programs, environment)
    all_needs = {name: _reachable(direct_needs, [name]) - {name} for name in programs}

    waits_for = {name: _named_in_after(program, programs) for name, program in programs.items()}
    for name, program in programs.items():
        for needed in sorted(all_needs[name]):
            is_mutual = name in all_needs[needed]
            if not is_mutual:
                waits_for[name].add(needed)
            elif program.kind == "job" and _names_service(program, needed):
                would_deadlock = name in _reachable(waits_for, [needed])
                if not would_deadlock:
                    waits_for[name].add(needed)
    return waits_for


def followed_services(programs: _Programs, name: str) -> set[str]:
    """Return the services that a program follows. Only a job without a schedule has any."""
    graph = {other: _named_in_after(program, programs) for other, program in programs.items()}
    services = {other for other, program in programs.items() if program.kind == "service"}
    graph |= {service: set() for service in services}
    return _reachable(graph, [name]).intersection(services) - {name}


def check_order(programs: Collection[FileProgram]) -> None:
    """Raise ``Invalid`` unless the programs can start in the order that their ``after`` demands."""
    by_name = {program.name: program for program in programs}
    jobs = [program.name for program in programs if program.kind == "job"]
    for program in programs:
        for name in program.table.after:
            if name not in by_name:
                fix = did_you_mean(name, by_name) or f" Add [{key_text(('jobs', name))}]."
                raise program.invalid("after", f"There is no job or service {name!r}.{fix}")
            if problem := _problem_of_waiting(program, by_name[name]):
                raise program.invalid("after", problem)

    try:
        TopologicalSorter({name: by_name[name].table.after for name in jobs}).prepare()
    except CycleError as error:
        cycle: list[str] = error.args[1][::-1]
        message = f"The jobs wait for each other ({' after '.join(cycle)}). Remove one name."
        raise by_name[cycle[0]].invalid("after", message) from None

    # A job that follows a service runs late in a deploy, and again in a rollback. That would be
    # wrong for a job that prepares other programs, and could form a cycle with their calls.
    for program in programs:
        awaited_jobs = () if program.runs_once else program.table.after
        for name in awaited_jobs:
            if services := followed_services(by_name, name):
                raise program.invalid(
                    "after",
                    f"{name} runs after the service {min(services)}, so only a job without a "
                    "schedule can wait for it. If it only needs that service, name the service in "
                    "its upstreams or calls instead.",
                )


def _problem_of_waiting(program: FileProgram, awaited: FileProgram) -> str:
    """Return the reason why a program cannot name another one in ``after``, or ""."""
    if awaited.kind == "worker":
        return f"{awaited.name} is a worker, which never ends. Remove it."
    if awaited.schedule:
        return f"{awaited.name} has a schedule. Remove one of the keys."
    if awaited.kind == "job":
        return ""

    if not program.runs_once:
        return (
            f"Only a job without a schedule can run after the service {awaited.name}. Name it in "
            "upstreams or calls."
        )
    if awaited.table.data:  # The job is probably a migration, which a rollback must not repeat.
        return (
            f"{awaited.name} has data, and each of its versions would repeat the job. To wait for "
            "it, name it in upstreams or calls."
        )
    return ""


def _direct_needs(programs: _Programs, environment: Environment) -> _Graph:
    """Return, for each program, the file's services that it calls and those in its ``after``."""
    services = [name for name, program in programs.items() if program.kind == "service"]

    needs = dict[str, set[str]]()
    for name, program in programs.items():
        patterns = callees_of(program, environment)
        called = {service for service in services if covers_service(patterns, service)}
        needs[name] = called | _named_in_after(program, programs)
    return needs


def _named_in_after(program: FileProgram, programs: _Programs) -> set[str]:
    """Return the full names of the programs that a program lists in ``after``."""
    return {name for name, other in programs.items() if other.name in program.table.after}


def _names_service(program: FileProgram, service: str) -> bool:
    """Return True if a program's table has the exact name of a service, not just a pattern."""
    return any(qualified(name, program.namespace) == service for name in program.dependencies)


def _reachable(graph: _Graph, starts: Iterable[str]) -> set[str]:
    """Return ``starts``, and all names to which the graph leads from them."""
    reached = set(starts)
    unvisited = list(reached)
    while unvisited:
        new = graph[unvisited.pop()] - reached
        reached |= new
        unvisited += new
    return reached
