from collections.abc import Callable
from typing import Any

def count(part: bytes, /) -> int:
    """Return the number of commands in a write, or 0 if the extension cannot parse it."""

def validate(part: bytes, session: str, services: dict[str, Any], /) -> int:
    """Return the number of registrations in a write if it can be logged unchanged, or else 0.

    Each registration must use either ``session`` or no session. ``services`` is
    ``ServiceTable.by_name``.
    """

def apply_part(
    catalog: object, part: object, fallback: Callable[[Any, bytes], object], /
) -> list[Any] | None:
    """Apply an encoded write and return its outcomes, or None if the extension cannot parse it.

    Calls ``fallback(catalog, command)`` for each command that needs the Python code.
    """
