"""Session leases: this node pings the silent clients of its sessions, and ends expired sessions.

The node that holds a client's connection decides whether the client is alive.  Pings and renewals
therefore stay out of the log: hearing from a connection only stores the time.  A heap orders the
sessions by their deadlines.  A session that was heard meanwhile is put back when its turn comes.
Only a change of state goes into the log: ``Suspect`` when a connection breaks, and ``Expire`` when
the grace period or the lease ends.

The log decides which sessions belong to this node.  After a session changes, in the log or at a
door, the next tick compares it with the catalog.  A session belongs to one node, and the connection
that lost it is told.

Time is this node's monotonic clock.  Time in which the node was stalled is added to every lease,
because it could not hear its clients (Lifeguard, Dadgar et al., DSN 2018).
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Protocol

from waypost._protocol.commands import Command, Expire, Suspect
from waypost._server.catalog.tables.sessions import Session
from waypost.model import Attachment, Record, SessionId

LEASE_PREFIX: Final = "lease:"
"""Of the sessions that renewals keep alive.  Such a one is suspect while it has been silent for
longer than its grace period, if that is shorter than its lease."""
PINGS_PER_LEASE: Final = 3
API_RESPONSE_NS: Final = 1_000_000_000
"""A door that attaches or ends a session learns the outcome within this time, and handles it
itself."""
_RETRY_NS: Final = 1_000_000_000
_STALE_MAX: Final = 1_024


Find = Callable[[SessionId], Session | None]
"""Looks up a session in the catalog by its id."""


class SessionConnection(Protocol):
    """A client's connection, which keeps its session alive."""

    @property
    def last_contact_ns(self) -> int:
        """When the client last sent anything."""
        ...

    def ping(self) -> None:
        """Ask the client to send something."""
        ...

    def session_moved(self) -> None:
        """The session belongs to another connection now."""
        ...

    def session_expired(self) -> None:
        """The session has ended, because its client was silent for a whole lease."""
        ...

    def superseded(self, record: Record, by: int) -> None:
        """This session has lost a record to the incarnation ``by``, which may be the same one."""
        ...


class OwnedSession:
    """One session that this node owns."""

    __slots__ = (
        "attachment",
        "connection",
        "deadline_ns",
        "grace_ns",
        "id",
        "is_expiring",
        "last_contact_ns",
        "ttl_ns",
    )

    def __init__(
        self, session: str, attachment: Attachment, ttl_ns: int, grace_ns: int, now_ns: int
    ) -> None:
        self.id = session
        self.attachment = attachment
        self.ttl_ns = ttl_ns
        self.grace_ns = grace_ns
        self.last_contact_ns = now_ns
        self.connection: SessionConnection | None = None
        self.deadline_ns = now_ns + ttl_ns
        self.is_expiring = False


