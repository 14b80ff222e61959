r"""The file in which a deploy saves a program's variables, and which its unit mounts over ``.env``.

Every build has written this file in python-dotenv's grammar, and programs read it with that
library too, so it does not have the grammar of a user's file. Single quotes have the escapes ``\\``
and ``\'``, and ``${NAME}`` and ``${NAME:-DEFAULT}`` are replaced whatever the quotes.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from waypost._apps.file.env_file import (
    CONTROL_ESCAPES,
    INSERTED_CHARS_MAX,
    Assignment,
    assignments_in,
    too_large,
)
from waypost._apps.file.variables import Environment

_MOUNTS: Final = Path("/proc/self/mountinfo")

# Matches the origin of a mount that is named PROGRAM@VERSION.env.
_SAVED_NAME: Final = re.compile(rb"/[^/]+@[^/]+\.env(//deleted)?\Z")

_ESCAPE: Final = {"'": re.compile(r"\\([\\'])"), '"': re.compile(r"""\\([\\'"abfnrtv])""")}
_REFERENCE: Final = re.compile(r"\$\{(?P<name>[^}:]*)(?::-(?P<default>[^}]*))?\}")


def saved_text(values: Environment) -> str:
    """Return the contents of a file from which ``read_saved`` reads the same values."""
    lines = list[str]()
    for name, value in values.items():
        # The grammar has no escape for "$", but no variable has the empty name.
        text = value.replace("${", "${:-$}{").replace("\\", "\\\\")
        if "\r" in text:  # Only an escape keeps it from being read as the end of a line.
            text = text.replace('"', '\\"').replace("\r", "\\r")
            lines.append(f'{name}="{text}"\n')
        else:
            text = text.replace("'", "\\'")
            lines.append(f"{name}='{text}'\n")
    return "".join(lines)


def read_saved(file: Path, environment: Environment) -> dict[str, str]:
    """Return the values that a saved file gives to a program with an environment."""
    assignments = assignments_in(file.read_text("utf-8"), file, has_literal_quotes=False)
    return dotenv_values(assignments, file, environment)


def dotenv_values(
    assignments: Iterable[Assignment], file: Path, environment: Environment
) -> dict[str, str]:
    """Return the values that python-dotenv gives, or raise ``Invalid`` if they grow too large."""
    values = dict[str, str]()
    inserted_chars = 0

    def value_of(match: re.Match[str]) -> str:
        nonlocal inserted_chars
        value = environment.get(match["name"], values.get(match["name"]))
        if value is None:
            return match["default"] or ""

        inserted_chars += len(value)
        if inserted_chars > INSERTED_CHARS_MAX:
            raise too_large(file, assignment)
        return value

    for assignment in assignments:
        text = assignment.text
        if escape := _ESCAPE.get(assignment.quote):
            text = escape.sub(lambda match: CONTROL_ESCAPES.get(match[1], match[1]), text)
        values[assignment.name] = _REFERENCE.sub(value_of, text)
    return values


def is_saved(file: Path) -> bool:
    """Return True if this process sees a saved file at a path.

    Only the mount can tell, because the units and the files of earlier builds have no other sign.
    """
    try:
        mounts = _MOUNTS.read_bytes().split(b"\n")[:-1]
    except FileNotFoundError:  # Only Linux has the file, and deploys.
        return False

    path = bytes(file.resolve())
    escaped = re.sub(rb"[ \t\n\\]", lambda match: b"\\%03o" % ord(match[0]), path)
    for mount in mounts:
        origin, target = mount.split(b" ")[3:5]
        if target == escaped and _SAVED_NAME.search(origin):
            return True
    return False
