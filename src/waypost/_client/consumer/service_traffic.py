"""Counts a consumer's attempts and calls to one service, for its reports to the registry.

A *call* is a request as the application sees it, and an *attempt* is one try of it at one instance.
An attempt is counted under an ``AttemptKey``: the service, the instance id, the version, the status
and the latency bucket. For example, ``("orders", "o-1", "2.14", "503", FAILED)`` has the negative
marker ``FAILED`` in place of a bucket.

Three kinds of attempt are treated specially:

- A *long poll* is expected to be slow or to be canceled. Its status gets the prefix ``LONG_POLL``.
- A *page part* belongs to the load of a web page, and its failure also fails that page load. Its
  status gets the prefix ``PAGE_PART``.
- An attempt at an instance of a remote site is not counted, because other sites get no reports.

Any thread may call these methods.
"""

from time import monotonic_ns
from typing import Final, Protocol

from waypost._balance.outcome import Outcome
from waypost._client.consumer.live_view import LiveView
from waypost._client.consumer.traffic import FIRST_ATTEMPTS_MAX, TrafficReporter
from waypost._os.counter_lock import counter_lock
from waypost._os.safe_logging import never_raises, report_fault
from waypost._protocol.reports.attempt_keys import (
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
from waypost._protocol.reports.routes import route_of
from waypost._protocol.reports.statuses import CANCELED
from waypost._protocol.reports.tally import CallResult, PagePart, Tally, is_early
from waypost._protocol.reports.traffic import bucket_of
from waypost.model import SITE_KEY, Instance

_HARMLESS_OUTCOMES: Final = frozenset(("success", "client_error", None))
"""The outcomes that are no failure of the instance. None stands for an abandoned attempt."""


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


class ServiceTraffic:
    """Adds the attempts and calls of one ``LiveService`` to the client's ``TrafficReporter``.

    A process may exit or be frozen as soon as a call has returned. The first call of each *run*,
    which is the time between two pauses of the process, is therefore reported at once.
    """

    def __init__(self, live_view: LiveView, reporter: TrafficReporter | None) -> None:
        self._live_view = live_view
        self._client_reporter = reporter
        self.reporter = reporter
        """The client's reporter, or None if reports are off for the client or for this service."""
        self._reported_run = -1
        """The latest ``TrafficReporter.pause_count`` whose first call has ended, or else -1."""
        self._first_call_attempts = 0
        """The number of attempts that the first call of the current run has made."""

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
        """Count an attempt that has had no response for ``OVERDUE_S``."""
        reporter = self.reporter
        if reporter is not None and _is_local(attempt):
            status = "" if attempt.page_part is None else PAGE_PART
            if attempt.is_long_poll:
                status = LONG_POLL
            reporter.tally.count(self._key(attempt, status, OVERDUE))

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
            attempt: The attempt that has ended.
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

            is_harmless = outcome in _HARMLESS_OUTCOMES and status != CANCELED
            if is_harmless:
                bucket = UNTIMED if elapsed_ns is None else bucket_of(elapsed_ns)
            else:
                bucket = FAILED
            if is_harmless and outcome is not None:
                with counter_lock:
                    tally.calls[service, "answered"] += 1

            is_local = SITE_KEY not in instance.meta
            is_prompt_success = is_harmless and not status and bucket < OVERDUE_BUCKET
            is_page_or_stream = attempt.page_part is not None or attempt in tally.streams
            if is_local and is_prompt_success and not is_page_or_stream:
                with counter_lock:
                    tally.attempts[service, instance.id, instance.version, status, bucket] += 1
            elif is_local:
                self._count_unusual(tally, attempt, status, bucket, request)

            if not reporter.is_scheduled:
                reporter.schedule()
            if self._reported_run != reporter.pause_count:
                self._report_first_call(reporter, has_failed=not is_harmless)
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
        is_slow = bucket >= OVERDUE_BUCKET  # The markers are negative, so they are never slow.
        if (status or is_slow) and attempt.is_long_poll:
            status = long_poll_status(status, bucket)
        if attempt.page_part is not None and not status.startswith(LONG_POLL):
            self._judge_page(tally, attempt, status)
            status = PAGE_PART + status

        key = self._key(attempt, status, bucket)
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
        if attempt.page_part is not None and not is_old_stream:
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
        if self._reported_run != reporter.pause_count:
            self._report_first_call(reporter, has_failed=True)

    def _report_first_call(self, reporter: TrafficReporter, *, has_failed: bool) -> None:
        """Send a report at once, after an attempt of the first call of a run.

        A failed attempt may be retried, so the first call lasts until an attempt does not fail, or
        for ``FIRST_ATTEMPTS_MAX`` attempts.
        """
        self._first_call_attempts += 1
        if not has_failed or self._first_call_attempts >= FIRST_ATTEMPTS_MAX:
            self._reported_run = reporter.pause_count
            self._first_call_attempts = 0
        reporter.report_now()


def _is_local(attempt: _Attempt) -> bool:
    return SITE_KEY not in attempt.instance.meta


def _route_of_request(request: tuple[str, str] | None) -> str:
    """Return the route for a method and a target, or "" if they are unknown."""
    if request is None:
        return ""
    method, target = request
    return route_of(method, target) if target else ""
