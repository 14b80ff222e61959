"""Holds the instance pool of one service, and tracks the attempts that are made with it.

The client loop updates the pool while other threads use it, so updates to the pool take a lock.
An uncontended lock costs about 0.1 microseconds.
"""

import os
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final, NamedTuple, Self
from weakref import WeakSet

import msgspec

from waypost._base.os.client_thread import ClientLoop, on_client_loop
from waypost._base.os.counter_lock import counter_lock
from waypost._base.os.safe_logging import SafeLogger, never_raises, report_fault
from waypost._base.os.threads import OsLock
from waypost._base.protocol.access.mutual_tls import has_mutual_tls
from waypost._base.protocol.calls.call_settings import CALLER_KEY, DEFAULT_POLICY, PolicyName
from waypost._base.protocol.reports.statuses import CANCELED, EXCEPTION, RESET, TIMEOUT
from waypost._base.protocol.reports.tally import CallResult, PagePart
from waypost._base.protocol.reports.traffic import PATIENCE_S
from waypost._base.protocol.routing.offers import serving
from waypost._base.protocol.routing.queries import matching, select
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.balance.affinity import AffinityKey, CallerKey
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.policy import PolicyFunction
from waypost._client.balance.policy_names import validate_keyed
from waypost._client.balance.pool import ServicePool
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.pauses import Freshness, PauseDetector
from waypost._client.consumer.traffic import ServiceTraffic, TrafficReporter
from waypost.errors import NoInstance, Unavailable
from waypost.model import Change, Instance, Query, Record, ServiceName
lazy from waypost._client.consumer.certificate import Certificate, CertificateKeeper
lazy from waypost._client.consumer.spares import Spares

log = SafeLogger("waypost.client")

# How long a client keeps watching a service that it does not use. Watching the service again costs
# one round trip, which is negligible once in five minutes.
IDLE_S: Final = 300.0

# How long a client keeps watching an unused service that has no instances. The time is shorter than
# `IDLE_S`, because an empty view is of no use during an outage.
EMPTY_IDLE_S: Final = 30.0

# Distinguishes the processes of different containers, which often have the same pid.
_CALLER_SEED: Final = os.urandom(16).hex()


class Reachable(NamedTuple):
    records: Sequence[Record]
    why_fewer: str  # Why other records were omitted, or "" if none was.


class ServiceTls:
    """The client certificate for one ``LiveService``. It is requested when an instance needs it."""

    def __init__(
        self, open_keeper: Callable[[], CertificateKeeper] | None, on_change: Callable[[], None]
    ) -> None:
        """Start without a certificate.

        ``on_change`` is called if the certificate or its error changes.
        """
        self._open_keeper = open_keeper
        self._on_change = on_change
        self._keeper: CertificateKeeper | None = None

        # The latest certificate, if any instance has needed one.
        self.certificate: Certificate | None = None

    @property
    def is_pending(self) -> bool:
        """Whether a certificate is needed, and the first request for it has not ended yet."""
        return self._keeper is not None and not self._keeper.is_settled.is_set()

    @property
    def spares(self) -> Spares | None:
        """The client's unused TLS connections, if any instance has needed a certificate."""
        return None if self._keeper is None else self._keeper.spares

    async def wait_for_first_request(self) -> None:
        """Wait until the first request has ended with a certificate or an error."""
        if self._keeper is not None:
            await self._keeper.is_settled.wait()

    def select_reachable(
        self, service: ServiceName, records: Sequence[Record], *, is_enforced: bool
    ) -> Reachable:
        """Omit the records that a call cannot use, and update ``certificate`` if any needs it.

        If the service enforces mutual TLS, the instances without it are omitted. If the client has
        no certificate, the instances with mutual TLS are omitted.
        """
        why = ""
        with_tls = [record for record in records if has_mutual_tls(record.instance)]
        if is_enforced and len(with_tls) < len(records):
            records = with_tls
            why = (
                f"The service {service!r} enforces mutual TLS, and has no usable instance with "
                "it at this site. Start one with 'waypost run --mtls'."
            )
        if self._open_keeper is None or not with_tls:
            return Reachable(records, why)

        if self._keeper is None:
            self._keeper = self._open_keeper()
            self._keeper.on_change.append(self._on_change)

        certificate = self._keeper.current
        if certificate is not None:
            self.certificate = certificate
            return Reachable(records, why)

        without_tls = [record for record in records if not has_mutual_tls(record.instance)]
        why = f"The client has no certificate for mutual TLS. {self._keeper.error or ''}".strip()
        return Reachable(without_tls, why)

    def close(self) -> None:
        """Stop calling ``on_change``."""
        if self._keeper is not None:
            self._keeper.on_change.remove(self._on_change)


