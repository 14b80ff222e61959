"""Chooses the programs that ``waypost up`` starts, and their order."""

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from waypost._cli.apply.files import Configuration
from waypost._cli.apply.local_programs import outside_addresses
from waypost._cli.apply.programs import FileProgram
from waypost._protocol.access.identities import covers_service
from waypost.errors import Invalid, did_you_mean
from waypost.model import qualified

_Graph = Mapping[str, set[str]]


class Selection(NamedTuple):
    """A part of an application. All names are full names."""

    started: dict[str, FileProgram]
    left_out: dict[str, FileProgram]
    """The programs that the user starts in a second terminal."""
    prerequisites: dict[str, set[str]]
    """The programs that must be ready, or have succeeded, before each program starts."""


def select(
    file: Path, configuration: Configuration, names: Collection[str], without: Collection[str]
) -> Selection:
    """Return the named programs, or all, with their dependencies, or raise ``Invalid``."""
    programs = configuration.programs
    if not programs:
        raise Invalid(f"{file} has no program. Add a table [services.NAME.run] with a command.")
    left_out = {_full_name(file, configuration, each) for each in without}
    chosen = {_full_name(file, configuration, each) for each in names} or set(programs)
    prerequisites = _prerequisites(programs)
    needs = {name: _needs(each, programs) for name, each in programs.items()}
    chosen = _reachable(needs, chosen | left_out) - left_out
    return Selection(
        {name: each for name, each in programs.items() if name in chosen},
        {name: each for name, each in programs.items() if name in left_out},
        prerequisites,
    )


def called_by(program: FileProgram) -> dict[str, str]:
    """Return the dependencies that no outside address replaces, with the keys that name them."""
    outside = outside_addresses(program)
    named = program.upstream_services.items()
    kept = {each for key, services in named if key not in outside for each in services}
    return {e: key for e, key in program.dependencies.items() if key == "calls" or e in kept}


def _full_name(file: Path, configuration: Configuration, name: str) -> str:
    full = qualified(name, "").lower()
    if program := configuration.excluded.get(full):
        raise program.invalid(
            "only", f"'waypost up' never starts {name}. Remove the name or the key."
        )
    if full not in (known := configuration.programs):
        fix = did_you_mean(name, known) or f" Choose from {', '.join(known)}."
        raise Invalid(f"{file} has no program {name!r}.{fix}")
    return full


def _needs(program: FileProgram, programs: Mapping[str, FileProgram]) -> set[str]:
    called = called_by(program)
    services = (name for name, each in programs.items() if each.kind == "service")
    return _jobs_before(program, programs) | {e for e in services if covers_service(called, e)}


def _jobs_before(program: FileProgram, programs: Mapping[str, FileProgram]) -> set[str]:
    return {name for name, each in programs.items() if each.name in program.table.after}


def _prerequisites(programs: Mapping[str, FileProgram]) -> dict[str, set[str]]:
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
