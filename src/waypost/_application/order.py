"""The order of a file's programs, which follows from their calls and their ``after``."""

from collections.abc import Iterable, Mapping

from waypost._application.local_programs import outside_addresses
from waypost._application.programs import FileProgram
from waypost._application.variables import Environment
from waypost._protocol.access.identities import covers_service
from waypost.model import qualified

_Programs = Mapping[str, FileProgram]
_Graph = Mapping[str, set[str]]


def called_by(program: FileProgram, environment: Environment) -> dict[str, str]:
    """Return the full names of the dependencies that no outside address replaces, with keys."""
    outside = outside_addresses(program, environment)

    proxied = set[str]()
    for key, services in program.upstream_services.items():
        if key not in outside:
            proxied.update(services)

    called = dict[str, str]()
    for service, key in program.dependencies.items():
        if key == "calls" or service in proxied:
            called[qualified(service, program.namespace)] = key
    return called


def with_dependencies(
    programs: _Programs, names: Iterable[str], environment: Environment
) -> set[str]:
    """Return some programs, and all that they need."""
    return _reachable(_needs(programs, environment), names)


def prerequisites(programs: _Programs, environment: Environment) -> dict[str, set[str]]:
    """Order the programs. In a cycle, ``after`` always holds, and the services start together."""
    needs = _needs(programs, environment)
    all_needs = {name: _reachable(needs, [name]) for name in programs}

    before = {name: _jobs_before(program, programs) for name, program in programs.items()}
    for name, program in programs.items():
        called = {qualified(service, program.namespace) for service in program.dependencies}
        for needed in sorted(all_needs[name]):
            # A job ends, so unlike a service it cannot catch up with a callee that starts later.
            if program.kind == "job" and needed in called:
                would_form_cycle = name in _reachable(before, [needed])
            else:
                would_form_cycle = name in all_needs[needed]

            if not would_form_cycle:
                before[name].add(needed)
    return before


def _needs(programs: _Programs, environment: Environment) -> _Graph:
    """Return the services that each program calls, and the jobs in its ``after``."""
    services = [name for name, program in programs.items() if program.kind == "service"]

    needs = dict[str, set[str]]()
    for name, program in programs.items():
        patterns = called_by(program, environment)
        called = {service for service in services if covers_service(patterns, service)}
        needs[name] = called | _jobs_before(program, programs)
    return needs


def _jobs_before(program: FileProgram, programs: _Programs) -> set[str]:
    return {name for name, other in programs.items() if other.name in program.table.after}


def _reachable(graph: _Graph, starts: Iterable[str]) -> set[str]:
    reached = set(starts)
    waiting = list(reached)
    while waiting:
        new = graph[waiting.pop()] - reached
        reached |= new
        waiting += new
    return reached
