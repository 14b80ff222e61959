"""The client's session, which keeps its instances registered.

Each client has one session, whose lease and grace period are the shortest that any registration
requested.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from waypost._base.net.host_port import join_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.net.silence import silence_timeout
from waypost._base.os.client_thread import ClientLoop
from waypost._base.os.crashes import crash_at_exit
from waypost._base.os.safe_logging import LastingWarning, SafeLogger
from waypost._base.os.tasks import start_task
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._base.protocol.native import provider_wire, wire
from waypost._client.consumer.live_views import LiveViews
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.link.request_sender import RequestSender
from waypost._client.link.write_sender import WriteSender
from waypost._client.provider.check import Check
from waypost._client.provider.command_sender import CommandSender
from waypost._client.provider.desired_state import HOST_TO_FIND, DesiredInstance, DesiredState
from waypost._client.provider.own_host import (
    current_host,
    default_id,
    warn_about_loopback,
    warn_about_translation,
)
from waypost._client.settings.variables import NOT_REGISTERED
from waypost.errors import WaypostError
from waypost.model import Health, Instance, InstanceId, ServiceName

log = SafeLogger("waypost.client")

# The delays before each attempt to verify that the registry can connect to a new instance. There
# are two attempts, because many programs register just before they start listening.
VERIFY_AFTER_S: Final = (0.2, 2.0)

# How long to skip the verification of new instances after the node has reported that it cannot run
# a test. A node limits its tests per second.
VERIFY_PAUSE_S: Final = 1.0

# Part of the error with which a node refuses to test an address other than the one it sees.
_SEEN_ELSEWHERE: Final = "for a registration from"

# How long to wait on exit for the registry to acknowledge a deregistration. A short wait is enough,
# because the registry evicts an instance whose port is closed.
GOODBYE_S: Final = 1.0

# The minimum number of reconnection attempts within one session TTL. After the registry restarts, a
# client has only one TTL to reconnect before its session expires. Several attempts must fit into
# that time, in case one fails.
ATTEMPTS_PER_LEASE: Final = 3

_WAITING_DRAINS_MAX: Final = wire.TASKS_MAX // 2  # Other requests must not queue behind drains.


class ClientSession:
    """The operations on a client's instances. Each change ends with ``CommandSender.push``."""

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
        # False if registration is switched off. Instances then exist only in this client.
        self.registers = registers

        self.client_loop = client_loop
        self.channel = channel
        self.namespace = views.namespace
        self.timeout_s = timeout_s  # The default time to wait for an acknowledgment.
        self.desired_state = DesiredState()

        self._requests = requests
        self._views = views
        self._changed = asyncio.Event()
        self._cluster = ""
        self._blocked_loop = LastingWarning(log, logging.ERROR)

        self._sender = CommandSender(
            self.desired_state,
            channel,
            writes,
            on_attached=self._on_attached,
            on_progress=self._notify_waiters,
        )
        self._attachment = self._sender.attachment
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._verify_paused_until = 0.0
        self._waiting_drains = asyncio.Semaphore(_WAITING_DRAINS_MAX)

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
        """Start registering an instance. It is tied to this session, or permanent if ``ttl_ms`` is
        0.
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
            self.channel.limit_reconnect_delay(ttl_ms // ATTEMPTS_PER_LEASE)
            self._attachment.shorten_lease(ttl_ms, min(grace_ms, ttl_ms))
        self._sender.push()
        return desired

    def _fill_in_defaults(self, desired: DesiredInstance) -> None:
        """Fill in the default host and id of an instance, if it uses them.

        The default host comes from the connection, and the default id from the host. Until the host
        is known, the instance keeps its random id.
        """
        instance = desired.instance
        connection = self._sender.connection
        if desired.has_default_host and connection is not None and desired.state != "leaving":
            host = current_host(connection, instance)
            if host != instance.host:
                instance = replace(instance, host=host)
                self.desired_state.alter(desired, instance=instance)

        # Only an instance that the registry has never seen gets a new id. If the host of any other
        # instance changes, it keeps its id, so that one write replaces the old address.
        is_new = not desired.may_be_registered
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
        self._sender.push()

        try:
            async with asyncio.timeout(timeout_s):
                while desired.awaits_acknowledgment(version):
                    await self.channel.connected()
                    # The acknowledgment may have arrived during that wait.
                    if desired.awaits_acknowledgment(version):
                        await self._changed.wait()
        except TimeoutError:
            raise self._sender.timeout_error(desired, timeout_s) from None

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

        # A large view delays its refresh, but the next pick must not miss the client's own write.
        live_view = self._views.find(service)
        if live_view is not None:
            live_view.scheduler.require_before_use()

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
        ends_s = self._loop.time() + deadline_s

        # A silent consumer makes the earlier drains wait until their deadline. Stop the calls to
        # this instance now, and queue only the wait for the confirmations.
        must_queue = self._waiting_drains.locked()
        if must_queue:
            await self._send_drain(replace(request, deadline_ms=0))

        async with self._waiting_drains:
            if must_queue:
                left_s = max(0.0, ends_s - self._loop.time())
                request = replace(request, deadline_ms=round(left_s * 1000))
            drained = await self._send_drain(request)

        self.channel.saw(drained.revision)
        await self.wait_for_views(service)
        return drained

    async def _send_drain(self, request: provider_wire.Drain) -> provider_wire.Drained:
        deadline_s = request.deadline_ms / 1000
        body = await self._requests.send(wire.DRAIN, lambda: request, more_s=deadline_s)
        return provider_wire.decode_drained(body)

    def leave(self, desired: DesiredInstance) -> None:
        self.desired_state.leave(desired)
        self._notify_waiters()
        self._sender.push()

    async def withdraw(self, desired: DesiredInstance) -> bool:
        """End a registration that the registry has certainly never stored, or else return False."""
        # A refused registration is retried often, and only the response shows its outcome.
        with suppress(TimeoutError):
            async with asyncio.timeout(self.timeout_s):
                while desired.in_flight and desired.in_flight.is_first and self.refusal(desired):
                    await self._changed.wait()

        if desired.may_be_registered:
            return False
        self.leave(desired)
        return True

    async def ended(self, desired: DesiredInstance) -> WaypostError | None:
        """Wait until a registration ends, and return the error that ended it, if any."""
        while not desired.has_ended:
            await self._changed.wait()
        return desired.error

    def refusal(self, desired: DesiredInstance) -> WaypostError | None:
        """Return the registry's reason for not accepting an instance, if it has given one.

        These reasons are checked in order. An unreachable registry is none of them.

        1. An error has ended the registration.
        2. The node has rejected the client's connection string.
        3. The token may not register this instance.
        4. The token may not attach the session.
        """
        return desired.error or self.channel.refusal or desired.denial or self._attachment.denial

    def report_blocked_loop(self, is_blocked: bool) -> None:
        """Report that the application's event loop is blocked, or that it has recovered."""
        if is_blocked:
            self._blocked_loop.warn(
                "The event loop has been blocked for a minute. Marking its instances as critical."
            )
        else:
            self._blocked_loop.end(
                "The event loop runs again. Restoring the health of its instances."
            )
        self.set_unable("the provider's event loop is blocked" if is_blocked else "")

    def set_unable(self, why: str) -> None:
        """Report this process's instances as critical for a reason, or pass "" to end that."""
        self.desired_state.set_unable(why)
        self._sender.push()

    def log_acknowledgment(self, desired: DesiredInstance, text: str) -> None:
        """Log ``text`` with the instance id once a change that caused a warning is stored."""

        async def wait(version: int) -> None:
            while desired.awaits_acknowledgment(version):
                await self._changed.wait()
            if desired.state == "registered":
                log.warning(text, desired.instance.id)

        self._start("acknowledgment", partial(wait, desired.version))

    def _start(self, name: str, work: Callable[[], Coroutine[None, None, None]]) -> None:
        task = start_task(name, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # Testing whether a new instance is reachable

    def verify(self, desired: DesiredInstance) -> None:
        """Ask the node to connect to an instance once it is registered, in the background.

        A failure only leads to a warning in the log, and never ends the registration.
        """
        if self.registers and desired.instance.port != PLACEHOLDER_PORT:
            self._start("connection test", partial(self._verify, desired))

    async def _verify(self, desired: DesiredInstance) -> None:
        while desired.state == "pending":
            await self._changed.wait()
        if desired.state != "registered":
            return

        instance = desired.instance
        connection = self._sender.connection
        local_host = None if connection is None else connection.local_host

        # A node on another machine cannot test a loopback address.
        is_node_remote = local_host is not None and not is_loopback(local_host)
        if is_node_remote and is_loopback(instance.host):
            warn_about_loopback(instance.host, instance.port)
            return
        if self._loop.time() < self._verify_paused_until:
            return

        try:
            await self._warn_if_unreachable(desired, instance)
        except WaypostError as error:
            log.debug("Could not verify that %s is reachable. %s", instance.id, error)

            # If the host is the connection's local address, but the node sees the client at another
            # address, then NAT has translated the address on the way.
            is_host_from_connection = desired.has_default_host and instance.host == local_host
            if is_host_from_connection and _SEEN_ELSEWHERE in error.message:
                warn_about_translation(instance.host, instance.port)

    async def _warn_if_unreachable(self, desired: DesiredInstance, instance: Instance) -> None:
        """Let the node connect to an instance, and log a warning if every attempt fails."""
        body = wire.encode(provider_wire.Verify(instance.service, instance.id))
        last_failure = ""
        for delay_s in VERIFY_AFTER_S:
            await asyncio.sleep(delay_s)
            connection = self._sender.connection  # The client may have reconnected meanwhile.
            if desired.state != "registered" or connection is None:
                return

            verified = provider_wire.decode_verified(await connection.request(wire.VERIFY, body))
            if verified.reachable:
                return
            if desired.health == "draining":
                return  # A draining instance may have closed its port on purpose.
            last_failure = verified.why

        log.warning(
            "%s is registered at %s, but failed the registry's connection test. %s If consumers "
            "cannot connect either, set host= or, for a hook or a command, $WAYPOST_INSTANCE_HOST "
            "to an address at which they reach the server.",
            instance.id,
            join_host_port(instance.host, instance.port),
            last_failure,
        )

    # Events of the connection

    def connected(self, connection: NodeConnection) -> None:
        """Attach the session to a new connection, and re-register any missing instances."""
        self.disconnected()
        if connection.welcome.cluster != self._cluster:
            self._cluster = connection.welcome.cluster
            self.desired_state.mark_all_missing()

        self._sender.connected(connection)
        for desired in self.desired_state:
            if not desired.has_ended:
                self._fill_in_defaults(desired)
        self._sender.push()

    def disconnected(self) -> None:
        self._sender.disconnected()
        self._notify_waiters()

    def _on_attached(self, attached: provider_wire.Attached) -> None:
        """Register the instances again that are missing from the response to an ATTACH request."""
        self._verify_paused_until = (
            0.0 if attached.can_verify else self._loop.time() + VERIFY_PAUSE_S
        )
        self.desired_state.attached(attached.revision, _incarnations_by_key(attached.holds))
        self._sender.push()

    # Closing

    async def close(self) -> None:
        """Close the session. The registry then removes the session's instances immediately."""
        for task in list(self._tasks):
            task.cancel()

        # Registrations may have followed an ATTACH request that is still in flight.
        await self._attachment.wait_for_response(GOODBYE_S)
        are_crashes_reported = await self._report_crashes()

        # A DETACH request would make an unreported crash look like a planned stop. Without the
        # request, the lease expires, and the registry removes the instances as lost.
        should_detach = self._attachment.is_attached and are_crashes_reported
        connection = self._sender.connection
        self.disconnected()
        if connection is not None and should_detach:
            with suppress(TimeoutError, WaypostError):
                async with silence_timeout(GOODBYE_S):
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
            async with silence_timeout(GOODBYE_S) as silence:
                for desired in crashed:
                    await self.ended(desired)
                    silence.heard()
        return all(desired.has_ended for desired in crashed)

    def _notify_waiters(self) -> None:
        self._changed.set()
        self._changed.clear()


def _incarnations_by_key(holds: list[wire.Holding] | None) -> dict[tuple[str, str], int] | None:
    if holds is None:
        return None
    return {(holding.service, holding.id): holding.incarnation for holding in holds}
