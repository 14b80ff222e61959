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
from waypost._client.desired_state import State
from waypost._client.live_views import Watch
from waypost._client.options import ConnectOptions
from waypost._client.registration import Registration
from waypost._client.registry import GRACE_DEFAULT_S, TTL_DEFAULT_S, Registry, open_registry
from waypost._client.service import Service, StartedCall, went_well
from waypost._client.thread import CLOSED, OnClientLoop
from waypost._protocol.agents.descriptions import Description
from waypost.balance import DEFAULT_POLICY, Endpoint
from waypost.errors import Rejected, Unavailable, WaypostError
from waypost.model import Change, Health, Instance, Record, Revision, ServiceName, Source

_T = TypeVar("_T")
_P = ParamSpec("_P")
_Wrapped = TypeVar("_Wrapped", bound=OnClientLoop)
_Wrapped_co = TypeVar("_Wrapped_co", bound=OnClientLoop, covariant=True)


class _Blocking(Protocol[_Wrapped_co]):
    """A blocking object, and the asyncio object that does its work."""

    def wrapped(self) -> _Wrapped_co:
        """Return that object; make it if necessary."""
        ...


def _waits_for(
    verb: Callable[Concatenate[_Wrapped, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[_Blocking[_Wrapped], _P], _T]:
    """Make the blocking form of a method that is awaited: the same arguments, the same result."""

    @wraps(verb)
    def wait(self: _Blocking[_Wrapped], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        wrapped = self.wrapped()
        return wrapped.client_loop.wait(verb(wrapped, *args, **kwargs))

    return wait


class _Living(Generic[_Wrapped]):
    """Something that belongs to a registry, and begins anew in another one, as after a fork."""

    def __init__(
        self, registry: Callable[[], Registry], begin: Callable[[Registry], _Wrapped]
    ) -> None:
        self._registry = registry
        self._begin = begin
        self._live: tuple[Registry, _Wrapped] | None = None
        self.wrapped()

    def wrapped(self) -> _Wrapped:
        """The asyncio object that does the work."""
        registry = self._registry()
        if self._live is None or self._live[0] is not registry:
            self._live = registry, self._begin(registry)
        return self._live[1]


class BlockingService(_Living[Service]):
    """The instances of a service, as this process knows them now: see ``Service``."""

    ready = _waits_for(Service.ready)

    @property
    def name(self) -> ServiceName:
        """Which service it is."""
        return self.wrapped().name

    @property
    def policy(self) -> str:
        """How one is chosen."""
        return self.wrapped().policy

    @property
    def records(self) -> tuple[Record, ...]:
        """All that is registered and meets the conditions, drained and unhealthy ones too."""
        return self._ready().records

    @property
    def instances(self) -> tuple[Instance, ...]:
        """Those that may be picked now."""
        return self._ready().instances

    def pick(self) -> Instance:
        """Choose an instance by the policy; ``NoInstance`` says why there is none."""
        return self._ready().pick()

    def call(self) -> "BlockingCall":
        """Pick an instance for the body of a ``with``, and learn from how that goes."""
        return BlockingCall(self)

    def choose(self) -> tuple[Service, Endpoint]:
        """Choose as ``pick`` does, for ``Service.begin``."""
        service = self._ready()
        return service, service.choose()

    @property
    def revision(self) -> Revision:
        """The registry's revision that this is as of; 0 if it is not known."""
        return self.wrapped().revision

    @property
    def source(self) -> Source | None:
        """``follower`` while live, ``cache`` or ``disk`` while the registry is away."""
        return self.wrapped().source

    @property
    def as_of(self) -> float:
        """Unix time, in seconds, at which it was last known to be current."""
        return self.wrapped().as_of

    @property
    def age(self) -> float:
        """Seconds since it was last known to be current."""
        return self.wrapped().age

    def _ready(self) -> Service:
        service = self.wrapped()
        if not service.is_ready:
            service.client_loop.wait(service.ready())
        return service


class BlockingCall:
    """One call of one instance, from pick to release, for ``with``."""

    __slots__ = ("_service", "_started")

    def __init__(self, service: BlockingService) -> None:
        self._service = service
        self._started: StartedCall | None = None

    def __enter__(self) -> Instance:
        service, endpoint = self._service.choose()
        self._started = service.begin(endpoint)
        return self._started.endpoint.instance

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._started is not None
        self._started.service.end(self._started, went_well(error))


class BlockingWatch(_Living[Watch]):
    """Every change of a service, for ``for``: see ``Watch``.  Iterate over it in one thread.

    In a forked child it starts again, with what is there.
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        if self._live is not None and self._live[1].is_closed:
            raise StopIteration
        watch = self.wrapped()
        if not watch.taken:
            watch.client_loop.wait(watch.fill())
        try:
            return watch.taken.popleft()
        except IndexError:
            raise StopIteration from None

    ready = _waits_for(Watch.ready)

    @property
    def revision(self) -> Revision:
        """The revision up to which everything has been taken in."""
        return self.wrapped().revision

    @property
    def source(self) -> Source | None:
        """Where it comes from now: ``follower`` if live, else ``cache`` or ``disk``."""
        return self.wrapped().source

    @property
    def age(self) -> float:
        """Seconds since it was last known to be current."""
        return self.wrapped().age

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
        self._options = options
        self._lock = threading.Lock()
        self._registry: Registry | None = None
        self._is_closed = False
        _open_registries.add(self)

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
        registry = self.wrapped()
        registering = registry.register(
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
        try:
            return BlockingRegistration(registry.client_loop.wait(registering.start()))
        except BaseException:
            registering.give_up()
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
        policy: str = DEFAULT_POLICY,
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
            self.wrapped,
            lambda registry: registry.service(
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
        return BlockingWatch(self.wrapped, lambda registry: registry.watch(name))

    status = _waits_for(Registry.status)

    # Life

    def close(self) -> None:
        """Deregister all that this process registered, and disconnect.  Twice does nothing."""
        _open_registries.discard(self)
        with self._lock:
            registry, self._registry = self._registry, None
            self._is_closed = True
        if registry is not None:
            with suppress(WaypostError):
                registry.client_loop.wait(registry.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def wrapped(self) -> Registry:
        """The asyncio client that does the work, opened when it is first needed."""
        with self._lock:
            if self._is_closed:
                raise Unavailable(CLOSED)
            if self._registry is None:
                self._registry = open_registry(self._options)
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
    def state(self) -> State:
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
                self._registration.client_loop.wait(self._registration.leave())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.leave()

    def wrapped(self) -> Registration:
        """The registration, if it is this process that registered it."""
        if os.getpid() != self._pid:
            raise Rejected(
                f"{self.instance.id!r} was registered by process {self._pid}, which this one was "
                "forked from: it is that one's to change; register your own"
            )
        return self._registration


_open_registries: set[BlockingRegistry] = set()


def _abandon_all() -> None:
    for registry in list(_open_registries):
        registry.abandon_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_abandon_all)
