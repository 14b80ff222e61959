"""The same verbs for code that blocks: scripts, threads, WSGI.

Each verb waits for its asyncio twin, which runs on the thread for clients (``client_thread``).  Any
number of threads may use a blocking client.  A pick does not need that thread: it reads the same
memory.

A forked child gets a thread, a connection and a session of its own when it first asks for
something. It lets go of its parent's connection (``Connection.drop_in_child``), and what the parent
registered stays the parent's: in a child, leaving its ``with`` block does nothing.
"""

import os
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from waypost._client.check import Check
from waypost._client.core import ClientCore, open_core
from waypost._client.desired_state import RegistrationState
from waypost._client.live_views import ChangeQueue
from waypost._client.options import ConnectOptions
from waypost._client.registration import Registration, request_of
from waypost._client.registry import GRACE_DEFAULT_S, TTL_DEFAULT_S, Registry, core_of
from waypost._client.service import LiveService, StartedCall, went_well
from waypost._client.thread import CLOSED, OnClientLoop, client_loop_of
from waypost._protocol.agents.descriptions import Description
from waypost.balance import DEFAULT_POLICY, PolicyName
from waypost.errors import Rejected, Unavailable, WaypostError
from waypost.model import Change, Health, Instance, Record, Revision, ServiceName, Source

_T = TypeVar("_T")
_P = ParamSpec("_P")
_Wrapped = TypeVar("_Wrapped", bound=OnClientLoop)
_Wrapped_co = TypeVar("_Wrapped_co", bound=OnClientLoop, covariant=True)


class _Blocking(Protocol[_Wrapped_co]):
    """A blocking object, and the asyncio object that does its work."""

    def _wrapped(self) -> _Wrapped_co:
        """Return that object; make it if necessary."""
        ...


