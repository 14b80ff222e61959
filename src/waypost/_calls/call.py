"""One call to a service: its first pick, and the outcome of each attempt.

Invariants:

- Every attempt that is started is also ended. It lasts until its response body ends.
- The call returns the response of one of its attempts, or raises the client library's error.

This code runs between network waits, when CPU caches are cold and each function call costs about a
microsecond. A successful first attempt therefore avoids function calls where it can.
"""

import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from logging import DEBUG, INFO
from math import inf
from time import monotonic
from typing import Any, Final, Generic, TypeVar

from waypost._balance.affinity import AffinityKey
from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import RATE_LIMITS, Outcome, outcome_of_status
from waypost._balance.pool import KNOWN_S
from waypost._balance.retries import (
    EARLIER_WAIT,
    SHORTEST_S,
    UNSENT_KINDS,
    CallState,
    Failure,
    FailureKind,
    Return,
)
from waypost._balance.shares import NEVER
from waypost._calls import access_log
from waypost._calls.balancer import CallRouter
from waypost._calls.failover import Failover, Step
from waypost._calls.open_body import OpenBody
from waypost._calls.report import AttemptReport, CallReport, collected, log, observers, publish
from waypost._calls.request import (
    CallRequest,
    HeaderItems,
    KeyFunction,
    key_in,
    text_of,
    values_in,
)
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall, caller_key
from waypost._net.host_port import join_host_port
from waypost._os.safe_logging import report_fault
from waypost._protocol.access.mutual_tls import CHECK_CLOCKS, has_mutual_tls
from waypost._protocol.calls.call_settings import CALLER_KEY
from waypost._protocol.calls.call_target import MISDIRECTED, REJECTED_HEADER, target_of
from waypost._protocol.calls.http_methods import IDEMPOTENT_METHODS
from waypost._protocol.reports.routes import GRPC
from waypost._protocol.reports.statuses import (
    CANCELED,
    CONNECT,
    FAILURES,
    RESET,
    TIMEOUT,
    status_of_http,
)
from waypost._protocol.reports.tally import PagePart
from waypost._protocol.reports.traffic import LONG_POLL_SHARE, PATIENCE_S
from waypost.errors import NoInstance
from waypost.model import Instance, InstanceId

FINAL_OUTCOMES: Final = frozenset(("success", "client_error"))
"""The outcomes that another instance would not improve on, so they are never retried."""
CONNECT_S: Final = 2.0
"""The connect timeout if there are other instances. TCP retransmits a lost SYN within this time."""
_CONNECT_S_MIN: Final = 0.5
"""The lower limit for that timeout in a short call. It allows a TLS handshake between regions."""
_TIMER_ACCURACY: Final = 0.95
"""The part of a timeout after which a library may report it. Some timers fire slightly early."""
_ENDED_BY_CALLER: Final = Return("the caller ended the call")
_R = TypeVar("_R")


