"""Keeps tokens out of the local variables of a traceback, which error pages and trackers show.

A function that accepts a connection string replaces it with the result of ``conceal``. Only a
parser sees the text, and it runs under ``clearing_locals``.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import cast
lazy from traceback import clear_frames


class _Concealed(str):
    """A placeholder for a text. A custom repr is not enough, because Rich slices long strings."""

    text: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, str) and self.text == reveal(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self.text)


def conceal[T](value: T) -> T:
    """Return a placeholder for a string that is not empty, and any other value unchanged."""
    if not (isinstance(value, str) and value):
        return value
    concealed = _Concealed("<connection string>")
    concealed.text = reveal(value)
    return cast("T", concealed)


def reveal(text: str) -> str:
    """Return the text behind a placeholder. Do not store the result in a local variable."""
    return text.text if isinstance(text, _Concealed) else text


@contextmanager
def clearing_locals() -> Generator[None]:
    """Remove the local variables of the functions that a block calls from their exception."""
    try:
        yield
    except Exception as error:
        clear_frames(error.__traceback__)
        error.__context__ = None  # It has frames too, and 'from None' only hides it.
        raise
