"""Lock sessions: who may hold keys, and for how long a key that lost its holder is held back.

Consul calls them sessions.  One with a TTL lives as long as a session of the registry: opened,
renewed and expired by the machinery that keeps instances alive, so a renewal costs neither the log
nor the leader anything, and an outage costs nobody a lease.  ``session_of`` names that session.
Its lease is twice the TTL, as in Consul (``SessionTTLMultiplier``): what takes locks there counts
on it, and Patroni and others ask for half of the time that they mean.

When a lock session ends without having released a key, others may acquire it only after its lock
delay: whoever still believes to hold it has that long to notice (Burrows, Chubby, OSDI 2006, 2.4).

Knows no clock: time is cluster time, the stamp of the entry that is being applied.
"""

from typing import Final

import msgspec

from waypost._protocol.commands import CloseLockSession, OpenLockSession, Outcome, Refused
from waypost._protocol.health_checks import NodeName
from waypost._server.catalog.ownership import LOCK_SESSION
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.lock_sessions import LockSession, depends_on
from waypost.errors import Invalid, UnknownLockSession
from waypost.model import SessionId

LOCK_SESSIONS_MAX: Final = 65_536
LOCK_DELAY_MS_MAX: Final = 60_000
LEASE_TTLS: Final = 2
"""The lease of a lock session, in TTLs."""
_SESSION: Final = "holder:"


def session_of(lock_session_id: str) -> SessionId:
    """Name the session that keeps a lock session with a lease alive."""
    return _SESSION + lock_session_id


def open_lock_session(catalog: Catalog, command: OpenLockSession) -> Outcome:
    table, revision = catalog.lock_sessions, catalog.revision
    lost = [each for each in depends_on(command) if _is_lost(catalog, command.node, each)]
    if lost:
        return Refused(
            Invalid.code,
            f"checks: {lost[0]!r} on node {command.node!r} is critical or is not there: a holder "
            "lives with its checks, so leave it out, or see to it first",
        )
    if not command.id or table.find(command.id) is not None:
        return Refused(Invalid.code, f"id: holder {command.id!r} is open already: draw another")
    if len(table) >= LOCK_SESSIONS_MAX:
        return Refused(
            Invalid.code,
            f"holders: {LOCK_SESSIONS_MAX} are open, and no more may be: close those that nobody "
            "needs, or give them a lease",
        )
    if command.ttl_ms and catalog.sessions.find(session_of(command.id)) is None:
        return Refused(Invalid.code, "ttl: its session is not open: open it with the holder")
    table.put(
        LockSession(
            command.id,
            command.name,
            command.node,
            command.ttl_ms,
            command.behavior,
            command.lock_delay_ms,
            command.node_checks,
            command.service_checks,
            revision,
        )
    )
    table.revision = revision
    catalog.applied.touch().lock_sessions = True
    return revision


def close_lock_session(catalog: Catalog, command: CloseLockSession) -> int:
    """End a lock session, and the session that keeps it alive."""
    session = catalog.sessions.find(session_of(command.id))
    if session is not None:
        catalog.sessions.remove(session)
        catalog.applied.reattached.append(session.id)
    return _end(catalog, command.id)


def session_ended(catalog: Catalog, session_id: SessionId) -> None:
    """End the lock session that lived as long as a session, if it was that of one."""
    if session_id.startswith(_SESSION):
        _end(catalog, session_id.removeprefix(_SESSION))


def end_without_checks(catalog: Catalog, node: NodeName) -> None:
    """Checks on a node changed: end the lock sessions that depend on one that is lost."""
    table = catalog.lock_sessions
    for lock_session_id in list(table.dependent.get(node, ())):
        lock_session = table.find(lock_session_id)
        assert lock_session is not None, "whoever depends is open"
        if any(_is_lost(catalog, node, check_id) for check_id in depends_on(lock_session)):
            close_lock_session(catalog, CloseLockSession(lock_session_id))


def unknown_lock_session(lock_session_id: str) -> Refused:
    """Refuse what names a lock session that is not there."""
    return Refused(
        UnknownLockSession.code,
        f"holder: {lock_session_id!r} is not open, it ended or never was: open one, and acquire "
        "again",
    )


def _end(catalog: Catalog, lock_session_id: str) -> int:
    """End a lock session, and let its keys go."""
    table, keys = catalog.lock_sessions, catalog.keys
    lock_session = table.find(lock_session_id)
    if lock_session is None:
        return 0
    held = keys.held_by(lock_session_id)
    delay_ms = min(lock_session.lock_delay_ms, LOCK_DELAY_MS_MAX)
    for key in held:
        pair = keys.find(key)
        assert pair is not None, "a held key is there"
        if lock_session.behavior == "delete":
            keys.drop(key, catalog.revision)
        else:
            keys.put(msgspec.structs.replace(pair, holder="", revision=catalog.revision))
        if delay_ms > 0:
            table.hold_back(key, catalog.now_ms + delay_ms, catalog.now_ms)
    table.remove(lock_session)
    catalog.owners.release((LOCK_SESSION, lock_session_id))
    table.revision = catalog.revision
    touched = catalog.applied.touch()
    touched.keys.update(dict.fromkeys(held))
    touched.lock_sessions = True
    return 1


def _is_lost(catalog: Catalog, node: NodeName, check_id: str) -> bool:
    """Whether a check on a node, or on what runs there, is critical or gone."""
    found = catalog.check_on(node, check_id)
    return found is None or found.status == "critical"