class BalancedCall(ABC, Generic[_R]):
    """One call, whose response has the type ``_R``. ``loops`` or the proxy runs it.

    The runner gets a step from ``first``. A step is an endpoint to try, a ``Wait``, or a
    ``Return``, which ends the call with ``result``. For an endpoint, the runner calls ``begin``,
    sends the request, and gets the next step from ``after_response`` or ``after_error``. After a
    wait, it calls ``next_step``. It calls ``finish`` at the end, unless ``needs_finish`` is False.

    Attributes:
        ends_s: The time at which the caller's timeout or the deadline expires.
        limit_s: How long the current attempt may wait for its response to start. The library's own
            timeouts apply too.
        checks_age: Whether the call avoids connections that have been idle for long. See ``reuse``.
    """

    status_field = ""
    """The response's attribute with the HTTP status. Without one, every response is a success."""
    needs_tls = False
    """Whether the caller requires TLS, even from instances that do not declare it."""
    is_grpc = False
    is_timed = True
    """Whether the duration of an attempt is a latency, which is not true of a gRPC stream."""
    read_timeout_s: float | None = None
    """The caller's own timeout for one read, which can be shorter than that of the call."""
    key: AffinityKey | None = None
    """The affinity key. Calls with the same key go to the same instance."""
    is_unharmed = False
    """Whether an instance has responded, or the caller has ended the call for its own reasons."""
    needs_finish = True
    """Whether ``finish`` has any work to do."""
    tried: tuple[str, ...] = ()
    """The id of the instance of each attempt so far."""
    page_part: PagePart | None = None
    """The next attempt's part in a web page, or None if a rollout counts it as a call."""
    _long_poll_until_s = 0.0
    """The time until which the call may be a long poll, or 0 if the request states no deadline."""
    _failover: Failover | None = None
    """The state of the retries, which ``failover`` creates on its first use."""
    _report: CallReport | None = None
    """The report for observers and the debug log, or None if nobody would receive it."""
    _entry: access_log.AccessEntry | None = None
    """The entry for the access log, or None if that log is off."""
    _result: _R | BaseException | None = None
    """The response or the error that the caller gets if no further attempt succeeds."""
    _is_result_a_response = False
    """Whether ``_result`` is an instance's response, or an exception that carries one."""

    def __init__(
        self, router: CallRouter, route: Route, method: str, can_resend: bool, timeout_s: float
    ) -> None:
        """Start a call.

        ``can_resend`` is False if the body can be read only once, as that of a generator.
        ``timeout_s`` is the caller's own timeout, or infinity.
        """
        service = route.service
        self.route = route
        self.method = method
        self.can_resend = can_resend

        settings = router.settings_for(service)
        self.settings = settings
        self.began_s = monotonic()
        self.ends_s = self.began_s + min(timeout_s, settings.deadline_s)
        self.limit_s = settings.first_attempt_limit_s

        self.is_idempotent = can_resend and (method in IDEMPOTENT_METHODS or self.may_repeat())
        self._has_retries = self.is_idempotent and settings.max_attempts > 1
        self.checks_age = not self._has_retries and len(service.pool.serving) > 1
        if settings.key is not None and self.key is None:
            self.key = self._affinity_key(settings.key)

        # Mark the service as being in use, so that the client keeps watching it.
        service.idle_s = 0.0
        if route.ended:
            route.record_ended()

        is_observed = observers or collected.get() or log.logger.isEnabledFor(DEBUG)
        if is_observed:
            self._report = CallReport(
                service.name, settings=dict(settings.values), sources=dict(settings.sources)
            )
        is_logged = access_log.form or 0 < access_log.logger.level <= INFO
        if is_logged:
            self._entry = access_log.AccessEntry(service.name, *self.method_and_target())

    # The methods with which an adapter describes its library

    @abstractmethod
    def headers(self) -> HeaderItems:
        """Return the request's headers or metadata."""

    @abstractmethod
    def target(self) -> str:
        """Return the request's path and query, as they are sent."""

    def method_and_target(self) -> tuple[str, str]:
        """Return the arguments of ``route_of``."""
        method = GRPC if self.is_grpc else self.method
        return method, self.target()

    def body(self) -> Any:
        """Return the value of ``CallRequest.body``."""
        return None

    def may_repeat(self) -> bool:
        """Return True if the request is idempotent, although its method is not."""
        if values_in(self.headers(), "idempotency-key"):
            return True

        globs = self.settings.idempotent
        if globs is None:
            return False
        path = self.target().partition("?")[0] or "/"
        return globs.match(f"{self.method} {path}") is not None

    @abstractmethod
    def classify(self, error: Exception) -> Outcome:
        """Return the outcome of an attempt that raised an exception."""

    @abstractmethod
    def is_timeout(self, error: Exception) -> bool:
        """Return True if the request was sent, and the instance did not respond in time."""

    def is_refusal(self, error: Exception) -> bool:
        """Return True if an attempt was not sent because its connection was refused."""
        return _has_cause(error, lambda cause: isinstance(cause, ConnectionRefusedError))

    def is_pool_full(self, _error: Exception, /) -> bool:
        """Return True if an attempt has failed while it waited for a free connection."""
        return False

    def is_response(self, _error: Exception, /) -> bool:
        """Return True if the exception carries the instance's response, as gRPC's errors do."""
        return False

    def retry_at_s(self, _error: Exception, /) -> float | None:
        """Return the value of ``Failure.retry_at_s`` for an exception that is a response."""
        return None

    def name_of(self, error: BaseException) -> str:
        return type(error).__name__

    def has_open_body(self, _response: _R, /) -> bool:
        """Return True if a part of the response body has yet to be received."""
        return False

    def follow(self, response: _R, body: OpenBody) -> None:
        """Make a response with an open body report its reads and its end to ``body``."""
        raise NotImplementedError

    @abstractmethod
    def no_instance(self, why: str) -> Exception:
        """Build the client library's exception for a call that reached no instance."""

    # The steps

    def _affinity_key(self, source: str | KeyFunction) -> AffinityKey | None:
        if isinstance(source, str):
            return caller_key() if source == CALLER_KEY else key_in(self.headers(), source)
        headers = {text_of(name).lower(): text_of(value) for name, value in self.headers()}
        path, _, query = self.target().partition("?")
        return source(CallRequest(self.method, path, query, headers, self.body()))

    def first(self) -> Step:
        """Return the first step, which normally is the instance that the policy picks."""
        pool = self.route.service.pool
        try:
            without_tls = self.needs_tls and self.route.tls_picker.avoided(pool)
            # Avoid the instances without TLS. A key keeps its usual instance if that has TLS.
            if without_tls and (self.key is None or pool.pick(self.key).id in without_tls):
                return pool.pick_except((), self.key, avoided=without_tls)
            if self.key is not None:
                return pool.pick(self.key)
            picked = pool.pick_now()
        except NoInstance as error:
            return self._after_no_instance(error)

        # The instance has failed recently, and this call would have no second attempt.
        if picked.skips and not self._has_retries:
            return pool.safer_than(picked)
        return picked

    def _after_no_instance(self, error: NoInstance) -> Step:
        """Prepare the error for a call whose first pick has failed, and return the next step."""
        service = self.route.service
        cause: Exception = error
        if not service.is_ready and self.route.error is not None:
            cause = self.route.error

        if self._report is not None:
            attempt = AttemptReport(service.pool.explain(None), self.name_of(cause))
            self._report.attempts.append(attempt)

        problem = "" if cause is error else f"Cannot resolve {service.name!r}. "
        self._result = self.no_instance(f"{problem}{cause}")
        self._result.__cause__ = cause
        return self.next_step()

    def pick_of(self, version: str) -> TrackedEndpoint | None:
        """Pick an instance of one version, or return None if it has none that gets calls."""
        pool = self.route.service.pool
        picked = pool.pick_of(version, self._without_tls())
        if picked is None or not picked.skips or self._has_retries:
            return picked
        safer = pool.safer_than(picked)
        return safer if safer.instance.version == version else picked

    def _without_tls(self) -> frozenset[InstanceId]:
        """Return the instances that the call avoids because it needs TLS and they lack it."""
        route = self.route
        return frozenset(route.tls_picker.avoided(route.service.pool) if self.needs_tls else ())

    def last_resorts(self) -> frozenset[InstanceId]:
        """Return the instances that a retry uses only if no other is left."""
        return self._without_tls()

    def next_step(self) -> Step:
        """Return the step after a failure or a wait."""
        self.failover.state.ends_s = self.ends_s
        step = self.failover.next_step(self.last_resorts())
        self.limit_to_time_left()
        if isinstance(step, Return):
            self._explain(step)
        return step

    def _explain(self, step: Return) -> None:
        """Record why the call gives up, in its report and in a note on its error."""
        if self._report is not None:
            self._report.gave_up = step.why
        if isinstance(self._result, Exception) and self.route.service.is_ready:
            notes = " ".join(self._notes_on_settings(step))
            self._result.add_note(
                f"Waypost made no further attempt, because {step.why}. {notes}".strip()
            )

    def _notes_on_settings(self, step: Return) -> Iterator[str]:
        """Name the settings that have played a part, which the caller's own code does not show."""
        settings = self.settings
        state = self.failover.state
        service = self.route.service

        applied: list[str] = []
        if any(failure.kind == "attempt_timeout" for failure in state.failures):
            applied.append("attempt_timeout")
        if monotonic() - self.began_s >= _TIMER_ACCURACY * settings.deadline_s:
            applied.append("deadline")
        if state.waited_s > 0 or step is EARLIER_WAIT:
            applied.append("wait")
        for name in applied:
            yield f"The setting {name} is {settings.values[name]:g} s."

        was_never_emptied = service.pool.emptied_ns == -NEVER
        if was_never_emptied and not self.tried and not state.waited_s:
            yield "To wait for a service's first instance, set wait in its call settings."

    def limit_to_time_left(self) -> None:
        """Set ``limit_s`` for the next attempt, so that it ends no later than the call."""
        left_s = self.ends_s - monotonic()
        self.limit_s = max(min(self.settings.attempt_timeout_s, left_s), SHORTEST_S)

    @property
    def failover(self) -> Failover:
        if self._failover is None:
            state = CallState(
                is_idempotent=self.is_idempotent,
                has_key=self.key is not None,
                max_attempts=self.settings.max_attempts,
                wait_s=self.settings.wait_s,
                # If the service could not be loaded, its lookup has just waited for the registry.
                is_view_current=not self.route.service.is_ready,
            )
            # By default, a call to a misspelled name must fail at once.
            is_set = self.settings.sources["wait"] != "default"
            self._failover = Failover(self.route, state, self.key, waits_for_first=is_set)
        return self._failover

    def result(self) -> _R:
        """Return the response or raise the error of a call that has failed."""
        assert self._result is not None
        if isinstance(self._result, BaseException):
            raise self._result
        return self._result

    def finish(self) -> None:
        """Count the call if it has failed, and publish its report if it has one."""
        self._result = None  # An error's traceback refers to this object.
        if not self.is_unharmed:
            self.route.service.count_failed_call("failed" if self.tried else "no_instance")

        if (report := self._report) is not None:
            report.seconds = monotonic() - self.began_s
            has_failed = all(attempt.error for attempt in report.attempts)
            if not has_failed:
                report.gave_up = ""
            elif not report.gave_up:
                report.gave_up = _ENDED_BY_CALLER.why
            publish(report)
        if self._entry is not None:
            self._entry.finish(prefers_response=self._is_result_a_response)

    # The attempts

    @property
    def has_others(self) -> bool:
        """Whether the service has more instances than the call has made attempts."""
        return len(self.route.service.pool.serving) > len(self.tried)

    @property
    def connect_s(self) -> float:
        """The connect timeout of the current attempt, which leaves time for another instance."""
        if len(self.route.service.pool.serving) <= len(self.tried):  # An inlined ``has_others``
            return inf
        half_s = (self.ends_s - self.began_s) / 2
        return CONNECT_S if half_s >= CONNECT_S else max(half_s, _CONNECT_S_MIN)

    def note_deadline(self, timeout_s: float) -> None:
        """Record the deadline that the request itself states, as a long poll does."""
        if timeout_s < inf:
            self._long_poll_until_s = self.began_s + LONG_POLL_SHARE * timeout_s

    def forbid_resend(self) -> None:
        """Record that the body has become too large to keep for another attempt."""
        self.can_resend = False
        self.is_idempotent = False
        self.failover.state.is_idempotent = False

    def is_overdue(self, waited_s: float) -> bool:
        """Return True if a caller that stops waiting after this time has probably timed out."""
        return waited_s >= PATIENCE_S and self.route.service.pool.is_slow(waited_s * 1e9)

    def begin(self, endpoint: TrackedEndpoint) -> StartedCall:
        """Record the start of an attempt, and return the record with which it must be ended."""
        self.tried += (endpoint.id,)
        service = self.route.service
        if self._report is not None:
            self._report.attempts.append(AttemptReport(service.pool.explain(endpoint)))
        if self._entry is not None:
            self._entry.begin(endpoint.instance)
        return service.begin(endpoint, self.is_timed, self._long_poll_until_s, self.page_part)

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
        service = started.service
        request = self.method_and_target() if status in FAILURES else None
        if self.key is not None and status in RATE_LIMITS:
            # Count the attempt, but hide it from the pool. The pool might eject the instance,
            # which would move the key to another one.
            started.stop()
            service.traffic.count(started, outcome, None, status, request)
        else:
            service.end(
                started,
                outcome,
                status,
                is_timed=self.is_timed,
                has_response=has_response,
                request=request,
            )

        if outcome in FINAL_OUTCOMES:
            self._note_served(started)
        self._report_attempt(started, error)
        if self._entry is not None:
            self._entry.end(status or error)

    def release(self, started: StartedCall, error: str) -> None:
        """End an attempt without recording it as a success or a failure of the instance."""
        started.service.release(started, is_timed=self.is_timed)
        self._report_attempt(started, error)
        if self._entry is not None:
            self._entry.end(CANCELED if error == "abandoned" else error)

    def _note_served(self, started: StartedCall) -> None:
        """Record in the route and its retry budget that an instance has served an attempt."""
        self.route.first_wait_s = inf
        try:
            self.route.budget.note_response(started.endpoint, monotonic())
        except Exception:  # noqa: BLE001
            report_fault("the statistics of a call")

    def _report_attempt(self, started: StartedCall, error: str) -> AttemptReport | None:
        """Complete and return the latest attempt's report, if the call has a report."""
        if self._report is None:
            return None
        attempt = self._report.attempts[-1]
        attempt.error = error
        attempt.seconds = monotonic() - started.began_ns / 1e9
        return attempt

    def after_response(self, started: StartedCall, response: _R) -> Step | None:
        """Record a response. Return the next step, or None if the caller gets this response."""
        endpoint = started.endpoint
        status = getattr(response, self.status_field, 200)
        now_s = monotonic()
        endpoint.ended_s = now_s

        outcome: Outcome = "success"
        label = ""  # The status for the traffic report, in which "" is a success.
        if status >= 400:
            outcome = outcome_of_status(status)
            label = status_of_http(status)
            if status == MISDIRECTED and _is_rejection(started.instance, response):
                if self.can_resend:  # To the caller, this is like a failed connection.
                    error = self.no_instance(_why_rejected(started.instance))
                    return self.after_failure(started, error, "failed_before_sending", "unsent")
                outcome = "failed_after_sending"
            if outcome not in FINAL_OUTCOMES:
                self.end(started, outcome, label, str(status), has_response=status != MISDIRECTED)
                failure = Failure("status", endpoint.id, is_rate_limit=label in RATE_LIMITS)
                self.failover.add(started, failure)
                return self._after_status(started, response)
        elif status >= 300:
            label = status_of_http(status)

        self.is_unharmed = True
        self.needs_finish = self._report is not None or self._failover is not None
        if self._entry is not None:
            self.needs_finish = True
            is_http = self.status_field and not self.is_grpc
            self._entry.success = str(status) if is_http else "OK"

        # The pool has just measured a fast success of this instance, and needs no other yet.
        is_known = now_s <= endpoint.known_until_s and not self.needs_finish
        if self.has_open_body(response):
            if not is_known:
                self._note_served(started)
            report = self._report_attempt(started, "")
            request = self.method_and_target()
            body = OpenBody(self.route, started, outcome, label, report, request, self._entry)
            self.follow(response, body)
        elif is_known and not label and now_s - self.began_s <= KNOWN_S:
            started.stop()  # The pool would learn nothing from this call. See ``KNOWN_S``.
            started.service.traffic.count(started, outcome, int(now_s * 1e9) - started.began_ns, "")
        else:
            self.end(started, outcome, label)
        return None

    def _after_status(self, started: StartedCall, response: _R) -> Step | None:
        """Return the step after a failure status, or None if the caller gets that response.

        If the call goes on, a complete response is kept as the result in case no retry succeeds.
        """
        step = self.next_step()
        is_open = self.has_open_body(response)
        if not isinstance(step, Return):
            if not is_open:
                self._result = response
                self._is_result_a_response = True
            return step

        if is_open:  # Keep the attempt in flight, or the instance's connections could be closed.
            reading = started.service.begin(started.endpoint)
            self.follow(response, OpenBody(self.route, reading, None))
        return None

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        """Record the exception that an attempt raised, and return the next step."""
        if not isinstance(error, Exception):  # The caller was canceled or interrupted.
            self.abandon(started)
        elif has_mutual_tls(started.instance) and _has_cause(error, _is_refused_certificate):
            return self._after_refused_certificate(started, error)
        elif (outcome := self.classify(error)) != "client_error":
            kind = self.kind_of(error, outcome, monotonic() - started.began_ns / 1e9)
            return self.after_failure(started, error, outcome, kind)
        elif self.is_response(error):
            self.end(started, outcome, self.name_of(error))
            self.is_unharmed = True
        else:  # The error is the caller's own, and says nothing about the instance.
            self.release(started, self.name_of(error))
            self.is_unharmed = True

        self._result = error
        return _ENDED_BY_CALLER

    def _after_refused_certificate(self, started: StartedCall, error: Exception) -> Step:
        error.add_note(f"A certificate for mutual TLS was refused. {CHECK_CLOCKS}")
        # TLS 1.3 shows that refusal only after the request was written, but nobody has read it.
        if self.can_resend:
            return self.after_failure(started, error, "failed_before_sending", "unsent")

        outcome = self.classify(error)
        return self.after_failure(
            started, error, outcome, self.kind_of(error, outcome, elapsed_s=0)
        )

    def abandon(self, started: StartedCall, outcome: Outcome | None = None) -> None:
        """End the call, because the caller has stopped waiting. The pool learns the ``outcome``."""
        self.end(started, outcome, CANCELED, "abandoned")
        self.is_unharmed = started.is_long_poll or monotonic() - self.began_s < PATIENCE_S

    def kind_of(self, error: Exception, outcome: Outcome, elapsed_s: float) -> FailureKind:
        """Return the kind of failure that an exception is for the retry rule."""
        if outcome == "failed_before_sending":
            return "refused" if self.is_refusal(error) else "unsent"
        if self.is_timeout(error):
            # Libraries raise the same error for both timeouts, so the elapsed time decides. It is
            # the attempt timeout if that has expired and the caller's read timeout has not.
            expired_s = elapsed_s / _TIMER_ACCURACY
            read_timeout_s = self.read_timeout_s or inf
            is_attempt_timeout = self.settings.attempt_timeout_s <= expired_s < read_timeout_s
            return "attempt_timeout" if is_attempt_timeout else "timeout"
        return "status" if self.is_response(error) else "reset"

    def after_failure(
        self, started: StartedCall, error: Exception, outcome: Outcome, kind: FailureKind
    ) -> Step:
        """Record an exception that counts against the instance, and return the next step."""
        endpoint = started.endpoint
        instance = started.instance
        is_status = kind == "status"
        name = self.name_of(error)
        retry_at_s = self.retry_at_s(error) if is_status else None
        failure = Failure(
            kind, endpoint.id, retry_at_s=retry_at_s, is_rate_limit=name in RATE_LIMITS
        )

        if kind == "refused" and failure in self.failover.state.failures:
            self.forget(started)  # A waiting call connects many times, which is only one failure.
        else:
            status = self._status_of_failure(error, kind, name)
            self.end(started, outcome, status, name, has_response=is_status)

        is_reset = kind == "reset"
        if is_reset:
            endpoint.keep_alive_s = 0.0  # The server may close idle connections sooner than known.
        could_not_connect = kind in UNSENT_KINDS and not self.is_pool_full(error)
        if is_reset or could_not_connect:
            started.service.note_failed_connection(endpoint, is_reset=is_reset)

        # A 429 with its ``Retry-After`` is more useful than the refused connection of its retry.
        keeps_response = self._is_result_a_response and kind in UNSENT_KINDS
        if not keeps_response:
            self._result = error
            self._is_result_a_response = is_status
            error.add_note(
                f"Waypost tried these instances of {started.service.name}: "
                f"{', '.join(dict.fromkeys(self.tried))}. This error is from the attempt at "
                f"{join_host_port(instance.host, instance.port)}."
            )

        self.failover.add(started, failure)
        return self.next_step()

    def _status_of_failure(self, error: Exception, kind: FailureKind, name: str) -> str:
        """Return the status under which the traffic report counts an exception with a name."""
        if kind in UNSENT_KINDS:
            return CONNECT
        if self.is_response(error):
            return name
        return RESET if kind == "reset" else TIMEOUT

    def forget(self, started: StartedCall) -> None:
        """End an attempt that says nothing new about its instance, without counting it."""
        self.tried = self.tried[:-1]
        started.service.forget(started)
        if self._report is not None:
            self._report.attempts.pop()
        if self._entry is not None:
            self._entry.forget()


