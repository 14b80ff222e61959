"""Chooses the programs that ``waypost up`` starts."""

import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from waypost._application import order
from waypost._application.files import Configuration
from waypost._application.programs import FileProgram
from waypost.errors import Invalid, did_you_mean
from waypost.model import qualified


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
    """Return the named programs with their dependencies, or else all without a schedule."""
    programs = configuration.programs
    if not programs:
        raise Invalid(f"{file} has no program. Add a table [services.NAME.run] with a command.")

    left_out = {_full_name(file, configuration, name) for name in without}
    chosen = {_full_name(file, configuration, name) for name in names}
    chosen = chosen or {name for name, program in programs.items() if not program.schedule}

    # The user runs the left-out programs in a second terminal, so their dependencies must start.
    needed = order.with_dependencies(programs, chosen | left_out, os.environ)
    started = needed - left_out

    return Selection(
        {name: program for name, program in programs.items() if name in started},
        {name: program for name, program in programs.items() if name in left_out},
        order.prerequisites(programs, os.environ),
    )


def _full_name(file: Path, configuration: Configuration, name: str) -> str:
    full = qualified(name, configuration.namespace).lower()
    if program := configuration.excluded.get(full):
        raise program.invalid(
            "only", f"'waypost up' never starts {name}. Remove the name or the key."
        )

    known = configuration.programs
    if full not in known:
        fix = did_you_mean(name, known) or f" Choose from {', '.join(known)}."
        raise Invalid(f"{file} has no program {name!r}.{fix}")
    return full
