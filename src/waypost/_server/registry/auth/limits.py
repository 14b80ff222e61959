"""What one identity may take of a node, so that a greedy client starves nobody else.

Clients without an identity are counted by their network instead.  Admins have no limits.  What an
identity keeps in the registry is counted where the log is applied (``catalog.ownership``).
"""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

import msgspec

from waypost._protocol.identities import Quota
from waypost._server.registry.writes.admission import BYTES_WAITING_MAX, COMMANDS_WAITING_MAX
from waypost.errors import Overloaded

UNFINISHED: Final = "bytes of unfinished requests"
UNFINISHED_BYTES_MAX: Final = 16 << 20
_WAITING_COMMANDS_MAX: Final = COMMANDS_WAITING_MAX // 8
_WAITING_BYTES_MAX: Final = BYTES_WAITING_MAX // 8
_SECOND_NS: Final = 1_000_000_000


class Limits(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The limits of each identity that ``serve --limit`` can change."""

    instances: int = 10_000
    checks: int = 10_000
    bytes: int = 64 << 20
    connections: int = 8_192
    watches: int = 100_000
    writes: int = 20_000
    """Commands a second."""


class Usage:
    """What one identity or one network takes of this node now."""

    def __init__(self, who: str, limits: Limits, clock: Callable[[], int]) -> None:
        self.limits = limits
        self.quota = Quota(limits.instances, limits.checks, limits.bytes)
        self._who = who
        self._clock = clock
        self._taken: Counter[str] = Counter()
        self._waiting_commands = self._waiting_bytes = 0
        self._second_ns = clock()
        self._writes_left = limits.writes

    def take(self, what: str, limit: int, count: int = 1) -> None:
        """Count more of something; raises ``Overloaded`` if that would be too much."""
        if count > 0 and self._taken[what] + count > limit:
            raise self._too_many(what, limit)
        self._taken[what] += count

    def give_back(self, what: str, count: int = 1) -> None:
        self._taken[what] -= count

    def begin_write(self, commands: int, size: int) -> None:
        """Count a write until ``end_write``; raises ``Overloaded``."""
        if self._waiting_commands >= _WAITING_COMMANDS_MAX:
            raise self._too_many("unanswered writes", _WAITING_COMMANDS_MAX, 0.1)
        if self._waiting_bytes >= _WAITING_BYTES_MAX:
            raise self._too_many("bytes of unanswered writes", _WAITING_BYTES_MAX, 0.1)
        if self._writes_left <= 0:
            self._begin_second()
        self._writes_left -= commands
        self._waiting_commands += commands
        self._waiting_bytes += size

    def end_write(self, commands: int, size: int) -> None:
        self._waiting_commands -= commands
        self._waiting_bytes -= size

    def _begin_second(self) -> None:
        """A large write is taken whole, and the following seconds pay for it."""
        limit, now_ns = self.limits.writes, self._clock()
        due_ns = self._second_ns + _SECOND_NS * (limit - self._writes_left) // limit
        if now_ns < due_ns:
            raise self._too_many("writes", limit, (due_ns - now_ns) / 1e9, " a second")
        self._second_ns, self._writes_left = now_ns, limit

    def _too_many(self, what: str, limit: int, wait_s: float = 1.0, unit: str = "") -> Overloaded:
        is_option = what in Limits.__struct_fields__
        remedy = f"start the nodes with --limit {what}=N" if is_option else "ask another node"
        return Overloaded(
            f"{what}: {self._who!r} has reached its limit of {limit}{unit} at this node: wait, or "
            + remedy,
            retry_after=wait_s,
        )


@contextmanager
def share_of(usage: Usage | None, what: str, of_all: int) -> Generator[None]:
    """Take one of something that a door has ``of_all`` of.  Nobody gets more than half of them."""
    if usage is not None:
        usage.take(what, of_all // 2)
    try:
        yield
    finally:
        if usage is not None:
            usage.give_back(what)
