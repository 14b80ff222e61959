"""Apply the commands that open, suspend and end sessions, and update the sessions' instances.

Commands about an earlier connection have an earlier attachment number, and are ignored. The
instances of a suspect session are suspect too. The session stays open while it has instances, and
``eviction`` decides how long that is.
"""

from msgspec.structs import replace

from waypost._base.protocol.native.commands import (
    Attach,
    Detach,
    Expire,
    Outcome,
    Refused,
    Suspect,
    Sweep,
)
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.catalog.instances.checks import set_checked, set_silence
from waypost._server.catalog.instances.registrations import remove, unknown_session
from waypost._server.catalog.keys.lock_sessions import session_ended
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.catalog.tables.sessions import HELD_ROOM_MIN, LEASE_PREFIX, Session
from waypost.errors import Invalid
from waypost.model import Attachment, Cause, Record, SessionId, Silence

WHY_LEASE_EXPIRED = "lease expired"


def attach(catalog: Catalog, command: Attach) -> Outcome:
    """Open or resume a session. The outcome is its new attachment number."""
    if not command.session:
        return Refused(
            Invalid.code,
            "The session id must not be empty, because an empty id marks permanent instances. "
            "Use a random id.",
        )

    # To save memory, sessions reuse equal objects: the stored id, and the values from ``shared``.
    before = catalog.sessions.find(command.session)
    session = Session(
        command.session if before is None else before.id,
        catalog.sessions.shared(command.node),
        Attachment(catalog.next_serial()),
        catalog.sessions.shared(command.ttl_ms),
        catalog.sessions.shared(command.grace_ms),
        [] if before is None else before.held,
        HELD_ROOM_MIN if before is None else before.held_room,
    )

    catalog.sessions.put(session)
    catalog.applied.reattached.append(session.id)
    if before is not None:
        _end_silence(catalog, session)
    return session.attachment


def detach(catalog: Catalog, command: Detach) -> Outcome:
    session = catalog.sessions.find(command.session)
    if session is None:
        return unknown_session(command.session)
    _close(catalog, session, "session ended", "removed")
    return 0


def suspect(catalog: Catalog, command: Suspect) -> Outcome:
    """Mark a session's instances as suspect, and return how many were newly marked."""
    session = _attached(catalog, command)
    if session is None:
        return 0

    # As in Nacos, a lease with a grace period turns suspect after that period, and should end after
    # its TTL. ``eviction`` waits for twice ``lease_ms``, so pass it half of the TTL.
    has_two_deadlines = (
        session.id.startswith(LEASE_PREFIX) and 0 < session.grace_ms < session.ttl_ms
    )
    lease_ms = session.ttl_ms // 2 if has_two_deadlines else session.ttl_ms
    silence = Silence("session", catalog.now_ms - command.silent_ms, lease_ms)

    records = [record for record in catalog.held(session) if not has_suspect_session(record)]
    for record in records:
        set_silence(catalog, record, silence)
    catalog.applied.suspected.append(command)
    return len(records)


def expire(catalog: Catalog, command: Expire) -> Outcome:
    """End a session, and return the number of instances removed."""
    session = _attached(catalog, command)
    if session is None:
        return 0
    return _close(catalog, session, command.why or WHY_LEASE_EXPIRED, "lost")


def sweep(catalog: Catalog, command: Sweep) -> Outcome:
    """Remove the evicted instances that have a suspect session, and make the others critical."""
    count = 0
    for name, instance_id, revision, why in command.evictions:
        record = catalog.find(name, instance_id)
        if record is None or record.revision != revision:
            continue  # The instance has changed since the leader decided to evict it.
        if has_suspect_session(record):
            remove(catalog, catalog.services.by_name[name], record, why, "lost")
        elif checked := catalog.checks.instances.get((name, instance_id)):
            set_checked(catalog, record, replace(checked, is_evicted=True))
        count += 1
    return count


def has_suspect_session(record: Record) -> bool:
    """Return True if an instance is suspect until its provider renews or registers it."""
    return bool(record.session and record.silence and not record.silence.is_of_checks)


def report_of_silence(
    catalog: Catalog, session_id: SessionId, attachment: Attachment, silent_ms: int
) -> Suspect | Expire | None:
    """Return the command that the catalog still needs for a suspect session, if any.

    A session without instances ends, so a lock is released on time.
    """
    report = Suspect(session_id, attachment, silent_ms)
    session = _attached(catalog, report)
    if session is None:
        return None

    records = catalog.held(session)
    if not records:
        return Expire(session_id, attachment)
    return None if all(map(has_suspect_session, records)) else report


def _attached(catalog: Catalog, command: Suspect | Expire) -> Session | None:
    """Return the command's session, or None if it has ended or its client has reconnected since."""
    session = catalog.sessions.find(command.session)
    is_current = session is not None and session.attachment == command.attachment
    return session if is_current else None


def _end_silence(catalog: Catalog, session: Session) -> None:
    """End the silence of a session's instances after its client has attached again.

    An instance from a restored backup stays unconfirmed, unless the session is a lease.
    """
    is_lease = session.id.startswith(LEASE_PREFIX)
    for record in catalog.held(session):
        if record.suspect and (is_lease or not is_unconfirmed(record)):
            set_silence(catalog, record, None)


def _close(catalog: Catalog, session: Session, why: str, cause: Cause) -> int:
    """Remove a session with its instances, and return their number."""
    records = catalog.held(session)
    for record in records:
        remove(catalog, catalog.services.by_name[record.instance.service], record, why, cause)

    catalog.sessions.remove(session)
    catalog.owners.release((SESSION, session.id))
    catalog.applied.reattached.append(session.id)  # This list also has the ended sessions.
    session_ended(catalog, session.id, has_expired=cause == "lost")
    return len(records)
