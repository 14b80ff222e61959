"""Attach and detach the session of one native connection.

The client chooses the session's name. The catalog stores the session under an id, which ``id_of``
derives from the name and the client's identity.
"""

from functools import partial

import msgspec

from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Attach, Command, Detach, Outcome, encode_part
from waypost._server.api.native.framed_connection import FramedConnection
from waypost._server.catalog.access.session_ids import session_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.connections import NATIVE
from waypost._server.registry.auth.principals import Principal, identity_account, origin_of
from waypost._server.registry.node import Node
from waypost._server.registry.writes.replica import OutcomeReceiver
from waypost.errors import Invalid, UnknownSession, WaypostError
from waypost.model import Attachment, Record, validate_ttl
from waypost.model._limits import SESSION_CHARS_MAX


class ConnectionSession:
    """The session of one connection.

    The session starts out detached. ``attach`` proposes a command to the replicated log and sets
    ``attaching``. The result arrives in ``attached``, which sets ``id``, or in ``not_attached``,
    which sets ``refusal``. ``id`` is cleared when the session is detached, moves or expires.
    """

    __slots__ = (
        "_connection",
        "_features",
        "_handler",
        "_keeps_lease",
        "_node",
        "attaching",
        "id",
        "name",
        "principal",
        "refusal",
    )

    def __init__(
        self, connection: FramedConnection, node: Node, features: Features, handler: OutcomeReceiver
    ) -> None:
        """Create a detached session. ``handler`` reports errors and the outcome of DETACH."""
        self._connection = connection
        self._node = node
        self._features = features
        self._handler = handler
        self._keeps_lease = False
        self.principal: Principal | None = None
        self.id = ""  # The session's id in the catalog, or "" if it is not attached.
        self.name = ""
        self.attaching = ""  # The session's id while its ATTACH request is in progress.
        # The error of the latest ATTACH request, which later registrations also receive.
        self.refusal: WaypostError | None = None

    def attach(self, frame_id: int, attach: provider_wire.AttachSession) -> None:
        self.refusal = None
        validate_ttl(attach.ttl_ms)
        if attach.ttl_ms == 0 or not 0 <= attach.grace_ms <= attach.ttl_ms:
            raise Invalid(
                f"The grace period is {attach.grace_ms} ms and the TTL is {attach.ttl_ms} ms. A "
                "session needs a nonzero TTL and a grace period between 0 and the TTL.",
                field="grace",
            )
        if not 0 < len(attach.session) <= SESSION_CHARS_MAX or ":" in attach.session:
            raise Invalid(
                f"The session name must have 1 to {SESSION_CHARS_MAX} characters and must "
                "not contain ':'. Use a random string.",
                field="session",
            )

        session = self.id_of(attach.session)
        has_other_session = self.id and self.id != session
        if has_other_session or self.attaching:
            raise Invalid(
                "This connection already has a session. Detach the session, or open another "
                "connection.",
                field="session",
            )

        command = Attach(session, self._node.name, attach.ttl_ms, attach.grace_ms)
        try:
            self._node.admit("register")
            if self.principal is not None:
                self.principal.require([command])
        except WaypostError as error:
            self.refusal = error
            raise

        self.attaching = session
        self.name = attach.session
        self._connection.write_began()
        offer = partial(self._offer, command, _Attaching(self, command), frame_id)
        self._node.writes.gather(session, offer)

    @property
    def account(self) -> str:
        """The account whose limit applies to the client's reachability tests, or "" for none."""
        return identity_account(self.principal)

    def id_of(self, session: str) -> str:
        """Convert a session name chosen by the client to the session's id in the catalog."""
        if self.principal is None or not session:
            return session
        return session_of(self.principal.identity.name, session)

    def _offer(self, command: Command, receiver: OutcomeReceiver, frame_id: int) -> None:
        """Propose a command to the log. ``receiver`` receives the result."""
        if self.principal is None:
            self._node.offer(encode_part([command]), receiver, frame_id, None, NATIVE)
        else:
            self.principal.offer([command], receiver, frame_id)

    def attached(
        self, attach: Attach, request_id: int, revision: int, outcomes: list[Outcome]
    ) -> None:
        """Complete an ATTACH request after its command has been committed."""
        self.attaching = ""
        node = self._node
        connection = self._connection
        connection.write_ended()

        (outcome,) = outcomes
        if isinstance(outcome, int):  # The command succeeded, and returned the attachment's number.
            self.id = attach.session
            if self.principal is not None:
                self.principal.session = self.id
            origin = origin_of(connection.client_info.address, self.principal)
            node.track_session(
                attach.session, Attachment(outcome), attach.ttl_ms, attach.grace_ms, self, origin
            )
            # The client disconnected during the request, so start the session's grace period.
            if connection.transport is None:
                self.disconnected()

        holds = self._features.registry.holdings(attach.session)
        can_verify = self._features.reachability.has_room(self.account)
        attached = provider_wire.Attached(revision, outcomes, holds, can_verify)
        connection.send(wire.OUTCOMES, request_id, wire.encode(attached))

    def not_attached(self, request_id: int, error: WaypostError) -> None:
        self.attaching = ""
        self.refusal = error
        self._handler.failed(request_id, error)

    def detach(self, frame_id: int, session: str) -> None:
        session = self.id_of(session)
        if session != self.id or not session:
            raise Invalid(
                "Only the session that is attached to this connection can be detached.",
                field="session",
            )

        self._connection.write_began()
        self._offer(Detach(session), _Detaching(self, session, self._handler), frame_id)

    def detached(self, session: str) -> None:
        """Release the session after its DETACH command has been committed."""
        self._node.sessions.untrack(session)
        if self.id == session:
            self.id = ""

    def keep_lease(self) -> None:
        """Let the lease run on when the connection ends, instead of starting the grace period.

        This node is closing the connection, so its end does not show that the client has stopped.
        """
        self._keeps_lease = True

    def disconnected(self) -> None:
        """Start the grace period, unless the session has ended or moved to another node."""
        if self._keeps_lease:
            self._node.sessions.forget_connection(self, self.id)
        elif self.id and self._node.tracked_session(self.id) is not None:
            self._node.disconnected(self, self.id)

    # The methods of ``SessionConnection``, through which the node manages the lease

    @property
    def last_contact_ns(self) -> int:
        return self._connection.last_contact_ns

    @property
    def was_reset(self) -> bool:
        return self._connection.was_reset

    def ping(self) -> None:
        self._connection.ping()

    def superseded(self, record: Record, by: int) -> None:
        """Notify the client that another session has replaced one of its instances."""
        # With an unchanged incarnation, the same provider has registered the instance again.
        if by != record.instance.incarnation:
            holding = wire.Holding(record.instance.service, record.instance.id, by)
            self._connection.send(wire.SUPERSEDED, 0, wire.encode(holding))

    def session_moved(self) -> None:
        """Notify the client that another connection has taken over its session.

        The client can attach the session again if the takeover was not intended.
        """
        self._connection.send(wire.MOVED, 0, wire.encode(self.name))
        self.id = ""

    def session_expired(self) -> None:
        """Close the connection because the session's lease has expired.

        Otherwise, the client would assume that its instances are still registered.
        """
        self.id = ""
        self._connection.hang_up(
            UnknownSession(
                "The session's lease expired because the client sent nothing on this connection. "
                "Reconnect, attach the session and register again."
            )
        )


class _Attaching(msgspec.Struct, eq=False):
    """The callback object that receives the result of an ``Attach`` command.

    ``RequestHandler`` cannot receive this result directly. A client may use the same frame id for
    two requests, so the handler could confuse the result with the result of an ordinary write.
    """

    session: ConnectionSession
    attach: Attach

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        self.session.attached(self.attach, request_id, revision, outcomes)

    def failed(self, request_id: int, error: WaypostError) -> None:
        self.session.not_attached(request_id, error)


class _Detaching(msgspec.Struct, eq=False):
    session: ConnectionSession
    session_id: str
    handler: OutcomeReceiver

    def completed(self, request_id: int, revision: int, outcomes: list[Outcome]) -> None:
        """Complete the DETACH request, even if the session had already ended."""
        self.session.detached(self.session_id)
        self.handler.completed(request_id, revision, outcomes)

    def failed(self, request_id: int, error: WaypostError) -> None:
        """Report that the DETACH has failed, or that its outcome is unknown.

        The session stays attached to the connection.
        """
        self.handler.failed(request_id, error)
