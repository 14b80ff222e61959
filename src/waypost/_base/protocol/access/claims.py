"""Read the claims of a JSON Web Token (JWT), and match them with globs.

A glob is divided into segments at each ':' and '/'. A wildcard stays inside its segment, so that a
value cannot imitate the segments that follow. The only exception is a last segment ``*``, which
matches the rest of the value. The placeholders are:

    *         any characters in one segment, or none
    {any}     at least one character in one segment
    {name}    a name, which the match captures

For example, ``repo:acme/{name}:*`` matches ``repo:acme/shop:ref:main`` with the name ``shop``.

Invariant: a valid glob matches a value in at most one way. ``{name}`` is therefore unambiguous,
and a match takes linear time. That matters because claims are matched before a JWT is verified.
"""

import json
import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final, cast

from waypost.errors import Invalid, shortened
from waypost.model._limits import ITEMS_MAX, PATTERN_CHARS_MAX

NAME: Final = "{name}"
_WILDCARDS: Final = {"*": "[^:/]*", "{any}": "[^:/]+"}
_PLACEHOLDERS: Final = re.compile(r"(\*|\{any\}|\{name\})")
_AMBIGUOUS: Final = re.compile(
    r"\*[^:/]*\*"  # Two wildcards in one segment.
    r"|\*[\w.-]*\{name\}"  # A wildcard that could take the start of the name.
    r"|\{name\}[\w.-]*\*",  # A wildcard that could take the end of the name.
    re.ASCII,
)
_COMPILED_MAX: Final = 512  # The number of cached globs, which is `RULES_MAX` times `CLAIMS_MAX`.

# The text of each claim, or the texts of its items if it is a list, by name or JSON pointer.
Claims = dict[str, str | tuple[str, ...]]


def select_claims(payload: dict[str, Any], names: Iterable[str]) -> Claims:
    """Return the named claims of a JWT's payload, without those that are missing or unusable.

    A name that starts with '/' is a JSON pointer (RFC 6901) through nested objects.
    """
    claims: Claims = {}
    for name in names:
        value = _find_claim(payload, name)

        if isinstance(value, list):
            items = cast("list[object]", value)[:ITEMS_MAX]
            texts = [_text_of(item) for item in items]
            claims[name] = tuple(text for text in texts if text)
        elif text := _text_of(value):
            claims[name] = text
    return claims


def _find_claim(payload: dict[str, Any], name: str) -> object:
    keys = [name]
    if name.startswith("/"):
        keys = [key.replace("~1", "/").replace("~0", "~") for key in name[1:].split("/")]

    value: object = payload
    for key in keys:
        if not isinstance(value, dict):
            return None
        value = cast("dict[str, object]", value).get(key)
    return value


def _text_of(value: object) -> str:
    """Return a string, or a number or boolean as JSON. Return "" for any other value."""
    if isinstance(value, str):
        return value if value.isprintable() else ""
    return json.dumps(value) if isinstance(value, int | float) else ""


@lru_cache(_COMPILED_MAX)
def compile_glob(glob: str, name_pattern: str) -> re.Pattern[str]:
    """Translate a valid glob to a regular expression, whose only group is ``{name}``."""
    patterns = {**_WILDCARDS, NAME: f"({name_pattern})"}
    matches_rest = glob == "*" or glob.endswith((":*", "/*"))
    parts = _PLACEHOLDERS.split(glob[:-1] if matches_rest else glob)

    expression = "".join(patterns.get(part) or re.escape(part) for part in parts)
    if matches_rest:
        expression += ".+"
    return re.compile(expression)


def fixes_first_part(glob: str) -> bool:
    """Return True if a glob has no placeholder before its first '/'."""
    return not _PLACEHOLDERS.search(glob.partition("/")[0])


def are_disjoint(glob: str, other: str) -> bool:
    """Return True if two globs differ before their first placeholder, so no value matches both."""
    pairs = zip(_literal_start(glob), _literal_start(other), strict=False)
    return any(character != other_character for character, other_character in pairs)


def _literal_start(glob: str) -> str:
    # The newline marks the end of a glob, so that "a" and "ab" differ.
    return _PLACEHOLDERS.split(f"{glob}\n")[0]


def validate_claim(name: str, glob: str) -> None:
    """Raise ``Invalid`` unless the name of a claim and its glob are well-formed."""
    if not all(0 < len(text) <= PATTERN_CHARS_MAX and text.isprintable() for text in (name, glob)):
        raise Invalid(
            f"The claim {shortened(name, 80)!r} or its glob is invalid. Use 1 to "
            f"{PATTERN_CHARS_MAX} printable characters for each.",
            field="claims",
        )
    if re.search("[{}]", _PLACEHOLDERS.sub("-", glob)):
        raise Invalid(
            f"The glob for the claim {name!r} has an unknown placeholder. Use '*', '{{any}}' or "
            "'{name}'.",
            field="claims",
        )
    if _AMBIGUOUS.search(glob.replace("{any}", "*")):
        raise Invalid(
            f"The glob for the claim {name!r} is ambiguous. Put ':' or '/' between its "
            "placeholders.",
            field="claims",
        )
