"""Shed load by rejecting the least important requests first.

The priority order is deregistrations, registrations, watches and lists. Each kind is admitted while
the pending commands use less than that kind's share of the limits. Renewals are always admitted,
because they only update a timestamp.

Concurrent backups are also limited. Each backup pins the state at its start, so data that changes
during the backup is held in memory twice.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Literal

from waypost._server.tenants import SharedLimit, describe
from waypost.errors import Overloaded

# The maximum number of pending commands. The limit is large enough for a burst of registrations,
# and small enough to keep the queueing delay short.
COMMANDS_WAITING_MAX: Final = 65_536

# The maximum total size of pending commands, which bounds the write queue's memory.
BYTES_WAITING_MAX: Final = 64 << 20

# The limit on pending results of health checks, which is 8 MiB. Results alone thus stay well below
# the half of the queue at which the first requests are rejected.
RESULT_BYTES_MAX: Final = BYTES_WAITING_MAX // 8

# The minimum size that a result counts, which is 1 KiB. At most 8,192 results therefore fit in
# `RESULT_BYTES_MAX`, an eighth of `COMMANDS_WAITING_MAX`.
_RESULT_BYTES_MIN: Final = BYTES_WAITING_MAX // COMMANDS_WAITING_MAX

# The maximum number of concurrent backups. The value lets a second backup start before the first
# has finished. It is no higher because each backup uses additional memory.
BACKUPS_MAX: Final = 2

Kind = Literal["deregister", "register", "watch", "list"]

# The queue utilization at which each kind of request is rejected. Deregistrations are rejected
# last. If a deregistration fails, consumers keep sending traffic to a stopped instance.
_SHARE: Final[dict[Kind, float]] = {
    "deregister": 1.0,
    "register": 0.8,
    "watch": 0.6,
    "list": 0.5,
}


class Admission:
    def __init__(
        self, commands_max: int = COMMANDS_WAITING_MAX, bytes_max: int = BYTES_WAITING_MAX
    ) -> None:
        self._limits = {
            kind: (int(commands_max * share), int(bytes_max * share))
            for kind, share in _SHARE.items()
        }

        # The number of rejected requests of each kind.
        self.shed: dict[Kind, int] = dict.fromkeys(_SHARE, 0)

    def admit(self, kind: Kind, commands: int, size: int, requests: int = 1) -> None:
        """Raise ``Overloaded`` if the pending commands or bytes exceed the limit for ``kind``.

        ``requests`` is the number of requests that a rejection adds to ``shed``.
        """
        commands_max, bytes_max = self._limits[kind]
        if commands < commands_max and size < bytes_max:
            return

        self.shed[kind] += requests
        raise Overloaded(
            f"The node has {commands} pending commands ({size >> 10} KiB), and the limit for "
            f"{kind} requests is {commands_max} ({bytes_max >> 10} KiB). Try again after the "
            "delay in retry_after.",
            retry_after=0.1 if kind == "deregister" else 1.0,
        )


class PendingResults:
    """The results of health checks that the node is writing for its tenants.

    They are counted apart from a tenant's own writes. With a common limit, those writes could
    delay the result of a failed check.
    """

    def __init__(self) -> None:
        self._bytes = SharedLimit(RESULT_BYTES_MAX)

    def begin(self, account: str, commands: int, size: int) -> Callable[[], None]:
        """Count a write, and return the function that ends it. The account "" has no limit.

        Raises:
            Overloaded: The account or its tenant has used up its share.
        """
        size = max(size, commands * _RESULT_BYTES_MIN) if account else 0
        if size > self._bytes.room(account):
            raise Overloaded(
                f"Too many check results of {describe(account)} are pending. Try again.",
                retry_after=0.1,
            )

        self._bytes.add(account, size)
        return partial(self._bytes.add, account, -size)


class Backups:
    """Counts the backups that clients are downloading from this node, across all APIs."""

    def __init__(self) -> None:
        self.open = 0

    def admit(self) -> None:
        """Raise ``Overloaded`` if the maximum number of backups is already in progress."""
        if self.open >= BACKUPS_MAX:
            raise Overloaded(
                f"This node is already sending {self.open} snapshots, which is the limit. Wait "
                "for one to finish, or use another node.",
                retry_after=5.0,
            )
