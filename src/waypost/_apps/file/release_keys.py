"""The top-level keys that say how ``waypost deploy --from`` makes a release.

Every command checks them, so that a mistake is noticed early. Only that deploy acts on them.
"""

import posixpath
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from waypost._apps.file.table_errors import invalid_key
from waypost._apps.file.tables import BUILD_TIMEOUT_S, RELEASE_KEYS
from waypost._apps.file.variables import check_syntax, names_in
from waypost._base.protocol.durations import parse_duration
from waypost.errors import Invalid

# The variables that every build has.
BUILD_VARIABLES: Final = frozenset({"PATH", "HOME", "USER", "PWD", "CACHE_DIRECTORY"})


class ReleaseKeys(NamedTuple):
    """The values of the keys ``build``, ``build_timeout`` and ``include``."""

    build: str = ""  # The shell command as the file has it, with "$$" for a literal "$", or "".
    build_timeout_s: float = BUILD_TIMEOUT_S
    # Normalized paths of files or folders, relative to the project's folder and inside it.
    include: tuple[str, ...] = ()

    @property
    def variable_names(self) -> set[str]:
        """The application's variables that the build names, with or without a default."""
        return names_in(self.build) - BUILD_VARIABLES


def pop_release_keys(documents: dict[Path, dict[str, Any]]) -> ReleaseKeys:
    """Remove the keys from some parsed files, and return their values or raise ``Invalid``."""
    keys = ReleaseKeys()
    first_files = dict[str, Path]()
    for file, document in documents.items():
        for key in RELEASE_KEYS:
            if key not in document:
                continue

            first = first_files.setdefault(key, file)
            if first != file:
                raise invalid_key(file, (key,), f"The key is already in {first}. Remove one.")
            try:
                keys = _with_value(keys, key, document.pop(key))
            except Invalid as error:
                raise invalid_key(file, (key,), error.message) from None
    return keys


def _with_value(keys: ReleaseKeys, key: str, value: object) -> ReleaseKeys:
    if key == "build":
        return keys._replace(build=_command_of(value))
    if key == "build_timeout":
        return keys._replace(build_timeout_s=_seconds_of(value))

    if not isinstance(value, list):
        raise Invalid('The value is not a list. Write a list of paths, such as ["dist"].')
    return keys._replace(include=tuple(map(_path_of, cast("list[object]", value))))


def _command_of(value: object) -> str:
    if not isinstance(value, str) or "\0" in value:
        raise Invalid('The value is not a command. Write one such as "npm ci && npm run build".')
    check_syntax(value)
    return value if value.strip() else ""


def _seconds_of(value: object) -> float:
    try:
        seconds = parse_duration(value) if isinstance(value, str) else 0
    except ValueError:
        seconds = 0

    if seconds < 1:
        raise Invalid('The value is invalid. Write a duration of at least "1s", such as "30m".')
    return seconds


def _path_of(value: object) -> str:
    if not isinstance(value, str) or not value or "\0" in value:
        raise Invalid(f'{value!r} is not a path. Name a file or a folder, such as "dist".')

    parts = value.split("/")
    if value.startswith(("/", "~/")) or ".." in parts:
        raise Invalid(
            f"{value!r} may lead out of the project. Write a path that is relative to this file, "
            'without "..".'
        )
    if ".git" in parts:
        raise Invalid(f"{value!r} belongs to Git, whose folder is never sent. Remove the path.")

    path = posixpath.normpath(value)
    if path == ".":
        raise Invalid(
            f"{value!r} is the whole project, with all that Git ignores. Name only the files and "
            'folders that the machines need, such as "dist".'
        )
    return path
