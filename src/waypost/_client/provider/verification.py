"""Warns a provider if other machines probably cannot reach an instance that it has registered.

After a registration, the client sends a VERIFY request, which asks the node to connect to the
instance's address. The result only leads to a warning in the log, and never ends the registration.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from waypost._client.link.connection import NodeConnection
from waypost._client.provider.desired_instance import DesiredInstance
from waypost._client.provider.own_host import warn_about_loopback, warn_about_translation
from waypost._net.host_port import join_host_port
from waypost._net.ip import is_loopback
from waypost._os.safe_logging import SafeLogger
from waypost._os.tasks import start_task
from waypost._protocol.native import provider_wire, wire
from waypost.errors import WaypostError
from waypost.model import Instance

log = SafeLogger("waypost.client")

VERIFY_AFTER_S: Final = (0.2, 2.0)
"""The delays before each attempt to verify that the registry can connect to a new instance.

There are two attempts, because many programs register just before they start listening.
"""
VERIFY_PAUSE_S: Final = 1.0
"""How long to skip these attempts after the node has reported that it cannot run a test.

A node limits the number of its tests per second.
"""
_SEEN_ELSEWHERE: Final = "for a registration from"
"""Part of the error with which a node refuses to test an address other than the one it sees."""


class AddressVerifier:
    """Runs one background task for each new instance of a client."""

    def __init__(
        self,
        current_connection: Callable[[], NodeConnection | None],
        wait_while_pending: Callable[[DesiredInstance], Awaitable[None]],
    ) -> None:
        self._current_connection = current_connection
        self._wait_while_pending = wait_while_pending
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._paused_until = 0.0

    def start(self, desired: DesiredInstance) -> None:
        """Start a task that tests an instance once it is registered."""
        task = start_task("connection test", partial(self._verify, desired))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def cancel_all(self) -> None:
        for task in list(self._tasks):
            task.cancel()

    def note_node_capacity(self, *, can_verify: bool) -> None:
        """Record whether the node has reported that it can run another test at the moment."""
        self._paused_until = 0.0 if can_verify else self._loop.time() + VERIFY_PAUSE_S

    async def _verify(self, desired: DesiredInstance) -> None:
        await self._wait_while_pending(desired)
        instance = desired.instance
        connection = self._current_connection()
        local_host = None if connection is None else connection.local_host

        # A node on another machine cannot test a loopback address.
        is_node_remote = local_host is not None and not is_loopback(local_host)
        if is_node_remote and is_loopback(instance.host):
            warn_about_loopback(instance.host, instance.port)
            return
        if self._loop.time() < self._paused_until:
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
            connection = self._current_connection()  # The client may have reconnected meanwhile.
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
