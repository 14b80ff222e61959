"""A live view of one service, from which a consumer picks instances.

A watch keeps it current; while the registry is away it has what was last known, and says so.  A
pick only reads memory: it sends no request and does not wait.  Calls made through ``call`` are
counted, timed and always released, and the policy learns from them.

The client's loop updates the view while other threads pick from it.  ``Pool`` needs a lock for
that; one that is free costs a tenth of a microsecond.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import RLock
from types import TracebackType

import msgspec

from waypost._client.live_views import LiveView
from waypost._client.thread import ClientLoop, on_client_loop
from waypost._protocol.queries import select
from waypost.balance import Endpoint, PolicyName, Pool
from waypost.errors import Unavailable
from waypost.model import Instance, Query, Record, Revision, ServiceName, Source

log = logging.getLogger("waypost.client")


class Service:
    """The instances of a service, as this process knows them now."""

    def __init__(self, live: "LiveService") -> None:
        self._live = live
        self._pool = live.pool

    @property
    def name(self) -> ServiceName:
        """The name of the service."""
        return self._live.name

    @property
    def policy(self) -> PolicyName:
        """The load-balancing policy that picks instances."""
        return self._live.policy

    async def ready(self) -> None:
        """Wait until the instances are known, from the registry or from the cache.

        Raises:
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._live.ready()

    @property
    def records(self) -> tuple[Record, ...]:
        """All that is registered and meets the conditions, drained and unhealthy ones too."""
        return self._live.records

    @property
    def instances(self) -> tuple[Instance, ...]:
        """Those that may be picked now."""
        return tuple(endpoint.instance for endpoint in self._pool.endpoints)

    def pick(self) -> Instance:
        """Choose an instance by the policy; ``NoInstance`` says why there is none.

        Nothing is counted: for a policy that learns (``least_response_time``), use ``call``.
        """
        return self._pool.pick().instance

    def call(self) -> "ServiceCall":
        """Pick an instance for the body of an ``async with``, and learn from how that goes.

        The time that the body takes is the response time; an exception is a failure of the
        instance, and so is a cancellation after a longer time than answers take.
        """
        return ServiceCall(self._live)

    @property
    def revision(self) -> Revision:
        """The registry's revision that this is as of; 0 if it is not known."""
        return self._live.live_view.view.revision

    @property
    def source(self) -> Source | None:
        """``follower`` while a watch keeps it current, ``cache`` or ``disk`` while the registry is
        away, None before anything is known."""
        return self._live.live_view.view.source

    @property
    def as_of(self) -> float:
        """Unix time, in seconds, at which it was last known to be current."""
        return self._live.live_view.as_of_s

    @property
    def age(self) -> float:
        """Seconds since it was last known to be current."""
        return self._live.live_view.age_s


class LiveService:
    """The state behind a ``Service``: its pool of instances, and the accounting of calls.

    The integrations use it directly, because they pick, retry and end calls themselves.
    """

    def __init__(
        self,
        live_view: LiveView,
        query: Query,
        policy: PolicyName,
        *,
        client_loop: ClientLoop,
        random: Callable[[], float],
        clock_ns: Callable[[], int],
        timeout_s: float,
        near: str = "",
        panic: bool = False,
    ) -> None:
        """``query`` asks for ``any`` health: which of them may be picked is the pool's to say."""
        self._client_loop = client_loop
        self.live_view = live_view
        self._query = query
        self._timeout_s = timeout_s
        self.records: tuple[Record, ...] = ()
        self._clock_ns = clock_ns
        self._lock = RLock()  # a handler of the log may call this very service
        self.is_ready = False
        """Whether anything is known, and has come through to the pool."""
        self.is_closed = False
        """Whether its client is closed, so that it changes no more."""
        self.policy: PolicyName = policy
        self.pool = Pool(
            policy, random=random, clock=clock_ns, service=live_view.service, zone=near, panic=panic
        )
        self.pool.on_ejected = self._log_ejection
        live_view.on_weights.append(self._weigh)
        live_view.refreshes.append(self.refresh)
        self.refresh()

    @property
    def name(self) -> ServiceName:
        """Which service it is."""
        return self.live_view.service

    async def ready(self) -> None:
        """Wait until the pool has been filled from the registry or the cache."""
        if not self.is_ready:
            await self._begin()

    @on_client_loop
    async def _begin(self) -> None:
        await self.live_view.ready(self._timeout_s)
        self.refresh()

    def begin(self, endpoint: Endpoint) -> "StartedCall":
        """Count a call to an endpoint. It must be passed to ``end`` or ``release`` later."""
        if self.live_view.is_choice_wanted:
            self.live_view.is_choice_wanted = False
            with suppress(Unavailable):  # the client is closed
                self._client_loop.soon(
                    partial(self.live_view.report_choice, self.pool.explain(endpoint))
                )
        endpoint.in_flight += 1  # CPython 3.10 and later switch no threads within this statement
        return StartedCall(self, endpoint, self._clock_ns())

    def end(self, started: "StartedCall", ok: bool | None) -> int:
        """Count the call as over, and learn from it; ``ok`` is None if its caller gave up.

        Returns how many nanoseconds it took.
        """
        endpoint, now_ns = started.endpoint, self._clock_ns()
        elapsed_ns = now_ns - started.began_ns
        with self._lock:
            if ok is None:
                self.pool.abandon(endpoint, elapsed_ns)
            else:
                self.pool.finish(endpoint, elapsed_ns, ok)
        return elapsed_ns

    def release(self, started: "StartedCall") -> None:
        """Count the call as over, and learn nothing: a stream's duration is no response time."""
        with self._lock:
            self.pool.abandon(started.endpoint)

    def _weigh(self, weights: dict[str, float]) -> None:
        with self._lock:
            self.pool.weigh(weights)

    def _log_ejection(self, endpoint: Endpoint) -> None:
        log.warning("%s/%s: %s", self.name, endpoint.id, endpoint.why or endpoint.why_ejected)

    def refresh(self) -> None:
        """Take what the view has become."""
        records = tuple(select(self.live_view.view.records.values(), self._query))
        with self._lock:
            self.records = records
            self.pool.replace(records)
            self.is_ready = self.live_view.view.source is not None


class StartedCall(msgspec.Struct, frozen=True, gc=False, eq=False):
    """A call under way."""

    service: LiveService
    endpoint: Endpoint
    began_ns: int


class ServiceCall:
    """One call of one instance, from pick to release, for ``async with``."""

    __slots__ = ("_service", "_started")

    def __init__(self, service: LiveService) -> None:
        self._service = service
        self._started: StartedCall | None = None

    async def __aenter__(self) -> Instance:
        await self._service.ready()
        self._started = self._service.begin(self._service.pool.pick())
        return self._started.endpoint.instance

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._started is not None
        self._service.end(self._started, went_well(error))


def went_well(error: BaseException | None) -> bool | None:
    """Say how a call ended: answered, failed, or None if its caller gave up."""
    if error is None:
        return True
    return False if isinstance(error, Exception) else None
