"""Shortens the output of a program that has failed, so that its error remains visible.

The last lines alone are not enough. Ruby and Java print a long stack trace after the error, and
buffered output can follow it.
"""

import re
from collections.abc import Sequence
from itertools import groupby, pairwise
from typing import Final

# How much output a caller should keep. The stack traces of Spring have a few hundred lines.
SEARCHED_LINES: Final = 1_000

# The number of lines at the end that are always shown, which fits a small terminal.
_LAST_LINES: Final = 25

# The number of earlier lines with an error that are shown, which fits a chain of causes.
_ERRORS_MAX: Final = 5

# The lines that remain at each end of a stack trace. Runtimes put the cause at either end.
_EDGE_LINES: Final = 3

_FRAME: Final = re.compile(
    r"""\s*(?:
        at\ \S+[(:\ ]                   # Java, .NET and JavaScript
        | from\ \S+:\d+                 # Ruby
        | \S+:\d+:in\ [`'][^']*'$       # Rake and Rails
        | File\ ".+",\ line\ \d+        # Python
    )""",
    re.VERBOSE,
)

# Matches most error messages, and the line in which `waypost run` names a wrong port.
_ERROR: Final = re.compile(
    r"(?:Error|Exception)\b|\b(?i:error|fatal|panic)\b"
    r"|is not registered yet|could not be registered"
)


def excerpt_of(lines: Sequence[str]) -> list[str]:
    """Return the last lines and some earlier errors, with a note in place of each omission."""
    are_frames = _mark_frames(lines)
    candidates = _without_middle_frames(are_frames)

    earlier = candidates[:-_LAST_LINES]
    errors = list[int]()
    for index in earlier:
        # A line right before a stack trace counts as an error, even without a word such as "error".
        precedes_frame = are_frames[index + 1]  # The last lines always follow an earlier line.
        if not are_frames[index] and (precedes_frame or _ERROR.search(lines[index])):
            errors.append(index)

    shown = errors[-_ERRORS_MAX:] + candidates[-_LAST_LINES:]
    excerpt = [lines[index] for index in shown[:1]]
    for previous, index in pairwise(shown):
        if omitted := index - previous - 1:
            excerpt.append(f"[lines omitted: {omitted}]")
        excerpt.append(lines[index])

    # The lines may be printed through ``terminal.visible``, which would show a tab as \t.
    return [line.expandtabs(4) for line in excerpt]


def _mark_frames(lines: Sequence[str]) -> list[bool]:
    """Return for each line whether it is part of a stack trace."""
    are_frames = list[bool]()
    is_frame = False
    for line in lines:
        # Python prints each frame's source below it.
        continues_frame = is_frame and line[:1].isspace()
        is_frame = bool(_FRAME.match(line)) or continues_frame
        are_frames.append(is_frame)
    return are_frames


def _without_middle_frames(are_frames: Sequence[bool]) -> list[int]:
    """Return the indexes of all lines, except those in the middle of a long stack trace."""
    indexes = list[int]()
    for is_trace, group in groupby(range(len(are_frames)), key=lambda index: are_frames[index]):
        run = list(group)
        if is_trace and len(run) > 2 * _EDGE_LINES + 1:
            run = run[:_EDGE_LINES] + run[-_EDGE_LINES:]
        indexes += run
    return indexes
