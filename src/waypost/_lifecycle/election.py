"""Decides which worker of a server registers their common instance, and which one ends it.

This applies to a server that was started without ``waypost run``. Its workers choose one of them
with file locks (see ``workers``), which becomes the *owner* and keeps the instance registered.

A stopping worker cannot know whether the whole server is shutting down or only that worker is being
replaced. The worker therefore waits briefly, and then does one of two things:

- If other workers are still serving, it *hands over*: the instance stays registered, and one of
  them becomes the owner if this worker was.
- Otherwise, it *ends* the instance. Only an owner can do that, so the worker first becomes the
  owner, unless another stopping worker ends the instance in the meantime.

Runs the lifecycle inside a server that was started without ``waypost run``.

All workers of such a server share one instance. One of them is the *owner*, which keeps the
instance registered (``ownership`` chooses it). The owner also writes a shared record of the
instance, with which the other workers can connect to it, and can take over when it stops.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final
from zlib import crc32

from waypost._lifecycle.channel import ChannelAddress, listen
from waypost._lifecycle.lifecycle import RESPONSE_TIMEOUT_S, Lifecycle
from waypost._lifecycle.observed import ObservedServer
from waypost._lifecycle.registrar import Predecessor
from waypost._lifecycle.server import Ending, Events
from waypost._lifecycle.settings import LOOK_S, InstanceSettings
from waypost._lifecycle.sockets import Listening, own_listener
from waypost._lifecycle.workers import (
    SharedInstance,
    SoleWorker,
    Workers,
    join_workers,
    supervisor_id,
)
from waypost._os.client_thread import ClientLoop, has_closed, open_client
from waypost._os.concealed import conceal, reveal
from waypost._os.forks import after_fork
from waypost._os.threads import Flag, OsLock
from waypost.errors import Unavailable

_STOP_STEPS: Final = 5
"""The number of steps in a stop that can each time out if the registry is unreachable."""

SIGNALS_APART_S: Final = 0.5
"""Workers that stop within this time of each other are assumed to be shutting down together.

