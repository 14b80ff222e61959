"""Track the leases of this node's sessions, ping idle clients, and expire dead sessions.

The node that holds a client's connection decides whether the client is alive. Pings and renewals
therefore bypass the log and only update a timestamp. A heap orders the sessions by deadline, and a
session that was active in the meantime is rescheduled when it reaches the top. Only state changes
are logged: ``Suspect`` when a connection breaks, and ``Expire`` when the grace period or lease
ends. ``eviction_pause`` can postpone the end of a lease.

A broken connection does not prove that the provider has died, so the node tests the provider's
port. If the port is closed, the session ends with its grace period. If it is open, the provider is
merely silent, and has its whole lease to return. If the test has no result, the provider counts as
silent only if others are silent too. A firewall that rejects packets imitates a closed port, but it
resets connections, whereas a process that dies closes them.

The log determines which node owns a session. After the log or an API changes a session, the next
tick reconciles it with the catalog. A session has exactly one owner, and a connection is notified
when it loses its session.

All times use this node's monotonic clock. If the node stalls, every lease is extended by the length
of the stall, because the node could not receive renewals (Lifeguard, Dadgar et al., DSN 2018).
"""

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final, Literal, NamedTuple, Protocol

from waypost._protocol.commands import Command, Expire, Suspect
from waypost._protocol.wire import PINGS_PER_LEASE
from waypost._server.catalog.tables.sessions import LEASE_PREFIX, Session
from waypost._server.registry.sessions.eviction_pause import RECOVERY_NS, EvictionPause
from waypost.model import Attachment, Record, SessionId

API_RESPONSE_NS: Final = 1_000_000_000
"""How long to wait before updating a tracked session to match a change in the catalog.

The API handler that attached or ended the session normally updates the session much sooner. The
delayed update is only a fallback.
"""
_RETRY_NS: Final = 1_000_000_000
"""The delay before retrying a failed ``Suspect`` or ``Expire`` command.

The delay gives the cluster time to elect a new leader.
"""
_KEPT_NS: Final = 5_000_000_000
"""The longest interval between the checks of a session whose eviction is paused.

The interval is shorter than ``RECOVERY_NS``, and long enough to keep the checks cheap.
"""
_STALE_MAX: Final = 1_024
"""The number of extra stale entries that are allowed before the heap is rebuilt.

This allowance prevents frequent rebuilds of a small heap.
"""


PortState = Literal["open", "closed", "filtered", "unknown"]
"""Whether a provider's port accepts connections, refuses them, or could not be tested.

A port is "filtered" if the refusal may come from a firewall.
"""
Find = Callable[[SessionId], Session | None]
"""A function that looks up a session in the catalog by id."""


class SessionConnection(Protocol):
    """A client connection that keeps a session alive."""

    @property
    def last_contact_ns(self) -> int:
        """The time at which data was last received from the client."""
        ...

    @property
    def was_reset(self) -> bool:
        """Whether the connection has ended with an error, instead of being closed by the client."""
        ...

    def ping(self) -> None:
        """Send a ping to the client, which must respond to keep its session alive."""
        ...

    def session_moved(self) -> None:
        """Notify the connection that another connection has taken over its session."""
        ...

    def session_expired(self) -> None:
        """Notify the connection that its session's lease has expired."""
        ...

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that a new registration has replaced one of its instances.

        ``by`` is the incarnation of the new registration, and may equal the incarnation of
        ``record``.
        """
        ...


class _LostConnection(NamedTuple):
    ttl_ns: int
    was_reset: bool
    on_death: Callable[[], None] | None


class OwnedSession:
    """The lease state of a session that this node owns."""

    __slots__ = (
        "attachment",
        "connection",
        "deadline_ns",
        "grace_ns",
        "id",
        "interval_ns",
        "is_expiring",
        "last_contact_ns",
        "lost",
        "origin",
        "port",
        "renewed_ns",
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
        self.renewed_ns = 0
        """The time of the last renewal. Unlike ``last_contact_ns``, it is never extended."""
        self.interval_ns = 0
        """The longest time that the client has taken to renew the lease."""
        self.connection: SessionConnection | None = None
        self.deadline_ns = now_ns + ttl_ns
        self.is_expiring = False
        self.lost: _LostConnection | None = None
        self.origin = ""
        """The client's address, which determines the addresses that the node may test."""
        self.port: PortState = "unknown"
        """The latest conclusive result of a test of the provider's port."""

    @property
    def is_in_grace(self) -> bool:
        """Whether the connection has broken, and the grace period has replaced the lease."""
        return self.lost is not None and self.ttl_ns == 0


