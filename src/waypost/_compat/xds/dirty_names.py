"""Queue the names of the xDS resources that may have changed since they were last sent.

A pass over the names takes as many steps as it needs to leave none.

A ``dict[str, None]`` serves as a set that keeps its order.
"""

from bisect import bisect
from collections.abc import Collection, Iterable, Iterator
from itertools import accumulate, islice
from typing import Final

from waypost._compat.xds.limits import size_of

# The number of resources to look up in one step. Encoding this many takes up to 10 ms.
NAMES_AT_ONCE: Final = 128

# The total length of the names in one step. Long percent-encoded names are slow to decode.
_CHARS_AT_ONCE: Final = 16_384


class DirtyNames:
    """The dirty names of one subscription.

    In each step, the caller gets some names from ``next_step``, calls ``remove`` for each name that
    it has handled, and then calls ``end_step``.
    """

    __slots__ = ("_backlog", "_extra_size", "_is_in_pass", "_names", "_next_pass")

    def __init__(self) -> None:
        self._names: dict[str, None] = {}  # The names that are waiting for a step, oldest first.
        # The rest of a long list of names, which moves to `_names` one batch at a time.
        self._backlog: Iterator[str] = iter(())
        self._is_in_pass = False  # True if the latest step has left some names for the next step.
        # The names that have changed during the current pass.
        self._next_pass: dict[str, None] = {}
        self._extra_size = 0

    def __bool__(self) -> bool:
        return bool(self._names)

    # Adding names

    def add(self, name: str) -> None:
        self._names[name] = None

    def add_all(self, names: Iterable[str]) -> None:
        self._names.update(dict.fromkeys(names))

    def add_changed(self, names: Iterable[str]) -> bool:
        """Add the names of changed resources, and return True if any of them is new.

        During a pass, the names wait for the next pass. Otherwise, constant changes would keep the
        current pass from ending.
        """
        queue = self._next_pass if self._is_in_pass else self._names
        count_before = len(queue)
        queue.update(dict.fromkeys(names))
        return len(queue) > count_before

    def set_backlog(self, names: Iterable[str]) -> None:
        """Add the first batch of a long list of names, and keep the rest for ``refill``."""
        self._backlog = iter(names)
        self.add_all(islice(self._backlog, NAMES_AT_ONCE))

    def clear_backlog(self) -> None:
        self._backlog = iter(())

    # Taking names

    def next_step(self) -> list[str]:
        """Return the names for the next step, without removing them."""
        # Stop after the name that exceeds ``_CHARS_AT_ONCE``, so that a step has at least one name.
        names = list(islice(self._names, NAMES_AT_ONCE))
        running_lengths = list(accumulate(map(len, names)))
        fitting = bisect(running_lengths, _CHARS_AT_ONCE)
        return names[: fitting + 1]

    def remove(self, name: str) -> None:
        del self._names[name]

    def refill(self) -> None:
        """Reset ``extra_size`` and add the next batch of the backlog, if no name is left."""
        if not self._names:
            self._extra_size = 0
            self.add_all(islice(self._backlog, NAMES_AT_ONCE))

    def end_step(self) -> bool:
        """Finish a step, and return True if that completes the pass."""
        self._is_in_pass = bool(self._names)
        if self._is_in_pass:
            return False
        self._names = self._next_pass
        self._next_pass = {}
        return True

    # Memory accounting

    @property
    def extra_size(self) -> int:
        """An upper bound on the bytes of the dirty names that the client does not subscribe to."""
        return self._extra_size if self._names else 0

    def count_extra(self, names: Collection[str]) -> None:
        """Add names that may be dirty, although they are not subscribed, to ``extra_size``.

        They use memory until a step handles them, which may have to wait for the client.
        """
        self._extra_size = self.extra_size + size_of(names)
