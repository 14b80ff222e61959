"""The client's session, which keeps its instances registered.

Each client has one session, whose lease and grace period are the shortest that any registration
requested. ``desired_state`` knows which commands are *due*, meaning that the registry has not
acknowledged the current state of their instances. This module sends those commands, and handles
their outcomes.

On each new connection, the session is first attached to the connection with an ATTACH request (see
``attachment``). The due commands follow without waiting for the response, so that the node can
store both in one log entry. The response lists the instances that the registry has, and the session
registers any missing ones again.

Commands are normally sent in batches. If the node rejects a whole batch, the session sends one
command at a time, to find the command that caused the rejection.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from waypost._client.consumer.live_views import LiveViews
from waypost._client.link.backoff import Retry
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.request_sender import RequestSender
from waypost._client.link.write_sender import WriteSender, Written
from waypost._client.provider.attachment import AttachState, SessionAttachment
from waypost._client.provider.check import Check
from waypost._client.provider.desired_state import HOST_TO_FIND, DesiredInstance, DesiredState, Due
from waypost._client.provider.own_host import current_host, default_id
from waypost._client.provider.verification import AddressVerifier
from waypost._client.settings.variables import NOT_REGISTERED
from waypost._os.client_thread import ClientLoop
from waypost._os.crashes import crash_at_exit
from waypost._os.safe_logging import SafeLogger
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._protocol.native import provider_wire, wire
from waypost.errors import Denied, Invalid, TimedOut, Unavailable, UnknownSession, WaypostError
from waypost.model import Health, Instance, InstanceId, ServiceName

log = SafeLogger("waypost.client")

GOODBYE_S: Final = 1.0
"""How long to wait for the registry to acknowledge a deregistration on exit.

A short wait is enough, because the registry evicts an instance whose port is closed.
"""
ATTEMPTS_PER_LEASE: Final = 3
"""The minimum number of reconnection attempts within one session TTL.

