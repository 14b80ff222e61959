"""Runs one call to a service, including instance selection and retries.

Invariants:

- A call that is not idempotent is retried only if no application has seen it.
- Every attempt that is started is also ended. It lasts until its response body ends.
- The call returns the response of one of its attempts, or raises the client library's error.

This code runs between network waits, when CPU caches are cold and each function call costs about a
microsecond. The code path for a successful first attempt therefore avoids function calls where it
can.
"""

from abc import ABC, abstractmethod
from logging import DEBUG
from math import inf
from time import monotonic
from typing import Any, Final, Generic, TypeVar

from waypost._balance import AffinityKey, Outcome, TrackedEndpoint
from waypost._balance.outcome import outcome_of_status
from waypost._balance.pool import KNOWN_S
from waypost._balance.throttle import Cause
from waypost._calls.balancer import CallRouter
from waypost._calls.open_body import OpenBody
from waypost._calls.report import (
    AttemptReport,
    CallReport,
    collected,
    log,
    observers,
    publish,
)
from waypost._calls.request import (
    CallRequest,
    HeaderItems,
    KeyFunction,
    text_of,
)
from waypost._calls.route import REPORT_PAUSE_S, REPORTS_WAIT_S, Route
from waypost._client.application import never_raises, report_fault
from waypost._client.service import StartedCall
from waypost._protocol.call_target import MISDIRECTED, REJECTED_HEADER, target_of
from waypost._protocol.host_port import join_host_port
from waypost._protocol.statuses import CANCELED, CONNECT, RESET, TIMEOUT, status_of_http
from waypost._protocol.traffic import PATIENCE_S
from waypost.errors import NoInstance
from waypost.model import Instance, InstanceId

FINAL_OUTCOMES: Final = frozenset(("success", "client_error"))
"""The outcomes that another instance would not improve on, so they are never retried."""
CONNECT_S: Final = 2.0
"""The connect timeout to use when other instances are available for a retry.

The timeout is long enough for TCP to retransmit one lost SYN packet.
"""
UNSENT_MAX: Final = 10
"""The maximum number of failed connection attempts per call.

A failed connection attempt puts no load on the service, so this limit is higher than the default
``max_attempts``.
"""
REPORTS_POLL_S: Final = 0.005
"""How often a call checks whether the reports of other consumers have arrived."""
_SHORTEST_S: Final = 0.001
"""The minimum timeout for an attempt.

The timeout must be positive, because client libraries either reject 0 or treat it as non-blocking
mode.
"""
_R = TypeVar("_R")


