"""The client's session, which keeps its instances registered.

Each client has one session. Its lease and grace period are the shortest that any registration
requested. On each new connection, the pending commands follow the ATTACH request without waiting
for its response, so that the node can store both in one log entry. The response shows which
instances are missing, and another write restores them.

The session is *attached* to a connection once the node has accepted an ATTACH request on it. That
connection then keeps the session's lease alive. A command is *due* if the registry has not
acknowledged the current state of its instance (see ``desired_state``).
"""

import asyncio
import secrets
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._client.consumer.live_views import LiveViews
from waypost._client.link.backoff import Retry
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.request_sender import RequestSender
from waypost._client.link.write_sender import WriteSender, Written
from waypost._client.provider.check import Check
from waypost._client.provider.desired_state import (
    HOST_TO_FIND,
    DesiredInstance,
    DesiredState,
    Due,
    error_of,
)
from waypost._client.provider.own_host import (
    current_host,
    default_id,
    warn_about_loopback,
    warn_about_translation,
)
from waypost._client.settings.variables import NOT_REGISTERED
from waypost._net.host_port import join_host_port
from waypost._net.ip import is_loopback
from waypost._os.client_thread import ClientLoop
from waypost._os.crashes import crash_at_exit
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import start_task
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._protocol.native import provider_wire, wire
from waypost._protocol.native.commands import Refused
from waypost.errors import Denied, Invalid, TimedOut, Unavailable, UnknownSession, WaypostError
from waypost.model import Health, Instance, InstanceId, ServiceName

log = SafeLogger("waypost.client")

GOODBYE_S: Final = 1.0
"""How long to wait for the registry to acknowledge a deregistration on exit.

A short wait is enough, because the registry evicts an instance whose port is closed.
"""
VERIFY_AFTER_S: Final = (0.2, 2.0)
"""The delays before each attempt to verify that the registry can connect to a new instance.

There are two attempts, because many programs register just before they start listening.
"""
VERIFY_PAUSE_S: Final = 1.0
"""How long to skip these attempts after the node has reported that it cannot run a test.

A node limits the number of its tests per second.
"""
_SEEN_ELSEWHERE: Final = "for a registration from"
"""The words with which a node refuses to test an address other than the one that it sees."""
ATTEMPTS_PER_LEASE: Final = 3
"""The minimum number of reconnection attempts within one session TTL.

After the registry restarts, a client has only one TTL to reconnect before its session expires.
Several attempts must fit into that time, in case one fails.
"""


class _Lease(NamedTuple):
    """How long a session survives without contact, and after its connection breaks."""

    ttl_ms: int
    grace_ms: int


