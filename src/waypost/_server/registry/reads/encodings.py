"""The bounded cache of encoded instances, which all polled APIs share.

After one instance has changed, a response encodes that instance and reuses all others.

Invariant: A key contains the data that its value was computed from, such as an instance's row, and
never a revision that stands for that data. A value therefore cannot become outdated, not even by a
restore, and nothing invalidates it. Values that are no longer used expire.
"""

import asyncio
from collections.abc import Callable, Hashable, Iterator
from contextvars import Context
from typing import Any, Final
from weakref import WeakKeyDictionary

from waypost._server.catalog.rows import pack
from waypost._server.runtime.scheduler import scheduler

# The limit on the estimated size of all keys and values. An instance takes 1 to 3 kB per API.
BYTES_MAX: Final = 128 << 20

# How long an unused value is kept if there is room. The maximum is twice as long. Prometheus has
# the longest default interval between polls, which is one minute.
RETAINED_S: Final = 120.0

# The approximate memory overhead of the Python objects of one key and its value.
_ENTRY_BYTES: Final = 400

_Key = tuple[Hashable, ...]
_Generation = dict[_Key, tuple[Any, int]]  # The cached values by key, each with its size in bytes.


class Encodings:
    """The results of the functions that encode instances. Use ``encodings()`` to get the cache.

    The cache has two generations. A use makes a value young, and it becomes old when the
    generations change. Only old values are dropped, beginning with the last. A poll that is
    somewhat larger than the cache thus still finds its first instances, which dropping the least
    recently used would prevent.
    """

    def __init__(self) -> None:
        self._young: _Generation = {}
        self._old: _Generation = {}
        self.size = 0  # The estimated memory use, in bytes.
        self._is_aging = False  # True from the start of the timer until the old values are dropped.

    def call[*Inputs, T](self, encode: Callable[[*Inputs], T], *inputs: *Inputs) -> T:
        """Return ``encode(*inputs)``, which must depend on nothing but the inputs.

        The inputs must be hashable, and the result immutable. msgspec must support both.
        """
        key = encode, inputs
        entry = self._young.get(key) or self._revive(key) or self._add(key, encode(*inputs))
        value: T = entry[0]
        return value

    def get[*Inputs, T](self, key: _Key, encode: Callable[[*Inputs], T], *arguments: *Inputs) -> T:
        """Return ``encode(*arguments)``, cached under ``key``.

        Unlike with ``call``, the function may read more than its arguments. ``key`` must contain
        everything that affects the result, including a principal's grants.
        """
        entry = self._young.get(key) or self._revive(key) or self._add(key, encode(*arguments))
        value: T = entry[0]
        return value

    def _revive(self, key: _Key) -> tuple[Any, int] | None:
        entry = self._old.pop(key, None)
        if entry is not None:
            self._young[key] = entry
        return entry

    def _add(self, key: _Key, value: object) -> tuple[Any, int]:
        data = [part for part in key if not callable(part)]
        size = _ENTRY_BYTES + len(pack((data, value)))
        entry = self._young[key] = value, size
        self.size += size

        while self.size > BYTES_MAX:
            if not self._old:
                self._change_generations()
            self._drop_one()

        if not self._is_aging:
            self._start_timer()
        return entry

    def _change_generations(self) -> None:
        self._old = self._young
        self._young = {}

    def _drop_one(self) -> None:
        _, (_, size) = self._old.popitem()
        self.size -= size

    def _start_timer(self) -> None:
        self._is_aging = True
        # With an empty context, the timer does not keep the request's principal alive.
        asyncio.get_running_loop().call_later(
            RETAINED_S, lambda: scheduler().run(self._age()), context=Context()
        )

    def _age(self) -> Iterator[None]:
        """Drop the old values in steps, and make the young ones old."""
        while self._old:
            self._drop_one()
            yield
        self._change_generations()
        self._is_aging = False
        if self._old:
            self._start_timer()


_caches: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Encodings]()


def encodings() -> Encodings:
    """Return the cache of the running event loop."""
    loop = asyncio.get_running_loop()
    cache = _caches.get(loop)
    if cache is None:
        cache = _caches[loop] = Encodings()
    return cache
