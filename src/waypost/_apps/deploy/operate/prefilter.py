"""Derives from Python's regular expressions one for journalctl, which rules out most lines quickly.

The two dialects differ, and journalctl searches bytes. The derived expression therefore only lists
plain texts, of which every match must contain one. Python still decides which lines match.

With systemd 252, a search of a million lines takes 2 s with this expression, and 19 s without it.
journalctl itself needs that time to print every entry, so faster Python would not help.
"""

import re
from collections.abc import Iterable, Iterator
from importlib import import_module
from typing import Any, Final

# Python's own parser for patterns. It is private, but a second one could read a pattern
# differently.
_PARSER: Final[Any] = import_module("re._parser")

# The other characters that match i, s or k if Python ignores case. journalctl knows none.
_FOLDED_TO_ASCII: Final = "\u0130", "\u0131", "\u017f", "\u212a"

_Nodes = Iterable[tuple[Any, Any]]
_Texts = list[list[str]]  # Alternative texts, each as a list with the expression of each character.


def prefilter(*patterns: str) -> str | None:
    """Return an expression that finds every line that any pattern finds, and few others.

    Returns None if a pattern, such as ``\\d+``, requires no particular text.
    """
    texts: _Texts = []
    for pattern in patterns:
        tree = _PARSER.parse(pattern)
        required = _required(tree, tree.state.flags)
        if not required:
            return None
        texts += required
    return "|".join(map("".join, texts))


def _required(nodes: _Nodes, flags: int) -> _Texts:
    """Return texts of which each match contains one, or none. Longer texts rule out more lines."""
    candidates = filter(None, _candidates(nodes, flags))
    return max(candidates, key=lambda texts: min(map(len, texts)), default=_Texts())


def _candidates(nodes: _Nodes, flags: int) -> Iterator[_Texts]:
    """Yield the required texts of each part of a sequence."""
    run = list[str]()
    for kind, value in nodes:
        if kind is _PARSER.LITERAL and (character := _expression_of(chr(value), flags)):
            run.append(character)
            continue

        if run:
            yield [run]
            run = []

        if kind is _PARSER.SUBPATTERN:
            _, added, removed, inner = value
            yield _required(inner, (flags | added) & ~removed)
        elif kind is _PARSER.BRANCH:
            branches = [_required(branch, flags) for branch in value[1]]
            if all(branches):
                yield [text for texts in branches for text in texts]
        elif kind in (_PARSER.MAX_REPEAT, _PARSER.MIN_REPEAT):
            count_min, _, inner = value
            if count_min:
                yield _required(inner, flags)

    if run:
        yield [run]


def _expression_of(character: str, flags: int) -> str:
    """Return an expression for the bytes that can match a character, or "" if they are unknown."""
    if character.isascii() and not character.isalnum():
        return f"\\x{ord(character):02x}"
    # Python sees the replacement character in place of any bytes that are not UTF-8.
    if not character.isprintable() or character == "\N{REPLACEMENT CHARACTER}":
        return ""
    if not flags & re.IGNORECASE or character.lower() == character.upper():
        return character
    if not character.isascii():
        return ""

    others = [each for each in _FOLDED_TO_ASCII if re.match(character, each, re.IGNORECASE)]
    either_case = f"[{character.lower()}{character.upper()}]"
    return f"(?:{'|'.join([either_case, *others])})" if others else either_case