class BalancedCall(ABC, Generic[_R]):
    """The retry logic of one call, whose response has the type ``_R``."""

    status_field = ""
    """The name of the response attribute that holds the HTTP status code.

    If the name is empty, every response counts as a success.
    """
    needs_tls = False
    """Whether the caller requires TLS, even from instances that do not declare it."""
    is_timed = True
    """Whether the duration of an attempt is a latency, which is not true of a gRPC stream."""
    checks_age = False
    """Whether the call avoids connections that have been idle for long. See ``reuse``."""
    key: AffinityKey | None = None
    not_before_s = 0.0
    """The time before which a server has forbidden another attempt, on any instance."""
    _last_response: _R | Exception | None = None
    """The response that caused the latest retry, if it is complete and so holds no connection."""
    may_be_outdated = False
    """Whether the view has no usable instance, or the call could reach none of its instances."""
    is_unharmed = False
    """Whether an instance has answered, or the caller has ended the call for its own reasons."""
    _unsent = 0
    _unreached: tuple[Instance, ...] = ()
    """The instances of the attempts that failed before sending, as they were registered then."""
    _has_timed_out = False
    awaits_reports = False
    """Whether ``another`` must be called again, when the reports of other consumers are there."""
    _failure: tuple[StartedCall, Cause, bool]
    """The latest attempt that failed after sending or became overdue, and whether it has ended."""
    _overdue_after_s = 0.0
    """The time after which the call's first slow attempt became overdue, or 0."""
    _uses_reports = False
    _is_retrying = False
    """Whether the throttle has allowed a retry after an error, which covers the whole call."""
    _avoided: frozenset[InstanceId] = frozenset()

    def __init__(
        self,
        router: CallRouter,
        route: Route,
        is_idempotent: bool,
        is_read: bool,
        timeout_s: float | None = None,
    ) -> None:
        """Start a call. ``timeout_s`` is the library's total timeout for all attempts, if any."""
        self.router = router
        self.route = route
        self.is_idempotent = is_idempotent
        self.tried: tuple[str, ...] = ()
        self._began_s = now_s = monotonic()
        self.ends_s = self._first_limit_s = inf
        self.is_read = is_read
        pool = route.service.pool
        if router.key is not None:
            self.key = self._affinity_key(router.key)
        may_retry, has_choice = is_idempotent and router.max_attempts > 1, len(pool.serving) > 1
        self.may_hedge: bool = may_retry and has_choice and router.hedge_s != inf
        self.checks_age = has_choice and not may_retry
        if timeout_s is not None or router.deadline_s or router.attempt_timeout_s:
            self.ends_s = now_s + min(
                router.deadline_s or inf, inf if timeout_s is None else timeout_s
            )
            self._first_limit_s = self.limit_s()
        if route.ended:
            route.record_ended()
        if now_s > route.ages_s:
            route.age(now_s)
        self._report: CallReport | None = None
        if observers or collected.get() or log.logger.isEnabledFor(DEBUG):
            self._report = CallReport(route.service.name)
            self._attempt_reports: dict[StartedCall, AttemptReport] = {}

    def _affinity_key(self, key: str | KeyFunction) -> AffinityKey | None:
        headers = {text_of(name).lower(): text_of(value) for name, value in self.headers()}
        return headers.get(key) if isinstance(key, str) else key(self.describe(headers))

    @abstractmethod
    def headers(self) -> HeaderItems:
        """Return the request's headers or metadata."""

    def describe(self, headers: dict[str, str]) -> CallRequest:
        """Return the request for the balancer's key function."""
        raise NotImplementedError

    @abstractmethod
    def classify(self, error: Exception) -> Outcome:
        """Return the outcome of an attempt that raised an exception."""

    @abstractmethod
    def is_timeout(self, error: Exception) -> bool:
        """Return True if the request was sent, and the instance did not respond in time."""

    def is_response(self, error: Exception) -> bool:  # noqa: ARG002
        """Return True if the exception carries the instance's response, as gRPC's errors do."""
        return False

    def can_resend(self) -> bool:
        """Return False if the request's body can be read only once, as that of a generator."""
        return True

    def has_open_body(self, response: _R) -> bool:  # noqa: ARG002
        """Return True if a part of the response body has yet to be received."""
        return False

    def follow(self, response: _R, body: OpenBody) -> None:
        """Make a response with an open body report its reads and its end to ``body``."""
        raise NotImplementedError

    @abstractmethod
    def no_instance(self, why: str) -> Exception:
        """Build the client library's exception for a call that reached no instance."""

    def name_of(self, error: BaseException) -> str:
        return type(error).__name__

    def first(self) -> TrackedEndpoint:
        service = self.route.service
        try:
            if self.needs_tls and (avoided := self.route.tls_picker.avoided(service.pool)):
                return service.pool.pick_except((), self.key, avoided=avoided)
            if self.key is None:
                return service.pool.pick_now()
            return service.pool.pick(self.key)
        except NoInstance as none:
            self.may_be_outdated = service.is_ready and not service.pool.serving
            error = none if service.is_ready else self.route.error or none
            if self._report is not None:
                self._report.attempts.append(
                    AttemptReport(service.pool.explain(None), type(error).__name__)
                )
                self._report.gave_up = str(error)
            problem = "" if error is none else f"Cannot resolve {service.name!r}. "
            raise self.no_instance(f"{problem}{error}") from error

    @property
    def has_others(self) -> bool:
        return len(self.route.service.pool.serving) > len(self.tried)

    @property
    def connect_s(self) -> float:
        """The time limit for the current attempt's connection. The last instance has no limit."""
        # This is an inlined ``has_others``.
        return CONNECT_S if len(self.route.service.pool.serving) > len(self.tried) else inf

    def limit_s(self) -> float:
        """Return the time limit of the next attempt, or infinity to use the library's timeouts."""
        return max(
            min(self.router.attempt_timeout_s or inf, self.ends_s - monotonic()), _SHORTEST_S
        )

    def begin(self, endpoint: TrackedEndpoint) -> StartedCall:
        self.tried += (endpoint.id,)
        service = self.route.service
        if self._report is None:
            return service.begin(endpoint, self.is_timed)
        report = AttemptReport(service.pool.explain(endpoint))
        started = service.begin(endpoint, self.is_timed)
        self._report.attempts.append(report)
        self._attempt_reports[started] = report
        return started

    def end(
        self,
        started: StartedCall,
        outcome: Outcome | None,
        status: str = "",
        error: str = "",
        *,
        has_response: bool = False,
    ) -> None:
        """Record the outcome of an attempt, which is None if the caller stopped waiting.

        ``status`` is for the traffic report, and ``error`` for the report of the call.
        """
        elapsed_ns = started.service.end(
            started, outcome, status, is_timed=self.is_timed, has_response=has_response
        )
        try:
            elapsed_s = elapsed_ns / 1e9
            if outcome == "success" and self.is_idempotent:
                self.route.note_time(elapsed_s)
            if outcome in FINAL_OUTCOMES:
                self.route.throttle.note_response(started.endpoint, elapsed_s, monotonic())
            elif outcome is None:
                self.note_interrupted(started)
            if self._report is not None:
                report = self._attempt_reports[started]
                report.error, report.seconds = error, elapsed_s
        except Exception:  # noqa: BLE001
            report_fault("the statistics of a call")

    @never_raises
    def note_interrupted(self, started: StartedCall) -> None:
        """Record that an attempt was stopped before its response, which may have been overdue."""
        now_s, throttle = monotonic(), self.route.throttle
        if self._overdue_after_s and throttle.is_slow(now_s - started.began_ns / 1e9):
            throttle.note_overdue(started.endpoint, self._overdue_after_s, now_s)

    @never_raises
    def note_failure(self, started: StartedCall, cause: Cause, *, has_ended: bool = True) -> None:
        """Record that an attempt has reached its instance, and has failed or is overdue."""
        now_s, route = monotonic(), self.route
        self._failure = started, cause, has_ended
        self._uses_reports = False
        if cause != "overdue":
            route.throttle.note_error(started.endpoint, now_s)
            return
        waited_s = now_s - started.began_ns / 1e9
        self._overdue_after_s = self._overdue_after_s or waited_s
        route.throttle.note_overdue(started.endpoint, self._overdue_after_s, now_s)
        started.endpoint.known_until_s = 0.0  # The next response is evidence of a recovery.
        # A very early hedge is meant for ordinary slow calls, which are no sign of a stall.
        if has_ended or waited_s >= REPORT_PAUSE_S:
            self._uses_reports = True
            route.report_overdue(started.endpoint.id, waited_s)

    def release(self, started: StartedCall, error: str) -> None:
        """End an attempt without recording it as a success or a failure of the instance."""
        started.service.release(started, is_timed=self.is_timed)
        if self._report is not None:
            self._attempt_reports[started].error = error

    def is_pool_full(self, _error: Exception, /) -> bool:
        """Return True if an attempt has failed while it waited for a free connection."""
        return False

    def rejection_in(self, started: StartedCall, response: _R) -> Exception | None:
        """Return the error that replaces a response with status 421 from another service's hook.

        To the caller, such an attempt is like a refused connection. That is only true if the body
        can be sent again, so the caller gets the response otherwise.
        """
        if not (_is_rejection(started.instance, response) and self.can_resend()):
            return None
        instance = started.instance
        return self.no_instance(
            f"The server at {join_host_port(instance.host, instance.port)} is not "
            f"{instance.service!r}, and has rejected the call. Deregister the instance "
            f"{instance.id}, or add a hook for that name to the server."
        )

    def after_response(self, started: StartedCall, response: _R) -> TrackedEndpoint | None:
        """Record the response of an attempt, and decide whether to retry.

        Return the instance for the next attempt, or None if the response is final.
        """
        status = getattr(response, self.status_field, 200)
        outcome = "success" if status < 400 else outcome_of_status(status)
        label = "" if status < 400 else status_of_http(status)
        if status == MISDIRECTED and _is_rejection(started.instance, response):
            outcome = "failed_after_sending"  # The body is used up, see ``rejection_in``.
        endpoint = started.endpoint
        endpoint.ended_s = now_s = monotonic()
        if outcome not in FINAL_OUTCOMES:
            self.end(started, outcome, label, str(status), has_response=status != MISDIRECTED)
            self.note_failure(started, "error")
            following = self.another(outcome)
            if not self.has_open_body(response):
                self._last_response = response if following else None
            elif following is None:
                # Keep the attempt in flight, or the instance's connections could be closed.
                self.follow(response, OpenBody(self.route, started.service.begin(endpoint), None))
            return following
        self.is_unharmed = True
        if self.has_open_body(response):
            elapsed_s, report = now_s - started.began_ns / 1e9, None
            if self.is_idempotent:
                self.route.note_time(elapsed_s)  # A hedge only competes for the headers.
            if now_s > endpoint.known_until_s:
                try:
                    self.route.throttle.note_response(endpoint, elapsed_s, now_s)
                except Exception:  # noqa: BLE001
                    report_fault("the statistics of a call")
            if self._report is not None:
                report = self._attempt_reports[started]
                report.error, report.seconds = "", elapsed_s
            self.follow(response, OpenBody(self.route, started, outcome, label, report))
        elif (
            outcome != "success"
            or now_s > endpoint.known_until_s
            or now_s - self._began_s > KNOWN_S
            or self._report is not None
        ):
            self.end(started, outcome, label)
        else:  # This is an inlined ``LiveService.release``.
            started.stop()
            started.service.count(started, outcome, int(now_s * 1e9) - started.began_ns, "")
        return None

    def after_error(self, started: StartedCall, error: BaseException) -> TrackedEndpoint | None:
        """Record the exception that an attempt raised, and decide whether to retry.

        Return the instance for the next attempt, or None if the error is final.
        """
        self.may_be_outdated = self.awaits_reports = False
        if not isinstance(error, Exception):
            self.end(started, None, CANCELED, "abandoned")
            self.is_unharmed |= monotonic() - self._began_s < PATIENCE_S
            return None
        outcome = self.classify(error)
        if outcome == "client_error":
            self.is_unharmed = True
            if self.is_response(error):
                self.end(started, outcome, self.name_of(error))
            else:
                self.release(started, self.name_of(error))
            return None
        has_response = (
            outcome != "failed_before_sending"
            and self.is_response(error)
            and not self.is_timeout(error)
        )
        is_timeout = outcome == "failed_after_sending" and self.is_timeout(error)
        status = name = self.name_of(error)
        if outcome == "failed_before_sending":
            status = CONNECT
            self._unreached += (started.instance,)
        elif not self.is_response(error):
            status = TIMEOUT if is_timeout else RESET
        self.end(started, outcome, status, name, has_response=has_response)
        # A reset may only mean that the server closed an idle keep-alive connection. If there is no
        # other instance, retry the same instance on a new connection.
        is_reset = outcome == "failed_after_sending" and not (is_timeout or self.is_response(error))
        if is_reset:
            started.endpoint.keep_alive_s = 0.0
        is_dropped = started.endpoint.record.suspect and started.endpoint.is_out
        may_repeat = is_reset and len(self.tried) == 1 and not is_dropped
        same = started.endpoint if may_repeat else None
        if is_reset or (outcome == "failed_before_sending" and not self.is_pool_full(error)):
            started.service.note_failed_connection(started.endpoint, is_reset=is_reset)
        if is_timeout:
            self.note_failure(started, "overdue")
        elif outcome != "failed_before_sending":
            self.note_failure(started, "reset" if is_reset else "error")
        endpoint = self.another(outcome, same, is_timeout=is_timeout)
        if endpoint is not None and outcome != "failed_before_sending":
            self._last_response = error if self.is_response(error) else None
        if endpoint is None:
            last = started.endpoint.instance
            error.add_note(
                f"Waypost tried these instances of {started.service.name}: {', '.join(self.tried)}."
                f" This error is from the attempt at {join_host_port(last.host, last.port)}."
            )
        return endpoint

    def after_waiting(self) -> TrackedEndpoint | None:
        """Decide again about the retry after a timeout, because ``awaits_reports`` was set."""
        self.awaits_reports = False
        if (endpoint := self.another("failed_after_sending", is_timeout=True)) is not None:
            self._last_response = None
        return endpoint

    def after_catching_up(self) -> TrackedEndpoint | None:
        """Return an instance that has appeared since ``may_be_outdated`` was set, if any."""
        return self._untried() if monotonic() + _SHORTEST_S < self.ends_s else None

    def give_up(self, error: BaseException) -> _R:
        """Raise the error of the last attempt, unless that attempt hides an earlier response.

        A 429 with its ``Retry-After`` is more useful than the refused connection of a retry.
        """
        last, self._last_response = self._last_response, None
        is_unsent = isinstance(error, Exception) and self.classify(error) == "failed_before_sending"
        try:
            if last is None or not is_unsent:
                raise error
            if isinstance(last, Exception):
                raise last
            return last
        finally:
            del error, last  # The traceback refers to this frame, which would create a cycle.

    def another(
        self,
        outcome: Outcome,
        otherwise: TrackedEndpoint | None = None,
        *,
        is_timeout: bool = False,
    ) -> TrackedEndpoint | None:
        """Return the instance for another attempt, or None if the call must not be retried."""
        is_sent = outcome != "failed_before_sending"
        self._unsent += not is_sent
        if is_sent and not self.is_idempotent:
            why = "the request is not idempotent"
        elif (
            len(self.tried) - self._unsent >= self.router.max_attempts or self._unsent >= UNSENT_MAX
        ):
            why = "max_attempts was reached"
        elif monotonic() + _SHORTEST_S >= self.ends_s or (is_timeout and self._has_timed_out):
            why = "the call timed out"
        elif (endpoint := self._untried() or otherwise) is None:
            why, self.may_be_outdated = "there is no other instance", not is_sent
        elif is_sent and (endpoint := self._admit(endpoint)) is None:
            why = "most instances are failing"
        else:
            # Retry at most once after the client library's own timeout expires, because that
            # timeout reflects how long the user is prepared to wait.
            self._has_timed_out |= is_timeout and self.router.attempt_timeout_s is None
            return endpoint
        if self._report is not None:
            self._report.gave_up = why
        return None

    def _admit(self, endpoint: TrackedEndpoint) -> TrackedEndpoint | None:
        """Apply the throttle to a retry. Return the instance or a better one, or None to refuse."""
        (started, cause, has_ended), route, now_s = self._failure, self.route, monotonic()
        reports = route.reports if self._uses_reports else dict[InstanceId, float]()
        # A retry reaches suspect instances only after the healthy ones, or only before those of a
        # worse version. Instances of the other kind therefore say nothing about this retry.
        endpoints = [
            each
            for each in route.service.pool.serving
            if each.record.suspect == endpoint.record.suspect or each is started.endpoint
        ]
        avoided = route.throttle.to_avoid(
            endpoints, started.endpoint, cause, started.began_ns / 1e9, now_s, reports or {}
        )
        if self._is_retrying and cause != "overdue":
            avoided = avoided or frozenset()
        elif reports is None and now_s < route.reported_s + REPORTS_WAIT_S:
            # A refused hedge is considered again, but a refused retry would fail the call.
            self.awaits_reports = has_ended or avoided is not None
            return None
        elif avoided is None:
            return None
        if endpoint.id in avoided:
            self._avoided = avoided
            other, self._avoided = self._untried(), frozenset()
            if other is not None and other.id not in avoided and other in endpoints:
                endpoint = other
        self._is_retrying |= cause == "error"
        route.throttle.note_retry(endpoint, cause, now_s)
        return endpoint

    def _untried(self) -> TrackedEndpoint | None:
        pool, avoided = self.route.service.pool, self._avoided
        if self.needs_tls:
            avoided |= self.route.tls_picker.avoided(pool)
        tried = list(self.tried)
        for old in self._unreached:  # A replacement may have the same id at another address.
            new = pool.find(old.id) if old.id in tried else None  # A hedge changes both tuples.
            if new is not None and (new.instance.host, new.instance.port) != (old.host, old.port):
                tried.remove(old.id)
        try:
            return pool.pick_except(tried, self.key, avoided=avoided)
        except NoInstance:
            return None

    def finish(self) -> None:
        """Count the call if it has failed, and publish its report if it has one."""
        if not self.is_unharmed:
            self.route.service.count_failed_call("failed" if self.tried else "no_instance")
        if (report := self._report) is not None:
            report.seconds = monotonic() - self._began_s
            has_failed = all(each.error for each in report.attempts)
            report.gave_up = (report.gave_up or "the caller ended the call") if has_failed else ""
            publish(report)


def _is_rejection(instance: Instance, response: Any) -> bool:
    target = target_of(instance.service, instance.host, instance.port)
    return bool(response.headers.get(REJECTED_HEADER) == target)


def shorter(timeout_s: float | None, limit_s: float) -> float | None:
    """Return the smaller of a library timeout and ``limit_s``. None means no timeout."""
    return limit_s if limit_s < (inf if timeout_s is None else timeout_s) else timeout_s
