"""Chooses the registrar of a server that was started without ``waypost run``, and runs it.

The workers choose one of them with file locks (see ``workers``). The registrar writes a
``SharedInstance``, with which the others can connect to it, and can take over when it stops.

A stopping worker cannot know whether the whole server is shutting down or only that worker is being
replaced. The worker therefore waits briefly, and then does one of two things:

- If other workers are still serving, the instance stays registered, and one of them becomes the
  registrar if this worker was.
- Otherwise, it ends the instance. Only a registrar can do that, so the worker first becomes the
  registrar, unless another stopping worker ends the instance in the meantime.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Final
from zlib import crc32

from waypost._base.os.client_thread import ClientLoop, has_closed, open_client
from waypost._base.os.concealed import conceal, reveal
from waypost._base.os.forks import after_fork
from waypost._base.os.threads import Flag, OsLock
from waypost._client.lifecycle.channel import ChannelAddress, listen
from waypost._client.lifecycle.lifecycle import RESPONSE_TIMEOUT_S, Lifecycle
from waypost._client.lifecycle.observed import ObservedServer
from waypost._client.lifecycle.registrar import Predecessor
from waypost._client.lifecycle.server import Ending, Events
from waypost._client.lifecycle.settings import LOOK_S, InstanceSettings
from waypost._client.lifecycle.sockets import Listening, own_listener
from waypost._client.lifecycle.workers import (
    SharedInstance,
    SoleWorker,
    Workers,
    join_workers,
    supervisor_id,
)
from waypost.errors import Unavailable

# The number of steps in a stop that can each time out if the registry is unreachable.
_STOP_STEPS: Final = 5

# Workers that stop within this time of each other are assumed to be shutting down together. A
# server signals all of its workers in quick succession, so half a second is enough.
SIGNALS_APART_S: Final = 0.5

_members_lock: Final = OsLock()  # Protects `_elections`, and the members of each election.

# The elections of this process, by the name, registry, address and id of their instance.
_elections: Final[dict[tuple[object, ...], Election]] = {}


class EmbeddedRegistrar(Events):
    """Runs the lifecycle on Waypost's own thread, and shares the instance with other workers."""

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
        self._has_ended = Flag()

        # The instance as all workers see it. A previous registrar may have left it.
        self._shared = workers.read() or SharedInstance()

        self._has_predecessor = bool(self._shared.id)
        if self._has_predecessor:
            self._registrar.predecessor = Predecessor(self._shared.id, self._shared.incarnation)
            # The previous registrar's readiness holds only for the same version.
            if self._shared.version_checksum == crc32(settings.get("version", "").encode()):
                self._registrar.readiness = self._shared.state

        self._shared.channel = self.address.address, reveal(self.address.secret)
        self._shared.supervisor = supervisor_id()
        workers.note(self._shared)
        self._task = asyncio.create_task(self._run())

    @staticmethod
    def start(settings: InstanceSettings, workers: Workers) -> EmbeddedRegistrar:
        return open_client(lambda client_loop: EmbeddedRegistrar(client_loop, settings, workers))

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
            shared.state = self._registrar.readiness
            shared.version_checksum = crc32(instance.version.encode())
            shared.registered_by = self._pid
            self._workers.note(shared)
        self._has_updated.set()

    async def hand_over(self) -> None:
        """Resign, and wait briefly until another worker has registered."""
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
    """Return how long a registrar's stop can take, even if the registry is unreachable."""
    return settings.requests_s + _STOP_STEPS * RESPONSE_TIMEOUT_S


after_fork(_elections.clear)


class Election:
    """Finds or becomes the registrar of one instance, on behalf of this process.

    The election's members are the observers of the instance in this process (see ``observer``).
    Each calls ``join`` when its server begins to serve, ``find_or_become_registrar`` whenever it
    needs to connect to the registrar, and ``leave`` when its server stops.

    The last member to leave hands over or ends the instance. The process then retires: it never
    becomes the registrar again, and ``has_ended`` is set.
    """

    def __init__(self, settings: InstanceSettings, workers: Workers) -> None:
        self._settings = settings
        self._workers = workers
        # The observers in this process that have joined and not left.
        self._members: set[object] = set()

        # The lifecycle, if this process is the registrar.
        self._registrar: EmbeddedRegistrar | None = None

        self._is_retired = False
        self._registrar_lock = OsLock()  # Protects the changes of `_registrar` and `_is_retired`.
        self.has_ended = Flag()

    @staticmethod
    def join(member: object, settings: InstanceSettings, listening: Listening) -> Election:
        """Add a member to the election for the instance at an address, and return that election."""
        host, port = settings.advertised(listening)
        key = settings.name, settings.get("registry"), host, port, settings.get("id")

        with _members_lock:
            election = _elections.get(key)
            if election is None or not election._members:
                election = Election(settings, _workers_for(settings, listening))
                _elections[key] = election
            election._members.add(member)
            return election

    def find_or_become_registrar(self) -> ChannelAddress | None:
        """Return the registrar's address, after making this process the registrar if there is none.

        Return None if this process is retired, or if the workers know no registrar.
        """
        with self._registrar_lock:
            if not self._is_retired and self._registrar is None:
                self._try_to_become_registrar()
            if self._is_retired:
                return None

            shared = self._workers.read()
            if shared is None:
                return None
            address, secret = shared.channel
            return ChannelAddress(address, conceal(secret))

    def _try_to_become_registrar(self) -> None:
        """Start registering, unless another worker does. The caller holds ``_registrar_lock``."""
        if not self._workers.become_registrar():
            return

        # Without members, this process is stopping, and wants only to end the instance. An empty
        # file shows that there is no instance to end, so it must not register a new one.
        has_no_instance = not self._members and self._workers.read() is None
        if has_no_instance:
            self._is_retired = True
        else:
            self._registrar = EmbeddedRegistrar.start(self._settings, self._workers)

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
                with self._registrar_lock:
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
        if self._registrar is not None:
            self._registrar.stop("leave")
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
        with self._registrar_lock:
            self._is_retired = True
        if self._registrar is not None:
            self._registrar.stop("disconnect")

    def _end_instance(self, *, drain: bool) -> None:
        """Deregister the instance as its registrar, unless another worker does so first."""
        is_decided = _comes_true(self._become_registrar_or_retire, longest_stop_s(self._settings))
        if is_decided and self._registrar is not None:
            self._registrar.stop("drain" if drain else "leave")
            self._workers.note(None)  # The empty file tells the others that the instance is gone.

    def _become_registrar_or_retire(self) -> bool:
        """Return True once this process is the registrar, or if the instance has already ended."""
        self.find_or_become_registrar()
        return self._registrar is not None or self._is_retired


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
    ends_s = monotonic() + within_s
    while not condition():
        if monotonic() >= ends_s:
            return False
        Flag().wait(LOOK_S)  # Nobody sets the flag, so this sleeps.
    return True
