"""Counts a client's calls and attempts, and reports them to the registry.

Each service has a ``ServiceTraffic``, which any thread may use. It counts an attempt in the tally
of the client's ``TrafficReporter`` under an ``AttemptKey``: the service, the instance id, the
version, the status and the latency bucket. A negative marker can replace the bucket, as in
``("orders", "o-1", "2.14", "503", FAILED)``. The end of an attempt is counted as follows:

    How the attempt ended                       Bucket              Counts as an answered call
    With "success" or "client_error"            Latency or UNTIMED  Yes
    Abandoned, because it was no longer needed  Latency or UNTIMED  No
    With a failure, or with status CANCELED     FAILED              No

Four kinds of attempt are treated specially:

- A long poll is expected to be slow or to be canceled. Its status gets the prefix ``LONG_POLL``.
- A page part belongs to the load of a web page, and its failure also fails that page load. Its
  status gets the prefix ``PAGE_PART``.
- An attempt that began before the canary gets that prefix too, so that the rollout leaves it out.
  That does not apply to a fast success, which must stay cheap to count.
- An attempt at an instance of a remote site is not counted, because other sites get no reports.

The first attempt after a report starts the timer for the next one, so an idle client has no timer.
A report that cannot be sent is dropped, because it would look like a burst of traffic later.

As soon as a call has returned, the process may exit without closing its client, or a serverless
platform may freeze it. The timer would then never send the report. The first call to each service
is therefore reported at once, and so is the first call after each pause.

A registrar has a ``TrafficReporter`` too. It makes no calls, and reports the requests that its
server has handled, as a "provider".
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import Context
from time import monotonic_ns
from typing import Final, Protocol

from msgspec.structs import replace

from waypost._base.os.client_thread import ClientLoop
from waypost._base.os.counter_lock import counter_lock
from waypost._base.os.safe_logging import SafeLogger, never_raises, report_fault
from waypost._base.os.threads import unpatched
from waypost._base.protocol.native import wire
from waypost._base.protocol.reports.attempt_keys import (
    FAILED,
    LONG_POLL,
    OVERDUE,
    OVERDUE_BUCKET,
    PAGE_PART,
    UNTIMED,
    AttemptKey,
    bucket_for,
    long_poll_status,
)
from waypost._base.protocol.reports.routes import route_of
from waypost._base.protocol.reports.statuses import CANCELED
from waypost._base.protocol.reports.tally import CallResult, PagePart, Tally, is_early
from waypost._base.protocol.reports.traffic import (
    OVERDUE_S,
    REPORT_S,
    TrafficReport,
    TrafficSource,
    bucket_of,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.balance.outcome import Outcome
from waypost._client.consumer.consumer_name import own_name
from waypost._client.consumer.live_view import LiveView
from waypost._client.link.channel import Channel
from waypost._client.settings.namespace import DefaultNamespace
from waypost.model import SITE_KEY, Instance, ServiceName

log = SafeLogger("waypost.client")

# How long `report_now` waits until the client loop has written the report to the socket. That
# normally takes 0.1 ms, and does not depend on the registry. The limit prevents a deadlock. The
# garbage collector can end an abandoned call, and so run `report_now`, at any point of any thread.
# That thread may hold a lock that the client loop needs in order to send the report.
SEND_S: Final = 0.1

# After this many failed attempts, the first call since a pause is assumed to have ended. By
# default, no call makes more attempts.
FIRST_ATTEMPTS_MAX: Final = 10

# The outcomes that are no failure of the instance. None stands for an abandoned attempt.
_HARMLESS_OUTCOMES: Final = frozenset(("success", "client_error", None))


class _Attempt(Protocol):
    """The parts of a ``StartedCall`` that are needed to count it."""

    @property
    def instance(self) -> Instance: ...
    @property
    def began_ns(self) -> int: ...
    @property
    def page_part(self) -> PagePart | None: ...
    @property
    def is_long_poll(self) -> bool: ...
    def count_overdue(self) -> None: ...
    def __hash__(self) -> int: ...


class TrafficReporter:
    """The attempts of one client since its last report."""

    def __init__(
        self, channel: Channel, client_loop: ClientLoop, namespace: DefaultNamespace
    ) -> None:
        self.tally = Tally()
        # The attempts that wait for a response, and have not been reported as overdue.
        self.unanswered: set[_Attempt] = set()

        # Whether a report will follow, so that `schedule` has nothing to do.
        self.is_scheduled = False

        self.pause_count = 0  # The number of pauses that the process has had.

        # The kind of program that has counted the attempts, which each report names.
        self.kind: TrafficSource = "python"

        # In a proxy, the kind to name for each service instead of `kind`: "proxy" if the counts are
        # HTTP requests, and "tcp" if they are connections.
        self.proxied: dict[ServiceName, TrafficSource] = {}

        self._namespace = namespace
        self._channel = channel
        self._client_loop = client_loop
        self._loop = client_loop.loop
        self._pid = os.getpid()
        self._is_closed = False

        self._timer: asyncio.TimerHandle | None = None

        # The event loop time at which the period of the next report began.
        self._began_s = self._loop.time()

        # The report interval that the node last asked for, or 0 before it has.
        self._interval_s = 0.0

    def schedule(self) -> None:
        """Make sure that a report will follow. Any thread may call this method."""
        if self.is_scheduled:
            return
        self.is_scheduled = True
        if self._pid == os.getpid():  # A forked child must not wake the parent's loop.
            with suppress(RuntimeError):  # The loop may be closed.
                # The caller's context refers to its call, and would keep its connections open.
                self._loop.call_soon_threadsafe(self._start_timer, context=Context())

    def end_period(self) -> None:
        """Send the pending report early, without waiting for it. Any thread may call this."""
        if self.is_scheduled and self._pid == os.getpid():
            with suppress(RuntimeError):  # The loop may be closed.
                self._loop.call_soon_threadsafe(self.report, context=Context())

    def report_now(self) -> None:
        """Send a report, and block until it has left the process. Any thread may call this."""
        is_forked_child = self._pid != os.getpid()
        if is_forked_child or self._channel.connection is None:
            return
        if self._client_loop.is_here:
            return  # Blocking the client loop would keep it from sending the report.

        # Wait on a lock that gevent has not patched. A patched lock would yield to other greenlets,
        # which is not always allowed if the garbage collector has called this method.
        sent = unpatched("_thread", "allocate_lock")()
        sent.acquire()

        def send() -> None:
            self.report()
            self._loop.call_soon(sent.release)  # The connection writes in the next iteration.

        with suppress(RuntimeError):  # The loop may be closed.
            self._loop.call_soon_threadsafe(send)
            sent.acquire(True, SEND_S)  # This blocks until ``send`` has released the lock.

    def start_over(self) -> None:
        """Report the calls from before a pause, and treat the next calls as first calls."""
        self.pause_count += 1
        self.report()

    def discard(self) -> None:
        """Drop the counts since the last report.

        Until its first connection, a client may have to assume its default namespace. If the node
        then names another one, the counts so far are stored under the wrong service names.
        """
        # Taking the reports resets the counts. The reports themselves are thrown away.
        self.tally.take_reports(self.kind, consumer="", period_ms=0)

    def close(self) -> None:
        """Send the last report."""
        self._is_closed = True
        self.report()

    def _start_timer(self) -> None:
        if self._timer is not None or self._is_closed:
            return

        # Until the node has responded to a report, the interval from its handshake applies.
        connection = self._channel.connection
        first_s = connection.welcome.traffic_ms / 1000 if connection else 0
        interval_s = self._interval_s or first_s or REPORT_S

        self._began_s = self._loop.time()
        self._timer = self._loop.call_later(interval_s, self.report)

    def report(self) -> None:
        """Send the attempts since the last report, if the node accepts reports."""
        period_ms = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            period_ms = round((self._loop.time() - self._began_s) * 1000)
        self.is_scheduled = False

        self._count_overdue()
        self.tally.count_open_streams(monotonic_ns())
        if self.tally.uncounted:  # Some open streams are too young to count, so report them later.
            self.schedule()

        reports = self.tally.take_reports(self.kind, own_name(self._namespace.name), period_ms)
        connection = self._channel.connection
        if connection is None or not connection.welcome.traffic_ms:
            return

        if self.proxied:
            reports = list(self._by_kind(reports))
        for report in reports:
            response = connection.start_request(wire.TRAFFIC, wire.encode(report))
            response.add_done_callback(self._set_pace)

    def _by_kind(self, reports: list[TrafficReport]) -> Iterator[TrafficReport]:
        """Split each report into one report per kind, according to ``proxied``."""
        for report in reports:
            parts = dict[TrafficSource, TrafficReport]()
            for name in report.services.keys() | report.calls.keys():
                # Only a proxy fills ``proxied``, so a service without an entry was proxied too.
                kind = self.proxied.get(name, "proxy")
                empty = replace(report, services={}, calls={}, source=kind)
                part = parts.setdefault(kind, empty)
                if name in report.services:
                    part.services[name] = report.services[name]
                if name in report.calls:
                    part.calls[name] = report.calls[name]
            yield from parts.values()

    def _count_overdue(self) -> None:
        """Count the attempts that have had no response for ``OVERDUE_S``, each only once."""
        before_ns = monotonic_ns() - OVERDUE_S * 10**9
        for attempt in self.unanswered.copy():
            if attempt.began_ns < before_ns:
                self.unanswered.discard(attempt)
                attempt.count_overdue()

        if self.unanswered:
            self.schedule()

    def _set_pace(self, response: asyncio.Future[bytes]) -> None:
        """Take the interval between reports from the node's response to a report."""
        if response.cancelled():
            return
        if (error := response.exception()) is None:
            self._interval_s = wire.decode_number(response.result()) / 1000
        else:
            log.debug("The registry did not accept a traffic report. %s", error)


