"""Attaches a client's session, sends its due commands, and handles their results.

An ATTACH request creates the session, changes its lease, or moves it to a new connection. The due
commands follow without waiting for the response, so that the node can store both in one log entry.

Commands are normally sent in batches. A node rejects a whole batch if one of its commands is
malformed (``Invalid``) or not permitted (``Denied``). The commands are then sent one at a time, to
find the one that caused the rejection.
"""

import asyncio
import secrets
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Refused
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.retry import Retry
from waypost._client.link.write_sender import WriteSender, Written
from waypost._client.provider.desired_state import (
    DesiredInstance,
    DesiredState,
    Due,
    NextStep,
    error_of,
)
from waypost.errors import Denied, Invalid, TimedOut, Unavailable, UnknownSession, WaypostError

log = SafeLogger("waypost.client")


class AttachState(Enum):
    """The progress of attaching a session. It normally moves down this list."""

    NOT_NEEDED = auto()  # No instance with a TTL is registered yet, so the session has no lease.
    DETACHED = auto()  # An ATTACH request is needed, also after a new connection or a failure.
    ATTACHING = auto()  # An ATTACH request with the current lease is in flight.

    # The lease was shortened while the request was in flight. The next state is DETACHED.
    ATTACHING_OLD_LEASE = auto()

    ATTACHED = auto()  # The node has accepted the current lease. A shorter one leads to DETACHED.


class _Lease(NamedTuple):
    """How long a session survives without contact, and after its connection breaks."""

    ttl_ms: int
    grace_ms: int


class SessionAttachment:
    """The id and the lease of one session, and its ATTACH requests."""

    def __init__(self, retry: Retry, on_attached: Callable[[provider_wire.Attached], None]) -> None:
        """Report failed requests to ``retry``, and pass successful responses to ``on_attached``."""
        self.session_id = secrets.token_urlsafe(16)
        # The node's denial of an ATTACH request, until one succeeds.
        self.denial: Denied | None = None

        self._retry = retry
        self._on_attached = on_attached

        self._lease: _Lease | None = None
        # The ATTACH request that is in flight on the current connection, if any.
        self._request: asyncio.Future[bytes] | None = None

        self._requested_lease: _Lease | None = None
        self.is_attached = False

    @property
    def state(self) -> AttachState:
        if self._lease is None:
            return AttachState.NOT_NEEDED
        if self._request is None:
            return AttachState.ATTACHED if self.is_attached else AttachState.DETACHED
        if self._requested_lease == self._lease:
            return AttachState.ATTACHING
        return AttachState.ATTACHING_OLD_LEASE

    def shorten_lease(self, ttl_ms: int, grace_ms: int) -> None:
        """Lower the lease to these limits. A changed lease requires attaching the session again."""
        if self._lease is not None:
            ttl_ms = min(self._lease.ttl_ms, ttl_ms)
            grace_ms = min(self._lease.grace_ms, grace_ms)

        lease = _Lease(ttl_ms, grace_ms)
        if lease != self._lease:
            self._lease = lease
            self.is_attached = False

    def mark_detached(self) -> None:
        """Record the node's report that the session is not attached to the current connection."""
        self.is_attached = False

    def disconnected(self) -> None:
        """Record the loss of the connection, and ignore the response to any request on it."""
        self.is_attached = False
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

    def _on_response(self, connection: NodeConnection, response: asyncio.Future[bytes]) -> None:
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
        self.is_attached = self._requested_lease == self._lease
        self._on_attached(attached)


