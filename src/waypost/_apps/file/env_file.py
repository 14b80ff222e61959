"""Reads a user's ``.env`` file, with the meaning that Compose and the POSIX shell share.

Where those two differ, a value is read as Compose does, or else it is refused.
docs/reference/env-file.md has the grammar. An error shows no part of a value, not even the name of
a variable in it, because the "word" in ``pa$word`` looks like one.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from waypost._apps.file.variables import NAME, Environment
from waypost._base.net.os_errors import failure_reason
from waypost._base.user_files import UnusableFile, read_user_file
from waypost.errors import Invalid

# The number of characters that the variables in one file may insert in all.
INSERTED_CHARS_MAX: Final = 1 << 20

_DEPTH_MAX: Final = 32  # How deeply defaults may be nested, as in `${A:-${B:-c}}`.

_IGNORED: Final = re.compile(r"(?:\s++|#[^\n]*+)*")
_KEY: Final = re.compile(
    r"(?:export[^\S\n]+)?(?:'(?P<quoted>[^'\n]+)'|(?P<plain>(?!')[^=#\s]+))[^\S\n]*(?P<equals>=)?"
)
_END: Final = r"[^\S\n]*+(?:#[^\n]*)?(?:\n|\Z)"
_LINE_END: Final = re.compile(_END)
_LITERAL: Final = re.compile(rf"[^\S\n]*+(')([^']*+)'{_END}")

# Matches a quoted value in which a backslash hides the next character from the closing quote.
_QUOTED: Final = re.compile(
    rf"""[^\S\n]*+(['"])((?:[^\\'"]++|\\.|(?!\1)['"])*)\1{_END}""", re.DOTALL
)

_UNQUOTED: Final = re.compile(r"""(?![^\S\n]*['"])[^\n]*""")
_COMMENT: Final = re.compile(r"\s#")

_SPECIAL: Final = re.compile(r"[\\${}]")

# Matches what follows the "$" in `${NAME}`, or in `${NAME:-` and its relatives.
_OPENING: Final = re.compile(rf"\{{({NAME.pattern})(\}}|:?[-+?])", re.ASCII)

CONTROL_ESCAPES: Final = dict(zip("abfnrtv", "\a\b\f\n\r\t\v", strict=True))
_ESCAPES: Final = CONTROL_ESCAPES | {"\\": "\\", '"': '"', "$": "$"}
_USE_QUOTES: Final = "put the value in single quotes if the $ is literal."


class Assignment(NamedTuple):
    """A ``NAME=value`` of a file."""

    line: int
    name: str
    quote: str  # The quotation mark around the value, or "".
    text: str  # The value as it is written, without its quotes.


class _Fault(NamedTuple):
    """The reason why a line gives no value."""

    message: str


class EnvFile(Mapping[str, str]):
    """The variables of a file. Looking up one whose line gives no value raises ``Invalid``.

    Other tools may read the same file, so a value that no table uses may have any syntax.
    """

    def __init__(self, values: Mapping[str, str | _Fault]) -> None:
        self._values = values

    def __getitem__(self, name: str) -> str:
        value = self._values[name]
        if isinstance(value, _Fault):
            raise Invalid(value.message)
        return value

    def __contains__(self, name: object) -> bool:
        return name in self._values

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


def read_env_file(file: Path, environment: Environment) -> EnvFile:
    """Return the variables in a ``.env`` file, if there is one.

    The values may use the variables of ``environment``, which win over the file's own.

    Raises:
        Invalid: The file cannot be read, a line is no assignment, or the values grow too large.
    """
    evaluator = _Evaluator(file, environment)
    for assignment in read_assignments(file):
        evaluator.assign(assignment)
    return EnvFile(evaluator.values)


def read_assignments(file: Path) -> list[Assignment]:
    """Return the assignments in a user's file, if there is one, or raise ``Invalid``."""
    if not file.exists() or file.is_dir():  # A virtual environment can have the name too.
        return []

    try:
        text = read_user_file(file).replace("\r", "\n")
    except UnusableFile as error:
        raise Invalid(f"Cannot read {file} ({failure_reason(error)}).") from None
    except OSError as error:
        raise Invalid(f"Cannot read {file} ({failure_reason(error)}). Check its mode.") from None
    return list(assignments_in(text, file, has_literal_quotes=True))


def assignments_in(text: str, file: Path, *, has_literal_quotes: bool) -> Iterator[Assignment]:
    r"""Yield the assignments in the text of a file, or raise ``Invalid`` for a malformed line.

    With ``has_literal_quotes``, a ``\'`` at the end of a line closes single quotes, as in the
    shell. Anywhere else the shell rejects it, and it is Compose's escape.
    """
    line = 1
    start = 0
    position = 0
    while True:
        ignored = _IGNORED.match(text, position)
        assert ignored
        line += text.count("\n", start, ignored.end())
        start = ignored.end()
        if start == len(text):
            return

        key = _KEY.match(text, start)
        if key is None:
            raise _invalid_line(file, line)
        name = key["quoted"] or key["plain"]

        if not key["equals"]:  # As in "export NAME", which changes no value.
            rest = _LINE_END.match(text, key.end())
        elif rest := _UNQUOTED.match(text, key.end()):
            uncommented = _COMMENT.split(rest[0], maxsplit=1)[0]
            yield Assignment(line, name, "", uncommented.strip())
        else:
            literal = _LITERAL.match(text, key.end()) if has_literal_quotes else None
            if rest := literal or _QUOTED.match(text, key.end()):
                yield Assignment(line, name, rest[1], rest[2])

        if rest is None:
            raise _invalid_line(file, line)
        position = rest.end()


def _invalid_line(file: Path, line: int) -> Invalid:
    return Invalid(f"{file}: Line {line} is invalid. Write NAME=value, and close the quotes.")


class _NoValueError(Exception):
    """Ends the evaluation of a line."""

    def __init__(self, fault: _Fault) -> None:
        self.fault = fault


class _Evaluator:
    """Computes the values of a file's assignments, in their order."""

    _assignment: Assignment

    def __init__(self, file: Path, environment: Environment) -> None:
        self._file = file
        self._environment = environment
        self._inserted_chars = 0
        self._position = 0  # The index of the next character in the current assignment's text.
        self.values = dict[str, str | _Fault]()

    def assign(self, assignment: Assignment) -> None:
        self._assignment = assignment
        self._position = 0
        if assignment.quote == "'":
            self.values[assignment.name] = assignment.text.replace("\\'", "'")
            return

        try:
            self.values[assignment.name] = self._word(depth=0, is_used=True)
        except _NoValueError as error:
            self.values[assignment.name] = error.fault

    def _word(self, depth: int, *, is_used: bool) -> str:
        """Read to the end of the value or, inside ``${NAME:-``, to the closing brace.

        ``is_used`` is False in a default that does not apply, whose variables need not be set.
        """
        text = self._assignment.text
        parts = list[str]()
        open_braces = 0
        while special := _SPECIAL.search(text, self._position):
            parts.append(text[self._position : special.start()])
            self._position = special.end()

            if special[0] == "\\":
                parts.append(self._escape())
            elif special[0] == "$":
                parts.append(self._reference(depth, is_used=is_used))
            elif special[0] == "}" and depth and not open_braces:
                return "".join(parts)
            else:
                open_braces += 1 if special[0] == "{" else -1
                parts.append(special[0])

        if depth:
            raise self._error(f"has a ${{ that is not closed. Add the }}, or {_USE_QUOTES}")
        return "".join(parts) + text[self._position :]

    def _escape(self) -> str:
        """Read what follows a backslash."""
        following = self._assignment.text[self._position : self._position + 1]
        if self._assignment.quote and following in _ESCAPES:
            self._position += 1
            return _ESCAPES[following]

        if following == "$":
            raise self._error(
                "has \\$ outside quotes, which Compose and the shell read differently. Put the "
                "value in double quotes."
            )
        return "\\"

    def _reference(self, depth: int, *, is_used: bool) -> str:
        """Read what follows a dollar sign."""
        text = self._assignment.text
        if text.startswith("$", self._position):
            raise self._error(
                "has $$, which Compose and the shell read differently. Put the value in single "
                "quotes, where each $ is literal."
            )

        if name := NAME.match(text, self._position):
            self._position = name.end()
            return self._insert(name[0]) if is_used else ""
        if not text.startswith("{", self._position):
            return "$"

        opening = _OPENING.match(text, self._position)
        if opening is None:
            raise self._error(f"has an invalid ${{. Write ${{NAME:-DEFAULT}}, or {_USE_QUOTES}")
        self._position = opening.end()
        if opening[2] == "}":
            return self._insert(opening[1]) if is_used else ""
        return self._choice(opening[1], opening[2], depth + 1, is_used=is_used)

    def _choice(self, name: str, operator: str, depth: int, *, is_used: bool) -> str:
        """Read the rest of ``${NAME:-WORD}``, or of the same with another operator."""
        if depth > _DEPTH_MAX:
            raise self._error(f"nests more than {_DEPTH_MAX} defaults. Use fewer.")
        if not is_used:
            return self._word(depth, is_used=False)

        value = self._lookup(name)
        is_present = bool(value) if operator.startswith(":") else value is not None
        if operator.endswith("+"):
            word = self._word(depth, is_used=is_present)
            return word if is_present else ""
        if operator.endswith("-") and not is_present:
            return self._word(depth, is_used=True)

        self._word(depth, is_used=False)
        if not is_present:
            raise self._error("requires a variable that has no value. Set it on an earlier line.")
        return self._insert(name)

    def _lookup(self, name: str) -> str | None:
        value = self._environment.get(name, self.values.get(name))
        if isinstance(value, _Fault):
            raise _NoValueError(value)
        return value

    def _insert(self, name: str) -> str:
        value = self._lookup(name)
        if value is None:
            raise self._error(
                "uses a variable that is not set. Set it on an earlier line, write "
                f"${{NAME:-DEFAULT}}, or {_USE_QUOTES}"
            )

        self._inserted_chars += len(value)
        if self._inserted_chars > INSERTED_CHARS_MAX:
            raise too_large(self._file, self._assignment)
        return value

    def _error(self, text: str) -> _NoValueError:
        place = f"{self._file}: The value of {self._assignment.name}"
        return _NoValueError(_Fault(f"{place} in line {self._assignment.line} {text}"))


def too_large(file: Path, assignment: Assignment) -> Invalid:
    """Return the error for the assignment that exceeds ``INSERTED_CHARS_MAX``."""
    return Invalid(
        f"{file}: The variables up to line {assignment.line} insert more than "
        f"{INSERTED_CHARS_MAX:,} characters, which is the limit. Use fewer variables in the values."
    )