A server signals all of its workers in quick succession, so half a second is enough.
"""

_members_lock: Final = OsLock()
"""Protects ``_ownerships``, and the members of each ownership."""
_ownerships: Final[dict[tuple[object, ...], "Ownership"]] = {}
"""The ownerships of this process, by the name, registry, address and id of their instance."""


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


after_fork(_ownerships.clear)


class Ownership:
    """Finds or becomes the owner of one instance, on behalf of this process.

    Each observer of the instance in this process (see ``observer``) is a *member*. A member calls
    ``join`` when its server begins to serve, ``find_or_become_owner`` whenever it needs to connect
    to the owner, and ``leave`` when its server stops.

    The last member to leave hands over or ends the instance. The process is then *retired*, which
    means that it never becomes the owner again, and ``has_ended`` is set.
    """

    def __init__(self, settings: InstanceSettings, workers: Workers) -> None:
        self._settings = settings
        self._workers = workers
        self._members: set[object] = set()
        """The observers in this process that have joined and not left."""
        self._owner: Owner | None = None
        """The lifecycle, if this process is the owner."""
        self._is_retired = False
        self._owner_lock = OsLock()
        """Protects the changes of ``_owner`` and ``_is_retired``."""
        self.has_ended = Flag()

    @staticmethod
    def join(member: object, settings: InstanceSettings, listening: Listening) -> "Ownership":
        """Add a member to the ownership of the instance at an address, and return that object."""
        host, port = settings.advertised(listening)
        key = settings.name, settings.get("registry"), host, port, settings.get("id")

        with _members_lock:
            ownership = _ownerships.get(key)
            if ownership is None or not ownership._members:
                ownership = Ownership(settings, _workers_for(settings, listening))
                _ownerships[key] = ownership
            ownership._members.add(member)
            return ownership

    def find_or_become_owner(self) -> ChannelAddress | None:
        """Return the owner's address, after making this process the owner if there is none.

        Return None if this process is retired, or if the workers have no record of an owner.
        """
        with self._owner_lock:
            if not self._is_retired and self._owner is None:
                self._try_to_become_owner()
            if self._is_retired:
                return None

            shared = self._workers.read()
            if shared is None:
                return None
            address, secret = shared.channel
            return ChannelAddress(address, conceal(secret))

    def _try_to_become_owner(self) -> None:
        """Start an ``Owner`` unless another worker has one. The caller holds ``_owner_lock``."""
        if not self._workers.become_owner():
            return

        # Without members, this process is stopping, and wants only to end the instance. An empty
        # record shows that there is no instance to end, so it must not register a new one.
        has_nothing_to_own = not self._members and self._workers.read() is None
        if has_nothing_to_own:
            self._is_retired = True
        else:
            self._owner = Owner.start(self._settings, self._workers)

    def leave(self, member: object, *, drain: bool) -> None:
        """Remove a member. After the last one, hand over or end the instance.

        Args:
            member: The observer. It may call this method again, as when a server exits in the
                middle of a drain. Such a call waits for the last member's call to finish.
            drain: True if the server keeps serving during this call, so that the instance can be
                drained. False if the server has already stopped.
        """
        with _members_lock:
            is_last = self._members == {member}
            self._members.discard(member)

        if is_last:
            try:
                self._hand_over_or_end(drain=drain)
            finally:
                with self._owner_lock:
                    self._is_retired = True
                    self._workers.close()
                self.has_ended.set()
        elif not self._members:
            self._wait_for_last_member(drain=drain)

    def _wait_for_last_member(self, *, drain: bool) -> None:
        """Wait for the thread on which the last member leaves."""
        if drain:
            self.has_ended.wait(None)
            return

        # The server has stopped, so cut short a drain that the other thread may be running.
        if self._owner is not None:
            self._owner.stop("leave")
        self.has_ended.wait(RESPONSE_TIMEOUT_S)

    def _hand_over_or_end(self, *, drain: bool) -> None:
        workers = self._workers
        wait_s = SIGNALS_APART_S if drain else 0
        is_last_worker = _comes_true(lambda: not workers.others_serve(), wait_s)

        # The server may only be restarting this worker, as gunicorn does after max_requests.
        is_replaced = not drain and workers.is_shared and supervisor_id() is not None
        if is_last_worker and not is_replaced:
            self._end_instance(drain=drain)
        else:
            self._hand_over()

    def _hand_over(self) -> None:
        """Retire, and keep the instance registered for another worker."""
        with self._owner_lock:
            self._is_retired = True
        if self._owner is not None:
            self._owner.stop("disconnect")

    def _end_instance(self, *, drain: bool) -> None:
        """Become the owner and deregister the instance, unless another worker does so first."""
        is_decided = _comes_true(self._become_owner_or_retire, longest_stop_s(self._settings))
        if is_decided and self._owner is not None:
            self._owner.stop("drain" if drain else "leave")
            self._workers.note(None)  # The empty record tells the others that the instance is gone.

    def _become_owner_or_retire(self) -> bool:
        """Try to become the owner. Return True on success, or if the instance has already ended."""
        self.find_or_become_owner()
        return self._owner is not None or self._is_retired


def _workers_for(settings: InstanceSettings, listening: Listening) -> Workers:
    """Join the other processes that serve the same instance, if there can be any."""
    if not listening.protocol:  # Celery workers have no address that could tell them apart.
        return SoleWorker()

    host, port = settings.advertised(listening)
    # A chosen port on which this process does not listen belongs to a proxy in front of it.
    is_proxied = "port" in settings.options and own_listener(port) is None
    _, _, registry_without_token = reveal(settings.get("registry", "")).rpartition("@")
    address = crc32(registry_without_token.encode()), host, port, settings.get("id")
    return join_workers(settings.name, address, is_proxied=is_proxied)


def _comes_true(condition: Callable[[], bool], within_s: float) -> bool:
    """Poll a condition, and return True if it holds within the time."""
    ends_s = monotonic() + within_s
    while not condition():
        if monotonic() >= ends_s:
            return False
        Flag().wait(LOOK_S)  # Nobody sets the flag, so this sleeps.
    return True
