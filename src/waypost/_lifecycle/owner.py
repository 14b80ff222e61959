"""Runs the lifecycle inside a server that was started without ``waypost run``.

All workers of such a server share one instance. One of them is the *owner*, which keeps the
instance registered (``ownership`` chooses it). The owner also writes a shared record of the
instance, with which the other workers can connect to it, and can take over when it stops.
"""

import asyncio
import os
from contextlib import suppress
from time import monotonic
from typing import Final
from zlib import crc32

from waypost._lifecycle.channel import listen
from waypost._lifecycle.drain import RESPONSE_TIMEOUT_S
from waypost._lifecycle.lifecycle import Lifecycle
from waypost._lifecycle.observed import ObservedServer
from waypost._lifecycle.registrar import Predecessor
from waypost._lifecycle.server import Ending, Events
from waypost._lifecycle.settings import LOOK_S, InstanceSettings
from waypost._lifecycle.workers import SharedInstance, Workers, supervisor_id
from waypost._os.client_thread import ClientLoop, has_closed, open_client
from waypost._os.concealed import reveal
from waypost._os.threads import Flag
from waypost.errors import Unavailable

_STOP_STEPS: Final = 5
"""The number of steps in a stop that can each time out if the registry is unreachable."""


class Owner(Events):
    """Runs the lifecycle on Waypost's own thread, and records the instance for other workers."""

    def __init__(
        self, client_loop: ClientLoop, settings: InstanceSettings, workers: Workers
    ) -> None:
        self._client_loop = client_loop
        self._workers = workers
        self._pid = os.getpid()

        listener, self.address = listen()
        self.server = ObservedServer(settings, listener, self.address.secret)
        self._lifecycle = Lifecycle(self.server, self)
        self._registrar = self._lifecycle.registrar
        self._has_updated = Flag()
        """A flag that is set after the first attempt to register the instance."""
        self._has_ended = Flag()

        self._shared = workers.read() or SharedInstance()
        """The record of the instance for all workers. A previous owner may have left it."""
        self._has_predecessor = bool(self._shared.id)
        if self._has_predecessor:
            self._registrar.predecessor = Predecessor(self._shared.id, self._shared.incarnation)
            # The previous owner's readiness holds only for the same version.
            if self._shared.version_checksum == crc32(settings.get("version", "").encode()):
                self._registrar.readiness.verdict = self._shared.state

        self._shared.channel = self.address.address, reveal(self.address.secret)
        self._shared.supervisor = supervisor_id()
        workers.note(self._shared)
        self._task = asyncio.create_task(self._run())

    @staticmethod
    def start(settings: InstanceSettings, workers: Workers) -> "Owner":
        return open_client(lambda client_loop: Owner(client_loop, settings, workers))

    async def _run(self) -> None:
        try:
            await self._lifecycle.run()
        finally:
            has_closed(self)
            self._has_ended.set()

    def updated(self) -> None:
        """Record the latest state of the instance, for a worker that may take it over."""
        registration = self._registrar.registration
        if registration is not None:
            instance = registration.instance
            shared = self._shared
            shared.id = instance.id
            shared.incarnation = instance.incarnation
            shared.state = self._registrar.readiness.verdict
            shared.version_checksum = crc32(instance.version.encode())
            shared.registered_by = self._pid
            self._workers.note(shared)
        self._has_updated.set()

    async def hand_over(self) -> None:
        """Give up the ownership, and wait briefly until another worker has registered."""
        workers = self._workers
        ends_s = monotonic() + 2 * RESPONSE_TIMEOUT_S
        workers.resign()
        while monotonic() < ends_s and workers.others_serve():
            shared = workers.read()
            if shared is None or shared.registered_by != self._pid:
                return
            await asyncio.sleep(LOOK_S)

    def stop(self, ending: Ending) -> None:
        """Block until the lifecycle has ended."""
        if self._has_predecessor:  # The instance must be ours before we can end it.
            self._has_updated.wait(RESPONSE_TIMEOUT_S)
        with suppress(Unavailable):  # The client thread has already stopped.
            self._client_loop.soon(lambda: self._lifecycle.stop(ending))
            self._has_ended.wait(longest_stop_s(self.server.settings))

    async def close(self) -> None:
        """End the lifecycle, because the process exits."""
        self._lifecycle.stop("leave")
        await self._task


def longest_stop_s(settings: InstanceSettings) -> float:
    """Return how long the stop of an owner can take, even if the registry is unreachable."""
    return settings.requests_s + _STOP_STEPS * RESPONSE_TIMEOUT_S
