"""The lease state of one session that this node owns. ``leases`` tracks all such sessions.

A session keeps a provider's instances registered for as long as the provider shows signs of life.
The session becomes *silent* when its connection breaks or its lease ends. It stays silent until the
client attaches it again, which gives the session a new *attachment* number.
"""

from collections.abc import Callable
from typing import Protocol

from waypost._server.catalog.tables.sessions import LEASE_PREFIX
from waypost._server.registry.sessions.port_evidence import PortEvidence
from waypost.model import Attachment, Record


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
        """Notify the connection that its session has been silent for its whole lease."""
        ...

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that a new registration has replaced one of its instances.

        ``by`` is the incarnation of the new registration, and may equal the incarnation of
        ``record``.
        """
        ...


class SilentState(PortEvidence):
    """The grace period of a silent session, and the results of the tests of its port."""

    grace_until_ns: int = 0
    """The time before which the session does not end."""
    on_death: Callable[[], None] | None = None
    """Called as soon as a test shows that the provider is dead."""


class TrackedSession:
    """The lease state of a session that this node owns."""

    __slots__ = (
        "attachment",
        "connection",
        "due_ns",
        "grace_ns",
        "id",
        "last_contact_ns",
        "origin",
        "silent",
        "ttl_ns",
    )

    def __init__(
        self, session: str, attachment: Attachment, ttl_ns: int, grace_ns: int, now_ns: int
    ) -> None:
        self.id = session
        self.attachment = attachment
        self.ttl_ns = ttl_ns
        self.grace_ns = grace_ns
        """How long the session outlives a broken connection.

        For a lease that is renewed by requests, it is the idle time after which the session becomes
        silent (see ``idle_limit_ns``).
        """
        self.last_contact_ns = now_ns
        self.due_ns = now_ns
        """The time of the session's next check (see ``LeaseSchedule``)."""
        self.connection: SessionConnection | None = None
        """The open connection of the client, or None if the session has none."""
        self.silent: SilentState | None = None
        """The state of the silence, or None while the session is not silent."""
        self.origin = ""
        """The client's address, which determines the addresses that the node may test."""


def fall_silent(tracked: TrackedSession) -> SilentState:
    """Mark a session as silent, and close its connection.

    The catalog may evict some instances of a silent session. The client notices that only when it
    attaches again, and closing the connection makes it do so.
    """
    connection = tracked.connection
    tracked.connection = None
    if tracked.silent is None:
        # If the client is silent on an open connection, a firewall may be blocking its packets.
        tracked.silent = SilentState(may_be_filtered=connection is not None)
    silent = tracked.silent

    if connection is not None:
        connection.session_expired()
    return silent


def idle_limit_ns(tracked: TrackedSession) -> int:
    """Return how long a session may be idle before it becomes silent.

    That is normally its TTL. A lease that is renewed by requests may have a shorter grace period,
    after which its instance becomes suspect.
    """
    if 0 < tracked.grace_ns < tracked.ttl_ns:
        is_renewed_by_requests = tracked.id.startswith(LEASE_PREFIX)
        if is_renewed_by_requests:
            return tracked.grace_ns
    return tracked.ttl_ns


def latest_contact_ns(tracked: TrackedSession) -> int:
    """Return the time of the last renewal, or of the last data on the connection if it is later."""
    if tracked.connection is None:
        return tracked.last_contact_ns
    return max(tracked.last_contact_ns, tracked.connection.last_contact_ns)
