"""Keeps a program's version if ``extends`` has only changed the order of its entries.

The hash of a definition depends on the order of its tables and lists. A user who replaces repeated
values with ``extends`` cannot choose that order, so a machine also reports the hash in the order of
its accepted version. The plan uses that one only to keep the name of an installed version.
"""

from itertools import pairwise
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from waypost._apps.file.files import read_program
from waypost._apps.file.local_programs import LocalProgram
from waypost._apps.file.programs import FileProgram, variables_in
from waypost.errors import Invalid

_LISTS: Final = "calls", "keys", "keys_read"


def in_saved_order(program: LocalProgram, saved_file: Path) -> LocalProgram:
    """Return a program with the entries in the order of a saved file, if they mean the same."""
    try:
        saved = read_program(saved_file, program.name)
    except FileNotFoundError, Invalid:  # An earlier build may have allowed another syntax.
        return program

    uses_extends = program.generation or saved.generation
    if not uses_extends or _meaning_of(program) != _meaning_of(saved):
        return program

    values = {key: getattr(saved.table, key) for key in ("env", "upstreams", *_LISTS)}
    return replace(program, table=replace(program.table, **values))


def _meaning_of(program: FileProgram) -> tuple[object, ...]:
    """Return the inheritable entries, with only as much of their order as has an effect."""
    table = program.table

    env = dict[str, object]()
    for name, text in table.env.items():
        earlier_entries = variables_in(text) & env.keys()
        env[name] = text, earlier_entries

    # A variable with only a port belongs to the host in the previous one.
    services = program.upstream_services
    hosts = {name: previous for previous, name in pairwise(services) if not services[name]}

    lists = [set(getattr(table, key)) for key in _LISTS]
    return env, table.upstreams, hosts, lists
