"""The table of lock sessions and lock delays."""

from typing import Final, Literal

import msgspec

from waypost._protocol.commands import OpenLockSession
from waypost._protocol.health_checks import NodeName
from waypost.model import Revision

ALIVE: Final = "serfHealth"
"""The check that every node has in Consul; it fails with the node alone, so it is none here."""
_DELAYS_RETAINED_MIN: Final = 64


class LockSession(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Somebody who may hold keys."""

    id: str
    name: str
    node: str
    """The machine or agent that it is on, as its client says."""
    ttl_ms: int
    """0 for one that lives until it is closed; see ``LEASE_TTLS``."""
    behavior: Literal["release", "delete"]
    """What becomes of its keys when it ends."""
    lock_delay_ms: int
    node_checks: tuple[str, ...]
    service_checks: tuple[str, ...]
    created: Revision


class LockSessionTable:
    """All open lock sessions by id, in the order in which they were opened.

    Invariant: ``dependent`` lists exactly those that depend on a check.
    """

    __slots__ = ("_by_id", "_delays", "_delays_retained", "dependent", "revision")

    def __init__(self) -> None:
        self.revision: Revision = 0
        """Of the latest that was opened or closed."""
        self._by_id: dict[str, LockSession] = {}
        self.dependent: dict[NodeName, dict[str, None]] = {}
        """By node, those that some check keeps alive."""
        self._delays: dict[str, int] = {}
        self._delays_retained = _DELAYS_RETAINED_MIN

    def __len__(self) -> int:
        return len(self._by_id)

    def find(self, lock_session_id: str) -> LockSession | None:
        return self._by_id.get(lock_session_id)

    def all(self) -> list[LockSession]:
        return list(self._by_id.values())

    def put(self, lock_session: LockSession) -> None:
        self._by_id[lock_session.id] = lock_session
        if depends_on(lock_session):
            self.dependent.setdefault(lock_session.node, {})[lock_session.id] = None

    def remove(self, lock_session: LockSession) -> None:
        del self._by_id[lock_session.id]
        if depends_on(lock_session):
            of_node = self.dependent[lock_session.node]
            del of_node[lock_session.id]
            if not of_node:
                del self.dependent[lock_session.node]

    def hold_back(self, key: str, until_ms: int, now_ms: int) -> None:
        """Let nobody acquire a key until then."""
        self._delays.pop(key, None)  # one that is over may be here still, and not after a restart
        self._delays[key] = until_ms
        if len(self._delays) > self._delays_retained:
            self._delays = dict(self.delays(now_ms))
            self._delays_retained = max(_DELAYS_RETAINED_MIN, 2 * len(self._delays))

    def is_held_back(self, key: str, now_ms: int) -> bool:
        """Whether nobody may acquire a key yet."""
        return self._delays.get(key, 0) > now_ms

    def delays(self, now_ms: int) -> list[tuple[str, int]]:
        """Tell which keys are held back, and until when."""
        return [(key, until) for key, until in self._delays.items() if until > now_ms]

    def restore_delays(self, delays: list[tuple[str, int]]) -> None:
        """Put back what a snapshot holds."""
        self._delays.update(delays)


def depends_on(lock_session: LockSession | OpenLockSession) -> list[str]:
    """Tell the checks, of its node or of what runs there, without which a lock session ends."""
    checks = (*lock_session.node_checks, *lock_session.service_checks)
    return [each for each in checks if each != ALIVE]