After the registry restarts, a client has only one TTL to reconnect before its session expires.
Several attempts must fit into that time, in case one fails.
"""


class ClientSession:
    """Synchronizes the registry with this client's desired state.

    Every change ends in a call of ``push``, which sends whatever is missing.
    """

    def __init__(
        self,
        channel: Channel,
        writes: WriteSender,
        requests: RequestSender,
        views: LiveViews,
        *,
        client_loop: ClientLoop,
        timeout_s: float,
        registers: bool = True,
    ) -> None:
        self.registers = registers
        """False if registration is switched off. Instances then exist only in this client."""
        self.client_loop = client_loop
        self.channel = channel
        self.namespace = views.namespace
        self.timeout_s = timeout_s
        """The default time to wait for an acknowledgment."""
        self.desired_state = DesiredState()

        self._writes = writes
        self._requests = requests
        self._views = views
        self._loop = asyncio.get_running_loop()
        self._changed = asyncio.Event()
        self._cluster = ""
        self._connection: NodeConnection | None = None

        self._retry = Retry(self.push, channel.leave)
        """Calls ``push`` again after an ATTACH request or a command has failed.

        The write sender has its own scheduler, ``_writes.retry``, which resends a whole batch after
        a temporary error. The session does not see those errors.
        """
        self._attachment = SessionAttachment(self._retry, self._on_attached)
        self._verifier = AddressVerifier(lambda: self._connection, self._wait_while_pending)
        writes.on_unattached = self._on_write_needs_attachment

        self._sends_singly = False
        """Whether commands are currently sent one at a time instead of in batches."""
        self._sent_alone: Due | None = None
        """The latest command that was sent on its own, so that a rejection must be its fault."""

    # Operations on instances

    def begin(
        self,
        instance: Instance,
        *,
        name: str,
        ttl_ms: int,
        grace_ms: int,
        health: Health,
        checks: tuple[Check, ...] | None = None,
        has_default_id: bool = False,
    ) -> DesiredInstance:
        """Start registering an instance.

        If ``ttl_ms`` is 0, the instance is permanent. Otherwise, the instance is tied to this
        session.
        """
        self._requests.check_open()
        session_id = self._attachment.session_id if ttl_ms else ""
        desired = DesiredInstance(instance, session_id, health, checks)
        desired.name = name
        desired.has_default_id = has_default_id
        self.desired_state.add(desired)
        self._fill_in_defaults(desired)

        if not self.registers:
            desired.state = "disabled"
            log.warning("%s %s", instance.service, NOT_REGISTERED)
        elif ttl_ms:
            self.channel.hurry(ttl_ms // ATTEMPTS_PER_LEASE)
            self._attachment.shorten_lease(ttl_ms, min(grace_ms, ttl_ms))
        self.push()
        return desired

    def _fill_in_defaults(self, desired: DesiredInstance) -> None:
        """Fill in the default host and id of an instance, if it uses them.

        The default host comes from the connection, and the default id from the host. Until the host
        is known, the instance keeps its random id.
        """
        instance = desired.instance
        if desired.has_default_host and self._connection is not None and desired.state != "leaving":
            host = current_host(self._connection, instance)
            if host != instance.host:
                instance = replace(instance, host=host)
                self.desired_state.alter(desired, instance=instance)

        # Only an instance that the registry has never seen gets a new id. If the host of any other
        # instance changes, it keeps its id, so that one write replaces the old address.
        is_new = not (desired.has_been_sent or instance.incarnation)
        if desired.has_default_id and is_new and instance.host != HOST_TO_FIND:
            instance_id = default_id(instance)
            if self.desired_state.find(instance.service, instance_id) is None:
                self.desired_state.change_id(desired, instance_id)

    async def settle(self, desired: DesiredInstance, timeout_s: float | None = None) -> None:
        """Wait until the registry has acknowledged the instance's current state.

        When this method returns, the client's local views also reflect that state. An error is
        raised if the registry rejects the change or does not respond in time.
        """
        if not self.registers:
            return

        version = desired.version
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        self.push()

        try:
            async with asyncio.timeout(timeout_s):
                while desired.acknowledged < version and not desired.has_ended:
                    await self.channel.connected()
                    if desired.acknowledged < version and not desired.has_ended:
                        await self._changed.wait()
        except TimeoutError:
            raise self._timeout_error(desired, timeout_s) from None

        if desired.error is not None:
            raise desired.error
        await self.wait_for_views(desired.instance.service)

    async def wait_for_views(self, service: ServiceName) -> None:
        """Wait until this client's views of a service reflect the client's own writes."""
        connection = self.channel.connection
        if connection is not None and self._views.is_behind(service, self.channel.seen):
            with suppress(WaypostError, TimeoutError):
                async with asyncio.timeout(self.timeout_s):
                    await connection.fence()  # Receive the events that the node has sent so far.

        # A view that changes often delays its refresh. Run a delayed refresh now.
        live_view = self._views.find(service)
        if live_view is not None:
            live_view.scheduler.flush()

    async def drain(
        self,
        service: ServiceName,
        instance_id: InstanceId,
        deadline_s: float,
        incarnation: int = 0,
        *,
        is_stopping: bool = False,
        why: str | None = None,
    ) -> provider_wire.Drained:
        """Drain an instance. A nonzero ``incarnation`` must match the registered incarnation.

        ``why`` is the reason for an operator's drain, or None for the provider's own drain.
        """
        request = provider_wire.Drain(
            service,
            instance_id,
            deadline_ms=round(deadline_s * 1000),
            incarnation=incarnation,
            is_stopping=is_stopping,
            why=why,
        )
        body = await self._requests.send(wire.DRAIN, lambda: request, more_s=deadline_s)
        drained = provider_wire.decode_drained(body)
        self.channel.saw(drained.revision)
        await self.wait_for_views(service)
        return drained

    def leave(self, desired: DesiredInstance) -> None:
        """Start deregistering an instance."""
        self.desired_state.leave(desired)
        self._notify_waiters()
        self.push()

    async def ended(self, desired: DesiredInstance) -> WaypostError | None:
        """Wait until a registration ends, and return the error that ended it, if any."""
        while not desired.has_ended:
            await self._changed.wait()
        return desired.error

    async def _wait_while_pending(self, desired: DesiredInstance) -> None:
        while desired.state == "pending":
            await self._changed.wait()

    def verify(self, desired: DesiredInstance) -> None:
        """Start a task that warns if the registry cannot reach the instance."""
        if self.registers and desired.instance.port != PLACEHOLDER_PORT:
            self._verifier.start(desired)

    def refusal(self, desired: DesiredInstance) -> WaypostError | None:
        """Return the error with which the registry refuses an instance or the token, if any.

        An outage neither causes nor ends a refusal.
        """
        return desired.error or self.channel.refusal or desired.denial or self._attachment.denial

    def report_blocked_loop(self, is_blocked: bool) -> None:
        """Report that the application's event loop is blocked, or that it has recovered."""
        if is_blocked:
            log.error(
                "The event loop has been blocked for a minute. Marking its instances as critical."
            )
        self.set_unable("the provider's event loop is blocked" if is_blocked else "")

    def set_unable(self, why: str) -> None:
        """Report this process's instances as critical for a reason, or pass "" to end that."""
        self.desired_state.set_unable(why)
        self.push()

    # Sending commands

    def push(self) -> None:
        """Send all due commands, after attaching the session to the connection if necessary."""
        if self._connection is None or self._retry.is_scheduled:
            return  # The next connection or the retry will call this method again.

        state = self._attachment.state
        if state is AttachState.ATTACHING_OLD_LEASE:
            return  # A new instance needs a shorter lease, which must be attached first.
        if state is AttachState.DETACHED:
            self._attachment.attach(self._connection)

        # The write sender holds its batches on a new connection until it is opened. Opening it only
        # now ensures that they follow the ATTACH request.
        self._writes.open()
        if self._sends_singly:
            self._send_next_alone()
        else:
            self._send_all_due()

    def _send_all_due(self) -> None:
        due_now = self.desired_state.take_due()
        self._sent_alone = None
        for due in due_now:
            self._send(due)

    def _send_next_alone(self) -> None:
        """Send one command unless another is in flight. Resume batching if none is left."""
        if self.desired_state.is_busy:
            return

        due_now = self.desired_state.take_due(limit=1)
        if due_now:
            self._sent_alone = due_now[0]
            self._send(self._sent_alone)
        else:
            self._sent_alone = None
            self._sends_singly = False

    def _send(self, due: Due) -> None:
        future = self._writes.enqueue(due.command)
        future.add_done_callback(partial(self._on_write_done, due))

    # Events of the connection

    def connected(self, connection: NodeConnection) -> None:
        """Attach the session to a new connection, and re-register any missing instances."""
        self.disconnected()
        if connection.welcome.cluster != self._cluster:
            self._cluster = connection.welcome.cluster
            self.desired_state.mark_all_missing()

        self._connection = connection
        for desired in self.desired_state:
            if not desired.has_ended:
                self._fill_in_defaults(desired)

        connection.on_moved = partial(self._on_session_moved, connection)
        connection.on_superseded = self._on_id_taken_over
        self.push()

    def disconnected(self) -> None:
        """Stop sending commands until the next connection is established."""
        self._connection = None
        self._attachment.disconnected()
        self._retry.cancel()
        self._notify_waiters()

    def _on_attached(self, attached: provider_wire.Attached) -> None:
        """Register the instances again that are missing from the response to an ATTACH request."""
        self._verifier.note_node_capacity(can_verify=attached.can_verify)
        self.desired_state.attached(attached.revision, _incarnations_by_key(attached.holds))
        self.push()

    def _on_write_needs_attachment(self) -> None:
        """Schedule a new ATTACH request, after the node has rejected a write for lack of one."""
        self._attachment.mark_detached()
        self._retry.later(UnknownSession("The session is not attached to this connection."))

    def _on_session_moved(self, connection: NodeConnection) -> None:
        """Reattach the session after the node reports that another connection has taken it over."""
        if connection is self._connection and self._attachment.is_attached:
            log.warning(
                "The session was attached to another connection. Reattaching it at %s.",
                connection.address,
            )
            self._attachment.mark_detached()
            self.push()

    def _on_id_taken_over(self, by: wire.Holding) -> None:
        """Handle the takeover of an instance's id by another process."""
        if (desired := self.desired_state.superseded(by)) is not None:
            _log_end(desired)
            self._notify_waiters()
        self.push()

    # Closing

    async def close(self) -> None:
        """Close the session. The registry then removes the session's instances immediately."""
        self._verifier.cancel_all()

        # Registrations may have followed an ATTACH request that is still in flight.
        await self._attachment.wait_for_response(GOODBYE_S)
        are_crashes_reported = await self._report_crashes()

        # A DETACH request would make an unreported crash look like a planned stop. Without the
        # request, the lease expires, and the registry removes the instances as lost.
        should_detach = self._attachment.is_attached and are_crashes_reported
        connection = self._connection
        self.disconnected()
        if connection is not None and should_detach:
            with suppress(TimeoutError, WaypostError):
                async with asyncio.timeout(GOODBYE_S):
                    await connection.request(wire.DETACH, wire.encode(self._attachment.session_id))

        for desired in self.desired_state:
            desired.state = "left"
        self._notify_waiters()

    async def _report_crashes(self) -> bool:
        """Deregister the instances of a crashed process. Return False if that has failed."""
        self.desired_state.note_crash(crash_at_exit())
        crashed = [desired for desired in self.desired_state if desired.crash and desired.session]
        if not self._attachment.is_attached:
            return not crashed

        for desired in crashed:
            self.leave(desired)
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                for desired in crashed:
                    await self.ended(desired)
        return all(desired.has_ended for desired in crashed)

    # Results of commands

    def _on_write_done(self, due: Due, future: "asyncio.Future[Written]") -> None:
        """Handle the end of the write that contained a command."""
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
        # If the retries so far were caused by a denied command, this successful write resets their
        # count. If they were caused by a denied ATTACH request, only a successful ATTACH does.
        if isinstance(self._retry.error, Denied) and self._attachment.denial is None:
            self._retry.succeeded()

        must_attach = self.desired_state.completed(due, written.outcome, written.revision)
        if must_attach:
            self._attachment.mark_detached()

        desired = due.desired
        if desired.error is not None:
            _log_end(desired)
        self._notify_waiters()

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
            self.desired_state.postpone(desired)
            desired.denial = error
            self._retry.later(error)
            return

        self.desired_state.end_as_refused(due, error)
        if isinstance(error, Invalid):
            log.error("Cannot register %s. %s", desired.instance.id, error)
        self._notify_waiters()
        self.push()

    def _make_due_again(self, due: Due, *, was_denied: bool) -> None:
        # The registry does not apply a denied write. If the instance is leaving and was never
        # registered, there is then nothing to deregister, and its registration ends here.
        self.desired_state.failed(due, had_no_effect=was_denied)
        if due.desired.has_ended:
            self._notify_waiters()

    def _timeout_error(self, desired: DesiredInstance, timeout_s: float) -> Unavailable:
        """Build the error for a change that the registry has not acknowledged in time."""
        name = f"{desired.instance.service}/{desired.instance.id}"
        if self._connection is None:
            return Unavailable(
                f"Could not send the change to {name} within {timeout_s:g} s. "
                f"{self.channel.unavailable()}"
            )

        retry = self._blocking_retry()
        if retry.error is None:
            return TimedOut(
                f"The registry did not acknowledge the change to {name} within {timeout_s:g} s. "
                "The change may still be applied."
            )

        message = f"{retry.error} Tried {retry.failures} times in {timeout_s:g} s."
        if isinstance(retry.error, Unavailable):
            return type(retry.error)(message)  # Keep the subclass, such as Overloaded.
        return Unavailable(message)

    def _blocking_retry(self) -> Retry:
        """Return the scheduler whose retries are holding up the session's changes."""
        # The session retries ATTACH requests and denied commands. The write sender retries the
        # writes that have failed temporarily.
        if not self._attachment.is_attached or isinstance(self._retry.error, Denied):
            return self._retry
        return self._writes.retry

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()


def _log_end(desired: DesiredInstance) -> None:
    instance = desired.instance
    log.error(
        "Instance %s of %s is %s registered. %s",
        instance.id,
        instance.service,
        "no longer" if instance.incarnation else "not",
        desired.error,
    )


def _incarnations_by_key(holds: list[wire.Holding] | None) -> dict[tuple[str, str], int] | None:
    if holds is None:
        return None
    return {(holding.service, holding.id): holding.incarnation for holding in holds}