class CommandSender:
    """Sends the due commands of one session.

    ``push`` sends whatever is missing. It is called after each local change, on each new
    connection, after each result that leaves a command due, and by ``_retry`` after a failure.
    """

    def __init__(
        self,
        desired_state: DesiredState,
        channel: Channel,
        writes: WriteSender,
        *,
        on_attached: Callable[[provider_wire.Attached], None],
        on_progress: Callable[[], None],
    ) -> None:
        """Create a sender without a connection.

        ``on_attached`` receives the response to each successful ATTACH request. ``on_progress`` is
        called if a command has an outcome, or a registration has ended.
        """
        self._desired_state = desired_state
        self._channel = channel
        self._writes = writes
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()
        self.connection: NodeConnection | None = None

        # Calls `push` again after an ATTACH request or a command has failed. This class does not
        # see the temporary errors of a whole batch, which `_writes.retry` resends.
        self._retry = Retry(self.push, channel.leave)

        self.attachment = SessionAttachment(self._retry, on_attached)
        writes.on_unattached = self._on_write_needs_attachment

        self._sends_singly = False
        # The latest command that was sent on its own, so that a rejection must be its fault.
        self._sent_alone: Due | None = None

    # Sending commands

    def push(self) -> None:
        """Send all due commands, after attaching the session to the connection if necessary."""
        if self.connection is None or self._retry.is_scheduled:
            return  # The next connection or the retry will call this method again.

        state = self.attachment.state
        if state is AttachState.ATTACHING_OLD_LEASE:
            return  # A new instance needs a shorter lease, which must be attached first.
        if state is AttachState.DETACHED:
            self.attachment.attach(self.connection)

        # The write sender holds its batches on a new connection until it is opened. Opening it only
        # now ensures that they follow the ATTACH request.
        self._writes.open()
        if self._sends_singly:
            self._send_next_alone()
        else:
            self._send_all_due()

    def _send_all_due(self) -> None:
        due_now = self._desired_state.take_due()
        self._sent_alone = None
        for due in due_now:
            self._send(due)

    def _send_next_alone(self) -> None:
        """Send one command unless another is in flight. Resume batching if none is left."""
        if self._desired_state.is_busy:
            return

        due_now = self._desired_state.take_due(limit=1)
        if due_now:
            self._sent_alone = due_now[0]
            self._send(self._sent_alone)
        else:
            self._sent_alone = None
            self._sends_singly = False

    def _send(self, due: Due) -> None:
        future = self._writes.enqueue(due.command)
        future.add_done_callback(partial(self._on_write_done, due))

    # Results of commands

    def _on_write_done(self, due: Due, future: asyncio.Future[Written]) -> None:
        if future.cancelled():
            self._make_due_again(due, was_denied=False)
            return

        error = future.exception()
        if error is None:
            self._on_outcome(due, future.result())
        elif isinstance(error, Invalid | Denied):
            if due is self._sent_alone:
                self._on_command_rejected(due, error)
            else:
                self._on_batch_rejected(due, error)
        elif isinstance(error, WaypostError):
            self._make_due_again(due, was_denied=False)
            self._retry.later(error)
        else:
            raise error

    def _on_outcome(self, due: Due, written: Written) -> None:
        """Record the outcome of a command, and send what is due as a result."""
        # A successful write ends the retries of a denied command. The retries of a denied ATTACH
        # request end only with a successful ATTACH.
        was_attach_denied = self.attachment.denial is not None
        was_command_denied = isinstance(self._retry.error, Denied) and not was_attach_denied
        if was_command_denied:
            self._retry.succeeded()

        next_step = self._desired_state.completed(due, written.outcome, written.revision)
        must_attach = next_step is NextStep.ATTACH_SESSION
        if must_attach:
            self.attachment.mark_detached()

        desired = due.desired
        if desired.error is not None:
            _log_end(desired)
        self._on_progress()

        # The instance may need another command, for example if it changed during the write. While
        # commands are sent singly, those of other instances have been waiting for this outcome.
        is_still_due = desired.version > desired.acknowledged
        if must_attach or is_still_due or self._sends_singly:
            self.push()

    def _on_batch_rejected(self, due: Due, error: Invalid | Denied) -> None:
        """Send the commands one at a time, because any of them may have caused the rejection."""
        self._make_due_again(due, was_denied=isinstance(error, Denied))
        self._sends_singly = True
        self._loop.call_soon(self.push)

    def _on_command_rejected(self, due: Due, error: Invalid | Denied) -> None:
        """Handle the rejection of a command that was sent alone."""
        desired = due.desired
        if isinstance(error, Denied) and not desired.is_denial_final:
            # Keep retrying, because an admin may grant the permission later. Move this instance to
            # the back of the queue so that it does not block the others.
            self._make_due_again(due, was_denied=True)
            self._desired_state.postpone(desired)
            desired.denial = error
            self._retry.later(error)
            return

        self._desired_state.end_as_refused(due, error)
        if isinstance(error, Invalid):
            log.error("Cannot register %s. %s", desired.instance.id, error)
        self._on_progress()
        self.push()

    def _make_due_again(self, due: Due, *, was_denied: bool) -> None:
        # The registry does not apply a denied write. If the instance is leaving and was never
        # registered, there is then nothing to deregister, and its registration ends here.
        self._desired_state.failed(due, had_no_effect=was_denied)
        if was_denied or due.desired.has_ended:
            self._on_progress()

    # Events of the connection

    def connected(self, connection: NodeConnection) -> None:
        """Switch to a new connection. Nothing is sent on it until the next ``push``."""
        self.connection = connection
        connection.on_moved = partial(self._on_session_moved, connection)
        connection.on_superseded = self._on_id_taken_over

    def disconnected(self) -> None:
        self.connection = None
        self.attachment.disconnected()
        self._retry.cancel()

    def _on_write_needs_attachment(self) -> None:
        """Schedule a new ATTACH request, after the node has rejected a write for lack of one."""
        self.attachment.mark_detached()
        self._retry.later(UnknownSession("The session is not attached to this connection."))

    def _on_session_moved(self, connection: NodeConnection) -> None:
        """Reattach the session after the node reports that another connection has taken it over."""
        if connection is self.connection and self.attachment.is_attached:
            log.warning(
                "The session was attached to another connection. Reattaching it at %s.",
                connection.address,
            )
            self.attachment.mark_detached()
            self.push()

    def _on_id_taken_over(self, by: wire.Holding) -> None:
        ended = self._desired_state.superseded(by)
        if ended is not None:
            _log_end(ended)
            self._on_progress()
        self.push()

    # Errors for waiting callers

    def timeout_error(self, desired: DesiredInstance, timeout_s: float) -> Unavailable:
        """Build the error for a change that the registry has not acknowledged in time."""
        name = f"{desired.instance.service}/{desired.instance.id}"
        if self.connection is None:
            return Unavailable(
                f"Could not send the change to {name} within {timeout_s:g} s. "
                f"{self._channel.unavailable()}"
            )

        retry = self._blocking_retry()
        if retry.error is None:
            return TimedOut(
                f"The registry did not acknowledge the change to {name} within {timeout_s:g} s. "
                "The change may still be applied."
            )

        message = f"{retry.error} Retried for {timeout_s:g} s."
        if isinstance(retry.error, Unavailable):
            return type(retry.error)(message)  # Keep the subclass, such as Overloaded.
        return Unavailable(message)

    def _blocking_retry(self) -> Retry:
        """Return the scheduler whose retries are holding up the session's changes."""
        is_retrying_denial = isinstance(self._retry.error, Denied)
        if not self.attachment.is_attached or is_retrying_denial:
            return self._retry
        return self._writes.retry  # Only temporary errors remain, which the write sender retries.


def _log_end(desired: DesiredInstance) -> None:
    instance = desired.instance
    log.error(
        "Instance %s of %s is %s registered. %s",
        instance.id,
        instance.service,
        "no longer" if instance.incarnation else "not",
        desired.error,
    )
