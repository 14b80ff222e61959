"""The versions under which ``--restart`` starts a program again. This module performs no I/O.

New replicas can only run beside the old ones under another version, so a restart turns "r2-67607c"
into "r2.restart1-67607c". A version consists of a label ("r2") and a hash of the program's
definition. A restart keeps the hash, so the name alone shows that the program is unchanged, even if
the deploy's record has missed the restart.
"""

import re
from collections.abc import Iterable
from typing import Final

# Matches ".restartN" directly before the hash, and captures N. The part may repeat, because a label
# can happen to end with it too. The last N is captured.
_RESTART: Final = re.compile(r"(?:\.restart([0-9]{1,9}))+(?=-[0-9a-f]+$)")


def original_of(version: str) -> str:
    """Return a version as it was before any restart."""
    return _RESTART.sub("", version)


def is_restart(old: str, new: str) -> bool:
    """Return True if two versions differ only by restarts."""
    return old != new and original_of(old) == original_of(new)


def latest_restart(version: str, known: Iterable[str]) -> str:
    """Return a version's latest restart among the known versions, or else the original."""
    return _with_number(version, _latest_number(version, known))


def next_restart(version: str, known: Iterable[str]) -> str:
    """Return a restart of a version that is later than all known ones."""
    return _with_number(version, _latest_number(version, known) + 1)


def _latest_number(version: str, known: Iterable[str]) -> int:
    numbers = [0]
    for other in known:
        match = _RESTART.search(other)
        if match and original_of(other) == original_of(version):
            numbers.append(int(match[1]))
    return max(numbers)


def _with_number(version: str, number: int) -> str:
    original = original_of(version)
    if not number:
        return original

    label, _, digest = original.rpartition("-")
    return f"{label}.restart{number}-{digest}"