def _waits_for(
    method: Callable[Concatenate[_Wrapped, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[_Blocking[_Wrapped], _P], _T]:
    """Make the blocking form of a method that is awaited: the same arguments, the same result."""

    @wraps(method)
    def wait(self: _Blocking[_Wrapped], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        wrapped = self._wrapped()  # pyright: ignore[reportPrivateUsage]
        return client_loop_of(wrapped).wait(method(wrapped, *args, **kwargs))

    return wait


class _Living(Generic[_Wrapped]):
    """Wraps an object that belongs to a client, and recreates it after a fork."""

    def __init__(self, client: "ForkSafeClient", create: Callable[[ClientCore], _Wrapped]) -> None:
        self._registry = client.registry
        self._create = create
        self._live: tuple[Registry, _Wrapped] | None = None
        self._wrapped()

    def _wrapped(self) -> _Wrapped:
        registry = self._registry()
        if self._live is None or self._live[0] is not registry:
            self._live = registry, self._create(core_of(registry))
        return self._live[1]


class BlockingService(_Living[LiveService]):
    """The instances of a service, as this process knows them now: see ``Service``."""

    def ready(self) -> None:
        """Wait until the instances are known, from the registry or from the cache.

        Raises:
            Unavailable: The registry is unreachable and nothing is cached.
        """
        self._ready()

    @property
    def name(self) -> ServiceName:
        """Which service it is."""
        return self._wrapped().name

    @property
    def policy(self) -> PolicyName:
        """How one is chosen."""
        return self._wrapped().policy

    @property
    def records(self) -> tuple[Record, ...]:
        """All that is registered and meets the conditions, drained and unhealthy ones too."""
        return self._ready().records

    @property
    def instances(self) -> tuple[Instance, ...]:
        """Those that may be picked now."""
        return tuple(endpoint.instance for endpoint in self._ready().pool.endpoints)

    def pick(self) -> Instance:
        """Choose an instance by the policy; ``NoInstance`` says why there is none."""
        return self._ready().pool.pick().instance

    def call(self) -> "BlockingCall":
        """Pick an instance for the body of a ``with``, and learn from how that goes."""
        return BlockingCall(self._ready)

    @property
    def revision(self) -> Revision:
        """The registry's revision that this is as of; 0 if it is not known."""
        return self._wrapped().live_view.view.revision

    @property
    def source(self) -> Source | None:
        """``follower`` while live, ``cache`` or ``disk`` while the registry is away."""
        return self._wrapped().live_view.view.source

    @property
    def as_of(self) -> float:
        """Unix time, in seconds, at which it was last known to be current."""
        return self._wrapped().live_view.as_of_s

    @property
    def age(self) -> float:
        """Seconds since it was last known to be current."""
        return self._wrapped().live_view.age_s

    def _ready(self) -> LiveService:
        service = self._wrapped()
        if not service.is_ready:
            client_loop_of(service).wait(service.ready())
        return service


def live_service_of(service: BlockingService) -> LiveService:
    """Wait until a service is ready and return its internals, for use within the package."""
    return service._ready()  # pyright: ignore[reportPrivateUsage]


class BlockingCall:
    """One call of one instance, from pick to release, for ``with``."""

    __slots__ = ("_ready", "_started")

    def __init__(self, ready: Callable[[], LiveService]) -> None:
        self._ready = ready
        self._started: StartedCall | None = None

    def __enter__(self) -> Instance:
        service = self._ready()
        self._started = service.begin(service.pool.pick())
        return self._started.endpoint.instance

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._started is not None
        self._started.service.end(self._started, went_well(error))


class BlockingWatch(_Living[ChangeQueue]):
    """Every change of a service, for ``for``: see ``Watch``.  Iterate over it in one thread.

    In a forked child it starts again, with what is there.
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if self._live is not None and self._live[1].is_closed:
            raise StopIteration
        watch = self._wrapped()
        if not watch.taken:
            client_loop_of(watch).wait(watch.fill())
        try:
            return watch.taken.popleft()
        except IndexError:
            raise StopIteration from None

    def ready(self) -> None:
        """Wait until the current instances are known, even if there are none.

        Raises:
            Unavailable: The registry is unreachable and nothing is cached.
        """
        queue = self._wrapped()
        client_loop_of(queue).wait(queue.ready())

    @property
    def revision(self) -> Revision:
        """The revision up to which everything has been taken in."""
        return self._wrapped().live_view.view.revision

    @property
    def source(self) -> Source | None:
        """Where it comes from now: ``follower`` if live, else ``cache`` or ``disk``."""
        return self._wrapped().live_view.view.source

    @property
    def age(self) -> float:
        """Seconds since it was last known to be current."""
        return self._wrapped().live_view.age_s

    def close(self) -> None:
        """End it, also for a thread that waits for its next change.  Twice does nothing."""
        if self._live is not None:
            self._live[1].close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BlockingRegistry:
    """A registry, as this process sees it, for blocking code.  Made by ``waypost.connect``."""

    def __init__(self, options: ConnectOptions) -> None:
        self._client = ForkSafeClient(options)

    # Providers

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
        mcp: Description | None = None,
        a2a: Description | None = None,
    ) -> "BlockingRegistration":
        """Register an instance of a service, and keep it registered: see ``Registry.register``.

        Returns once it is done, or left for later.  In ``with registry.register(...):`` it is
        deregistered at the end of the block.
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
            mcp=mcp,
            a2a=a2a,
        )
        request = request_of(pending)
        try:
            return BlockingRegistration(client_loop_of(registry).wait(request.start()))
        except BaseException:
            request.give_up()
            raise

    deregister = _waits_for(Registry.deregister)
    drain = _waits_for(Registry.drain)
    undrain = _waits_for(Registry.undrain)

    # Consumers

    resolve = _waits_for(Registry.resolve)
    services = _waits_for(Registry.services)
    checks = _waits_for(Registry.checks)

    def service(
        self,
        name: ServiceName,
        policy: PolicyName = DEFAULT_POLICY,
        *,
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        near: str | None = None,
        panic: bool = False,
    ) -> BlockingService:
        """Give a live view of a service to pick from: see ``Registry.service``."""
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
        """Follow a service, or all of them: each instance as ``up``, then every change, once."""
        return BlockingWatch(self._client, lambda core: core.watch(name))

    status = _waits_for(Registry.status)

    # Life

    def close(self) -> None:
        """Deregister all that this process registered, and disconnect.  Twice does nothing."""
        self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _wrapped(self) -> Registry:
        return self._client.registry()


def current_core(registry: Registry | BlockingRegistry) -> ClientCore:
    """Return the internals of either kind of client in this process, for use within the package."""
    if isinstance(registry, BlockingRegistry):
        registry = registry._wrapped()  # pyright: ignore[reportPrivateUsage]
    return core_of(registry)


class ForkSafeClient:
    """Opens an asyncio client on first use, and opens another one in a forked child."""

    def __init__(self, options: ConnectOptions) -> None:
        self._options = options
        self._lock = threading.Lock()
        self._registry: Registry | None = None
        self._is_closed = False
        _open_registries.add(self)

    def close(self) -> None:
        """Close the client of this process, if one was opened."""
        _open_registries.discard(self)
        with self._lock:
            registry, self._registry = self._registry, None
            self._is_closed = True
        if registry is not None:
            with suppress(WaypostError):
                client_loop_of(registry).wait(registry.close())

    def registry(self) -> Registry:
        """The asyncio client that does the work, opened when it is first needed."""
        with self._lock:
            if self._is_closed:
                raise Unavailable(CLOSED)
            if self._registry is None:
                self._registry = Registry(open_core(self._options))
            return self._registry

    def abandon_in_child(self) -> None:
        """Forget the client of the parent process: this one will open its own."""
        self._lock = threading.Lock()  # another thread of the parent may have held it
        self._registry = None


class BlockingRegistration:
    """One registered instance, for blocking code: see ``Registration``."""

    def __init__(self, registration: Registration) -> None:
        self._registration = registration
        self._pid = os.getpid()

    @property
    def instance(self) -> Instance:
        """What is registered, with the incarnation that the registry gave it."""
        return self._registration.instance

    @property
    def state(self) -> RegistrationState:
        """``pending``, ``registered``, ``leaving``, ``left``, ``superseded`` or ``refused``."""
        return self._registration.state

    @property
    def error(self) -> WaypostError | None:
        """Why it is not registered any more, if that was not asked for here."""
        return self._registration.error

    set_health = _waits_for(Registration.set_health)
    update = _waits_for(Registration.update)
    drain = _waits_for(Registration.drain)
    deregister = _waits_for(Registration.deregister)

    def leave(self) -> None:
        """Deregister, or if no registry can be told now, leave that to the lease."""
        if os.getpid() == self._pid:
            with suppress(Unavailable):  # closed already, and so deregistered
                client_loop_of(self._registration).wait(self._registration.leave())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()

    def _wrapped(self) -> Registration:
        """The registration, if it is this process that registered it."""
        if os.getpid() != self._pid:
            raise Rejected(
                f"{self.instance.id!r} was registered by process {self._pid}, which this one was "
                "forked from: it is that one's to change; register your own"
            )
        return self._registration


_open_registries: set[ForkSafeClient] = set()


def _abandon_all() -> None:
    for registry in list(_open_registries):
        registry.abandon_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_abandon_all)
