"""Merges a program's table with that of its parent, which is the program that it ``extends``.

The values are inherited as they are written, so their variables are the child's own. The result is
a plain table, which does not show whether a value was inherited or repeated.
"""

from collections.abc import Container, Mapping

from msgspec import UNSET
from msgspec.structs import replace

from waypost._apps.file.programs import FileProgram, variables_in
from waypost._apps.file.tables import RunTable

_Entries = Mapping[str, str | int]


def inherit(
    own: RunTable, written_keys: Container[str], parent: FileProgram
) -> tuple[RunTable, dict[str, str]]:
    """Return the merged table, and the ``origins`` of its inherited values.

    ``written_keys`` are the keys that the file has in the program's own table.
    """
    base = parent.table

    # A variable belongs to either of the two tables, so an own entry also replaces the other's.
    env = {name: text for name, text in base.env.items() if name not in own.upstreams}
    upstreams = dict[str, str | int]()
    for name, text in base.upstreams.items():
        is_fixed_port = name.isdecimal()  # Two programs on a machine cannot share it.
        if not is_fixed_port and name not in own.env:
            upstreams[name] = text

    inherited_keys = [f"env.{name}" for name in env if name not in own.env]
    inherited_keys += [f"upstreams.{name}" for name in upstreams if name not in own.upstreams]

    directory = own.directory
    if "directory" not in written_keys:
        directory = base.directory
        inherited_keys.append("directory")

    merged = replace(
        own,
        extends=UNSET,
        directory=directory,
        env=_merged_env(env, own.env),
        upstreams=upstreams | own.upstreams,  # A replaced host or port stays beside its partner.
        calls=_joined(base.calls, own.calls),
        keys=_joined(base.keys, own.keys),
        keys_read=_joined(base.keys_read, own.keys_read),
    )
    return merged, {key: parent.origins.get(key, parent.place) for key in inherited_keys}


def _joined(inherited: tuple[str, ...], own: tuple[str, ...]) -> tuple[str, ...]:
    return (*inherited, *(item for item in own if item not in inherited))


def _merged_env(inherited: _Entries, own: _Entries) -> dict[str, str | int]:
    """Merge two ``env`` tables, in which an entry can use only those before it.

    An own entry takes the place of the one that it replaces, so that the later inherited entries
    use the new value. The entries that it uses itself move in front of it.
    """
    merged = {**inherited, **own}

    used = dict[str, set[str]]()
    for entries, visible in (inherited, set[str]()), (own, inherited.keys() - own.keys()):
        for name, text in entries.items():
            used[name] = variables_in(text) & visible
            visible.add(name)

    ordered = dict[str, str | int]()
    for name in merged:
        pending = [name]
        while pending:
            missing = used[pending[-1]].difference(ordered, pending)
            if missing:
                pending.append(min(missing))
            else:
                ready = pending.pop()
                ordered[ready] = merged[ready]
    return ordered
