"""Tracks the lease of a client's session, and attaches the session to the current connection.

The registry removes a session's instances when its lease ends. The client sends an ATTACH request
to create the session, to change its lease, or to move it to a new connection. Once the node has
accepted the request, the session is *attached*, and traffic on that connection renews the lease.
"""

import asyncio
import secrets
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from waypost._client.link.backoff import Retry
from waypost._client.link.connection import NodeConnection
from waypost._client.provider.desired_state import error_of
from waypost._protocol.native import provider_wire, wire
from waypost._protocol.native.commands import Refused
from waypost.errors import Denied, WaypostError


class AttachState(Enum):
    """The progress of attaching a session. It normally moves down this list."""

    NOT_NEEDED = auto()
    """No instance with a TTL has been registered yet, so the session has no lease."""
    DETACHED = auto()
    """An ATTACH request is needed. A new connection or a failed request leads back here."""
    ATTACHING = auto()
    """An ATTACH request with the current lease is in flight."""
    ATTACHING_OLD_LEASE = auto()
    """The lease was shortened while the request was in flight. The next state is DETACHED."""
    ATTACHED = auto()
    """The node has accepted the current lease. A shorter lease leads back to DETACHED."""


class _Lease(NamedTuple):
    """How long a session survives without contact, and after its connection breaks."""

    ttl_ms: int
    grace_ms: int


class SessionAttachment:
    """The id and the lease of one session, and its ATTACH requests."""

    def __init__(self, retry: Retry, on_attached: Callable[[provider_wire.Attached], None]) -> None:
        """Report failed requests to ``retry``, and pass successful responses to ``on_attached``."""
        self.session_id = secrets.token_urlsafe(16)
        self.denial: Denied | None = None
        """The error with which the node has denied an ATTACH request, until one succeeds."""
        self._retry = retry
        self._on_attached = on_attached

        self._lease: _Lease | None = None
        self._request: asyncio.Future[bytes] | None = None
        """The ATTACH request that is in flight on the current connection, if any."""
        self._requested_lease: _Lease | None = None
        self._is_attached = False

    @property
    def state(self) -> AttachState:
        if self._lease is None:
            return AttachState.NOT_NEEDED
        if self._request is None:
            return AttachState.ATTACHED if self._is_attached else AttachState.DETACHED
        if self._requested_lease == self._lease:
            return AttachState.ATTACHING
        return AttachState.ATTACHING_OLD_LEASE

    @property
    def is_attached(self) -> bool:
        """Whether the state is ATTACHED."""
        return self._is_attached

    def shorten_lease(self, ttl_ms: int, grace_ms: int) -> None:
        """Lower the lease to these limits. A changed lease requires attaching the session again."""
        if self._lease is not None:
            ttl_ms = min(self._lease.ttl_ms, ttl_ms)
            grace_ms = min(self._lease.grace_ms, grace_ms)

        lease = _Lease(ttl_ms, grace_ms)
        if lease != self._lease:
            self._lease = lease
            self._is_attached = False

    def mark_detached(self) -> None:
        """Record the node's report that the session is not attached to the current connection."""
        self._is_attached = False

    def disconnected(self) -> None:
        """Record the loss of the connection, and ignore the response to any request on it."""
        self._is_attached = False
        self._request = None

    def attach(self, connection: NodeConnection) -> None:
        """Send an ATTACH request. The state must be DETACHED."""
        lease = self._lease
        assert lease is not None
        self._requested_lease = lease
        connection.lease_ms = lease.ttl_ms

        request = provider_wire.AttachSession(self.session_id, lease.ttl_ms, lease.grace_ms)
        self._request = connection.start_request(wire.ATTACH, wire.encode(request))
        self._request.add_done_callback(partial(self._on_response, connection))

    async def wait_for_response(self, timeout_s: float) -> None:
        """Wait for the ATTACH request that is in flight, if any. A timeout raises no error."""
        if self._request is not None:
            await asyncio.wait([self._request], timeout=timeout_s)

    def _on_response(self, connection: NodeConnection, response: "asyncio.Future[bytes]") -> None:
        if response is not self._request:
            response.exception()  # Keep asyncio from logging the error of an earlier connection.
            return

        try:
            attached = provider_wire.decode_attached(response.result())
            outcome = attached.outcomes[0]
            if isinstance(outcome, Refused):
                raise error_of(outcome)
        except WaypostError as error:
            self._request = None
            if isinstance(error, Denied):
                self.denial = error
            if connection.is_open:
                self._retry.later(error)
            return

        self._request = None
        self.denial = None
        self._retry.succeeded()
        # If the lease was shortened during the request, another request is needed.
        self._is_attached = self._requested_lease == self._lease
        self._on_attached(attached)
