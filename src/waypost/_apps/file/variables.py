"""The variables in a program's table.

The syntax is the part of the POSIX shell's that Compose also has: ``$NAME``, ``${NAME}``,
``${NAME:-DEFAULT}`` and ``$$``. The errors of this module show no value, as it may be a secret.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from waypost.errors import Invalid

Environment = Mapping[str, str]  # The variables that are set, by name.

ENV_FILE: Final = ".env"

# What a message names in place of .env in a deploy with --from.
SHIPPED_ENV_FILE: Final = "the file that you pass with --env-file"

NAME: Final = re.compile(r"[A-Za-z_]\w*", re.ASCII)

# Matches text that may have one level of braces, as the default in `${A:-${B}}` has.
_TEXT_IN_BRACES: Final = r"(?:[^{}]|\{[^{}]*\})*"

# Matches $$, $NAME and ${NAME}. The group `rest` is the text after a name in braces.
REFERENCE: Final = re.compile(
    r"\$\$"  # An escaped dollar sign,
    r"|\$(?P<brace>\{)?"  # or else "$" or "${",
    rf"(?P<name>{NAME.pattern})"  # the name of a variable,
    rf"(?(brace)(?P<rest>{_TEXT_IN_BRACES})\}})",  # and, only after "${", the rest up to "}".
    re.ASCII,
)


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


def expanded(
    text: str,
    known: Environment,
    env_file: str = ENV_FILE,
    replacement: Callable[[str, str], str] = lambda _name, value: value,
) -> str:
    """Replace the variables in a text, or raise ``Invalid`` if one has no value.

    ``replacement`` returns the text for a variable's name and value. A default is no value, but a
    part of the text.
    """

    def value_of(match: re.Match[str]) -> str:
        name = match["name"]
        if name is None:
            return "$"

        rest = match["rest"] or ""
        if rest.startswith(":-"):
            if known.get(name):
                return replacement(name, known[name])
            return expanded(_default_of(match), known, env_file, replacement)

        alternatives = f"write ${{{name}:-DEFAULT}}, or $$ for a literal $."
        if rest:
            raise Invalid(f"The text after ${{{name} is not supported. Remove it, {alternatives}")
        if name not in known:
            problem = f"The variable ${name} is not set."
            raise Invalid(f"{problem} Set it, add it to {env_file}, {alternatives}")
        return replacement(name, known[name])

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
