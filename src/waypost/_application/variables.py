"""The variables in a program's table, and the ``.env`` file that may provide them.

The syntax is the part of the POSIX shell's that Compose also has: ``$NAME``, ``${NAME}``,
``${NAME:-DEFAULT}`` and ``$$``. The errors of this module show no value, as it may be a secret.
"""

import io
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from waypost._client.settings.extras import require_dotenv
from waypost._net.os_errors import failure_reason
from waypost.errors import Invalid

Environment = Mapping[str, str]
"""The variables that are set, by name."""

ENV_FILE: Final = ".env"
NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)
_TEXT_IN_BRACES: Final = r"(?:[^{}]|\{[^{}]*\})*"
"""Matches text that may have one level of braces, as the default in ``${A:-${B}}`` has."""
REFERENCE: Final = re.compile(
    r"\$\$"  # An escaped dollar sign,
    r"|\$(?P<brace>\{)?"  # or else "$" or "${",
    rf"(?P<name>{NAME.pattern})"  # the name of a variable,
    rf"(?(brace)(?P<rest>{_TEXT_IN_BRACES})\}})",  # and, only after "${", the rest up to "}".
    re.ASCII,
)
"""Matches ``$$``, ``$NAME`` and ``${NAME}``. ``rest`` is the text after a name in braces."""


def env_file_name(environment: str) -> str:
    """Return the name of the file with an environment's variables. Production is ""."""
    return f"{ENV_FILE}.{environment}" if environment else ENV_FILE


def references_in(text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the default of each variable in a text, also inside a default."""
    for match in REFERENCE.finditer(text):
        if match["name"]:
            default = _default_of(match)
            yield match["name"], default
            yield from references_in(default)


def names_in(text: str) -> set[str]:
    """Return the variables that a text uses."""
    return {name for name, _ in references_in(text)}


def check_syntax(text: str) -> None:
    """Raise ``Invalid`` if a variable in a text is malformed."""
    # Give every variable an empty value, so that only a syntax error can raise.
    expanded(text, dict.fromkeys(names_in(text), ""))


def expanded(text: str, known: Environment, env_file: str = ENV_FILE) -> str:
    """Replace the variables in a text, or raise ``Invalid`` if one has no value."""

    def value_of(match: re.Match[str]) -> str:
        name = match["name"]
        if name is None:
            return "$"

        rest = match["rest"] or ""
        if rest.startswith(":-"):
            return known.get(name) or expanded(_default_of(match), known, env_file)

        alternatives = f"write ${{{name}:-DEFAULT}}, or $$ for a literal $."
        if rest:
            raise Invalid(f"The text after ${{{name} is not supported. Remove it, {alternatives}")
        if name not in known:
            problem = f"The variable ${name} is not set."
            raise Invalid(f"{problem} Set it, add it to {env_file}, {alternatives}")
        return known[name]

    return REFERENCE.sub(value_of, text)


def with_defaults(text: str, placeholder: str) -> str:
    """Replace each variable with its default, or else with a placeholder."""

    def value_of(match: re.Match[str]) -> str:
        if match["name"] is None:
            return "$"
        return with_defaults(_default_of(match), placeholder) or placeholder

    return REFERENCE.sub(value_of, text)


def _default_of(match: re.Match[str]) -> str:
    return (match["rest"] or "").removeprefix(":-")


def read_env_file(file: Path, environment: Environment) -> dict[str, str]:
    """Return the variables in a ``.env`` file, if there is one.

    Args:
        file: The path of the file.
        environment: The variables that the values may use. They win over the file's own.

    Raises:
        Invalid: The file cannot be read.
    """
    if not file.exists() or file.is_dir():  # A virtual environment can have the name too.
        return {}

    require_dotenv(file)
    # The library's functions for a whole file read os.environ, and skip an invalid line.
    from dotenv.parser import parse_stream
    from dotenv.variables import parse_variables

    values = dict[str, str]()
    for binding in parse_stream(io.StringIO(_text_of(file))):
        if binding.error:
            source = binding.original.string
            leading_space = source.removesuffix(source.lstrip())
            line = binding.original.line + leading_space.count("\n")
            raise Invalid(
                f"{file}: Line {line} is invalid. Write NAME=value, and close the quotes."
            )

        if binding.key is None:
            continue
        if binding.value is None:
            values.pop(binding.key, None)
            continue

        known = {**values, **environment}
        parts = parse_variables(binding.value)
        values[binding.key] = "".join(part.resolve(known) for part in parts)
    return values


def _text_of(file: Path) -> str:
    try:
        return file.read_text("utf-8-sig")
    except OSError as error:
        raise Invalid(f"Cannot read {file} ({failure_reason(error)}). Check its mode.") from None
    except UnicodeError:
        raise Invalid(f"{file} is not UTF-8. Convert it.") from None


def env_file_text(values: Environment) -> str:
    """Return the contents of a ``.env`` file from which ``read_env_file`` reads the same values."""
    lines = list[str]()
    for name, value in values.items():
        escaped = re.sub(r"[\\']", r"\\\g<0>", value)
        lines.append(f"{name}='{escaped}'\n")
    return "".join(lines)
