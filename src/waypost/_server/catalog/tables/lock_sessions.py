"""The table of lock sessions and lock delays."""

from typing import Annotated, Final, Literal

import msgspec

from waypost._base.protocol.health_checks import ALIVE, NodeName
from waypost._base.protocol.native.commands import OpenLockSession
from waypost._base.protocol.versioned import since
from waypost._base.protocol.versions import V4
from waypost._server.indexes import discard_from
from waypost.model import Revision, ServiceName

# The character between the service and the check id in the result of `bound_check`.
_SEPARATOR: Final = "\0"

# The number of stored lock delays above which expired delays are removed. A smaller table uses too
# little memory to be worth pruning.
_DELAYS_RETAINED_MIN: Final = 64


class LockSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    name: str
    node: str  # The machine or agent that the client named when it opened the session.
    ttl_ms: int  # The TTL, or 0 if the lock session lasts until it is closed. See `LEASE_TTLS`.
    behavior: Literal["release", "delete"]  # What happens to the held keys when the session ends.
    lock_delay_ms: int
    node_checks: tuple[str, ...]
    service_checks: tuple[str, ...]
    created: Revision
    key: Annotated[str, since(V4)] = ""  # The key that a native session holds or waits for.


class LockSessionTable:
    """All open lock sessions by id, in creation order.

    Invariant: ``dependent`` contains exactly the lock sessions that depend on a check, and
    ``_queues`` exactly the native ones.
    """

    def __init__(self) -> None:
        # The revision at which a lock session was last opened or closed.
        self.revision: Revision = 0

        self._by_id: dict[str, LockSession] = {}

        # The ids of the lock sessions that depend on a check, grouped by node.
        self.dependent: dict[NodeName, dict[str, None]] = {}

        # The ids of each key's native sessions, oldest first, including the one that holds it.
        self._queues: dict[str, dict[str, None]] = {}

        # The cluster time at which each key's lock delay ends. Some may have expired.
        self._delays: dict[str, int] = {}

        # The size of `_delays` above which its expired entries are removed.
        self._prune_above = _DELAYS_RETAINED_MIN

    def __len__(self) -> int:
        return len(self._by_id)

    def find(self, lock_session_id: str) -> LockSession | None:
        return self._by_id.get(lock_session_id)

    @property
    def has_native(self) -> bool:
        return bool(self._queues)

    def is_native(self, lock_session_id: str) -> bool:
        lock_session = self._by_id.get(lock_session_id)
        return lock_session is not None and bool(lock_session.key)

    def first_in_queue(self, key: str) -> str:
        """Return the id of a key's oldest native session, or "" if it has none."""
        return next(iter(self._queues.get(key, ())), "")

    def queue(self, key: str) -> list[LockSession]:
        """Return the native sessions that hold a key or wait for it, oldest first."""
        return [self._by_id[session_id] for session_id in self._queues.get(key, ())]

    def all(self) -> list[LockSession]:
        return list(self._by_id.values())

    def put(self, lock_session: LockSession) -> None:
        self._by_id[lock_session.id] = lock_session
        if depends_on(lock_session):
            self.dependent.setdefault(lock_session.node, {})[lock_session.id] = None
        if lock_session.key:
            self._queues.setdefault(lock_session.key, {})[lock_session.id] = None

    def remove(self, lock_session: LockSession) -> None:
        del self._by_id[lock_session.id]
        discard_from(self.dependent, lock_session.node, lock_session.id)
        discard_from(self._queues, lock_session.key, lock_session.id)

    def hold_back(self, key: str, until_ms: int, now_ms: int) -> None:
        """Prevent a key from being acquired until ``until_ms``."""
        # Remove any old entry first, so that the key moves to the end of the dict. Snapshots omit
        # expired entries, so only some replicas may still have the old entry. Updating it in place
        # would make the dict order differ between replicas.
        self._delays.pop(key, None)
        self._delays[key] = until_ms
        if len(self._delays) > self._prune_above:
            self._delays = dict(self.delays(now_ms))
            self._prune_above = max(_DELAYS_RETAINED_MIN, 2 * len(self._delays))

    def is_held_back(self, key: str, now_ms: int) -> bool:
        """Return True if the key's lock delay is still in effect."""
        return self.held_back_until_ms(key) > now_ms

    def held_back_until_ms(self, key: str) -> int:
        """Return the end of the key's latest lock delay, or any earlier time if that is over."""
        return self._delays.get(key, 0)

    def delays(self, now_ms: int) -> list[tuple[str, int]]:
        """Return the active lock delays as (key, end time) pairs."""
        return [(key, until) for key, until in self._delays.items() if until > now_ms]

    def restore_delays(self, delays: list[tuple[str, int]]) -> None:
        self._delays.update(delays)


def bound_check(service: ServiceName, check_id: str) -> str:
    """Return a reference to a check of one service, or of the node if ``service`` is empty.

    A plain id refers to the check of any service on the node, so another service could end a lock
    session by adding a critical check with that id. Neither part can contain the separator.
    """
    return f"{service}{_SEPARATOR}{check_id}"


def split_check(reference: str) -> tuple[ServiceName | None, str]:
    """Return the service and the id of a check reference. The service is None for a plain id."""
    service, separator, check_id = reference.rpartition(_SEPARATOR)
    if not separator:
        return None, check_id
    return service, check_id


def depends_on(lock_session: LockSession | OpenLockSession) -> list[str]:
    """Return references to the node and service checks whose failure ends a lock session.

    The check ``ALIVE`` shows whether a machine is alive, and exists only if it has an agent:

    - With an agent, the session refers to it as ``bound_check("", ALIVE)``, which is returned.
    - Without an agent, the session has the plain id ``ALIVE``, which is left out.
    """
    checks = (*lock_session.node_checks, *lock_session.service_checks)
    return [reference for reference in checks if reference != ALIVE]
