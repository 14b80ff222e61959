"""The blocking client, for scripts, threads and WSGI applications.

Each method runs its asyncio counterpart on the client thread and waits for the result. A blocking
client is thread-safe. Picks read shared memory directly and do not involve the client thread.

A forked child opens its own thread, connection and session on first use, and drops the inherited
connection (``NodeConnection.drop_in_child``). Registrations still belong to the parent, so exiting
their ``with`` block in the child has no effect.
"""

import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Protocol, Self

from waypost._base.os.client_thread import ForkSafeClient, OnClientLoop, client_loop_of
from waypost._base.os.crashes import crash_of
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.native.keys import Key
from waypost._base.protocol.native.locks import LOCK_TTL_S
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.policy import PolicyFunction
from waypost._client.consumer.service import LiveService, StartedCall
from waypost._client.consumer.watch import ChangeQueue
from waypost._client.core import ClientCore
from waypost._client.keys.lock import Lock, hold_blocking
from waypost._client.keys.lock_attempt import LockAttempt
from waypost._client.keys.settings import LiveSettings, SettingsMapping
from waypost._client.keys.watch import KeyQueue
from waypost._client.provider.check import Check
from waypost._client.provider.desired_state import RegistrationState
from waypost._client.provider.registration import Registration, note_crash, request_of
from waypost._client.registry import GRACE_DEFAULT_S, TTL_DEFAULT_S, Registry, core_of
from waypost.errors import Rejected, Unavailable, WaypostError
from waypost.model import Health, Instance, Record, Revision, ServiceName, Source, WatchEvent


class _Blocking[Wrapped: OnClientLoop](Protocol):
    """A blocking wrapper around an asyncio object, which it creates if necessary."""

    def _wrapped(self) -> Wrapped:
        """Return the asyncio object, creating it if necessary."""
        ...