class OwnedSessions:
    """The sessions that this node owns.

    Invariants: every session that is not expiring has an entry in the heap, at or before its
    deadline.  A session that differs from the catalog is in the list of those still to be compared.
    """

    def __init__(self, me: str, propose: Callable[[Command], None]) -> None:
        self._me = me
        self._propose = propose
        self._held: dict[str, OwnedSession] = {}
        self._unchecked: list[SessionId] = []
        self._left_to_apis: deque[tuple[int, SessionId]] = deque()
        """Sessions that a door is still handling, and until when it may."""
        self._heap: list[tuple[int, int, str, Attachment]] = []
        self._pushes = 0

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[OwnedSession]:
        return iter(self._held.values())

    def find(self, session: str) -> OwnedSession | None:
        """Return the session if this node owns it."""
        return self._held.get(session)

    def attached(
        self,
        session: str,
        attachment: Attachment,
        *,
        ttl_ms: int,
        grace_ms: int,
        connection: SessionConnection | None,
        now_ns: int,
    ) -> OwnedSession:
        """Own a session from now on, with a full lease."""
        held = OwnedSession(session, attachment, ttl_ms * 1_000_000, grace_ms * 1_000_000, now_ns)
        held.connection = connection
        before = self._held.get(session)
        if before is not None and before.connection not in (None, connection):
            before.connection.session_moved()
        self._held[session] = held
        self._unchecked.append(session)  # later entries may have changed it before this call
        first_ns = min(held.ttl_ns // PINGS_PER_LEASE, _trusted_ns(held))
        self._push(held, held.last_contact_ns + first_ns)
        return held

    def renewed(self, held: OwnedSession, now_ns: int) -> None:
        """The client of this session renewed it, other than through a connection."""
        held.last_contact_ns = now_ns

    def ended(self, session: str) -> None:
        """The session has ended, or belongs to another node now."""
        self._held.pop(session, None)

    def changed(self, sessions: Iterable[SessionId]) -> None:
        """The log has attached these sessions, to any node, or ended them."""
        self._unchecked.extend(sessions)

    def reconcile_changed(self, find: Find, now_ns: int) -> None:
        """Own the changed sessions that the catalog assigns here, and give up the others."""
        changed, self._unchecked = self._unchecked, []
        for session_id in changed:
            session = find(session_id)
            if session is not None and session.node != self._me:
                self.moved(session_id)
            elif session is not None or session_id in self._held:
                self._left_to_apis.append((now_ns + API_RESPONSE_NS, session_id))
        while self._left_to_apis and self._left_to_apis[0][0] <= now_ns:
            _, session_id = self._left_to_apis.popleft()
            self._reconcile(session_id, find(session_id), now_ns)

    def reconcile(self, find: Find, here: Iterable[Session], now_ns: int) -> None:
        """Own exactly the sessions in ``here``; each new one gets a full lease."""
        for session_id in list(self._held):
            self._reconcile(session_id, find(session_id), now_ns)
        for session in here:
            self._reconcile(session.id, session, now_ns)

    def _reconcile(self, session_id: SessionId, session: Session | None, now_ns: int) -> None:
        held = self._held.get(session_id)
        if session is None or session.node != self._me:
            self.moved(session_id)
        elif held is None or held.attachment != session.attachment:
            self.attached(
                session_id,
                session.attachment,
                ttl_ms=session.ttl_ms,
                grace_ms=session.grace_ms,
                connection=None,
                now_ns=now_ns,
            )

    def superseded(self, record: Record, by: int) -> None:
        """An instance was taken over: tell the connection that registered it here."""
        held = self._held.get(record.session)
        if held is not None and held.connection is not None:
            held.connection.superseded(record, by)

    def moved(self, session: str) -> None:
        """The session belongs to another node or has ended: tell the connection that held it."""
        held = self._held.pop(session, None)
        if held is not None and held.connection is not None:
            held.connection.session_moved()

    def expired(self, session: str, attachment: Attachment) -> None:
        """The log has ended this attachment of the session."""
        held = self._held.get(session)
        if held is not None and held.attachment == attachment:
            del self._held[session]
            if held.connection is not None:
                held.connection.session_expired()

    def disconnected(self, connection: SessionConnection, session: str, now_ns: int) -> None:
        """The connection broke: the session is suspect until its grace period ends."""
        held = self._held.get(session)
        if held is None or held.connection is not connection:
            return  # it has attached to another connection since
        held.connection = None
        held.deadline_ns = now_ns + min(held.grace_ns, held.ttl_ns)
        held.ttl_ns = 0
        if held.grace_ns == 0:
            self._expire(held, "connection lost")
            return
        self._propose(Suspect(held.id, held.attachment))
        self._push(held, held.deadline_ns)

    def check_again(self, session: str, now_ns: int) -> None:
        """A command about this session was not committed: check the session again soon."""
        held = self._held.get(session)
        if held is not None:
            held.is_expiring = False
            self._push(held, now_ns + _RETRY_NS)

    def stalled(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease, because this node was stalled and could hear no client."""
        for held in self._held.values():
            held.last_contact_ns = min(now_ns, _last_contact(held) + for_ns)
            held.deadline_ns += for_ns

    def renew_all(self, find: Find, now_ns: int) -> None:
        """Give every session a full lease, because no client could renew until now."""
        for held in self._held.values():
            held.last_contact_ns = now_ns
            session = find(held.id)
            if session is not None:
                held.ttl_ns = session.ttl_ms * 1_000_000

    def tick(self, now_ns: int) -> None:
        """Ping silent clients, and expire sessions whose lease or grace period is over."""
        while self._heap and self._heap[0][0] <= now_ns:
            _, _, session, attachment = heapq.heappop(self._heap)
            held = self._held.get(session)
            if held is None or held.attachment != attachment or held.is_expiring:
                continue
            if held.connection is None and held.ttl_ns == 0:
                if held.deadline_ns <= now_ns:
                    self._expire(held, "connection lost")
                else:
                    self._push(held, held.deadline_ns)
                continue
            self._check_lease(held, now_ns)

    def _check_lease(self, held: OwnedSession, now_ns: int) -> None:
        held.last_contact_ns = _last_contact(held)
        silent_ns = now_ns - held.last_contact_ns
        if silent_ns >= held.ttl_ns:
            self._expire(held, f"lease expired: nothing heard for {silent_ns / 1e9:.1f} s")
            return
        step = held.ttl_ns // PINGS_PER_LEASE
        if held.connection is not None and silent_ns >= step:
            held.connection.ping()
        until_ns = _trusted_ns(held)
        if silent_ns >= until_ns:
            self._propose(Suspect(held.id, held.attachment))
            until_ns = held.ttl_ns
        self._push(held, held.last_contact_ns + min((silent_ns // step + 1) * step, until_ns))

    def _expire(self, held: OwnedSession, why: str) -> None:
        held.is_expiring = True
        self._propose(Expire(held.id, held.attachment, why))

    def _push(self, held: OwnedSession, at: int) -> None:
        self._pushes += 1
        heapq.heappush(self._heap, (at, self._pushes, held.id, held.attachment))
        if len(self._heap) > 4 * len(self._held) + _STALE_MAX:
            self._forget_stale()

    def _forget_stale(self) -> None:
        """Drop heap entries of former attachments: a lease may last a day."""
        held = self._held
        self._heap = [
            entry
            for entry in self._heap
            if entry[2] in held and held[entry[2]].attachment == entry[3]
        ]
        heapq.heapify(self._heap)


def _trusted_ns(held: OwnedSession) -> int:
    """How long a session may be silent without any consequence."""
    is_suspected_first = 0 < held.grace_ns < held.ttl_ns and held.id.startswith(LEASE_PREFIX)
    return held.grace_ns if is_suspected_first else held.ttl_ns


def _last_contact(held: OwnedSession) -> int:
    connection = held.connection
    return (
        held.last_contact_ns
        if connection is None
        else max(held.last_contact_ns, connection.last_contact_ns)
    )
