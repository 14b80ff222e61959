"""Apply the commands that open, suspend and end sessions, and update the sessions' instances.

An instance is removed from the catalog when it is deregistered, when its session is closed, or when
it is evicted because its lease expired. Only eviction is rate-limited (see ``eviction``), because
an expired lease does not prove that the instance is dead.
"""

from itertools import islice

from msgspec.structs import replace

from waypost._protocol.commands import (
    Attach,
    Detach,
    Expire,
    Outcome,
    Refused,
    ReportSilence,
    Suspect,
    Sweep,
)
from waypost._protocol.unconfirmed import is_unconfirmed, without_mark
from waypost._server.catalog.checks import WHY_AGENT_SILENT, WHY_CONNECTION_LOST
from waypost._server.catalog.instances import remove, unknown_session
from waypost._server.catalog.lock_sessions import session_ended
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.catalog.tables.services import ServiceEntry
from waypost._server.catalog.tables.sessions import HELD_ROOM_MIN, LEASE_PREFIX, Session
from waypost.errors import Invalid
from waypost.model import Attachment, Record, ServiceName, SessionId

WHY_SESSION_ENDED = "session ended"
WHY_LEASE_EXPIRED = "lease expired"
WHY_SWEPT = "lease expired; eviction was rate-limited"
WHY_PAUSED = "lease expired; eviction is paused"


def attach(catalog: Catalog, command: Attach) -> Outcome:
    if not command.session:
        return Refused(
            Invalid.code,
            "The session id must not be empty, because an empty id marks permanent instances. "
            "Use a random id.",
        )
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
        _trust(catalog, session)
    return session.attachment


def detach(catalog: Catalog, command: Detach) -> Outcome:
    session = catalog.sessions.find(command.session)
    if session is None:
        return unknown_session(command.session)
    for record in catalog.held(session):
        service = catalog.services.by_name[record.instance.service]
        remove(catalog, service, record, WHY_SESSION_ENDED)
    _close(catalog, session)
    return 0


def suspect(catalog: Catalog, command: Suspect) -> Outcome:
    """Mark a session's instances as suspect, and return how many were newly marked."""
    session = _attached(catalog, command)
    return 0 if session is None else _distrust(catalog, session, WHY_CONNECTION_LOST)


def report_silence(catalog: Catalog, command: ReportSilence) -> Outcome:
    """Pass a report on to the node, and mark a session's instances as suspect or trusted."""
    if isinstance(command.subject, str):
        session = catalog.sessions.find(command.subject)
        if session is None or session.attachment != command.attachment:
            return 0
        if command.stage == "kept":
            _distrust(catalog, session, WHY_PAUSED)
        elif command.stage == "heard":
            _trust(catalog, session)
    catalog.applied.silences.append(command)
    return 0


def expire(catalog: Catalog, command: Expire) -> Outcome:
    """End an expired session, and return the number of instances evicted.

    Instances that exceed the eviction rate limit stay registered without a session, and a later
    ``Sweep`` command evicts them.
    """
    session = _attached(catalog, command)
    if session is None:
        return 0
    by_service: dict[ServiceName, list[Record]] = {}
    for record in catalog.held(session):
        by_service.setdefault(record.instance.service, []).append(record)
    reason = command.why or WHY_LEASE_EXPIRED
    evicted = 0
    for name, records in by_service.items():
        service = catalog.services.by_name[name]
        # If older instances of this service (orphans) are already waiting for eviction, evict
        # nothing here. The next Sweep command then evicts the oldest instances first.
        granted = 0
        if not service.orphans:
            granted = catalog.services.take_evictions(service, len(records), catalog.now_ms)
        for record in records[:granted]:
            _evict(catalog, service, record, reason)
        for record in records[granted:]:
            _set_suspect(catalog, record, True, own_reason(record) or reason, "")
        evicted += granted
    _close(catalog, session)
    return evicted


def sweep(catalog: Catalog, _: Sweep) -> Outcome:
    """Evict instances whose session has expired, up to the rate limit, and return the count."""
    services = catalog.services
    evicted = 0
    for name in sorted(services.orphaned):
        service = services.orphaned[name]
        granted = services.take_evictions(service, len(service.orphans), catalog.now_ms)
        for instance_id in list(islice(service.orphans, granted)):
            _evict(catalog, service, service[instance_id], WHY_SWEPT)
        evicted += granted
    return evicted


def _evict(catalog: Catalog, service: ServiceEntry, record: Record, why: str) -> None:
    catalog.note_eviction(record)
    remove(catalog, service, record, why, has_crashed=True)


def _attached(catalog: Catalog, command: Suspect | Expire) -> Session | None:
    """Return the command's session, or None if the command is out of date.

    A command is out of date if the session has ended or its client has reconnected since the
    command was issued.
    """
    session = catalog.sessions.find(command.session)
    is_current = session is not None and session.attachment == command.attachment
    return session if is_current else None


def _distrust(catalog: Catalog, session: Session, why: str) -> int:
    trusted = [record for record in catalog.held(session) if not record.suspect]
    for record in trusted:
        _set_suspect(catalog, record, True, record.why or why, session.id)
    return len(trusted)


def _trust(catalog: Catalog, session: Session) -> None:
    is_lease = session.id.startswith(LEASE_PREFIX)
    for record in catalog.held(session):
        if record.suspect and (is_lease or not is_unconfirmed(record)):
            _set_suspect(catalog, record, False, own_reason(record), session.id)


def own_reason(record: Record) -> str:
    """Return an instance's reason, or "" if it only explains why the instance is suspect."""
    why = without_mark(record.why)
    return "" if why in (WHY_PAUSED, WHY_CONNECTION_LOST, WHY_AGENT_SILENT) else why


def _set_suspect(
    catalog: Catalog,
    record: Record,
    is_suspect: bool,
    why: str,
    session_id: SessionId,
) -> None:
    updated = replace(
        record, suspect=is_suspect, why=why, session=session_id, revision=catalog.revision
    )
    service = catalog.services.by_name[record.instance.service]
    catalog.services.put(service, record, updated)


def _close(catalog: Catalog, session: Session) -> None:
    catalog.sessions.remove(session)
    catalog.owners.release((SESSION, session.id))
    catalog.applied.reattached.append(session.id)
    session_ended(catalog, session.id)
