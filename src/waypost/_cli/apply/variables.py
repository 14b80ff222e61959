"""The variables in a program's table, and the ``.env`` file that may provide them.

The syntax is the part of the POSIX shell's that Compose also has: ``$NAME``, ``${NAME}``,
``${NAME:-DEFAULT}`` and ``$$``. No error shows a value, because it may be a secret.
"""

import io
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from waypost._client.settings.extras import require_dotenv
from waypost._net.os_errors import failure_reason
from waypost.errors import Invalid

ENV_FILE: Final = ".env"
NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
REFERENCE: Final = re.compile(
    rf"\$\$|\$(?P<brace>\{{)?(?P<name>{NAME.pattern})"
    r"(?(brace)(?P<rest>(?:[^{}]|\{[^{}]*\})*)\})",
    re.ASCII,
)
"""Matches ``$$``, ``$NAME`` and ``${NAME}``. ``rest`` is the text after a name in braces."""


def references_in(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the default of each variable in a text, also inside a default."""
    for match in REFERENCE.finditer(text):
        if match["name"]:
            default = (match["rest"] or "").removeprefix(":-")
            yield match["name"], default
            yield from references_in(default)


def expanded(text: str, known: Mapping[str, str]) -> str:
    """Replace the variables in a text, or raise ``Invalid`` if one has no value."""

    def value_of(match: re.Match[str]) -> str:
        name, rest = match["name"], match["rest"] or ""
        if name is None:
            return "$"
        if rest.startswith(":-"):
            return known.get(name) or expanded(rest.removeprefix(":-"), known)
        if name in known and not rest:
            return known[name]
        problem = f"The variable ${name} is not set. Set it, add it to {ENV_FILE},"
        if rest:
            problem = f"The text after ${{{name} is not supported. Remove it,"
        raise Invalid(f"{problem} write ${{{name}:-DEFAULT}}, or $$ for a literal $.")

    return REFERENCE.sub(value_of, text)


def with_defaults(text: str, placeholder: str) -> str:
    """Replace each variable with its default, or else with a placeholder."""

    def value_of(match: re.Match[str]) -> str:
        if match["name"] is None:
            return "$"
        return with_defaults((match["rest"] or "").removeprefix(":-"), placeholder) or placeholder

    return REFERENCE.sub(value_of, text)


def read_env_file(file: Path, names: Iterable[str] | None = None) -> dict[str, str]:
    """Return the file's values for some names that the environment lacks, or else all values.

    Raises:
        Invalid: The file cannot be read.
    """
    missing = None if names is None else set(names).difference(os.environ)
    if (
        missing == set() or not file.exists() or file.is_dir()
    ):  # A virtual environment has the name too.
        return {}
    require_dotenv(file)
    from dotenv.main import DotEnv
    from dotenv.parser import parse_stream

    try:
        text = file.read_text("utf-8-sig")
    except OSError as error:
        raise Invalid(f"Cannot read {file} ({failure_reason(error)}). Check its mode.") from None
    except UnicodeError:
        raise Invalid(f"{file} is not UTF-8. Convert it.") from None
    # The library would skip such a line, and the program would silently get a default.
    for each in parse_stream(io.StringIO(text)):
        if each.error:
            source = each.original.string
            line = each.original.line + source.removesuffix(source.lstrip()).count("\n")
            raise Invalid(
                f"{file}: Line {line} is invalid. Write NAME=value, and close the quotes."
            )
    # Unlike dotenv_values(), this lets the environment win inside the values too.
    values = DotEnv(None, io.StringIO(text), override=False).dict()
    wanted = values if missing is None else missing
    return {name: value for name in wanted if (value := values.get(name)) is not None}


def env_file_text(values: Mapping[str, str]) -> str:
    """Return the contents of a ``.env`` file from which ``read_env_file`` reads the same values."""
    escaped = {name: re.sub(r"[\\']", r"\\\g<0>", value) for name, value in values.items()}
    return "".join(f"{name}='{value}'\n" for name, value in escaped.items())
