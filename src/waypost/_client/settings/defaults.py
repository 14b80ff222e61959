"""Lets the fixture ``waypost_registry`` reach the objects that were created before its test."""

from collections.abc import Callable, Generator
from contextlib import contextmanager

_test: object | None = None  # Not a context variable, because it applies to all threads.


@contextmanager
def read_again() -> Generator[None]:
    """Make every existing ``FromEnvironment`` follow the environment during the block."""
    global _test  # noqa: PLW0603

    _test = object()
    try:
        yield
    finally:
        _test = None


class FromEnvironment[T]:
    """A value that is read at once, and read again only in the tests that begin later."""

    def __init__(self, read: Callable[[], T]) -> None:
        self._read = read
        self._value = read()
        self._read_in = _test

    def __call__(self) -> T:
        return self._value if _test in (None, self._read_in) else self._read()
