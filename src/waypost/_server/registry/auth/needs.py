"""Record which permissions a client has used, so that an admin cannot take one away by mistake.

Suppose that a client resolves the service "orders":

1. The permission check calls ``Needs.add``, which records the ``Need`` ``(RESOLVE, "orders")``.
2. ``seen_clients`` regularly calls ``Needs.expire``, which forgets the needs that were not recorded
   again for some time.
3. An admin changes the client's grants. ``features/access/in_use`` reads ``Needs.all``, and refuses
   the change if the new grants would not let the client resolve "orders".

Recording is part of every permission check, so it only adds to a set. Registrations and locks are
not recorded, because the catalog has their owners. In step 3, they become needs with the actions
``REGISTER`` and ``LOCK``.
"""

from collections.abc import Collection, Generator
from contextlib import contextmanager
from typing import Final

from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import (
    CheckKey,
    Command,
    DropKey,
    Operation,
    PutKey,
    ReadKey,
    ReportCheck,
    SetHealth,
    Transact,
)
from waypost.model import ServiceName

# The number of an action, and a verb phrase that describes it in messages. The number is the kind
# of a native request, or negative for an action that has no such request.
Action = tuple[int, str]

Need = tuple[Action, str]  # An action, and the name of its service, machine or key if it has one.

RESOLVE: Final = wire.RESOLVE, "resolve"
UPDATE: Final = wire.DRAIN, "update"
LIST: Final = -1, "list the same services"
REGISTER: Final = -2, "register"
READ_KEY: Final = -3, "read the key"
READ_KEYS: Final = -4, "read the keys under"
WRITE_KEY: Final = -5, "write the key"
LOCK: Final = -6, "hold the lock session"

# The number of services, and of other needs, that are recorded for a client. It limits memory.
NEEDS_MAX: Final = 256

# The number of older needs that are kept. Services and other needs share one table there.
_EARLIER_MAX: Final = 2 * NEEDS_MAX

# The longest name that is recorded. A read can name a service or key that cannot exist.
_NAME_CHARS_MAX: Final = 1_024


class Needs:
    """The permissions that one connection, or all HTTP requests of one identity, have used.

    New needs collect in ``resolved`` (lookups of services) and ``_others``. ``expire`` moves them
    to ``_earlier`` with a timestamp, so that recording a need does not have to read the clock.
    """

    __slots__ = ("__weakref__", "_earlier", "_others", "_watched", "resolved")

    def __init__(self) -> None:
        self.resolved: dict[ServiceName, None] = {}
        self._others: dict[Need, None] = {}
        # The older needs, each with the time at which `expire` last moved it here.
        self._earlier: dict[Need, int] = {}
        # The services of each open `watching` block.
        self._watched: dict[object, Collection[ServiceName]] = {}

    def add(self, action: Action, name: str = "") -> None:
        """Record a need, unless its name is too long or the client has too many needs."""
        if len(name) > _NAME_CHARS_MAX:
            return

        if action is not RESOLVE:
            if len(self._others) < NEEDS_MAX:
                self._others[action, name] = None
        elif len(self.resolved) < NEEDS_MAX:
            self.resolved[name] = None
        else:
            # A client that resolves too many services is recorded as one that lists them.
            self._others[LIST, ""] = None

    def add_command(self, command: Command | Operation) -> None:
        """Record the needs of a command that uses a key or updates an instance's health."""
        if isinstance(command, (PutKey, DropKey)):
            self.add(WRITE_KEY, command.key)
        elif isinstance(command, (ReadKey, CheckKey)):
            self.add(READ_KEY, command.key)
        elif isinstance(command, (SetHealth, ReportCheck)):
            self.add(UPDATE, command.service)
        elif isinstance(command, Transact):
            for operation in command.operations:
                self.add_command(operation)

    @contextmanager
    def watching(self, services: Collection[ServiceName]) -> Generator[None]:
        """Count services as resolved throughout a stream, however long it is idle."""
        key = object()
        self._watched[key] = services
        try:
            yield
        finally:
            del self._watched[key]

    def all(self) -> list[Need]:
        """Return the new, the earlier and the watched needs, possibly with duplicates."""
        watched = {(RESOLVE, name) for services in self._watched.values() for name in services}
        return [*self._latest(), *self._earlier, *sorted(watched)]

    def expire(self, now_ns: int, since_ns: int) -> None:
        """Give the new needs the time ``now_ns``, and forget those from before ``since_ns``."""
        remaining = dict.fromkeys(self._latest(), now_ns)
        for need, at_ns in self._earlier.items():
            action, _ = need
            # Listings do not expire. The APIs serve an unchanged list from a cache, without a new
            # permission check, so the need may not be recorded again.
            is_list = action in (LIST, READ_KEYS)
            if (is_list or at_ns > since_ns) and len(remaining) < _EARLIER_MAX:
                remaining.setdefault(need, at_ns)

        self.resolved = {}
        self._others = {}
        self._earlier = remaining

    def _latest(self) -> list[Need]:
        resolved = [(RESOLVE, name) for name in self.resolved]
        return [*resolved, *self._others]
