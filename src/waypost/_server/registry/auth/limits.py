"""Limit each identity's use of a node, so that one client cannot starve the others.

Anonymous clients are limited per network instead, and admins have no limits. Stored data is counted
separately, when the log is applied (see ``catalog.ownership``).
"""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

import msgspec

from waypost._protocol.identities import Quota
from waypost._server.registry.auth.unread import UnreadResponses
from waypost._server.registry.writes.admission import BYTES_WAITING_MAX, COMMANDS_WAITING_MAX
from waypost.errors import Overloaded

UNFINISHED: Final = "bytes of unfinished requests"
UNFINISHED_BYTES_MAX: Final = 16 << 20
"""The maximum total size of the partially received requests of one identity.

The limit allows several large requests, but prevents a client from exhausting memory with slow
uploads.
"""
WATCHED: Final = "bytes of watches"
"""The names and filters of watches, subscriptions and waiting reads. ``Limits.bytes`` applies."""
LOCKED_BYTES_PER_MINUTE: Final = 16 << 20
"""The total size of the keys that one identity may lock per minute.

The catalog remembers a key for up to a minute after its lock is lost, without counting it toward a
quota. The limit allows about a thousand locks per second.
"""
_WAITING_COMMANDS_MAX: Final = COMMANDS_WAITING_MAX // 8
"""The maximum number of pending commands per identity.

The value is an eighth of the node-wide limit, so that one identity cannot fill the write queue.
"""
_WAITING_BYTES_MAX: Final = BYTES_WAITING_MAX // 8
"""The maximum total size of the pending commands of one identity.

The value is an eighth of the node-wide limit, so that one identity cannot fill the write queue.
"""
_SECOND_NS: Final = 1_000_000_000
"""The length of the write rate limit window, in nanoseconds."""


class Limits(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The per-identity limits, which are configured with ``serve --limit``."""

    instances: int = 10_000
    checks: int = 10_000
    bytes: int = 64 << 20
    connections: int = 8_192
    watches: int = 100_000
    writes: int = 250_000
    """The maximum number of commands per second.

    The default is more than a node handles in separate requests, so it only caps bulk writes. The
    limit on pending commands, not this rate, keeps the write queue available to other identities.
    """


class Usage:
    """The resources that one identity or network currently uses on this node."""

    def __init__(self, who: str, limits: Limits, clock: Callable[[], int]) -> None:
        self.limits = limits
        self.quota = Quota(limits.instances, limits.checks, limits.bytes)
        self.unread = UnreadResponses()
        self._who = who
        self._locked_minute = 0
        self._clock = clock
        self._taken: Counter[str] = Counter()
        self._waiting_commands = self._waiting_bytes = 0
        self._second_ns = clock()
        self._writes_left = limits.writes

    def take(self, what: str, limit: int, count: int = 1) -> None:
        """Reserve ``count`` units of a resource. Raise ``Overloaded`` if that exceeds ``limit``."""
        if count > 0 and self._taken[what] + count > limit:
            raise self._too_many(what, limit)
        self._taken[what] += count

    def give_back(self, what: str, count: int = 1) -> None:
        self._taken[what] -= count

    def take_bytes(self, what: str, size: int) -> None:
        """Reserve ``UNFINISHED`` or ``WATCHED`` bytes, or release them if ``size`` is negative."""
        self.take(what, self.limits.bytes if what == WATCHED else UNFINISHED_BYTES_MAX, size)

    def take_lock(self, size: int) -> None:
        """Count a key that is being locked. Raise ``Overloaded`` if the rate is too high."""
        what, minute = "bytes of newly locked keys per minute", self._clock() // (60 * _SECOND_NS)
        if minute != self._locked_minute:
            self._locked_minute, self._taken[what] = minute, 0
        self.take(what, LOCKED_BYTES_PER_MINUTE, size)

    def begin_write(self, commands: int, size: int) -> None:
        """Count a write as pending until ``end_write`` is called.

        Raises:
            Overloaded: The client has too many pending writes or has exceeded its write rate.
        """
        if self._waiting_commands >= _WAITING_COMMANDS_MAX:
            raise self._too_many("pending writes", _WAITING_COMMANDS_MAX, 0.1)
        if self._waiting_bytes >= _WAITING_BYTES_MAX:
            raise self._too_many("bytes of pending writes", _WAITING_BYTES_MAX, 0.1)
        if self._writes_left <= 0:
            self._begin_second()
        self._writes_left -= commands
        self._waiting_commands += commands
        self._waiting_bytes += size

    def end_write(self, commands: int, size: int) -> None:
        self._waiting_commands -= commands
        self._waiting_bytes -= size

    def _begin_second(self) -> None:
        """Start the next rate limit window, or raise ``Overloaded`` if it is too early.

        A large write may exceed the budget of a window. The next window then starts proportionally
        later, so the average rate stays within the limit.
        """
        limit, now_ns = self.limits.writes, self._clock()
        due_ns = self._second_ns + _SECOND_NS * (limit - self._writes_left) // limit
        if now_ns < due_ns:
            raise self._too_many("writes", limit, (due_ns - now_ns) / 1e9, " per second")
        self._second_ns, self._writes_left = now_ns, limit

    def _too_many(self, what: str, limit: int, wait_s: float = 1.0, unit: str = "") -> Overloaded:
        option = "bytes" if what == WATCHED else what
        is_option = option in Limits.__struct_fields__
        remedy = f"start the nodes with --limit {option}=N." if is_option else "use another node."
        return Overloaded(
            f"{self._who!r} has reached its limit of {limit} {what}{unit} on this node. Retry "
            "later, or " + remedy,
            retry_after=wait_s,
        )


@contextmanager
def share_of(usage: Usage | None, what: str, of_all: int) -> Generator[None]:
    """Reserve one unit of a limited resource for the duration of the ``with`` block.

    ``of_all`` is the total number of units. A single identity may use at most half of them.
    """
    if usage is not None:
        usage.take(what, of_all // 2)
    try:
        yield
    finally:
        if usage is not None:
            usage.give_back(what)
