"""A live view of one service, from which a consumer picks instances.

A watch keeps the view up to date, so a pick only reads memory. Calls made through ``call`` are
counted and timed, and the policy learns from their outcomes.

The client loop updates the view while other threads use it, so updates to the pool take a lock.
An uncontended lock costs about 0.1 microseconds.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic, monotonic_ns, time
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self
from weakref import WeakSet

import msgspec

from waypost._balance.affinity import AffinityKey, CallerKey
from waypost._balance.custom import PolicyFunction
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._balance.policy_names import validate_keyed
from waypost._balance.pool import ServicePool
from waypost._client.consumer.live_views import LiveView
from waypost._client.consumer.pauses import QUIET_S, PauseDetector
from waypost._client.consumer.traffic import FIRST_ATTEMPTS_MAX, TrafficReporter
from waypost._os.client_thread import ClientLoop, on_client_loop
from waypost._os.counter_lock import counter_lock
from waypost._os.safe_logging import SafeLogger, never_raises, report_fault
from waypost._os.threads import OsLock
from waypost._protocol.access.mutual_tls import has_mutual_tls
from waypost._protocol.calls.call_settings import CALLER_KEY, DEFAULT_POLICY, PolicyName
from waypost._protocol.reports.routes import route_of
from waypost._protocol.reports.statuses import CANCELED, EXCEPTION, RESET, TIMEOUT
from waypost._protocol.reports.tally import (
    FAILED,
    LONG_POLL,
    OVERDUE,
    OVERDUE_BUCKET,
    PAGE_PART,
    UNTIMED,
    CallResult,
    PagePart,
    Tally,
    bucket_for,
    is_early,
    long_poll_status,
)
from waypost._protocol.reports.traffic import PATIENCE_S, bucket_of
from waypost._protocol.routing.offers import serving
from waypost._protocol.routing.queries import matching, select
from waypost.errors import NoInstance, Unavailable
from waypost.model import SITE_KEY, Change, Instance, Query, Record, Revision, ServiceName, Source

if TYPE_CHECKING:
    from waypost._client.consumer.certificate import Certificate, CertificateSource

log = SafeLogger("waypost.client")

IDLE_S: Final = 300.0
"""How long a client keeps watching a service that it does not use.

Watching the service again costs one round trip, which is negligible once in five minutes.
"""
EMPTY_IDLE_S: Final = 30.0
"""How long a client keeps watching an unused service that has no instances.

The time is shorter than ``IDLE_S``, because an empty view is of no use during an outage.
"""
_CALLER_SEED: Final = os.urandom(16).hex()
"""Distinguishes the processes of different containers, which often have the same pid."""
_NO_ERRORS: Final = frozenset(("success", "client_error", None))
"""The outcomes that are no failure of the instance. None stands for an abandoned attempt."""


class Service:
    """A live view of a service, from which instances can be picked.

    Create it with ``Registry.service``. The view is updated in the background, and serves the last
    known instances while the registry is unreachable. It is empty until the first data arrives, so
    await ``ready`` before using ``records``, ``instances`` or ``pick``.

    After the process was frozen or the machine has slept, these three block for up to a second
    until the view is current. To keep the event loop running meanwhile, await ``ready`` first.
    """

    def __init__(self, live: "LiveService") -> None:
        self._live = live
        live.holders.add(self)

    @property
    def name(self) -> ServiceName:
        """The full name of the service. It can change until the client has first connected."""
        return self._live.name

    @property
    def policy(self) -> PolicyName | PolicyFunction:
        """The load-balancing policy that picks instances."""
        return self._live.pool.policy

    async def ready(self) -> None:
        """Wait until the instances have been loaded from the registry or the cache.

        Raises:
            Denied: The token may not watch this service.
            Unavailable: The registry is unreachable and nothing is cached.
        """
        await self._live.ready()

    @property
    def records(self) -> tuple[Record, ...]:
        """The records of all matching instances, including drained and unhealthy instances."""
        return self._live.current().listed().records

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The usable instances of the versions that get calls."""
        return self._live.current().called_instances()

    def pick(self, *, key: AffinityKey | None = None) -> Instance:
        """Pick an instance according to the policy, without a request to the registry.

        The call is not tracked. Use ``call`` instead if the policy should learn from response times
        and failures.

        Args:
            key: The key for the "affinity" policy. Equal keys get the same instance.

        Returns:
            The chosen instance.

        Raises:
            Invalid: A key was passed, and also a policy other than "affinity".
            NoInstance: No instance is available, or the view has not been loaded yet.
        """
        live = self._live.current()
        return live.pool.pick(live.key_for(key)).instance

    def call(self, *, key: AffinityKey | None = None) -> "ServiceCall":
        """Pick an instance for an ``async with`` block, and record the outcome for load balancing.

        The duration of the block counts as the response time, and an exception counts as a failure
        of the instance. A cancellation counts as a failure only if the call was already unusually
        slow.

        Args:
            key: The key for the "affinity" policy. Equal keys get the same instance.

        Returns:
            An asynchronous context manager that yields the chosen ``Instance``. Entering it awaits
            ``ready``, and raises ``NoInstance`` if no instance is available.
        """
        return ServiceCall(self._live, key)

    @property
    def revision(self) -> Revision:
        """The registry revision that this view reflects, or 0 if it is unknown."""
        return self._live.live_view.view.revision

    @property
    def source(self) -> Source | None:
        """The origin of the data, or None before the first data arrives.

        This is "follower" while the watch is connected, and "cache" or "disk" while the registry is
        unreachable.
        """
        return self._live.live_view.view.source

    @property
    def as_of(self) -> float:
        """The Unix time at which the data was last known to be current, in seconds."""
        return self._live.live_view.as_of_s

    @property
    def age(self) -> float:
        """The time since the data was last known to be current, in seconds."""
        return self._live.live_view.age_s


