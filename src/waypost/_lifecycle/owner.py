"""Runs the lifecycle inside a server that was started without ``waypost run``.

All workers of such a server share one instance. They choose one of them with file locks (see
``workers``), which becomes the *owner* and keeps the instance registered. ``Ownership`` is each
worker's part in that choice, and ``Owner`` exists only in the chosen worker.

A stopping worker cannot know whether the whole server is shutting down or only that worker is being
replaced. The worker therefore waits briefly. If other workers are still serving after the wait, one
of them takes over the instance. Otherwise, the owner drains it.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final
from zlib import crc32

from waypost._lifecycle.channel import ChannelAddress, listen
from waypost._lifecycle.drain import RESPONSE_TIMEOUT_S
from waypost._lifecycle.lifecycle import Lifecycle
from waypost._lifecycle.observed import ObservedServer
from waypost._lifecycle.registrar import Predecessor
from waypost._lifecycle.server import Ending, Events
from waypost._lifecycle.settings import LOOK_S, InstanceSettings
from waypost._lifecycle.sockets import Listening, own_listener
from waypost._lifecycle.workers import SharedInstance, SoleWorker, join_workers, supervisor_id
from waypost._os.client_thread import ClientLoop, has_closed, open_client
from waypost._os.concealed import conceal, reveal
from waypost._os.forks import after_fork
from waypost._os.threads import Flag, OsLock
from waypost.errors import Unavailable

SIGNALS_APART_S: Final = 0.5
"""Workers that stop within this time of each other are assumed to be shutting down together.

A server signals all of its workers in quick succession, so half a second is enough.
"""
_STOP_STEPS: Final = 5
"""The number of steps in a stop that can each time out if the registry is unreachable."""


class Owner(Events):
    """Runs the lifecycle on Waypost's own thread, and records the instance for the other workers.

    ``workers`` is the connection to those workers, and a plain ``SoleWorker`` if there are none.
    """

    def __init__(
        self, client_loop: ClientLoop, settings: InstanceSettings, workers: SoleWorker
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
                self._registrar.verdict = self._shared.state

        self._shared.channel = self.address.address, reveal(self.address.secret)
        self._shared.supervisor = supervisor_id()
        workers.note(self._shared)
        self._task = asyncio.create_task(self._run())

    @staticmethod
    def start(settings: InstanceSettings, workers: SoleWorker) -> "Owner":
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
            shared.state = self._registrar.verdict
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
            self._has_ended.wait(_longest_stop_s(self.server.settings))

    async def close(self) -> None:
        """End the lifecycle, because the process exits."""
        self._lifecycle.stop("leave")
        await self._task


class Ownership:
    """Finds or becomes the owner of one instance, on behalf of this process.

    Each observer of the instance in this process (see ``observer``) is a *member*. A member calls
    ``join`` when its server begins to serve, ``find_owner`` whenever it needs a connection to the
    owner, and ``leave`` when its server stops. The last member to leave ends the instance or hands
    it over, and then sets ``has_ended``.
    """

    def __init__(self, settings: InstanceSettings, workers: SoleWorker) -> None:
        self._settings = settings
        self._workers = workers
        self._members: set[object] = set()
        """The observers in this process that have joined and not left."""
        self._owner: Owner | None = None
        """The lifecycle, if this process is the owner."""
        self._lock = OsLock()
        self._may_own = True
        """False once this process is done with the instance, and must not take it over again."""
        self.has_ended = Flag()

    @staticmethod
    def join(member: object, settings: InstanceSettings, listening: Listening) -> "Ownership":
        """Add a member to the ownership of the instance at an address, and return that object."""
        host, port = settings.advertised(listening)
        key = settings.name, settings.get("registry"), host, port, settings.get("id")

        with _lock:
            ownership = _ownerships.get(key)
            if ownership is None or not ownership._members:
                ownership = Ownership(settings, _workers_for(settings, listening))
                _ownerships[key] = ownership
            ownership._members.add(member)
            return ownership

    def find_owner(self) -> ChannelAddress | None:
        """Return the owner's address, after making this process the owner if there is none."""
        with self._lock:
            if self._may_own and self._owner is None and self._workers.become_owner():
                if self._members or self._workers.read() is not None:
                    self._owner = Owner.start(self._settings, self._workers)
                else:  # The previous owner has ended the instance.
                    self._may_own = False

            shared = self._workers.read() if self._may_own else None
            if shared is None:
                return None
            address, secret = shared.channel
            return ChannelAddress(address, conceal(secret))

    def leave(self, member: object, *, drain: bool) -> None:
        """Remove an observer. After the last one, end the instance or hand it over."""
        with _lock:
            is_last = self._members == {member}
            self._members.discard(member)

        if is_last:
            try:
                self._end(drain=drain)
            finally:
                with self._lock:
                    self._may_own = False
                    self._workers.close()
                self.has_ended.set()
        elif not self._members:
            # Another thread is ending the instance. Wait for it, and cut its drain short if this
            # caller's server no longer serves.
            if not drain and self._owner is not None:
                self._owner.stop("leave")
            self.has_ended.wait(None if drain else RESPONSE_TIMEOUT_S)

    def _end(self, *, drain: bool) -> None:
        """Hand the instance over if other workers go on, and otherwise drain or deregister it."""
        workers = self._workers
        wait_s = SIGNALS_APART_S if drain else 0
        is_alone = _comes_true(lambda: not workers.others_serve(), wait_s)

        # The server may only be restarting this worker, as gunicorn does after max_requests.
        is_replaced = not drain and workers.is_shared and supervisor_id() is not None
        if not is_alone or is_replaced:
            with self._lock:
                self._may_own = False
            if self._owner is not None:
                self._owner.stop("disconnect")
            return

        # This is the last worker, but only the owner can end the instance.
        is_decided = _comes_true(self._claim_unless_ended, _longest_stop_s(self._settings))
        if is_decided and self._owner is not None:
            self._owner.stop("drain" if drain else "leave")
            workers.note(None)  # The empty record tells the others that the instance has ended.

    def _claim_unless_ended(self) -> bool:
        """Try to become the owner. Return True on success, or if the instance has already ended."""
        self.find_owner()
        return self._owner is not None or not self._may_own


def _workers_for(settings: InstanceSettings, listening: Listening) -> SoleWorker:
    """Join the other processes that serve the same instance, if there can be any."""
    if not listening.protocol:  # Celery workers have no address that could tell them apart.
        return SoleWorker()

    host, port = settings.advertised(listening)
    # A chosen port on which this process does not listen belongs to a proxy in front of it.
    is_proxied = "port" in settings.options and own_listener(port) is None
    _, _, registry_without_token = reveal(settings.get("registry", "")).rpartition("@")
    address = crc32(registry_without_token.encode()), host, port, settings.get("id")
    return join_workers(settings.name, address, is_proxied=is_proxied)


def _longest_stop_s(settings: InstanceSettings) -> float:
    return settings.requests_s + _STOP_STEPS * RESPONSE_TIMEOUT_S


def _comes_true(condition: Callable[[], bool], within_s: float) -> bool:
    """Poll a condition, and return True if it holds within the time."""
    ends_s = monotonic() + within_s
    while not condition():
        if monotonic() >= ends_s:
            return False
        Flag().wait(LOOK_S)  # Nobody sets the flag, so this sleeps.
    return True


_lock: Final = OsLock()
_ownerships: Final[dict[tuple[object, ...], Ownership]] = {}
"""The ownerships of this process, by the name, registry, address and id of their instance."""
after_fork(_ownerships.clear)
