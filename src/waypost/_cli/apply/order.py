"""The order of a file's programs, which follows from their calls and their ``after``."""

from collections.abc import Iterable, Mapping

from waypost._cli.apply.local_programs import outside_addresses
from waypost._cli.apply.programs import FileProgram
from waypost._protocol.access.identities import covers_service

_Graph = Mapping[str, set[str]]


def called_by(program: FileProgram) -> dict[str, str]:
    """Return the dependencies that no outside address replaces, with the keys that name them."""
    outside = outside_addresses(program)
    named = program.upstream_services.items()
    kept = {each for key, services in named if key not in outside for each in services}
    return {e: key for e, key in program.dependencies.items() if key == "calls" or e in kept}


def with_dependencies(programs: Mapping[str, FileProgram], names: Iterable[str]) -> set[str]:
    """Return some programs, and all that they need."""
    return _reachable({name: _needs(each, programs) for name, each in programs.items()}, names)


def _needs(program: FileProgram, programs: Mapping[str, FileProgram]) -> set[str]:
    called = called_by(program)
    services = (name for name, each in programs.items() if each.kind == "service")
    return _jobs_before(program, programs) | {e for e in services if covers_service(called, e)}


def _jobs_before(program: FileProgram, programs: Mapping[str, FileProgram]) -> set[str]:
    return {name for name, each in programs.items() if each.name in program.table.after}


def prerequisites(programs: Mapping[str, FileProgram]) -> dict[str, set[str]]:
    """Order the programs. In a cycle, ``after`` always holds, and the services start together."""
    needs = {name: _needs(each, programs) for name, each in programs.items()}
    reached = {name: _reachable(needs, [name]) for name in programs}
    before = {name: _jobs_before(each, programs) for name, each in programs.items()}
    for name, program in programs.items():
        # A job ends, so unlike a service it cannot catch up with a callee that starts later.
        needed_at_once = program.dependencies if program.kind == "job" else {}
        for other in sorted(reached[name]):
            ahead = _reachable(before, [other]) if other in needed_at_once else reached[other]
            if name not in ahead:
                before[name].add(other)
    return before


def _reachable(graph: _Graph, starts: Iterable[str]) -> set[str]:
    found = list(starts)
    for each in found:
        found += graph[each].difference(found)
    return set(found)
