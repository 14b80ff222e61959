"""Write the text of a message, which every chat must show as plain text.

The chats share no way to escape markup, and a node does not know which one receives its message.
The characters of markup are therefore replaced by others that look alike.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from waypost._server.features.notifier.ledger import Entry
from waypost._server.runtime.problems import listed

# Discord refuses a message with more than 2,000 characters. The other chats accept more.
CHARS_MAX: Final = 1_900
# The part for problems in full. The rest is for the names of those that do not fit.
_DETAILED_CHARS_MAX: Final = 1_400
_CAUSE_CHARS_MAX: Final = 600

# These form mentions, links, entities, emphasis, code, spoilers, formulas and escapes.
_MARKUP: Final = "@<>[]&#*~`|$\\"
_TO_FULLWIDTH: Final = 0xFEE0  # The distance from an ASCII character to its fullwidth form.
_LOOKALIKES: Final = {ord(character): ord(character) + _TO_FULLWIDTH for character in _MARKUP}
# A single underscore within a word is not markup, and many names have one.
_EMPHASIS: Final = re.compile(r"(?<![a-zA-Z0-9])_|_(?![a-zA-Z0-9])")
# The places at which an invisible space breaks up a URL, a domain name or the code of an emoji.
_IN_LINK: Final = re.compile(r"(?<=:)(?=//|[^\W\d]|[+-]1:)|(?<=\w\.)(?=[^\W\d]{2})")


def plain(text: str) -> str:
    """Return a text as one line in which no chat finds a mention, a link or other markup."""
    printable = "".join(character if character.isprintable() else " " for character in text)
    line = " ".join(printable.split()).translate(_LOOKALIKES)
    line = _EMPHASIS.sub("\N{FULLWIDTH LOW LINE}", line)
    return _IN_LINK.sub("\N{ZERO WIDTH SPACE}", line)


def message_of(heading: str, entries: Sequence[Entry]) -> str:
    """Describe the problems that have begun, the most severe first, and then those that ended."""
    text = plain(heading)
    omitted = defaultdict[str, list[str]](list)
    for entry in sorted(entries, key=lambda entry: (entry.has_ended, not entry.problem.is_failure)):
        line = _line_of(entry)
        if len(text) + len(line) < _DETAILED_CHARS_MAX:
            text += f"\n{line}"
        else:
            omitted[_label_of(entry)].append(_name_of(entry) or "others")

    if not omitted:
        return text
    for label, names in omitted.items():
        text += "\n" + plain(f"{label}: {listed(names)}.")
    ending = "\nTo see all current problems, run: waypost status"
    return _shortened(text, CHARS_MAX - len(ending)) + ending


def _line_of(entry: Entry) -> str:
    problem = entry.problem
    name = _name_of(entry)
    title = plain(f"{_label_of(entry)} ({name})" if name else _label_of(entry))
    if entry.has_ended and entry.is_announced:
        return f"{title}."

    cause = _shortened(plain(problem.message), _CAUSE_CHARS_MAX)
    if entry.has_ended:
        return f"{title}, which could not be sent in time: {cause}"
    step = f"Run: {problem.command}" if problem.command else f"Runbook: Waypost{problem.kind}"
    return f"{title}: {cause} {plain(step)}"


def _label_of(entry: Entry) -> str:
    return f"Resolved {entry.problem.kind}" if entry.has_ended else entry.problem.kind


def _name_of(entry: Entry) -> str:
    names = entry.key.trouble.affected, entry.key.node
    return " on ".join(name for name in names if name)


def _shortened(text: str, chars_max: int) -> str:
    return text if len(text) <= chars_max else text[: chars_max - 1] + "…"
