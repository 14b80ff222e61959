"""Apply the commands that open and close lock sessions.

A lock session with a TTL is backed by an ordinary client session, whose id ``session_of`` returns.
It is thus renewed and expired by the same mechanism as instances, so renewals involve neither the
log nor the leader, and a registry outage does not expire it. The lease is twice the TTL, as in
Consul (``SessionTTLMultiplier``). Clients such as Patroni rely on this and request half of the time
that they need.

The lock delay gives the former holder time to notice that it lost the lock (Burrows, Chubby, OSDI
2006, section 2.4). A native holder keeps its own deadline, so it has stopped when its lease ends.
Its lock is therefore delayed only if the session ends early.
"""

from typing import Final

import msgspec

from waypost._base.protocol.health_checks import NodeName
from waypost._base.protocol.native.commands import (
    CloseLockSession,
    OpenLockSession,
    Outcome,
    Refused,
)
from waypost._server.catalog.clock_counts import count_at
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.keys import LOCK_FLAGS, Pair
from waypost._server.catalog.tables.lock_sessions import LockSession, depends_on, split_check
from waypost._server.catalog.tables.ownership import LOCK_SESSION, SESSION
from waypost.errors import Invalid, UnknownLockSession
from waypost.model import SessionId

# The maximum number of open lock sessions. The limit bounds memory use if clients never close their
# sessions.
LOCK_SESSIONS_MAX: Final = 65_536

# The longest time for which a key cannot be locked after its holder's session ends, as in Consul.
LOCK_DELAY_MS_MAX: Final = 60_000

# The factor by which a lock session's TTL is multiplied to get its actual expiry time. Consul uses
# the same factor.
LEASE_TTLS: Final = 2

_SESSION: Final = "holder:"


def session_of(lock_session_id: str) -> SessionId:
    """Return the id of the client session that tracks the given lock session's TTL."""
    return _SESSION + lock_session_id


def is_native_lease(catalog: Catalog, session_id: SessionId) -> bool:
    """Return True if a client session tracks the TTL of a native lock session."""
    if not session_id.startswith(_SESSION):
        return False
    return catalog.lock_sessions.is_native(session_id.removeprefix(_SESSION))


def open_lock_session(catalog: Catalog, command: OpenLockSession) -> Outcome:
    """Open a lock session. The outcome is the revision at which it was created."""
    table = catalog.lock_sessions
    revision = catalog.revision
    if command.key and table.is_native(command.id):
        _pass_on(catalog, command.key)
        return revision

    for reference in depends_on(command):
        if _is_lost(catalog, command.node, reference):
            _, check_id = split_check(reference)
            return lost_check(command.node, check_id)
    if not command.id or table.find(command.id) is not None:
        return Refused(
            Invalid.code, f"The lock session {command.id!r} is already open. Use a different id."
        )
    if len(table) >= LOCK_SESSIONS_MAX:
        return Refused(
            Invalid.code,
            f"The limit of {LOCK_SESSIONS_MAX} lock sessions has been reached. Close unused lock "
            "sessions, or give them a TTL.",
        )
    if command.ttl_ms and catalog.sessions.find(session_of(command.id)) is None:
        return Refused(
            Invalid.code,
            "A lock session with a TTL requires an open client session. Open both together.",
        )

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
            command.key,
        )
    )
    table.revision = revision
    catalog.applied.touch().lock_sessions = True
    if command.key:
        _pass_on(catalog, command.key)
    return revision


def close_lock_session(catalog: Catalog, command: CloseLockSession) -> int:
    """Close a lock session, together with the client session that tracks its TTL."""
    if command.reason == "disconnected" and catalog.keys.held_by(command.id):
        return 0

    session = catalog.sessions.find(session_of(command.id))
    if session is not None:
        catalog.sessions.remove(session)
        catalog.owners.release((SESSION, session.id))
        catalog.applied.reattached.append(session.id)  # This list also has the ended sessions.
    return _end(catalog, command.id, has_holder_stopped=command.reason == "released")


def session_ended(catalog: Catalog, session_id: SessionId, *, has_expired: bool) -> None:
    """Close the lock session, if any, that depends on a client session that has just ended."""
    if session_id.startswith(_SESSION):
        _end(catalog, session_id.removeprefix(_SESSION), has_holder_stopped=has_expired)