def _has_cause(error: object, matches: Callable[[BaseException], bool], depth: int = 8) -> bool:
    """Search the errors that a library has wrapped. ``depth`` ends a cycle of causes."""
    if not (depth and isinstance(error, BaseException)):
        return False
    inner = error.__cause__, *error.args, *getattr(error, "exceptions", ())
    return matches(error) or any(_has_cause(cause, matches, depth - 1) for cause in inner)


def _is_refused_certificate(error: BaseException) -> bool:
    reason = str(getattr(error, "reason", "")) if isinstance(error, ssl.SSLError) else ""
    return "CERTIFICATE" in reason or "UNKNOWN_CA" in reason


def _is_rejection(instance: Instance, response: Any) -> bool:
    """Return True if a response with status 421 is from the hook of another service."""
    target = target_of(instance.service, instance.host, instance.port)
    return bool(response.headers.get(REJECTED_HEADER) == target)


def _why_rejected(instance: Instance) -> str:
    return (
        f"The server at {join_host_port(instance.host, instance.port)} is not "
        f"{instance.service!r}, and has rejected the call. Deregister the instance {instance.id}, "
        "or add a hook for that name to the server."
    )


def shorter(timeout_s: float | None, limit_s: float) -> float | None:
    """Return the smaller of a library timeout and ``limit_s``. None means no timeout."""
    if timeout_s is None:
        return limit_s if limit_s < inf else None
    return min(timeout_s, limit_s)


def timeout_of_call(connect_s: float | None, read_s: float | None) -> float:
    """Return the caller's own timeout, for a library that only has a timeout for each phase."""
    return inf if read_s is None else max(read_s, connect_s or 0)
