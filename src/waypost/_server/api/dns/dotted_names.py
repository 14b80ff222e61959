"""Find the names below a DNS name, such as the service "eu.orders" below "orders".

A name above an existing one must not get NXDOMAIN, because resolvers take that to mean that nothing
exists below it either (RFC 8020).
"""

import bisect
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final

BELOW_MAX: Final = 256
"""The most names that one query examines. It needs several only if some are hidden."""
_ALWAYS_CURRENT_MAX: Final = 256
"""The number of names up to which the index follows every change at once."""
_STALE_PER_NAME_S: Final = 20e-6
"""How long a larger index may lag, per name. This keeps rebuilding to a small part of the time."""


class DottedNames:
    """An index of the names that contain a dot, by their last labels. It is built on demand."""

    def __init__(self, names: Callable[[], Iterable[str]], revision: Callable[[], int]) -> None:
        """``names`` returns all names. They can only change together with ``revision``."""
        self._names = names
        self._revision = revision
        self._built_at_revision: int | None = None
        self._good_until_s = 0.0
        self._has_lagged = False
        """True if a lookup has used the index although the revision had changed."""
        self._is_changed = False
        """True if the names have turned out to differ after such a lookup."""
        self._dotted: list[str] = []
        self._keys: list[str] = []

    def below(self, name: str) -> Iterator[str]:
        """Yield the names of the same namespace that have further labels in front of ``name``."""
        if self._built_at_revision != self._revision():
            if time.monotonic() < self._good_until_s:
                self._has_lagged = True
            else:
                self._build()

        start = f"{_reversed(name)}."
        first = bisect.bisect_left(self._keys, start)
        for key in self._keys[first : first + BELOW_MAX]:
            if not key.startswith(start):
                return
            yield _reversed(key).removeprefix("/")

    def catch_up(self) -> bool:
        """Return True if earlier results may have been outdated, and later ones will differ."""
        if self._has_lagged and time.monotonic() >= self._good_until_s:
            self._build()
            self._has_lagged = False
        is_changed = self._is_changed
        self._is_changed = False
        return is_changed

    def _build(self) -> None:
        names = list(self._names())
        self._built_at_revision = self._revision()
        if len(names) > _ALWAYS_CURRENT_MAX:
            self._good_until_s = time.monotonic() + len(names) * _STALE_PER_NAME_S

        dotted = [name for name in names if "." in name]
        if dotted != self._dotted:
            self._dotted = dotted
            self._keys = sorted(map(_reversed, dotted))
            self._is_changed |= self._has_lagged


def _reversed(name: str) -> str:
    """Reverse the part after the namespace, so that names with the same end sort together."""
    namespace, _, rest = name.rpartition("/")
    return f"{namespace}/{rest[::-1]}"
