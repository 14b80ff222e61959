from collections.abc import Callable
from typing import Any

def count(part: bytes, /) -> int:
    """How many commands a write has; 0 unless it is plain."""

def validate(part: bytes, session: str, services: dict[str, Any], /) -> int:
    """How many registrations a write has, if it may go into the log as it is; otherwise 0.

    They may name ``session`` or none.  ``services`` is ``ServiceTable.by_name``.
    """

def apply_part(
    catalog: object, part: object, fallback: Callable[[Any, bytes], object], /
) -> list[Any] | None:
    """Apply the bytes of a plain write and return its outcomes; return None for any other write.

    Calls ``fallback(catalog, command)`` for each command that needs the Python code.
    """