class OwnedSessions:
    """The sessions that this node owns.

    Invariants: Every session that is not expiring has a heap entry at or before its deadline. Every
    session that differs from the catalog is queued for reconciliation.
    """

    def __init__(self, me: str, propose: Callable[[Command], None], pause: EvictionPause) -> None:
        self._me = me
        self._pause = pause
        self._propose = propose
        self._held: dict[str, OwnedSession] = {}
        self._unchecked: list[SessionId] = []
        self._left_to_apis: deque[tuple[int, SessionId]] = deque()
        """A queue of (deadline, session id) pairs for sessions that have recently changed.

        Reconciliation is delayed until the deadline, because an API handler may still be updating
        the session.
        """
        self._heap: list[tuple[int, int, str, Attachment]] = []
        self._pushes = 0
        self.test_port: Callable[[OwnedSession], None] | None = None
        """Starts a test that calls ``port_tested``. Without it, a lost connection means death."""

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
        """Start tracking a session on this node, and start the session's lease."""
        held = OwnedSession(session, attachment, ttl_ms * 1_000_000, grace_ms * 1_000_000, now_ns)
        held.connection = connection
        before = self._held.get(session)
        if before is not None and before.connection not in (None, connection):
            before.connection.session_moved()
        self._held[session] = held
        # Later log entries may already have changed the session. Queue the session, so that the
        # next tick compares it with the catalog.
        self._unchecked.append(session)
        first_ns = min(held.ttl_ns // PINGS_PER_LEASE, _trusted_ns(held))
        self._push(held, held.last_contact_ns + first_ns)
        return held

    def renewed(self, held: OwnedSession, now_ns: int) -> None:
        """Record an explicit renewal of a session's lease."""
        held.interval_ns = max(held.interval_ns, now_ns - held.last_contact_ns)
        held.last_contact_ns = held.renewed_ns = now_ns
        self._heard(held)

    def _heard(self, held: OwnedSession) -> None:
        held.port = "unknown"
        self._pause.heard(held.id)

    def ended(self, session: str) -> None:
        """Stop tracking a session that has ended or moved to another node."""
        self._held.pop(session, None)
        self._unchecked.append(session)  # A later log entry may have attached it again.

    def changed(self, sessions: Iterable[SessionId]) -> None:
        """Queue sessions for reconciliation after a log entry has attached or ended them."""
        self._unchecked.extend(sessions)

    def reconcile_changed(self, find: Find, now_ns: int) -> None:
        """Start or stop tracking each changed session, depending on which node now owns it."""
        changed, self._unchecked = self._unchecked, []
        for session_id in dict.fromkeys(changed):
            session, held = find(session_id), self._held.get(session_id)
            if session is not None and session.node != self._me:
                self.moved(session_id)
            elif (session and session.attachment) != (held and held.attachment):
                self._left_to_apis.append((now_ns + API_RESPONSE_NS, session_id))
        while self._left_to_apis and self._left_to_apis[0][0] <= now_ns:
            _, session_id = self._left_to_apis.popleft()
            self._reconcile(session_id, find(session_id), now_ns)

    def reconcile(self, find: Find, here: Iterable[Session], now_ns: int) -> None:
        """Make the tracked sessions match the catalog.

        ``here`` contains the sessions that the catalog assigns to this node. Newly tracked sessions
        get a full lease, and sessions that have ended or moved to another node are dropped.
        """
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
        """Notify the client that registered an instance that a new registration has replaced it."""
        held = self._held.get(record.session)
        if held is not None and held.connection is not None:
            held.connection.superseded(record, by)

    def moved(self, session: str) -> None:
        """Stop tracking a session that has moved or ended, and notify its connection."""
        held = self._held.pop(session, None)
        if held is not None and held.connection is not None:
            held.connection.session_moved()

    def expired(self, session: str, attachment: Attachment) -> None:
        """Stop tracking a session that has expired, and notify its connection."""
        held = self._held.get(session)
        if held is not None and held.attachment == attachment:
            del self._held[session]
            if held.connection is not None:
                held.connection.session_expired()

    def disconnected(
        self,
        connection: SessionConnection,
        session: str,
        now_ns: int,
        on_death: Callable[[], None] | None = None,
    ) -> None:
        """Handle a broken connection by marking its session as suspect for the grace period.

        ``on_death`` is called as soon as the provider's port is known to be closed.
        """
        held = self._held.get(session)
        if held is None or held.connection is not connection:
            return  # Ignore the disconnect, because this connection no longer owns the session.
        held.connection = None
        held.lost = _LostConnection(held.ttl_ns, connection.was_reset, on_death)
        held.last_contact_ns = now_ns
        held.port = "closed" if self.test_port is None else "unknown"
        grace_ns = held.grace_ns
        if self._pause.keeps(session):
            # When the network recovers, the connection that the client has abandoned is reset
            # before the client's next attempt to reconnect.
            grace_ns = max(grace_ns, RECOVERY_NS)
        held.deadline_ns = now_ns + min(grace_ns, held.ttl_ns)
        held.ttl_ns = 0
        if grace_ns == 0:
            self._expire(held, "connection lost")
            return
        self._propose(Suspect(held.id, held.attachment))
        self._request_test(held)
        self._push(held, _mid_grace_ns(held))

    def port_tested(self, held: OwnedSession, state: PortState) -> None:
        """Record the state of a provider's port, and end the session if the provider has died."""
        if self._held.get(held.id) is not held or held.is_expiring or state == "unknown":
            return
        was_closed_by_client = held.lost is not None and not held.lost.was_reset
        if state == "closed" and not was_closed_by_client and held.port in ("unknown", "filtered"):
            state = "filtered"
        held.port = state
        if state != "closed":
            return
        if held.lost is not None and held.lost.on_death is not None:
            held.lost.on_death()
        if not held.is_in_grace and self._pause.noticed_ns(held.id) is not None:
            self._expire(held, "lease expired: the provider's port is closed")

    def dismissed(self, connection: SessionConnection, session: str) -> None:
        """Let a session's lease run on after this node has closed its connection."""
        held = self._held.get(session)
        if held is not None and held.connection is connection:
            held.last_contact_ns, held.connection = _last_contact(held), None

    def check_again(self, session: str, now_ns: int) -> None:
        """Schedule another lease check after a ``Suspect`` or ``Expire`` command has failed."""
        held = self._held.get(session)
        if held is not None:
            held.is_expiring = False
            self._push(held, now_ns + _RETRY_NS)

    def stalled(self, for_ns: int, now_ns: int) -> None:
        """Extend every lease by the time for which the event loop was blocked.

        The node could not receive renewals during that time.
        """
        for held in self._held.values():
            held.last_contact_ns = min(now_ns, _last_contact(held) + for_ns)
            held.deadline_ns += for_ns

    def renew_all(self, find: Find, now_ns: int) -> None:
        """Restart all leases after a period in which clients could not renew them."""
        for held in self._held.values():
            held.last_contact_ns = now_ns
            session = find(held.id)
            if session is not None:
                held.ttl_ns = session.ttl_ms * 1_000_000

    def tick(self, now_ns: int) -> None:
        """Ping idle clients, and expire the sessions whose lease or grace period has ended."""
        lapsed: list[OwnedSession] = []
        while self._heap and self._heap[0][0] <= now_ns:
            _, _, session, attachment = heapq.heappop(self._heap)
            held = self._held.get(session)
            if held is None or held.attachment != attachment or held.is_expiring:
                continue
            if held.is_in_grace:
                self._check_grace(held, now_ns)
            elif not self._check_lease(held, now_ns):
                lapsed.append(held)
        # Decide only now, because each decision depends on which other sessions are silent.
        for held in dict.fromkeys(lapsed):
            if self._pause.keeps(held.id, interval_ns=held.interval_ns):
                if held.connection is not None:
                    held.connection.ping()
                self._request_test(held)
                self._push(held, now_ns + min(held.ttl_ns // PINGS_PER_LEASE, _KEPT_NS))
            else:
                silent_s = (now_ns - held.last_contact_ns) / 1e9
                self._expire(held, f"lease expired: no heartbeat for {silent_s:.1f} s")

    def _check_grace(self, held: OwnedSession, now_ns: int) -> None:
        """Report a session without a connection, and expire it or resume its lease when due."""
        assert held.lost is not None
        if now_ns < _mid_grace_ns(held):
            self._push(held, _mid_grace_ns(held))
            return
        if held.port != "closed":
            silent_ms = (now_ns - held.last_contact_ns) // 1_000_000
            self._pause.overdue(held.id, silent_ms, held.lost.ttl_ns // 1_000_000)
        if now_ns < held.deadline_ns:
            if held.port == "open":  # A dying process may close its port after its connection.
                self._request_test(held)
            self._push(held, held.deadline_ns)
        elif held.port in ("open", "filtered") or (
            held.port == "unknown" and self._pause.may_be_alive(held.id)
        ):
            held.ttl_ns = held.lost.ttl_ns
            self._push(held, now_ns)
        else:
            self._expire(held, "connection lost")

    def _request_test(self, held: OwnedSession) -> None:
        if self.test_port is not None:
            self.test_port(held)

    def _check_lease(self, held: OwnedSession, now_ns: int) -> bool:
        """Ping and report a silent session, and return False if its lease has ended."""
        held.last_contact_ns = _last_contact(held)
        silent_ns = now_ns - held.last_contact_ns
        step = held.ttl_ns // PINGS_PER_LEASE
        noticed_ns = self._pause.noticed_ns(held.id)
        if silent_ns >= (PINGS_PER_LEASE - 1) * step:
            self._pause.overdue(held.id, silent_ns // 1_000_000, held.ttl_ns // 1_000_000)
        elif noticed_ns is not None and _last_heard(held) >= noticed_ns:
            self._heard(held)
        if silent_ns >= held.ttl_ns:
            return False
        if held.connection is not None and silent_ns >= step:
            held.connection.ping()
        until_ns = _trusted_ns(held)
        if silent_ns >= until_ns:
            self._propose(Suspect(held.id, held.attachment))
            until_ns = held.ttl_ns
        self._push(held, held.last_contact_ns + min((silent_ns // step + 1) * step, until_ns))
        return True

    def _expire(self, held: OwnedSession, why: str) -> None:
        held.is_expiring = True
        self._propose(Expire(held.id, held.attachment, why))

    def _push(self, held: OwnedSession, at: int) -> None:
        self._pushes += 1
        heapq.heappush(self._heap, (at, self._pushes, held.id, held.attachment))
        if len(self._heap) > 4 * len(self._held) + _STALE_MAX:
            self._forget_stale()

    def _forget_stale(self) -> None:
        """Remove the heap entries of sessions that have ended or were reattached.

        Without this cleanup, each stale entry would stay in the heap until its deadline, which can
        be up to a day later.
        """
        held = self._held
        self._heap = [
            entry
            for entry in self._heap
            if entry[2] in held and held[entry[2]].attachment == entry[3]
        ]
        heapq.heapify(self._heap)


def _trusted_ns(held: OwnedSession) -> int:
    """Return how long a session may be idle before it becomes suspect or expires."""
    is_suspected_first = 0 < held.grace_ns < held.ttl_ns and held.id.startswith(LEASE_PREFIX)
    return held.grace_ns if is_suspected_first else held.ttl_ns


def _mid_grace_ns(held: OwnedSession) -> int:
    """Return when to report a lost connection, so that all nodes know of it before they decide."""
    return (held.last_contact_ns + held.deadline_ns) // 2


def _last_heard(held: OwnedSession) -> int:
    """Return the time at which the client last sent something, ignoring all lease extensions."""
    return held.renewed_ns if held.connection is None else held.connection.last_contact_ns


def _last_contact(held: OwnedSession) -> int:
    connection = held.connection
    return (
        held.last_contact_ns
        if connection is None
        else max(held.last_contact_ns, connection.last_contact_ns)
    )
