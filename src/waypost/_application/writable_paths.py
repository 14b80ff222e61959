"""The rules for the keys ``volumes`` and ``temporary``. This module performs no I/O."""

import re
from collections.abc import Collection, Iterable, Iterator
from pathlib import PurePosixPath
from typing import Final

from waypost._application.tables import RunTable
from waypost.errors import Invalid

_NAME: Final = re.compile(r"[\w.-]+", re.ASCII)
"""Matches a part of a path that means the same in a systemd unit, and on every system."""
_PATH_CHARS_MAX: Final = 200
"""A whole path becomes the name of one folder, which may have 255 bytes."""


def keys_and_paths(table: RunTable) -> Iterator[tuple[str, str]]:
    """Yield each path to which a program may write, with the key that names it."""
    for path in table.volumes:
        yield "volumes", path
    for path in table.temporary:
        yield "temporary", path


def check_paths(table: RunTable) -> None:
    """Raise ``Invalid`` unless all paths are below the file's folder, and none contains another."""
    earlier = list[str]()
    for key, path in keys_and_paths(table):
        if not _is_plain(path):
            raise Invalid(
                f"{path!r} is not a plain path below the file's folder. Write one such as "
                '"storage" or "public/uploads", without variables or a slash at either end.',
                field=key,
            )

        for other in earlier:
            if overlap(path, other):
                raise Invalid(f"{path!r} overlaps with {other!r}. Remove one of them.", field=key)
        earlier.append(path)


def overlap(path: str, other: str) -> bool:
    """Return True if two paths are equal, or if one is inside the other."""
    first = PurePosixPath(path)
    second = PurePosixPath(other)
    return first.is_relative_to(second) or second.is_relative_to(first)


def linked_volumes(own: Collection[str], tables: Iterable[RunTable]) -> list[str]:
    """Return a program's volumes, and all volumes that are linked to them directly or indirectly.

    Two volumes are linked if one program uses both. For example, if one table has the volumes a
    and b, and another has b and c, then the result for a is a, b and c.
    """
    volume_sets = [set(table.volumes) for table in tables]

    linked = set(own)
    for _ in volume_sets:  # No chain is longer than the number of programs.
        for volumes in volume_sets:
            if volumes & linked:
                linked |= volumes
    return sorted(linked)


def _is_plain(path: str) -> bool:
    names = path.split("/")
    if len(path) > _PATH_CHARS_MAX or "." in names or ".." in names:
        return False
    return all(_NAME.fullmatch(name) for name in names)