def _waits_for[Wrapped: OnClientLoop, **P, T](
    method: Callable[Concatenate[Wrapped, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[_Blocking[Wrapped], P], T]:
    """Wrap an async method as a blocking method with the same signature and docstring."""

    @wraps(method)
    def wait(self: _Blocking[Wrapped], /, *args: P.args, **kwargs: P.kwargs) -> T:
        wrapped = self._wrapped()  # pyright: ignore[reportPrivateUsage]
        return client_loop_of(wrapped).wait(method(wrapped, *args, **kwargs))

    return wait


class _Recreated[Wrapped: OnClientLoop]:
    """A wrapper that recreates a client-owned object, such as a watch, after a fork."""

    def __init__(
        self, client: ForkSafeClient[Registry], create: Callable[[ClientCore], Wrapped]
    ) -> None:
        self._client = client
        self._create = create
        registry = client.get()
        # The client and its object are one value, so that threads see a matching pair.
        self._live = registry, self._open(core_of(registry))

    def _wrapped(self) -> Wrapped:
        """Return the object of the current process, creating it first after a fork."""
        registry = self._client.get()
        opened_by, wrapped = self._live
        if opened_by is not registry:  # The process has forked, or a test has begun or ended.
            wrapped = self._open(core_of(registry))
            self._live = registry, wrapped
        return wrapped

    def _open(self, core: ClientCore) -> Wrapped:
        return self._create(core)


class BlockingService(_Recreated[LiveService]):
    """A live, thread-safe view of a service for blocking code.

    Create it with ``BlockingRegistry.service``. The view is updated in the background, and serves
    the last known instances while the registry is unreachable. ``records``, ``instances``, ``pick``
    and ``call`` block until the first data arrives, and can raise the same errors as ``ready``.
    """

    def _open(self, core: ClientCore) -> LiveService:
        service = self._create(core)
        # The client keeps watching a service while this weak set has a member.
        service.holders.add(self)
        return service

    def ready(self) -> None:
        """Wait until the instances have been loaded from the registry or the cache.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        self._ready()

    @property
    def name(self) -> ServiceName:
        """The name of the service."""
        return self._wrapped().name

    @property
    def policy(self) -> PolicyName | PolicyFunction:
        """The load-balancing policy that picks instances."""
        return self._wrapped().pool.policy

    @property
    def records(self) -> tuple[Record, ...]:
        """The records of all matching instances, including drained and unhealthy instances."""
        return self._ready().list_records()

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The usable instances of the versions that get calls."""
        return self._ready().called_instances()

    def pick(self, *, key: AffinityKey | None = None) -> Instance:
        """Pick an instance according to the policy.

        The call is not tracked. Use ``call`` instead if the policy should learn from response times
        and failures.

        Args:
            key: The key for the "affinity" policy. Equal keys get the same instance.

        Returns:
            The chosen instance.

        Raises:
            Invalid: A key was passed, and also a policy other than "affinity".
            NoInstance: No instance is available. The message explains why.
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        service = self._ready()
        return service.pool.pick(service.key_for(key)).instance

    def call(self, *, key: AffinityKey | None = None) -> BlockingCall:
        """Pick an instance for a ``with`` block, and record the outcome for load balancing.

        The duration of the block counts as the response time, and an exception counts as a failure
        of the instance.

        Args:
            key: The key for the "affinity" policy. Equal keys get the same instance.

        Returns:
            A context manager that yields the chosen ``Instance``. Entering it raises ``NoInstance``
            if no instance is available.
        """
        return BlockingCall(self._ready, key)

    @property
    def revision(self) -> Revision:
        """The registry revision that this view reflects, or 0 if it is unknown."""
        return self._wrapped().live_view.view.revision

    @property
    def source(self) -> Source | None:
        """The origin of the data, or None before the first data arrives.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable.
        """
        return self._wrapped().live_view.view.source

    @property
    def as_of(self) -> float:
        """The Unix time at which the data was last known to be current, in seconds."""
        return self._wrapped().live_view.as_of_s

    @property
    def age(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return self._wrapped().live_view.age_s

    def _ready(self) -> LiveService:
        return self._wrapped().ready_blocking()


def live_service_of(service: BlockingService) -> LiveService:
    """Wait until a service is ready, and return its ``LiveService``. For internal use only."""
    return service._ready()  # pyright: ignore[reportPrivateUsage]


class BlockingCall:
    """A context manager that picks an instance on entry and records the outcome on exit.

    Create it with ``BlockingService.call``.
    """

    __slots__ = ("_key", "_ready", "_started")

    def __init__(self, ready: Callable[[], LiveService], key: AffinityKey | None) -> None:
        self._ready = ready
        self._key = key
        self._started: StartedCall | None = None

    def __enter__(self) -> Instance:
        service = self._ready()
        self._started = service.begin(service.pick_for_call(self._key))
        return self._started.endpoint.instance

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._started is not None
        self._started.service.end_block(self._started, error)


class BlockingWatch(_Recreated[ChangeQueue]):
    """A blocking iterator over the changes to one service or to all services.

    Create it with ``BlockingRegistry.watch``. It yields an "up" ``WatchEvent`` for each existing
    instance, and then every later change once and in order, even across reconnects. A reader that
    falls far behind receives only the net changes. Iteration ends when the watch is closed, and can
    raise the same errors as ``ready``.

    Iterate from one thread only. In a forked child, the watch restarts with the existing instances.
    """

    _is_closed = False  # Not the queue's flag, because a fork or a test replaces the queue.

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> WatchEvent:
        if self._is_closed or self._client.is_closed or (watch := self._wrapped()).is_closed:
            raise StopIteration
        if not watch.taken:
            client_loop_of(watch).wait(watch.fill())
        try:
            return watch.taken.popleft()
        except IndexError:
            raise StopIteration from None

    def ready(self) -> None:
        """Wait until the current instances are known, even if there are none.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        queue = self._wrapped()
        client_loop_of(queue).wait(queue.ready())

    @property
    def revision(self) -> Revision:
        """The latest registry revision that the watch has received."""
        return self._wrapped().live_view.view.revision

    @property
    def source(self) -> Source | None:
        """The origin of the data, or None before the first data arrives.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable.
        """
        return self._wrapped().live_view.view.source

    @property
    def age(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return self._wrapped().live_view.age_s

    def close(self) -> None:
        """Stop watching, and end the iteration even if another thread is blocked in it.

        Closing twice has no effect.
        """
        self._is_closed = True
        _, queue = self._live
        queue.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BlockingKeyWatch(_Recreated[KeyQueue]):
    """A blocking iterator over the changes to the keys under a prefix.

    Create it with ``BlockingRegistry.watch_keys``. It yields the same as a ``KeyWatch``. Iteration
    ends when the watch is closed, and can raise the same errors as ``ready``.

    Iterate from one thread only. In a forked child, the watch restarts with the existing keys.
    """

    _is_closed = False  # Not the queue's flag, because a fork or a test replaces the queue.

    def _open(self, core: ClientCore) -> KeyQueue:
        queue = self._create(core)
        queue.holders.add(self)
        return queue

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> tuple[str, Key | None]:
        if self._is_closed or self._client.is_closed or (queue := self._wrapped()).is_closed:
            raise StopIteration
        if not queue.taken:
            client_loop_of(queue).wait(queue.fill())
        try:
            return queue.taken.popleft()
        except IndexError:
            raise StopIteration from None

    def ready(self) -> None:
        """Wait until the existing keys are known, even if there are none.

        Raises:
            Denied: The token may not read the whole prefix.
            Rejected: The prefix is too large, or the cluster version is below 4.
            Unavailable: The registry did not respond in time.
        """
        queue = self._wrapped()
        client_loop_of(queue).wait(queue.ready())

    def close(self) -> None:
        """Stop watching, and end the iteration even if another thread is blocked in it.

        Closing twice has no effect.
        """
        self._is_closed = True
        _, queue = self._live
        queue.close_from_any_thread()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BlockingSettings(_Recreated[LiveSettings], SettingsMapping):
    """A live, read-only and thread-safe mapping of the keys under a prefix, for blocking code.

    Create it with ``BlockingRegistry.settings``. It works like ``Settings``, also after a fork.
    Reading blocks until the values are loaded, and can raise the same errors as ``ready``.
    """

    def _open(self, core: ClientCore) -> LiveSettings:
        settings = self._create(core)
        self._holder = settings.hold()
        return settings

    def ready(self) -> None:
        """Wait until the values have been loaded from the registry or the disk cache.

        Raises:
            Denied: The token may not read the whole prefix.
            Rejected: The prefix is too large, or the cluster version is below 4.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        self._snapshot()

    def _settings(self) -> LiveSettings:
        return self._wrapped()

    def _snapshot(self) -> dict[str, str]:
        settings = self._wrapped()
        if not settings.is_ready:
            client_loop_of(settings).wait(settings.ready())
        return settings.snapshot()


class BlockingRegistry:
    """A blocking, thread-safe client for registering, resolving and watching services.

    Create it with ``with waypost.connect() as registry`` or ``waypost.connect().blocking()``. The
    client connects in the background. After a reconnect, it restores its registrations and watches
    automatically. It can be used after a fork, where it opens a new connection.
    """

    def __init__(self, client: ForkSafeClient[Registry]) -> None:
        self._client = client

    # Registering instances

    def register(
        self,
        service: ServiceName,
        *,
        port: int,
        host: str | None = None,
        id: str | None = None,
        weight: float | None = None,
        zone: str = "",
        version: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ports: Mapping[str, int] | None = None,
        ttl: float = TTL_DEFAULT_S,
        grace: float = GRACE_DEFAULT_S,
        health: Health = "passing",
        checks: Sequence[Check] | None = None,
        wait: float | None = None,
    ) -> BlockingRegistration:
        """Register an instance of a service, and keep it registered.

        This blocks until the registry has acknowledged the instance, or until the registration is
        left pending (see ``wait``).

        Args:
            service: The service name, such as "orders" or "team-a/orders".
            port: The port that consumers connect to.
            host: The host name or IP address that consumers connect to. Defaults to the local
                address of the connection to the registry.
            id: The instance id. Passing an existing id supersedes the previous registration. The
                default is derived from the machine's name and the address, once that is known.
            weight: The share of traffic relative to other instances, from 0 to 65535. The "random"
                and "round_robin" policies ignore it, except that 0 always drains the instance. None
                counts as 1.
            zone: The availability zone of the instance.
            version: The version of the software that the instance runs.
            tags: Labels that consumers can filter by.
            meta: Up to 64 key-value pairs that consumers can read and filter by.
            ports: Additional ports by name, such as ``{"metrics": 9100}``.
            ttl: How long the instance stays registered without contact from this client, in seconds
                (0.5 s to 24 h). Pass 0 for a permanent instance, which stays until it is
                deregistered.
            grace: How long the instance stays registered after the connection breaks, in seconds.
                All instances of a client share the shortest ``ttl`` and ``grace``.
            health: The initial health state.
            checks: Health checks for the registry to run. The instance gets no calls until all of
                them pass. They replace any existing checks of the instance, and None leaves those
                checks unchanged.
            wait: How long to wait for an unreachable registry before raising, in seconds. If None,
                a warning is logged instead, and the registration stays "pending" until the registry
                is back. Permanent instances are never left pending.

        Returns:
            The registration. Use it in a ``with`` statement to deregister at the end of the block.

        Raises:
            Invalid: An argument is invalid, or this client has already registered the id.
            Rejected: The registry rejected the instance.
            Denied: The token may not register this service, and ``wait`` is set or ``ttl`` is 0.
                Otherwise, the registration stays "pending" until the grant is added.
            Unavailable: The client is closed, or the registration was not acknowledged in time and
                ``wait`` is set or ``ttl`` is 0. The instance is not registered later.
        """
        registry = self._wrapped()
        pending = registry.register(
            service,
            port=port,
            host=host,
            id=id,
            weight=weight,
            zone=zone,
            version=version,
            tags=tags,
            meta=meta,
            ports=ports,
            ttl=ttl,
            grace=grace,
            health=health,
            checks=checks,
            wait=wait,
        )

        # A blocking caller cannot await 'pending', so run its request on the client thread. If the
        # wait is interrupted, as by Ctrl-C, the request may already have succeeded there. Withdraw
        # it, because the caller gets no object with which to deregister the instance.
        request = request_of(pending)
        try:
            return BlockingRegistration(client_loop_of(registry).wait(request.start()))
        except BaseException:
            request.give_up()
            raise

    deregister = _waits_for(Registry.deregister)
    drain = _waits_for(Registry.drain)
    undrain = _waits_for(Registry.undrain)
    override = _waits_for(Registry.override)
    remove_override = _waits_for(Registry.remove_override)
    overrides = _waits_for(Registry.overrides)
    split = _waits_for(Registry.split)
    remove_split = _waits_for(Registry.remove_split)
    splits = _waits_for(Registry.splits)
    start_rollout = _waits_for(Registry.start_rollout)
    wait_for_rollout = _waits_for(Registry.wait_for_rollout)
    rollout = _waits_for(Registry.rollout)
    rollouts = _waits_for(Registry.rollouts)
    pause_rollout = _waits_for(Registry.pause_rollout)
    resume_rollout = _waits_for(Registry.resume_rollout)
    abort_rollout = _waits_for(Registry.abort_rollout)
    promote_rollout = _waits_for(Registry.promote_rollout)

    # Discovering services

    resolve = _waits_for(Registry.resolve)
    services = _waits_for(Registry.services)
    checks = _waits_for(Registry.checks)

    def service(
        self,
        name: ServiceName,
        policy: PolicyName | PolicyFunction | None = None,
        *,
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        near: str | None = None,
        panic: bool = False,
    ) -> BlockingService:
        """Return a live view of a service, from which instances can be picked.

        The view is updated in the background, so a pick sends no request. Calls with the same
        arguments share one view. The client stops watching the service five minutes after the
        last reference to the view is gone.

        Args:
            name: The service name, such as "orders" or "team-a/orders".
            policy: The load-balancing policy: "least_response_time", "affinity", "random",
                "round_robin", "weighted" or a ``waypost.balance.PolicyFunction``. Defaults to the
                service's setting, or else to "least_response_time".
            tags: Only include instances that have all of these tags.
            zone: Only include instances in this zone.
            version: Only include instances with this version.
            meta: Only include instances whose metadata contains all of these pairs.
            near: The zone to prefer. Other zones receive calls only if this zone has too few usable
                instances. Defaults to ``$WAYPOST_ZONE``.
            panic: If True, also pick critical instances when more than half of the instances are
                critical.

        Returns:
            The view, which blocks on first use until the instances have been loaded.

        Raises:
            Invalid: An argument is invalid.
            Unavailable: The client is closed.
        """
        return BlockingService(
            self._client,
            lambda core: core.service(
                name,
                policy,
                tags=tags,
                zone=zone,
                version=version,
                meta=meta,
                near=near,
                panic=panic,
            ),
        )

    def watch(self, name: ServiceName | None = None) -> BlockingWatch:
        """Watch a service for changes.

        The watch first yields an "up" change for each existing instance, and then every later
        change, once and in order.

        Args:
            name: The service name, or None to watch all services.

        Returns:
            A blocking iterator of changes. Close it when done, or use it in ``with``.

        Raises:
            Invalid: The service name is malformed.
            Unavailable: The client is closed.
        """
        return BlockingWatch(self._client, lambda core: core.watch(name))

    status = _waits_for(Registry.status)

    # Keys and locks

    key = _waits_for(Registry.key)
    keys = _waits_for(Registry.keys)
    put_key = _waits_for(Registry.put_key)
    delete_key = _waits_for(Registry.delete_key)

    def watch_keys(self, prefix: str) -> BlockingKeyWatch:
        """Watch the keys under a prefix.

        The watch first yields ``(name, key)`` for each existing key, and then for each changed
        value, with None for a deleted key. It may skip values that were soon replaced.

        Args:
            prefix: The start of the names, such as "shop/". It may cover up to 10,000 keys and
                4 MiB, and the token must be able to read all of it.

        Returns:
            A blocking iterator of changes. Close it when done, or use it in ``with``.

        Raises:
            Invalid: The prefix is malformed.
            Unavailable: The client is closed.
        """
        return BlockingKeyWatch(self._client, lambda core: core.keys.watch(prefix))

    def settings(self, prefix: str) -> BlockingSettings:
        """Return a live, read-only mapping of the keys under a prefix to their text.

        The mapping is updated in the background, and shows this client's writes as soon as they
        return. It keeps its values during an outage, and caches them on disk for the next start.
        Calls with the same prefix share one watch.

        Args:
            prefix: The start of the names, such as "shop/", which the mapping's names omit. It may
                cover up to 10,000 keys and 4 MiB, and the token must be able to read all of it.

        Returns:
            The mapping, which blocks on first use until the values have been loaded.

        Raises:
            Invalid: The prefix is malformed.
            Unavailable: The client is closed.
        """
        return BlockingSettings(self._client, lambda core: core.keys.settings(prefix))

    def lock(
        self, name: str, *, ttl: float = LOCK_TTL_S, wait: float | None = None
    ) -> AbstractContextManager[Lock]:
        """Hold a lock during a ``with`` block, so that no other program holds it then.

        Waiters get the lock in the order in which they asked. The client renews it in the
        background. If the registry has not confirmed it for two thirds of ``ttl``, it is lost.
        Nothing can interrupt blocking code, so call ``Lock.check`` between the steps of long work.

        Args:
            name: The name of the lock, which is also a key, such as "shop/report". The lock does
                not change that key's value. The lock is not reentrant.
            ttl: The time after which the lock of a dead holder is free, in seconds (5 to 60).
            wait: How long to wait for the lock, in seconds. 0 tries once. None waits without a
                limit, also for an unreachable registry.

        Returns:
            A context manager that yields the ``Lock``, and releases it at the end of the block.

        Raises:
            Invalid: An argument is invalid.
            LockBusy: The lock did not become free within ``wait``, or an enclosing block holds it.
            LockLost: The lock was lost during the block.
            Denied: The token may not write this key.
            Rejected: The cluster version is below 4.
            Unavailable: The registry did not respond within ``wait``, or refuses the token.
        """
        return hold_blocking(LockAttempt(current_core(self).locks, name, ttl, wait))

    # Lifecycle

    def close(self) -> None:
        """Deregister this client's instances, except permanent ones, and disconnect.

        Closing twice has no effect.
        """
        self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if crash := crash_of(error):
            with suppress(WaypostError):  # The client may already be closed.
                current_core(self).note_crash(crash)
        self.close()

    def _wrapped(self) -> Registry:
        return self._client.get()


def current_core(registry: Registry | BlockingRegistry) -> ClientCore:
    """Return the ``ClientCore`` of an asyncio or blocking client. For internal use only."""
    if isinstance(registry, BlockingRegistry):
        registry = registry._wrapped()  # pyright: ignore[reportPrivateUsage]
    return core_of(registry)


class BlockingRegistration:
    """A handle to a registered instance, for blocking code.

    Create it with ``BlockingRegistry.register``. The instance is registered again automatically
    after a reconnect. Exiting a ``with`` block calls ``leave``.

    If another process registers a chosen id, ``state`` becomes "superseded", and methods that
    change the instance raise ``Superseded``. In a forked child they raise ``Rejected``, because the
    registration belongs to the parent.
    """

    def __init__(self, registration: Registration) -> None:
        self._registration = registration
        self._pid = os.getpid()

    @property
    def instance(self) -> Instance:
        """The registered instance, including the incarnation that the registry assigned."""
        return self._registration.instance

    @property
    def state(self) -> RegistrationState:
        """The current state of the registration.

        The state is "pending" until the registry acknowledges the instance, then "registered", and
        "leaving" during deregistration. The final states are "left", "superseded" (another process
        registered the same id) and "refused" (the registry rejected the instance).
        """
        return self._registration.state

    @property
    def error(self) -> WaypostError | None:
        """The error that ended the registration, or None if it is active or ended normally."""
        return self._registration.error

    set_health = _waits_for(Registration.set_health)
    update = _waits_for(Registration.update)
    drain = _waits_for(Registration.drain)
    deregister = _waits_for(Registration.deregister)

    def leave(self) -> None:
        """Deregister the instance on a best-effort basis.

        If the registry does not respond within a second, this logs a warning instead of raising,
        and the instance is left to the registry to evict. In a forked child, this method has no
        effect.
        """
        if os.getpid() == self._pid:
            with suppress(Unavailable):  # Ignore the error if the client is already closed.
                client_loop_of(self._registration).wait(self._registration.leave())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        note_crash(self._registration, crash_of(error))
        self.leave()

    def _wrapped(self) -> Registration:
        """Return the registration, or raise ``Rejected`` in a forked child."""
        if os.getpid() != self._pid:
            raise Rejected(
                f"Instance {self.instance.id!r} belongs to the parent process {self._pid} and "
                "cannot be changed after a fork. Register a separate instance in this process."
            )
        return self._registration