class LiveService:
    """The implementation of ``Service``, which holds the instance pool and tracks calls in flight.

    The integrations use this class directly, because they need control over instance selection and
    retries.

    A call consists of one or more attempts. ``begin`` starts tracking an attempt, and its result
    has two uses: ``learn`` passes it to the pool, which balances the load, and ``count`` adds it to
    the traffic report for the registry. ``end`` finishes an attempt and does both, ``release`` only
    counts it, and ``forget`` does neither.

    An attempt is *overdue* if it has had no response for ``OVERDUE_S``. A *page part* is an attempt
    that belongs to the load of a web page. To *catch up* is to wait for the changes that the view
    has missed while the process was paused.
    """

    def __init__(
        self,
        live_view: LiveView,
        query: Query,
        policy: PolicyName | PolicyFunction | None,
        *,
        client_loop: ClientLoop,
        random: Callable[[], float],
        clock_ns: Callable[[], int],
        timeout_s: float,
        pauses: PauseDetector,
        near: str = "",
        panic: bool = False,
        default_policy: PolicyName = DEFAULT_POLICY,
        traffic: TrafficReporter | None = None,
        certificate_source: "Callable[[], CertificateSource] | None" = None,
    ) -> None:
        """Subscribe to a view.

        ``query`` must not filter by health, because the pool applies its own health filter.
        """
        self._client_loop = client_loop
        self.live_view = live_view
        self.query = query

        self._open_source = certificate_source
        """Returns the source of certificates. It is called when an instance first needs one."""
        self._source: CertificateSource | None = None
        self.certificate: Certificate | None = None
        """The latest certificate for mutual TLS, if any instance has needed one."""

        self._reporter = traffic
        self.traffic = traffic
        """The reporter in use. It is None if reports are off, or the instances are static."""
        self._timeout_s = timeout_s
        self._pauses = pauses
        self._has_caught_up = False
        """Whether a user has waited for the loaded view to reach the disk cache."""
        self._reported_run = -1
        """The latest ``TrafficReporter.run`` whose first call has ended, or -1 if there is none.

        A run is the time between two pauses of the process.
        """
        self._first_attempts = 0
        """The number of attempts that the first call of the current run has made."""
        self.records: tuple[Record, ...] = ()
        self._is_listed = False
        """Whether the application has read the list of instances. If so, no change is postponed."""

        self._clock_ns = clock_ns
        self._lock = OsLock()  # The lock is reentrant, so a log handler may call this service.
        self.is_ready = False
        """Whether the pool has been filled from a loaded view."""
        self.is_closed = False
        """Whether the client has been closed. If so, the view no longer receives updates."""
        self.is_released = False
        """Whether the client has stopped updating this object because it was not used."""
        self.holders: WeakSet[object] = WeakSet()
        """The objects, such as an application's handles, that prevent the release."""
        self.idle_s = 0.0
        """The time since the last use, excluding outages. Callers not in ``holders`` reset it."""
        self.in_flight = 0
        """The number of calls in flight, including those to instances that have been removed."""

        self._own_policy: PolicyName | PolicyFunction | None = policy
        """The policy that the application has chosen, or None to use that of the service."""
        self._default_policy: PolicyName = default_policy
        self.pool = ServicePool(
            default_policy,
            random=random,
            clock=clock_ns,
            service=live_view.service,
            zone=near,
            panic=panic,
        )
        self._subscribe(live_view)

    def _subscribe(self, live_view: LiveView) -> None:
        self.pool.on_ejected = self._log_ejection
        self.pool.may_be_outdated = live_view.may_be_outdated
        live_view.on_weights.append(self._weigh)
        live_view.refreshes.append(self.refresh)
        live_view.postponers.append(self._postpone)
        self.refresh()
        if live_view.suspects_in_use[self]:
            live_view.test_suspects()

    @property
    def name(self) -> ServiceName:
        """The name of the service."""
        return self.live_view.service

    async def ready(self) -> None:
        """Wait until the pool has been filled from the registry or the cache, and is current."""
        if not self.is_ready:
            await self._load()
        elif self.must_catch_up():
            await self.catch_up()

    def ready_blocking(self) -> Self:
        """Return this service, after blocking until ``ready`` has returned."""
        if not self.is_ready:
            self._client_loop.wait(self.ready())
        return self.current()

    @on_client_loop
    async def _load(self) -> None:
        await self.live_view.ready(self._timeout_s)
        self.refresh()
        if self._source is not None and not self._source.is_settled.is_set():
            await self._source.is_settled.wait()
            self.refresh()
        await self.catch_up()

    def must_catch_up(self) -> bool:
        """Return True if ``catch_up`` must precede the next pick, and otherwise record the use.

        A service that was used within ``QUIET_S`` cannot have missed much. The comparison has two
        sides, because the system clock can be set back.
        """
        now = time()
        if self._has_caught_up and -QUIET_S < now - self._pauses.used_at < QUIET_S:
            self._pauses.used_at = now
            return False
        return self.is_ready

    def current(self) -> Self:
        """Return this service, after blocking until it has caught up if that is necessary."""
        if self.must_catch_up():
            self.catch_up_blocking()
        return self

    async def catch_up(self, time_left_s: float = 0.0) -> None:
        """Wait until the pool reflects the changes that a pause may have delayed.

        See ``PauseDetector.catch_up``.
        """
        with suppress(Unavailable, TimeoutError):  # A closed or stuck client keeps its last view.
            async with asyncio.timeout(self._pauses.limit_s(time_left_s)):
                await self._client_loop.run(self._catch_up(time_left_s))
        self._note_caught_up()

    def catch_up_blocking(self, time_left_s: float = 0.0) -> None:
        """Block until ``catch_up`` has ended, unless this is the thread that would run it."""
        if not self._client_loop.is_here:
            with suppress(Unavailable):
                work = self._client_loop.submit(self._catch_up(time_left_s))
                work.wait(self._pauses.limit_s(time_left_s))
            self._note_caught_up()

    async def _catch_up(self, time_left_s: float) -> None:
        await self._pauses.catch_up(time_left_s)
        self.live_view.settle(even_if_throttled=True)
        await self.live_view.stored()

    def _note_caught_up(self) -> None:
        self._has_caught_up = self.is_ready
        self._pauses.used_at = time()

    def key_for(self, key: AffinityKey | None) -> AffinityKey | None:
        """Return the key for a pick without a request, which may be that of this process."""
        if key is not None:
            validate_keyed(self._own_policy)
        elif self._own_policy is None and self.live_view.calls.key == CALLER_KEY:
            return caller_key()
        return key

    def pick_for_call(self, key: AffinityKey | None) -> TrackedEndpoint:
        """Pick the instance for a call, and count the call as failed if there is none."""
        try:
            return self.pool.pick(self.key_for(key))
        except NoInstance:
            self.count_failed_call("no_instance")
            raise

    def begin(
        self,
        endpoint: TrackedEndpoint,
        is_timed: bool = True,
        long_poll_until_s: float = 0.0,
        page_part: PagePart | None = None,
    ) -> "StartedCall":
        """Start tracking a call to an endpoint.

        When the call finishes, pass the returned object to ``end`` or ``release``. Only a timed
        call can become overdue. See ``LONG_POLL_SHARE`` for ``long_poll_until_s``.
        """
        if self.live_view.is_choice_wanted:
            self._report_choice(endpoint)

        with counter_lock:
            endpoint.in_flight += 1
            self.in_flight += 1
        started = StartedCall(
            self, endpoint, self._clock_ns(), endpoint.record.instance, long_poll_until_s, page_part
        )

        if is_timed and (traffic := self.traffic) is not None:
            traffic.unanswered.add(started)
            if not traffic.is_scheduled:  # The check is cheaper than the call.
                traffic.schedule()
        return started

    @never_raises
    def _report_choice(self, endpoint: TrackedEndpoint) -> None:
        self.live_view.is_choice_wanted = False
        with suppress(Unavailable):  # The client may be closed.
            self._client_loop.soon(
                partial(self.live_view.report_choice, self.pool.explain(endpoint))
            )

    def note_response(self, started: "StartedCall") -> None:
        """Record that the response headers have arrived, so the call cannot become overdue."""
        if self.traffic is not None:
            self.traffic.unanswered.discard(started)

    @never_raises
    def open_stream(self, started: "StartedCall", latency_ns: int | None) -> None:
        """Record that a call has succeeded so far, and may stay open for a long time."""
        traffic = self.traffic
        instance = started.instance
        if traffic is not None and SITE_KEY not in instance.meta:
            bucket = bucket_for("", latency_ns)
            status = "" if started.page_part is None else PAGE_PART
            key = self.name, instance.id, instance.version, status, bucket
            traffic.tally.open_stream(started, key, monotonic_ns())
            traffic.schedule()

    def count(
        self,
        started: "StartedCall",
        outcome: Outcome | None,
        elapsed_ns: int | None,
        status: str,
        request: tuple[str, str] | None = None,
    ) -> None:
        """Count an attempt for the next traffic report. A finalizer may call this method.

        ``elapsed_ns`` is None if the duration says nothing about the instance. ``status`` is one of
        ``STATUSES``, or "" if the attempt has succeeded or was no longer needed. ``request`` has
        the method and the target, if they are known.
        """
        traffic = self.traffic
        instance = started.instance
        if traffic is None:
            return

        traffic.unanswered.discard(started)
        try:
            # This runs for every request, so its steps are not separate methods.
            name = self.live_view.service
            tally = traffic.tally
            if outcome not in _NO_ERRORS or status == CANCELED:
                bucket = FAILED
            else:
                bucket = UNTIMED if elapsed_ns is None else bucket_of(elapsed_ns)
                if outcome is not None:
                    with counter_lock:
                        tally.calls[name, "answered"] += 1

            if SITE_KEY not in instance.meta:  # Other sites get no reports.
                is_failed_or_slow = status or bucket >= OVERDUE_BUCKET
                if is_failed_or_slow and started.is_long_poll:
                    status = long_poll_status(status, bucket)
                if started.page_part is not None and not status.startswith(LONG_POLL):
                    self._judge_page(tally, started, status)
                    status = PAGE_PART + status

                route = ""
                if bucket == FAILED and request:
                    method, target = request
                    if target:
                        route = route_of(method, target)

                key = name, instance.id, instance.version, status, bucket
                if started in tally.streams:
                    tally.end_stream(started, key, monotonic_ns(), route)
                elif route:
                    tally.count_failure(key, route)
                else:
                    with counter_lock:
                        tally.attempts[key] += 1

            if not traffic.is_scheduled:
                traffic.schedule()
            if self._reported_run != traffic.run:
                self._report_first_call(traffic, has_failed=bucket == FAILED)
        except Exception:  # noqa: BLE001
            report_fault("the traffic counts")

    def _judge_page(self, tally: Tally, started: "StartedCall", status: str) -> None:
        """Let the status of a page part decide whether its page load has failed.

        A stream that ends after it has been open for a long time says nothing about the page load.
        """
        now_ns = monotonic_ns()
        opened_ns = tally.streams.get(started, now_ns)
        is_old_stream = not is_early(now_ns - opened_ns)
        if started.page_part is not None and not is_old_stream:
            row = self.name, started.instance.id, started.instance.version
            tally.judge_page(row, started.page_part, status)

    def count_missing_file(self, started: "StartedCall") -> None:
        """Record that no version has the file that an earlier attempt of a page has requested."""
        if self.traffic is not None and SITE_KEY not in started.instance.meta:
            self._judge_page(self.traffic.tally, started, "404")

    @never_raises
    def count_failed_call(self, result: CallResult = "failed") -> None:
        """Count a call that has failed for good. A finalizer may call this method."""
        if (traffic := self.traffic) is not None and self.is_ready:
            with counter_lock:
                traffic.tally.calls[self.live_view.service, result] += 1
            traffic.schedule()
            if self._reported_run != traffic.run:
                self._report_first_call(traffic, has_failed=True)

    def _report_first_call(self, traffic: TrafficReporter, *, has_failed: bool) -> None:
        """Send a report at once, after an attempt of the first call of a run.

        A failed attempt may be retried, so the first call lasts until an attempt does not fail, or
        for ``FIRST_ATTEMPTS_MAX`` attempts.
        """
        self._first_attempts += 1
        if not has_failed or self._first_attempts >= FIRST_ATTEMPTS_MAX:
            self._reported_run = traffic.run
            self._first_attempts = 0
        traffic.report_now()

    def end_block(self, started: "StartedCall", error: BaseException | None) -> None:
        """End the call of a ``with`` block, which has raised ``error`` or has succeeded."""
        if error is None:
            self.end(started, "success")
            return

        # A cancellation is not an ``Exception``. It fails the call only after ``PATIENCE_S``.
        is_failure = isinstance(error, Exception)
        status = status_of_error(error, otherwise=EXCEPTION)
        outcome: Outcome | None = "failed_after_sending" if is_failure else None
        elapsed_ns = self.end(started, outcome, status, has_response=status == EXCEPTION)

        if status == RESET:
            is_reset = not isinstance(error, ConnectionRefusedError)
            self.note_failed_connection(started.endpoint, is_reset=is_reset)
        if is_failure or elapsed_ns >= PATIENCE_S * 1e9:
            self.count_failed_call()

    @never_raises
    def note_failed_connection(self, endpoint: TrackedEndpoint, *, is_reset: bool = False) -> None:
        """Record that a connection could not be opened, or has broken without a response."""
        if is_reset and not endpoint.seems_down:
            # A working server also causes a single reset, when it closes an idle connection. A
            # reset therefore counts only if two consecutive calls have failed (``seems_down``).
            return

        record = endpoint.record
        note = partial(self.live_view.suspects.note_failure, record)
        with suppress(Unavailable):  # The client may be closed.
            if record.suspect and record.health != "critical":
                self._client_loop.call(note)  # The caller's next pick must not return the instance.
            else:
                self._client_loop.soon(note)

    def end(
        self,
        started: "StartedCall",
        outcome: Outcome | None,
        status: str = "",
        *,
        is_timed: bool = True,
        has_response: bool = False,
        request: tuple[str, str] | None = None,
    ) -> int:
        """Count a call, pass its outcome to the pool, and return its duration in nanoseconds.

        ``has_response`` states that the instance has responded, although the call may have failed.
        """
        started.stop()
        elapsed_ns = self.learn(started, outcome)
        endpoint = started.endpoint
        # Avoid a suspect instance that has failed twice in a row, and has not responded now.
        if endpoint.seems_down and endpoint.record.suspect and not has_response:
            with suppress(Unavailable):  # The client may be closed.
                self._client_loop.soon(partial(self.live_view.suspects.skip, endpoint.record))
        self.count(started, outcome, elapsed_ns if is_timed else None, status, request)
        return elapsed_ns

    def learn(
        self, started: "StartedCall", outcome: Outcome | None, elapsed_ns: int | None = None
    ) -> int:
        """Pass the outcome of a call to the pool, and return its duration in nanoseconds.

        ``outcome`` is None if the caller abandoned the call. ``elapsed_ns`` defaults to the time
        since the call began.
        """
        if elapsed_ns is None:
            elapsed_ns = self._clock_ns() - started.began_ns
        elapsed_ns = max(elapsed_ns, 0)  # A test may have replaced the clock during the call.
        with self._lock:
            try:
                self.pool.learn(started.endpoint, elapsed_ns, outcome)
            except Exception:  # noqa: BLE001
                report_fault("the statistics of an instance")
        return elapsed_ns

    @never_raises
    def note_overdue(self, started: "StartedCall") -> None:
        """Pass a call that has had no response for ``OVERDUE_S`` to the pool."""
        with self._lock:
            self.pool.note_overdue(started.endpoint, started.began_ns)

    def release(self, started: "StartedCall", *, is_timed: bool = True) -> None:
        """Count a call, and stop tracking it without affecting the choice of instances."""
        self.count(started, None, self._clock_ns() - started.began_ns if is_timed else None, "")
        started.stop()

    def forget(self, started: "StartedCall") -> None:
        """Stop tracking a call without counting it."""
        if self.traffic is not None:
            self.traffic.unanswered.discard(started)
            self.traffic.tally.forget_stream(started)
        started.stop()

    def unsubscribe_if_idle(self, elapsed_s: float) -> bool:
        """Add to the idle time, and unsubscribe from the view if the limit is exceeded.

        Return True if the service was released.
        """
        is_used = self.holders or self.in_flight or self.pool.callers_instance
        self.idle_s = 0.0 if is_used else self.idle_s + elapsed_s

        has_instances = self.records or self.pool.endpoints
        limit_s = IDLE_S if has_instances else EMPTY_IDLE_S
        if self.idle_s > limit_s:
            self.is_released = True
            self.live_view.on_weights.remove(self._weigh)
            self.live_view.refreshes.remove(self.refresh)
            self.live_view.postponers.remove(self._postpone)
            if self._source is not None:
                self._source.on_change.remove(self.refresh)
            del self.live_view.suspects_in_use[self]
            self.live_view.test_suspects()
        return self.is_released

    def listed(self) -> Self:
        """Apply the postponed changes, postpone none from now on, and return this service."""
        self._is_listed = True
        if self.live_view.is_postponed:
            with suppress(Unavailable):  # The client may be closed.
                self._client_loop.soon(partial(self.live_view.settle, even_if_throttled=True))
            self.catch_up_blocking()
        return self

    def called_instances(self) -> tuple[Instance, ...]:
        """Return the instances in the pool without the spares."""
        records = [endpoint.record for endpoint in self.listed().pool.endpoints]
        return tuple(record.instance for record in serving(records, self.live_view.rule))

    def _weigh(self, weights: dict[str, float]) -> None:
        with self._lock:
            self.pool.weigh(weights)

    def _log_ejection(self, endpoint: TrackedEndpoint) -> None:
        outcome = endpoint.why or f"ejected because {endpoint.ejection.why}"
        log.warning("Instance %s/%s was %s.", self.name, endpoint.id, outcome)

    def _postpone(self, change: Change) -> bool:
        """Offer a change to the pool, and return True if the pool needs no refresh for it yet."""
        if self.certificate or self.live_view.calls.mtls or has_mutual_tls(change.record.instance):
            return False  # Only ``refresh`` decides whether a call can use the instance.
        is_gone = change.kind == "down" or not matching([change.record], self.query)
        with self._lock:
            return not self._is_listed and self.pool.postpone(change.record, is_gone=is_gone)

    def _reachable(self, records: Sequence[Record]) -> tuple[Sequence[Record], str]:
        """Return the records that a call can use under mutual TLS, and why others were omitted.

        The reason is "" if none was omitted. This method also opens the source of certificates when
        an instance first needs one, and updates ``certificate``.
        """
        why = ""
        with_tls = [record for record in records if has_mutual_tls(record.instance)]
        if self.live_view.calls.mtls and len(with_tls) < len(records):
            records = with_tls
            why = (
                f"The service {self.name!r} enforces mutual TLS, and has no usable instance with "
                "it at this site. Start one with 'waypost run --mtls'."
            )
        if self._open_source is None or not with_tls:
            return records, why

        if self._source is None:
            self._source = self._open_source()
            self._source.on_change.append(self.refresh)

        certificate = self._source.current
        if certificate is not None:
            self.certificate = certificate
            return records, why

        without_tls = [record for record in records if not has_mutual_tls(record.instance)]
        why = f"The client has no certificate for mutual TLS. {self._source.error or ''}".strip()
        return without_tls, why

    def refresh(self) -> None:
        """Update the records and the pool from the view."""
        registered = self.live_view.view.records.values()
        is_static = self.live_view.is_static
        # A static instance has no tags or version, and stands in for all instances.
        records = tuple(registered if is_static else select(registered, self.query))
        self.traffic = None if is_static else self._reporter

        rule = self.live_view.rule
        suspects = self.live_view.suspects
        suspects.update()
        lost = select(suspects.lost.values(), self.query)
        candidates = suspects.marked((*records, *lost))
        candidates, why_fewer = self._reachable(candidates)

        is_local = not any(record.site for record in records)  # Other sites get no reports.
        can_report = is_local and self.traffic is not None and self.live_view.can_report
        excluded = len(registered) - len(records)

        with self._lock:
            self.pool.service = self.name
            self.pool.set_policy(
                self._own_policy or self.live_view.calls.policy or self._default_policy
            )
            self.pool.replace(
                candidates, excluded=excluded, rule=rule, can_report=can_report, why_fewer=why_fewer
            )
            # Other threads take ``records`` or ``is_ready`` as a sign that the pool is filled. Both
            # are therefore set last, and only once the first request for a certificate has ended.
            is_settled = self.is_ready or self._source is None or self._source.is_settled.is_set()
            is_ready = is_settled and self.live_view.view.source is not None
            self.records = records if is_settled else ()
            self.is_ready = is_ready

        in_use = [endpoint.record for endpoint in self.pool.endpoints if endpoint.record.suspect]
        self.live_view.suspects_in_use[self] = in_use