def free_at_ms(catalog: Catalog, key: str) -> int:
    """Return the cluster time before which no native session may lock a key."""
    delay_ends_ms = catalog.lock_sessions.held_back_until_ms(key)
    if not catalog.restored_as:
        return delay_ends_ms
    # The backup lacks the later locks, whose holders may still be running.
    return max(delay_ends_ms, catalog.restored_ms + LOCK_DELAY_MS_MAX)


def close_locks_with_lost_checks(catalog: Catalog, node: NodeName) -> None:
    """Close the node's lock sessions that depend on a check that is now critical or missing."""
    table = catalog.lock_sessions
    for lock_session_id in list(table.dependent.get(node, ())):
        lock_session = table.find(lock_session_id)
        assert lock_session is not None, "A dependent lock session must be open."
        if any(_is_lost(catalog, node, check_id) for check_id in depends_on(lock_session)):
            close_lock_session(catalog, CloseLockSession(lock_session_id))


def lost_check(node: NodeName, check_id: str) -> Refused:
    return Refused(
        Invalid.code,
        f"The check {check_id!r} on node {node!r} is critical or does not exist. Fix the check, or "
        "omit it from the lock session.",
    )


def unknown_lock_session(lock_session_id: str) -> Refused:
    return Refused(
        UnknownLockSession.code,
        f"The lock session {lock_session_id!r} has ended or never existed. Open a new lock "
        "session and acquire the lock again.",
    )


def _end(catalog: Catalog, lock_session_id: str, *, has_holder_stopped: bool) -> int:
    """Remove a lock session, and release or delete the keys that it has locked.

    Return 1 if the lock session existed, and 0 otherwise.
    """
    table = catalog.lock_sessions
    keys = catalog.keys
    lock_session = table.find(lock_session_id)
    if lock_session is None:
        return 0

    locked_keys = keys.held_by(lock_session_id)
    delay_ms = min(lock_session.lock_delay_ms, LOCK_DELAY_MS_MAX)
    for key in locked_keys:
        pair = keys.find(key)
        assert pair is not None, "A locked key must exist."
        is_native = key == lock_session.key
        if lock_session.behavior == "delete" or (is_native and pair.is_only_lock):
            keys.drop(key, catalog.revision)
        else:
            keys.put(msgspec.structs.replace(pair, holder="", revision=catalog.revision))
        if delay_ms > 0 and not (is_native and has_holder_stopped):
            table.hold_back(key, catalog.now_ms + delay_ms, catalog.now_ms)

    table.remove(lock_session)
    catalog.owners.release((LOCK_SESSION, lock_session_id))
    table.revision = catalog.revision
    touched = catalog.applied.touch()
    touched.keys.update(dict.fromkeys(locked_keys))
    touched.lock_sessions = True
    if lock_session.key:
        _pass_on(catalog, lock_session.key)
    return 1


def _pass_on(catalog: Catalog, key: str) -> None:
    """Give a key's lock to the first native session in its queue, if the lock is free."""
    first = catalog.lock_sessions.first_in_queue(key)
    before = catalog.keys.find(key)
    is_held = before is not None and bool(before.holder)
    if not first or is_held or catalog.now_ms < free_at_ms(catalog, key):
        return

    # The revision makes each token higher than the last. The time does so for a registry that has
    # started empty, and shows users from the first day that a token needs 64 bits.
    revision = catalog.revision
    token = revision + count_at(catalog.now_ms / 1000)
    pair = before or Pair(key, b"", LOCK_FLAGS, 0, "", created=revision, revision=revision)
    catalog.keys.put(
        msgspec.structs.replace(pair, lock_index=token, holder=first, revision=revision)
    )
    catalog.applied.touch().keys[key] = None


def _is_lost(catalog: Catalog, node: NodeName, reference: str) -> bool:
    """Return True if the given check is critical or does not exist.

    The check may belong to the node or to any instance on the node. A check that is critical only
    because nothing has arrived, such as the TTL check of an absent agent, is lost too.
    """
    service, check_id = split_check(reference)
    state = catalog.check_on(node, check_id, lambda name: service in (None, name))
    return state is None or state.status == "critical"