class ClientSession:
    """Synchronizes the registry with this client's desired state.

    Every change ends in a call of ``push``, which sends whatever is missing. ``_attaching`` holds
    the ATTACH request while it is in flight, and ``_is_attached`` becomes True once the node has
    accepted the current ``_lease``. A new connection, a shorter lease or the node's report that the
    session is not attached resets ``_is_attached``, so that ``push`` attaches it again.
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
        self._retry = Retry(self.push, channel.leave)
        """Calls ``push`` again after an ATTACH request or a command has failed.

        The write sender has its own scheduler, ``_writes.retry``, which resends a whole batch after
        a temporary error. The session does not see those errors.
        """
        self._session_id = secrets.token_urlsafe(16)
        self._writes = writes
        self._requests = requests
        self._views = views
        writes.on_unattached = self._unattached
        self._cluster = ""
        self._lease: _Lease | None = None
        """The session's lease, or None until an instance with a TTL is registered."""
        self._requested_lease: _Lease | None = None
        """The lease in the latest ATTACH request."""
        self._is_attached = False
        self._attach_denial: Denied | None = None
        """The error with which the node has denied an ATTACH request, until one succeeds."""
        self._attaching: asyncio.Future[bytes] | None = None
        self._connection: NodeConnection | None = None
        self._sends_singly = False
        """Whether commands are currently sent one at a time instead of in batches.

        After a batch is rejected, the session uses this mode to identify the offending command.
        """
        self._alone: Due | None = None
        """The latest command that was sent on its own. A rejection of it has no other cause."""
        self._changed = asyncio.Event()
        self._verifying: set[asyncio.Task[None]] = set()
        self._verify_from = 0.0
        """The event loop's time before which ``_verify`` skips its test. See ``VERIFY_PAUSE_S``."""
        self._loop = asyncio.get_running_loop()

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
        desired = DesiredInstance(instance, self._session_id if ttl_ms else "", health, checks)
        desired.name = name
        desired.has_default_id = has_default_id
        self.desired_state.add(desired)
        self._complete(desired)

        if not self.registers:
            desired.state = "disabled"
            log.warning("%s %s", instance.service, NOT_REGISTERED)
        elif ttl_ms:
            self._shorten_lease(ttl_ms, min(grace_ms, ttl_ms))
        self.push()
        return desired

    def _complete(self, desired: DesiredInstance) -> None:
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
            raise self._why_not(desired, timeout_s) from None

        if desired.error is not None:
            raise desired.error
        await self.show(desired.instance.service)

    async def show(self, service: ServiceName) -> None:
        """Wait until this client's views of a service reflect the client's own writes."""
        connection = self.channel.connection
        if connection is not None and self._views.is_behind(service, self.channel.seen):
            with suppress(WaypostError, TimeoutError):
                async with asyncio.timeout(self.timeout_s):
                    await connection.fence()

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
        await self.show(service)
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

    def refusal(self, desired: DesiredInstance) -> WaypostError | None:
        """Return the error with which the registry refuses an instance or the token, if any.

        An outage neither causes nor ends a refusal.
        """
        return desired.error or self.channel.refusal or desired.denial or self._attach_denial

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

    def push(self) -> None:
        """Send all pending commands, after attaching the session to the connection if necessary."""
        if self._connection is None or self._retry.is_due:
            return

        if self._attaching is not None:
            if self._requested_lease != self._lease:
                return  # A new instance needs a shorter lease, which must be attached first.
        elif self._lease is not None and not self._is_attached:
            self._attach(self._connection, self._lease)

        # The write sender holds its batches on a new connection until it is opened. Opening it only
        # now ensures that they follow the ATTACH request.
        self._writes.open()
        if self._sends_singly:
            self._send_next_alone()
        else:
            self._send_all_due()

    def _send_all_due(self) -> None:
        due_now = self.desired_state.due(None)
        self._alone = None
        for due in due_now:
            self._send(due)

    def _send_next_alone(self) -> None:
        """Send one command unless another is in flight. Resume batching if none is left."""
        if self.desired_state.is_busy:
            return

        due_now = self.desired_state.due(1)
        if due_now:
            self._alone = due_now[0]
            self._send(self._alone)
        else:
            self._alone = None
            self._sends_singly = False

    def _send(self, due: Due) -> None:
        future = self._writes.enqueue(due.command)
        future.add_done_callback(partial(self._on_response, due))

    def verify(self, desired: DesiredInstance) -> None:
        """Start a task that warns if the registry cannot reach the instance."""
        if desired.instance.port == PLACEHOLDER_PORT or not self.registers:
            return
        task = start_task("connection test", partial(self._verify, desired))
        self._verifying.add(task)
        task.add_done_callback(self._verifying.discard)

    async def _verify(self, desired: DesiredInstance) -> None:
        """Once an instance is registered, let the node connect to it, and warn if that fails."""
        while desired.state == "pending":
            await self._changed.wait()

        instance = desired.instance
        # The instance's host is compared with the local address of this connection. The requests
        # below use whichever connection is current, because the client may reconnect meanwhile.
        first_connection = self._connection
        # A node on another machine cannot test a loopback address.
        is_node_remote = first_connection and not is_loopback(first_connection.local_host)
        if is_node_remote and is_loopback(instance.host):
            warn_about_loopback(instance.host, instance.port)
            return
        if self._loop.time() < self._verify_from:
            return

        body = wire.encode(provider_wire.Verify(instance.service, instance.id))
        verified = provider_wire.Verified(reachable=False, why="not checked", seen_as="")
        for after_s in VERIFY_AFTER_S:
            await asyncio.sleep(after_s)
            if desired.state != "registered" or self._connection is None:
                return

            try:
                verified = provider_wire.decode_verified(
                    await self._connection.request(wire.VERIFY, body)
                )
            except WaypostError as error:
                log.debug("Could not verify that %s is reachable. %s", instance.id, error)
                if _is_address_translated(desired, instance.host, first_connection, error):
                    warn_about_translation(instance.host, instance.port)
                return
            if verified.reachable or desired.health == "draining":  # It may have closed its port.
                return

        log.warning(
            "%s is registered at %s, but failed the registry's connection test. %s If consumers "
            "cannot connect either, set host= or, for a hook or a command, $WAYPOST_INSTANCE_HOST "
            "to an address at which they reach the server.",
            instance.id,
            join_host_port(instance.host, instance.port),
            verified.why,
        )

    # ChannelListener callbacks

    def connected(self, connection: NodeConnection) -> None:
        """Attach the session to a new connection, and re-register any missing instances."""
        self.disconnected()
        if connection.welcome.cluster != self._cluster:
            self._cluster = connection.welcome.cluster
            self.desired_state.forgotten()

        self._connection = connection
        for desired in self.desired_state:
            if not desired.has_ended:
                self._complete(desired)

        connection.on_moved = partial(self._moved, connection)
        connection.on_superseded = self._superseded
        self.push()

    def disconnected(self) -> None:
        """Stop sending commands until the next connection is established."""
        self._connection = None
        self._is_attached = False
        self._attaching = None
        self._retry.cancel()
        self._notify_waiters()

    def _unattached(self) -> None:
        """Schedule reattaching the session to the current connection.

        This is called when the node rejects a write because the session is not attached.
        """
        self._is_attached = False
        self._retry.later(UnknownSession("The session is not attached to this connection."))

    def _moved(self, connection: NodeConnection) -> None:
        """Reattach the session after the node reports that another connection has taken it over."""
        if connection is self._connection and self._is_attached:
            log.warning(
                "The session was attached to another connection. Reattaching it at %s.",
                connection.address,
            )
            self._is_attached = False
            self.push()

    def _superseded(self, by: wire.Holding) -> None:
        """Handle the takeover of an instance's id by another process."""
        if (desired := self.desired_state.superseded(by)) is not None:
            _log_end(desired)
            self._notify_waiters()
        self.push()

    async def close(self) -> None:
        """Close the session. The registry then removes the session's instances immediately."""
        for task in list(self._verifying):
            task.cancel()

        if self._attaching is not None:  # Registrations may have followed the request.
            await asyncio.wait([self._attaching], timeout=GOODBYE_S)
        are_crashes_reported = await self._report_crashes()

        # A DETACH request would make an unreported crash look like a planned stop. Without the
        # request, the lease expires, and the registry removes the instances as lost.
        should_detach = self._is_attached and are_crashes_reported
        connection = self._connection
        self.disconnected()
        if connection is not None and should_detach:
            with suppress(TimeoutError, WaypostError):
                async with asyncio.timeout(GOODBYE_S):
                    await connection.request(wire.DETACH, wire.encode(self._session_id))

        for desired in self.desired_state:
            desired.state = "left"
        self._notify_waiters()

    async def _report_crashes(self) -> bool:
        """Deregister the instances of a crashed process. Return False if that has failed."""
        self.desired_state.note_crash(crash_at_exit())
        crashed = [desired for desired in self.desired_state if desired.crash and desired.session]
        if not self._is_attached:
            return not crashed

        for desired in crashed:
            self.leave(desired)
        with suppress(TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                for desired in crashed:
                    await self.ended(desired)
        return all(desired.has_ended for desired in crashed)

    # Lease and attachment

    def _shorten_lease(self, ttl_ms: int, grace_ms: int) -> None:
        """Lower the lease to these limits. A changed lease requires attaching the session again."""
        if self._lease is not None:
            ttl_ms = min(self._lease.ttl_ms, ttl_ms)
            grace_ms = min(self._lease.grace_ms, grace_ms)
        self.channel.hurry(ttl_ms // ATTEMPTS_PER_LEASE)

        lease = _Lease(ttl_ms, grace_ms)
        if lease != self._lease:
            self._lease = lease
            self._is_attached = False

    def _attach(self, connection: NodeConnection, lease: _Lease) -> None:
        self._requested_lease = lease
        connection.lease_ms = lease.ttl_ms

        request = provider_wire.AttachSession(self._session_id, lease.ttl_ms, lease.grace_ms)
        body = wire.encode(request)
        self._attaching = connection.start_request(wire.ATTACH, body)
        self._attaching.add_done_callback(partial(self._attached, connection))

    def _attached(self, connection: NodeConnection, response: "asyncio.Future[bytes]") -> None:
        """Handle the response to an ATTACH request."""
        if response is not self._attaching:
            response.exception()  # Keep asyncio from logging the error of an earlier connection.
            return

        try:
            attached = provider_wire.decode_attached(response.result())
            outcome = attached.outcomes[0]
            if isinstance(outcome, Refused):
                raise error_of(outcome)
        except WaypostError as error:
            self._attaching = None
            if isinstance(error, Denied):
                self._attach_denial = error
            if connection.is_open:
                self._retry.later(error)
            return

        self._attaching = None
        self._attach_denial = None
        self._verify_from = 0.0 if attached.can_verify else self._loop.time() + VERIFY_PAUSE_S
        self._retry.succeeded()
        # If the lease was shortened during the request, ``push`` must send another one.
        self._is_attached = self._requested_lease == self._lease
        self.desired_state.attached(attached.revision, _by_key(attached.holds))
        self.push()

    # Responses

    def _on_response(self, due: Due, future: "asyncio.Future[Written]") -> None:
        """Record the result of a command's write, and send what is due as a result."""
        error = None if future.cancelled() else future.exception()
        if future.cancelled() or error is not None:
            self._on_no_response(due, error)
            return

        # A write has succeeded, so an earlier denial of a write no longer counts as a failure.
        if isinstance(self._retry.error, Denied) and self._attach_denial is None:
            self._retry.succeeded()

        written = future.result()
        must_attach = self.desired_state.completed(due, written.outcome, written.revision)
        if must_attach:
            self._is_attached = False

        desired = due.desired
        if desired.error is not None:
            _log_end(desired)
        self._notify_waiters()
        if must_attach or self._sends_singly or desired.version > desired.acknowledged:
            self.push()

    def _on_no_response(self, due: Due, error: BaseException | None) -> None:
        """Handle a command that has no outcome, because its whole write failed or was canceled."""
        if error is not None and not isinstance(error, WaypostError):
            raise error
        if isinstance(error, Invalid | Denied) and due is self._alone:
            self._on_rejected(due, error)
            return

        self._note_failed(due, error)
        if isinstance(error, Invalid | Denied):
            # Any command of the batch may be the cause.
            self._sends_singly = True
            self._loop.call_soon(self.push)
        elif error is not None:
            self._retry.later(error)

    def _on_rejected(self, due: Due, error: Invalid | Denied) -> None:
        """Handle the rejection of a command that was sent alone."""
        desired = due.desired
        if isinstance(error, Denied) and not desired.is_denial_final:
            # Keep retrying, because an admin may grant the permission later. Move this instance to
            # the back of the queue so that it does not block the others.
            self._note_failed(due, error)
            self.desired_state.postpone(desired)
            desired.denial = error
            self._retry.later(error)
            return

        self.desired_state.refused(due, error)
        if isinstance(error, Invalid):
            log.error("Cannot register %s. %s", desired.instance.id, error)
        self._notify_waiters()
        self.push()

    def _note_failed(self, due: Due, error: WaypostError | None) -> None:
        self.desired_state.failed(due, is_undone=isinstance(error, Denied))
        if due.desired.has_ended:
            self._notify_waiters()

    def _why_not(self, desired: DesiredInstance, timeout_s: float) -> Unavailable:
        """Build the error for a change that the registry has not acknowledged in time."""
        name = f"{desired.instance.service}/{desired.instance.id}"
        if self._connection is None:
            return Unavailable(
                f"Could not send the change to {name} within {timeout_s:g} s. "
                f"{self.channel.unavailable()}"
            )

        # The session retries attaching and denied commands, and the write sender retries all other
        # writes. Report the error of the one that is holding up the change.
        is_denied = isinstance(self._retry.error, Denied)
        retry = self._writes.retry if self._is_attached and not is_denied else self._retry
        if retry.error is not None:
            kind = type(retry.error) if isinstance(retry.error, Unavailable) else Unavailable
            return kind(f"{retry.error} Tried {retry.failures} times in {timeout_s:g} s.")
        return TimedOut(
            f"The registry did not acknowledge the change to {name} within {timeout_s:g} s. The "
            "change may still be applied."
        )

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()


def _is_address_translated(
    desired: DesiredInstance, host: str, connection: NodeConnection | None, error: WaypostError
) -> bool:
    """Return True if ``host`` came from the connection, but the node sees another address."""
    is_local_address = connection is not None and host == connection.local_host
    return desired.has_default_host and is_local_address and _SEEN_ELSEWHERE in error.message


def _log_end(desired: DesiredInstance) -> None:
    instance = desired.instance
    log.error(
        "Instance %s of %s is %s registered. %s",
        instance.id,
        instance.service,
        "no longer" if instance.incarnation else "not",
        desired.error,
    )


def _by_key(holds: list[wire.Holding] | None) -> dict[tuple[str, str], int] | None:
    if holds is None:
        return None
    return {(holding.service, holding.id): holding.incarnation for holding in holds}