def connections_to_drained(traffic: TrafficReporter, live_view: LiveView) -> dict[str, int]:
    """Count the open streams and tunnels to each draining instance of a view."""
    counts = Counter[str]()
    for call in traffic.tally.streams.copy():
        if not isinstance(call, StartedCall) or call.service.live_view is not live_view:
            continue
        instance = call.instance
        record = live_view.view.records.get((instance.service, instance.id))
        if record is not None and record.health == "draining":
            counts[instance.id] += 1
    return dict(counts)


def caller_key() -> CallerKey:
    """Return the affinity key of this process."""
    return CallerKey(f"{_CALLER_SEED} {os.getpid()}")


def status_of_error(error: BaseException, *, otherwise: str) -> str:
    """Return the status of an attempt that has ended with an exception."""
    if not isinstance(error, Exception):
        return CANCELED
    # The timeout errors of the client libraries have no common base class.
    if "Timeout" in type(error).__name__:
        return TIMEOUT
    return RESET if isinstance(error, ConnectionError) else otherwise


class StartedCall(msgspec.Struct, frozen=True, gc=False, eq=False):
    """A call in flight."""

    service: LiveService
    endpoint: TrackedEndpoint
    began_ns: int
    instance: Instance
    """The instance as it was registered when the call began."""
    long_poll_until_s: float = 0.0
    page_part: PagePart | None = None

    @property
    def is_long_poll(self) -> bool:
        return monotonic() < self.long_poll_until_s

    def stop(self) -> None:
        """Stop counting the call as in flight. A finalizer may call this method."""
        with counter_lock:
            self.endpoint.in_flight -= 1
            self.service.in_flight -= 1

    def count_overdue(self) -> None:
        """Count the call as overdue for the pool and the next traffic report."""
        service = self.service
        instance = self.instance
        service.note_overdue(self)
        if (traffic := service.traffic) is not None and SITE_KEY not in instance.meta:
            status = "" if self.page_part is None else PAGE_PART
            if self.is_long_poll:
                status = LONG_POLL
            key = service.name, instance.id, instance.version, status, OVERDUE
            traffic.tally.count(key)


class ServiceCall:
    """An async context manager that picks an instance on entry and records the outcome on exit.

    Create it with ``Service.call``.
    """

    __slots__ = ("_key", "_service", "_started")

    def __init__(self, service: LiveService, key: AffinityKey | None) -> None:
        self._service = service
        self._key = key
        self._started: StartedCall | None = None

    async def __aenter__(self) -> Instance:
        await self._service.ready()
        self._started = self._service.begin(self._service.pick_for_call(self._key))
        return self._started.endpoint.instance

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        assert self._started is not None
        self._service.end_block(self._started, error)