class ServiceTraffic:
    """Adds the attempts and calls of one ``LiveService`` to the client's ``TrafficReporter``."""

    def __init__(self, live_view: LiveView, reporter: TrafficReporter | None) -> None:
        self._live_view = live_view
        self._client_reporter = reporter

        # The client's reporter, or None if reports are off for the client or for this service.
        self.reporter = reporter

        # The reporter's `pause_count` when the latest first call ended, or None before that.
        self._reported_pause_count: int | None = None

        # The number of attempts that the current first call has made.
        self._first_call_attempts = 0

        # The start and the number of resumptions of the latest rollout that had a canary.
        self._canary_run: tuple[int, int] | None = None

        self._canary_began_ns = -1

    def follow_rollout(self, rule: RoutingRule | None, clock_ns: Callable[[], int]) -> None:
        """Separate the attempts from before a canary from those that its rollout counts."""
        if rule is None or rule.rollout is None or rule.canary is None:
            return
        run = rule.rollout.started_ms, rule.rollout.resumptions
        if run != self._canary_run:
            self._canary_run = run
            self._canary_began_ns = clock_ns()
            if self.reporter is not None:  # The rollout ignores a report that began before it.
                self.reporter.end_period()

    def set_enabled(self, is_enabled: bool) -> None:
        self.reporter = self._client_reporter if is_enabled else None

    # Open attempts

    def note_response(self, attempt: _Attempt) -> None:
        """Record that the response headers have arrived, so the attempt cannot become overdue."""
        if self.reporter is not None:
            self.reporter.unanswered.discard(attempt)

    @never_raises
    def open_stream(self, attempt: _Attempt, latency_ns: int | None) -> None:
        """Record that an attempt has succeeded so far, and may stay open for a long time."""
        reporter = self.reporter
        if reporter is not None and _is_local(attempt):
            status = "" if attempt.page_part is None else PAGE_PART
            key = self._key(attempt, status, bucket_for("", latency_ns))
            reporter.tally.open_stream(attempt, key, monotonic_ns())
            reporter.schedule()

    def count_overdue(self, attempt: _Attempt) -> None:
        reporter = self.reporter
        if reporter is not None and _is_local(attempt):
            prefix = self._status_prefix(attempt, status="", bucket=OVERDUE)
            reporter.tally.count(self._key(attempt, prefix, OVERDUE))

    def forget(self, attempt: _Attempt) -> None:
        """Stop following an attempt without counting it."""
        if self.reporter is not None:
            self.reporter.unanswered.discard(attempt)
            self.reporter.tally.forget_stream(attempt)

    def _key(self, attempt: _Attempt, status: str, bucket: int) -> AttemptKey:
        instance = attempt.instance
        return self._live_view.service, instance.id, instance.version, status, bucket

    # Attempts and calls that have ended

    def count(
        self,
        attempt: _Attempt,
        outcome: Outcome | None,
        elapsed_ns: int | None,
        status: str,
        request: tuple[str, str] | None = None,
    ) -> None:
        """Count an attempt for the next traffic report. A finalizer may call this method.

        Args:
            outcome: The outcome, or None if the caller has abandoned the attempt.
            elapsed_ns: The duration, or None if it says nothing about the instance.
            status: One of ``STATUSES``, or "" if the attempt has succeeded or was no longer needed.
            request: The method and the target of the request, if they are known.
        """
        reporter = self.reporter
        if reporter is None:
            return

        reporter.unanswered.discard(attempt)
        # This method runs for every request, so an ordinary success is counted without helpers.
        try:
            service = self._live_view.service
            instance = attempt.instance
            tally = reporter.tally

            has_failed = outcome not in _HARMLESS_OUTCOMES or status == CANCELED
            if has_failed:
                bucket = FAILED
            else:
                bucket = UNTIMED if elapsed_ns is None else bucket_of(elapsed_ns)
                if outcome is not None:  # An abandoned attempt does not answer its call.
                    with counter_lock:
                        tally.calls[service, "answered"] += 1

            is_local = SITE_KEY not in instance.meta
            is_slow = bucket >= OVERDUE_BUCKET  # The markers are negative, so they are never slow.
            is_page_or_stream = attempt.page_part is not None or attempt in tally.streams
            is_unusual = has_failed or status != "" or is_slow or is_page_or_stream
            if is_local and is_unusual:
                self._count_unusual(tally, attempt, status, bucket, request)
            elif is_local:
                with counter_lock:
                    tally.attempts[service, instance.id, instance.version, status, bucket] += 1

            if not reporter.is_scheduled:
                reporter.schedule()
            is_first_call_since_pause = self._reported_pause_count != reporter.pause_count
            if is_first_call_since_pause:
                self._report_first_call(reporter, has_failed=has_failed)
        except Exception:  # noqa: BLE001
            report_fault("the traffic counts")

    def _count_unusual(
        self,
        tally: Tally,
        attempt: _Attempt,
        status: str,
        bucket: int,
        request: tuple[str, str] | None,
    ) -> None:
        """Count an attempt that has failed, was slow, or is a page part or a stream."""
        prefix = self._status_prefix(attempt, status, bucket)
        if prefix == PAGE_PART:
            self._judge_page(tally, attempt, status)

        key = self._key(attempt, prefix + status, bucket)
        failed_route = _route_of_request(request) if bucket == FAILED else ""
        if attempt in tally.streams:
            tally.end_stream(attempt, key, monotonic_ns(), failed_route)
        elif failed_route:
            tally.count_failure(key, failed_route)
        else:
            tally.count(key)

    def _judge_page(self, tally: Tally, attempt: _Attempt, status: str) -> None:
        """Let the status of a page part decide whether its page load has failed.

        A stream that ends after it has been open for a long time says nothing about the page load.
        """
        now_ns = monotonic_ns()
        opened_ns = tally.streams.get(attempt, now_ns)
        is_old_stream = not is_early(now_ns - opened_ns)
        is_current = attempt.began_ns >= self._canary_began_ns and not is_old_stream
        if attempt.page_part is not None and is_current:
            row = self._live_view.service, attempt.instance.id, attempt.instance.version
            tally.judge_page(row, attempt.page_part, status)

    def count_missing_file(self, attempt: _Attempt) -> None:
        """Let an earlier attempt's status 404 count against its page load after all.

        If one version lacks a file of a page, the proxy asks another version, and does not blame
        the first attempt yet. The proxy calls this method if the other version lacks the file too.
        """
        if self.reporter is not None and _is_local(attempt):
            self._judge_page(self.reporter.tally, attempt, "404")

    def count_failed_call(self, result: CallResult) -> None:
        """Count a call that has failed, and will make no further attempt."""
        reporter = self.reporter
        if reporter is None:
            return

        with counter_lock:
            reporter.tally.calls[self._live_view.service, result] += 1
        reporter.schedule()
        is_first_call_since_pause = self._reported_pause_count != reporter.pause_count
        if is_first_call_since_pause:
            self._report_first_call(reporter, has_failed=True)

    def _report_first_call(self, reporter: TrafficReporter, *, has_failed: bool) -> None:
        """Send a report at once, after an attempt of the first call since a pause.

        A failed attempt may be retried, so the first call lasts until an attempt does not fail, or
        for ``FIRST_ATTEMPTS_MAX`` attempts.
        """
        self._first_call_attempts += 1
        if not has_failed or self._first_call_attempts >= FIRST_ATTEMPTS_MAX:
            self._reported_pause_count = reporter.pause_count
            self._first_call_attempts = 0
        reporter.report_now()

    def _status_prefix(self, attempt: _Attempt, status: str, bucket: int) -> str:
        """Return ``LONG_POLL``, ``PAGE_PART`` or "", in that order of precedence."""
        is_slow_or_canceled = long_poll_status(status, bucket) != status
        if is_slow_or_canceled and attempt.is_long_poll:
            return LONG_POLL
        if attempt.page_part is not None or attempt.began_ns < self._canary_began_ns:
            return PAGE_PART
        return ""


def _is_local(attempt: _Attempt) -> bool:
    return SITE_KEY not in attempt.instance.meta


def _route_of_request(request: tuple[str, str] | None) -> str:
    """Return the route for a method and a target, or "" if they are unknown."""
    if request is None:
        return ""
    method, target = request
    return route_of(method, target) if target else ""
