"""The syntax of a program's ``memory``, which includes the forms of Compose and Kubernetes."""

import re
from fractions import Fraction
from typing import Final

from waypost.errors import Invalid, shortened

# JSON Schema has no flag for ignoring the case.
MEMORY_PATTERN: Final = r"^([0-9]{1,12}(?:\.[0-9]{1,12})?) ?([KMGkmg])[Ii]?[Bb]?$"

_UNIT_BYTES: Final = {"G": 1 << 30, "M": 1 << 20, "K": 1 << 10}

# `waypost run` needs about 40M, and is inside the limit.
_BYTES_MIN: Final = 64 << 20

# No machine has this much, and systemd ignores a limit that does not fit into 64 bits.
_BYTES_MAX: Final = 1 << 50

MEMORY_FIX: Final = 'Write a size with the unit K, M or G, such as "500M" or "1.5G".'


def parse_memory(text: str) -> int:
    """Return the bytes of a limit such as "500M", or raise ``Invalid``."""
    shown = repr(shortened(text, 40))
    match = re.fullmatch(MEMORY_PATTERN, text)
    if match is None:
        problem = "has no unit" if text.isdecimal() else "is not a size"
        raise Invalid(f"{shown} {problem}. {MEMORY_FIX}", field="memory")

    size_bytes = int(Fraction(match[1]) * _UNIT_BYTES[match[2].upper()])
    if size_bytes < _BYTES_MIN:
        raise Invalid(
            f"{shown} is too little, because the limit includes about 40M for 'waypost run'. "
            f'Write at least "{_BYTES_MIN >> 20}M", or remove the key for no limit.',
            field="memory",
        )
    if size_bytes > _BYTES_MAX:
        raise Invalid(f"{shown} is too much. Remove the key for no limit.", field="memory")
    return size_bytes


def memory_text(size_bytes: int) -> str:
    """Return a limit in the largest unit that divides it, such as "500M"."""
    for unit, unit_bytes in _UNIT_BYTES.items():
        if size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes}{unit}"
    return f"{size_bytes} bytes"