class _Called(NamedTuple):
    """The instances that get calls, with the values from which they were selected."""

    endpoints: tuple[TrackedEndpoint, ...]
    rule: RoutingRule | None
    instances: tuple[Instance, ...]


class LiveService:
    """The implementation of ``Service``, which holds the instance pool and tracks attempts.

    The integrations use this class directly, because they need control over instance selection and
    retries. It subscribes to the service's ``LiveView``, until the client finds it unused.

    ``begin`` starts tracking an attempt, and one of these methods must finish it:

    - ``end`` passes the result to the pool, which balances the load, and to the traffic report.
    - ``forget`` does neither.
    - ``StartedCall.stop`` leaves it to the caller to inform the pool and the traffic report.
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
        certificate_keeper: Callable[[], CertificateKeeper] | None = None,
    ) -> None:
        """Subscribe to a view.

        ``query`` must not filter by health, because the pool applies its own health filter.
        """
        self.live_view = live_view
        self.query = query
        self._client_loop = client_loop
        self._clock_ns = clock_ns
        self._timeout_s = timeout_s
        self.freshness = Freshness(live_view, pauses, client_loop, lambda: self.is_ready)
        self.tls = ServiceTls(certificate_keeper, on_change=self.refresh)
        self.traffic = ServiceTraffic(live_view, traffic)

        # The pool
        self._lock = OsLock()  # The lock is reentrant, so a log handler may call this service.

        # The policy that the application has chosen, or None to use that of the service.
        self._own_policy: PolicyName | PolicyFunction | None = policy

        self._default_policy: PolicyName = default_policy
        self.pool = ServicePool(
            default_policy,
            random=random,
            clock=clock_ns,
            service=live_view.service,
            zone=near,
            panic=panic,
        )

        # The records that match the query, as of the latest refresh.
        self.records: tuple[Record, ...] = ()

        self._called = _Called((), None, ())
        self._may_postpone = True  # Whether small changes may skip a refresh. See `_postpone`.

        # The life cycle
        self.is_ready = False  # Whether the pool has been filled from a loaded view.

        # Whether the client has been closed. If so, the view no longer receives updates.
        self.is_closed = False

        # The release of an unused service

        # Whether the client has stopped updating this object because it was not used.
        self.is_released = False

        # The objects, such as an application's handles, that prevent the release.
        self.holders: WeakSet[object] = WeakSet()

        # The time since the last use, excluding outages. Callers not in `holders` reset it.
        self.idle_s = 0.0

        # The number of open attempts, including those at instances that have been removed.
        self.in_flight = 0

        self._subscribe()

    @property
    def name(self) -> ServiceName:
        return self.live_view.service

    # Following the view

    def _subscribe(self) -> None:
        self.pool.on_ejected = self._log_ejection
        self.pool.may_be_outdated = self.live_view.may_be_outdated

        subscribers = self.live_view.subscribers
        subscribers.on_weights.append(self._weigh)
        subscribers.refreshes.append(self.refresh)
        subscribers.change_appliers.append(self._postpone)

        self.refresh()
        if self._suspects_in_pool():
            self.live_view.test_suspects()

    def unsubscribe_if_idle(self, elapsed_s: float) -> bool:
        """Add to the idle time, and unsubscribe from the view if the limit is exceeded.

        Return True if the service was released.
        """
        # With the affinity key of the caller, the process sticks to one instance, which only this
        # pool remembers (``callers_instance``).
        is_used = self.holders or self.in_flight or self.pool.callers_instance
        self.idle_s = 0.0 if is_used else self.idle_s + elapsed_s

        has_instances = self.records or self.pool.endpoints
        limit_s = IDLE_S if has_instances else EMPTY_IDLE_S
        if self.idle_s > limit_s:
            self.is_released = True
            self._unsubscribe()
        return self.is_released

    def _unsubscribe(self) -> None:
        subscribers = self.live_view.subscribers
        subscribers.on_weights.remove(self._weigh)
        subscribers.refreshes.remove(self.refresh)
        subscribers.change_appliers.remove(self._postpone)
        self.tls.close()

        del subscribers.suspects_by_pool[self]
        self.live_view.test_suspects()

    def refresh(self) -> None:
        """Fill ``records`` and the pool again from the view."""
        live_view = self.live_view
        all_records = live_view.view.records.values()
        # A static instance has no tags or version, and stands in for all instances.
        matches = tuple(all_records if live_view.is_static else select(all_records, self.query))
        self.traffic.set_enabled(not live_view.is_static)

        rule = live_view.rule
        self.traffic.follow_rollout(rule, self._clock_ns)
        reachable = self._select_for_pool(matches)
        is_local = not any(record.site for record in matches)  # Other sites get no reports.
        can_report = is_local and self.traffic.reporter is not None and live_view.can_report

        with self._lock:
            self.pool.service = self.name
            self.pool.set_policy(self._own_policy or live_view.calls.policy or self._default_policy)
            self.pool.replace(
                reachable.records,
                excluded=len(all_records) - len(matches),
                rule=rule,
                can_report=can_report,
                why_fewer=reachable.why_fewer,
            )
            self._publish_records(matches)

        live_view.subscribers.suspects_by_pool[self] = self._suspects_in_pool()

    def _publish_records(self, matches: tuple[Record, ...]) -> None:
        """Set ``records`` and ``is_ready``, which tell other threads that the pool is filled.

        A service with mutual TLS is not ready until the first request for a certificate has ended,
        because the pool omits the instances that need the certificate until then.
        """
        awaits_first_certificate = not self.is_ready and self.tls.is_pending
        if awaits_first_certificate:
            self.records = ()
        else:
            self.records = matches
            self.is_ready = self.live_view.is_loaded

    def _select_for_pool(self, matches: tuple[Record, ...]) -> Reachable:
        """Add the lost instances to the query's matches, and omit those that TLS rules out."""
        suspects = self.live_view.suspects
        suspects.update()

        # If the registry has lost its data, the instances that it used to list may still work.
        lost = select(suspects.lost.records.values(), self.query)
        marked = suspects.mark_avoided((*matches, *lost))
        is_enforced = bool(self.live_view.calls.mtls)
        return self.tls.select_reachable(self.name, marked, is_enforced=is_enforced)

    def _suspects_in_pool(self) -> list[Record]:
        return [endpoint.record for endpoint in self.pool.endpoints if endpoint.record.suspect]

    def _postpone(self, change: Change) -> bool:
        """Offer a change to the pool, and return True if the next refresh can be postponed.

        A refresh of a large service is slow, so the pool absorbs changes that barely affect picks.
        """
        live_view = self.live_view
        if self.tls.certificate or live_view.calls.mtls or has_mutual_tls(change.record.instance):
            return False  # Only ``refresh`` decides whether a call can use the instance.

        is_gone = change.kind == "down" or not matching([change.record], self.query)
        with self._lock:
            return self._may_postpone and self.pool.postpone(change.record, is_gone=is_gone)

    def _weigh(self, weights: dict[str, float]) -> None:
        with self._lock:
            self.pool.weigh(weights)

    def _log_ejection(self, endpoint: TrackedEndpoint) -> None:
        # ``endpoint.why`` is the pool's complete phrase for the instance's state, if it has one.
        state = endpoint.why or f"ejected because {endpoint.ejection.why}"
        log.warning("Instance %s/%s was %s.", self.name, endpoint.id, state)

    # Waiting for current data

    async def ready(self) -> None:
        """Wait until the pool has been filled from the registry or the cache, and is current."""
        if not self.is_ready:
            await self._load()
        elif self.freshness.must_catch_up():
            await self.freshness.catch_up()

    def ready_blocking(self) -> Self:
        """Return this service, after blocking until ``ready`` has returned."""
        if not self.is_ready:
            self._client_loop.wait(self.ready())
        return self.current()

    @on_client_loop
    async def _load(self) -> None:
        """Fill the pool for the first time."""
        await self.live_view.ready(self._timeout_s)
        self.refresh()
        if self.tls.is_pending:
            await self.tls.wait_for_first_request()
            self.refresh()
        await self.freshness.catch_up()

    def current(self) -> Self:
        """Return this service, after blocking for an update if the process was frozen."""
        if self.freshness.must_catch_up():
            self.freshness.catch_up_blocking()
        return self

    # Listing and picking instances

    def list_records(self) -> tuple[Record, ...]:
        """Return the matching records, after blocking for a postponed refresh if there is one."""
        self._stop_postponing()
        return self.records

    def called_instances(self) -> tuple[Instance, ...]:
        """Return the instances that get calls, without those that only stand by for a failure.

        The result is the same object until the next refresh.
        """
        self._stop_postponing()
        called = self._called
        endpoints = self.pool.endpoints
        rule = self.live_view.rule
        if called.endpoints is not endpoints or called.rule is not rule:
            records = serving([endpoint.record for endpoint in endpoints], rule)
            called = _Called(endpoints, rule, tuple(record.instance for record in records))
            self._called = called
        return called.instances

    def _stop_postponing(self) -> None:
        """Run a postponed refresh, and postpone no more, because a list must show every change."""
        self._may_postpone = False
        scheduler = self.live_view.scheduler
        if scheduler.is_postponed:
            with suppress(Unavailable):  # The client may be closed.
                self._client_loop.soon(scheduler.flush)
            self.freshness.catch_up_blocking()

    def key_for(self, key: AffinityKey | None) -> AffinityKey | None:
        """Validate the caller's affinity key, or use this process's if the service asks for it."""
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

    # Tracking attempts

    def begin(
        self,
        endpoint: TrackedEndpoint,
        is_timed: bool = True,
        long_poll_until_s: float = 0.0,
        page_part: PagePart | None = None,
    ) -> StartedCall:
        """Start tracking an attempt, which the caller must finish as the class describes.

        Args:
            is_timed: Whether the attempt becomes overdue if it has no response for ``OVERDUE_S``.
            long_poll_until_s: The monotonic time until which waiting is normal for this attempt.
            page_part: The load of a web page to which the attempt belongs, if any.
        """
        if self.live_view.is_choice_wanted:
            self._report_choice(endpoint)

        with counter_lock:
            endpoint.in_flight += 1
            self.in_flight += 1
        started = StartedCall(
            self, endpoint, self._clock_ns(), endpoint.record.instance, long_poll_until_s, page_part
        )

        if is_timed and (reporter := self.traffic.reporter) is not None:
            reporter.unanswered.add(started)
            if not reporter.is_scheduled:  # The check is cheaper than the call.
                reporter.schedule()
        return started

    @never_raises
    def _report_choice(self, endpoint: TrackedEndpoint) -> None:
        """Explain to the web console, which has asked for a sample, why an instance was picked."""
        self.live_view.is_choice_wanted = False
        with suppress(Unavailable):  # The client may be closed.
            self._client_loop.soon(
                partial(self.live_view.report_choice, self.pool.explain(endpoint))
            )

    def end(
        self,
        started: StartedCall,
        outcome: Outcome | None,
        status: str = "",
        *,
        is_timed: bool = True,
        has_response: bool = False,
        request: tuple[str, str] | None = None,
    ) -> int:
        """Finish an attempt, and return its duration in nanoseconds.

        ``has_response`` states that the instance has responded, although the attempt may have
        failed. See ``ServiceTraffic.count`` for the other arguments.
        """
        started.stop()
        elapsed_ns = self.learn(started, outcome)

        endpoint = started.endpoint
        has_failed_twice = endpoint.seems_down
        if has_failed_twice and endpoint.record.suspect and not has_response:
            with suppress(Unavailable):  # The client may be closed.
                self._client_loop.soon(partial(self.live_view.suspects.skip, endpoint.record))

        self.traffic.count(started, outcome, elapsed_ns if is_timed else None, status, request)
        return elapsed_ns

    def forget(self, started: StartedCall) -> None:
        """Finish an attempt without counting it."""
        self.traffic.forget(started)
        started.stop()

    def end_block(self, started: StartedCall, error: BaseException | None) -> None:
        """End the single attempt of a ``with`` block, which has raised ``error`` or succeeded."""
        if error is None:
            self.end(started, "success")
            return

        is_failure = isinstance(error, Exception)  # A cancellation is not an ``Exception``.
        outcome: Outcome | None = "failed_after_sending" if is_failure else None
        status = status_of_error(error, otherwise=EXCEPTION)
        # If the error is no timeout, cancellation or connection error, assume that it was raised
        # because of the instance's response.
        has_response = status == EXCEPTION
        elapsed_ns = self.end(started, outcome, status, has_response=has_response)

        if status == RESET:  # This status covers every ``ConnectionError``, even a refusal.
            was_refused = isinstance(error, ConnectionRefusedError)
            self.note_failed_connection(started.endpoint, is_reset=not was_refused)
        # A cancellation fails the call only if the caller has waited for ``PATIENCE_S``.
        if is_failure or elapsed_ns >= PATIENCE_S * 1e9:
            self.count_failed_call()

    def learn(
        self, started: StartedCall, outcome: Outcome | None, elapsed_ns: int | None = None
    ) -> int:
        """Pass the outcome of an attempt to the pool, and return its duration in nanoseconds.

        ``outcome`` is None if the caller abandoned the attempt. ``elapsed_ns`` defaults to the time
        since the attempt began.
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
    def note_overdue(self, started: StartedCall) -> None:
        """Pass an attempt that has had no response for ``OVERDUE_S`` to the pool."""
        with self._lock:
            self.pool.note_overdue(started.endpoint, started.began_ns)

    @never_raises
    def note_failed_connection(self, endpoint: TrackedEndpoint, *, is_reset: bool = False) -> None:
        """Record that a connection could not be opened, or has broken without a response."""
        has_failed_twice = endpoint.seems_down
        if is_reset and not has_failed_twice:
            return  # A working server also causes a single reset, by closing an idle connection.

        record = endpoint.record
        note_failure = partial(self.live_view.suspects.note_failure, record)
        is_suspect_in_use = record.suspect and record.health != "critical"
        with suppress(Unavailable):  # The client may be closed.
            if is_suspect_in_use:
                # The failure can remove the instance from the pool. Block until the client loop
                # has done that, so that the caller's next pick does not return the instance.
                self._client_loop.call(note_failure)
            else:
                self._client_loop.soon(note_failure)

    @never_raises
    def count_failed_call(self, result: CallResult = "failed") -> None:
        """Count a call that will make no further attempt. A finalizer may call this method."""
        if self.is_ready:
            self.traffic.count_failed_call(result)


class StartedCall(msgspec.Struct, frozen=True, gc=False, eq=False):
    """One attempt of a call, while it is in flight."""

    service: LiveService
    endpoint: TrackedEndpoint
    began_ns: int
    instance: Instance  # The instance as it was registered when the attempt began.
    long_poll_until_s: float = 0.0
    page_part: PagePart | None = None

    @property
    def is_long_poll(self) -> bool:
        return monotonic() < self.long_poll_until_s

    def stop(self) -> None:
        """Stop counting the attempt as in flight. A finalizer may call this method."""
        with counter_lock:
            self.endpoint.in_flight -= 1
            self.service.in_flight -= 1

    def count_overdue(self) -> None:
        """Count the attempt as overdue for the pool and the next traffic report."""
        self.service.note_overdue(self)
        self.service.traffic.count_overdue(self)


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
    return CallerKey(f"{_CALLER_SEED} {os.getpid()}")


def status_of_error(error: BaseException, *, otherwise: str) -> str:
    """Return the status of an attempt that has ended with an exception."""
    if not isinstance(error, Exception):
        return CANCELED
    # The timeout errors of the client libraries have no common base class.
    if "Timeout" in type(error).__name__:
        return TIMEOUT
    return RESET if isinstance(error, ConnectionError) else otherwise
