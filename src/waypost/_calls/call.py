"""One call to a service: its first pick, and the outcome of each attempt.

Invariants:

- Every attempt that is started is also ended. It lasts until its response body ends.
- The call returns the response of one of its attempts, or raises the client library's error.

The result of an attempt is described in three ways, each for another reader:

- Its ``outcome``, such as "overloaded", tells the pool what to learn about the instance.
- Its ``status``, such as "503" or "reset", is counted in the traffic report for the registry. The
  status of a success is "".
- The ``kind`` of a failure, such as "refused", tells the retry rules whether to try again.

This code runs between network waits, when CPU caches are cold and each function call costs about a
microsecond. A successful first attempt therefore avoids function calls where it can.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator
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
from waypost._calls import access_log, refusals
from waypost._calls.balancer import CallRouter
from waypost._calls.failover import Failover, Step
from waypost._calls.open_body import OpenBody
from waypost._calls.recorder import ENDED_BY_CALLER, CallRecorder
from waypost._calls.report import CallReport, collected, log, observers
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
from waypost._protocol.calls.call_target import MISDIRECTED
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
from waypost.model import InstanceId

FINAL_OUTCOMES: Final = frozenset(("success", "client_error"))
"""The outcomes that another instance would not improve on, so they are never retried."""
CONNECT_S: Final = 2.0
"""The connect timeout if there are other instances. TCP retransmits a lost SYN within this time."""
_CONNECT_S_MIN: Final = 0.5
"""The lower limit for that timeout in a short call. It allows a TLS handshake between regions."""
_TIMER_ACCURACY: Final = 0.95
"""The part of a timeout after which a library may report it. Some timers fire slightly early."""
_ENDED_BY_CALLER: Final = Return(ENDED_BY_CALLER)
_R = TypeVar("_R")


class BalancedCall(ABC, Generic[_R]):
    """One call, whose response has the type ``_R``. ``loops`` or the proxy runs it.

    The runner gets a step from ``first``. A step is an endpoint to try, a ``Wait``, or a
    ``Return``, which ends the call with ``result``. For an endpoint, the runner calls ``begin``,
    sends the request, and gets the next step from ``after_response`` or ``after_error``. After a
    wait, it calls ``next_step``. It calls ``finish`` at the end, unless ``needs_finish`` is False.

    Each attempt is ended by one of four methods:

    - ``end`` is the normal way. The pool learns the outcome, and the traffic report counts it.
    - ``abandon`` calls ``end`` for an attempt that the caller has stopped waiting for.
    - ``release`` only counts the attempt, because its result says nothing about the instance.
    - ``forget`` leaves no trace of the attempt.

    If the caller gets a response whose body is still arriving, ``OpenBody`` ends the attempt later.

    Attributes:
        ends_s: The time at which the caller's timeout or the deadline expires.
        limit_s: How long the current attempt may wait for its response to start. The library's own
            timeouts apply too.
        checks_age: Whether the call avoids connections that have been idle for long. See ``reuse``.
    """

    # The defaults for the settings that an adapter may override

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
    page_part: PagePart | None = None
    """The web page that the next attempt loads a file for, or None for an ordinary call.

    Only the proxy sets this, so that a rollout can count failed page loads instead of requests.
    """

    # The initial state of a call, which is here so that ``__init__`` need not assign it

    is_unharmed = False
    """Whether ``finish`` must not count the call as failed.

    This becomes True once an instance has served the call, or the caller ends it for its own
    reasons.
    """
    needs_finish = True
    """Whether ``finish`` has any work to do."""
    tried: tuple[str, ...] = ()
    """The id of the instance of each attempt so far."""
    _long_poll_until_s = 0.0
    """The time until which the call may be a long poll, or 0 if the request states no deadline."""
    _failover: Failover | None = None
    """The state of the retries, which ``failover`` creates on its first use."""
    _recorder: CallRecorder | None = None
    """The call's report and access log entry, or None if nobody has asked for either."""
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
        # A call without retries would fail on a connection that the server is just closing. That
        # risk comes from spreading the calls over several instances, which leaves connections idle.
        self.checks_age = not self._has_retries and len(service.pool.serving) > 1
        if settings.key is not None and self.key is None:
            self.key = self._affinity_key(settings.key)

        # Mark the service as being in use, so that the client keeps watching it.
        service.idle_s = 0.0
        # Response bodies that have ended since the previous call have only queued their outcomes.
        if route.ended:
            route.record_ended()

        wants_report = observers or collected.get() or log.logger.isEnabledFor(DEBUG)
        # A level of 0 is unset. The access log does not inherit the level of the root logger.
        wants_access_log = access_log.form or 0 < access_log.logger.level <= INFO
        if wants_report or wants_access_log:
            recorder = CallRecorder()
            if wants_report:
                recorder.report = CallReport(
                    service.name, settings=dict(settings.values), sources=dict(settings.sources)
                )
            if wants_access_log:
                recorder.entry = access_log.AccessEntry(service.name, *self.method_and_target())
            self._recorder = recorder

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
        return refusals.is_refused_connection(error)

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

    def follow(self, response: _R, body: OpenBody, /) -> None:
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
            if self.needs_tls:
                # Avoid the instances without TLS. A key keeps its usual instance if that has TLS.
                without_tls = self.route.tls_picker.avoided(pool)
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

        if self._recorder is not None:
            self._recorder.note_failed_pick(service, self.name_of(cause))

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
        if self._recorder is not None:
            self._recorder.note_gave_up(step.why)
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

        has_never_had_instance = not service.pool.has_been_emptied and not self.tried
        if has_never_had_instance and not state.waited_s:
            yield "To wait for a service's first instance, set wait in its call settings."

    def limit_to_time_left(self) -> None:
        """Set ``limit_s`` for the next attempt, so that it ends no later than the call."""
        left_s = self.ends_s - monotonic()
        self.limit_s = max(min(self.settings.attempt_timeout_s, left_s), SHORTEST_S)

    @property
    def failover(self) -> Failover:
        if self._failover is None:
            # If the service could not be loaded, its lookup has just waited for the registry in
            # vain, and the call should not wait a second time.
            has_failed_to_load = not self.route.service.is_ready
            state = CallState(
                is_idempotent=self.is_idempotent,
                has_key=self.key is not None,
                max_attempts=self.settings.max_attempts,
                wait_s=self.settings.wait_s,
                has_waited_for_registry=has_failed_to_load,
            )
            # A call to a misspelled name should fail at once, so a call waits for the first
            # instance of a service only if the user has set ``wait``.
            is_wait_explicit = self.settings.sources["wait"] != "default"
            self._failover = Failover(
                self.route, state, self.key, waits_for_first_instance=is_wait_explicit
            )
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

        if self._recorder is not None:
            self._recorder.finish(self.began_s, prefers_response=self._is_result_a_response)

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
        if self._recorder is not None:
            self._recorder.begin_attempt(service, endpoint)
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
        if self._recorder is not None:
            self._recorder.end_attempt(started, error, logged_status=status or error)

    def abandon(self, started: StartedCall, outcome: Outcome | None = None) -> None:
        """End the call, because the caller has stopped waiting. The pool learns the ``outcome``."""
        self.end(started, outcome, CANCELED, "abandoned")
        # A long poll is expected to stay open, and a caller that stops early has probably lost
        # interest. Any other caller has given up on a slow service, so its call has failed.
        self.is_unharmed = started.is_long_poll or monotonic() - self.began_s < PATIENCE_S

    def release(self, started: StartedCall, error: str) -> None:
        """End an attempt without recording it as a success or a failure of the instance."""
        started.service.release(started, is_timed=self.is_timed)
        if self._recorder is not None:
            logged_status = CANCELED if error == "abandoned" else error
            self._recorder.end_attempt(started, error, logged_status)

    def forget(self, started: StartedCall) -> None:
        """End an attempt that says nothing new about its instance, without counting it."""
        self.tried = self.tried[:-1]
        started.service.forget(started)
        if self._recorder is not None:
            self._recorder.forget_attempt()

    def _note_served(self, started: StartedCall) -> None:
        """Record in the route and its retry budget that an instance has served an attempt."""
        # The service works again, so later calls may wait for an instance if it loses its last one.
        self.route.first_wait_at_s = inf
        try:
            self.route.budget.note_response(started.endpoint, monotonic())
        except Exception:  # noqa: BLE001
            report_fault("the statistics of a call")

    # Attempts that got a response

    def after_response(self, started: StartedCall, response: _R, /) -> Step | None:
        """Record a response. Return the next step, or None if the caller gets this response."""
        endpoint = started.endpoint
        code = getattr(response, self.status_field, 200)
        now_s = monotonic()
        endpoint.ended_s = now_s

        outcome: Outcome = "success"
        if code >= 400:
            outcome = outcome_of_status(code)
            if code == MISDIRECTED and refusals.is_from_other_service(started.instance, response):
                return self._after_misdirected(started, response)
            if outcome not in FINAL_OUTCOMES:
                return self._after_failure_code(started, response, code, outcome)

        # The instance has served the call.
        self.is_unharmed = True
        recorder = self._recorder
        is_ordinary = recorder is None and self._failover is None
        self.needs_finish = not is_ordinary
        if recorder is not None:
            is_http = self.status_field and not self.is_grpc
            recorder.note_final_status(str(code) if is_http else "OK")

        # After a fast success, an instance needs no further statistics for ``KNOWN_S``. A call
        # takes that shortcut only if it has had no failure, and nobody records it.
        may_skip_statistics = is_ordinary and now_s <= endpoint.known_until_s
        status = status_of_http(code) if code >= 300 else ""
        if self.has_open_body(response):  # The attempt stays open until the body has been read.
            if not may_skip_statistics:
                self._note_served(started)
            report = recorder.complete_attempt_report(started, "") if recorder else None
            entry = recorder.entry if recorder else None
            request = self.method_and_target()
            body = OpenBody(self.route, started, outcome, status, report, request, entry)
            self.follow(response, body)
        elif may_skip_statistics and not status and now_s - self.began_s <= KNOWN_S:
            # This is another fast success, so only the traffic report counts it.
            started.stop()
            started.service.traffic.count(started, outcome, int(now_s * 1e9) - started.began_ns, "")
        else:
            self.end(started, outcome, status)
        return None

    def _after_misdirected(self, started: StartedCall, response: _R) -> Step | None:
        """Handle the response of a server that belongs to another service."""
        if not self.can_resend:
            return self._after_failure_code(started, response, MISDIRECTED, "failed_after_sending")

        # No application has seen the request, so this is like a failed connection.
        error = self.no_instance(refusals.why_misdirected(started.instance))
        return self.after_failure(started, error, "failed_before_sending", "unsent")

    def _after_failure_code(
        self, started: StartedCall, response: _R, code: int, outcome: Outcome
    ) -> Step | None:
        """Return the step after a status code such as 503, or None if the caller gets the response.

        If the call goes on, a complete response is kept as the result in case no retry succeeds.
        """
        status = status_of_http(code)
        self.end(started, outcome, status, str(code), has_response=code != MISDIRECTED)
        failure = Failure("status", started.endpoint.id, is_rate_limit=status in RATE_LIMITS)
        self.failover.add(started, failure)

        step = self.next_step()
        is_open = self.has_open_body(response)
        if not isinstance(step, Return):
            if not is_open:
                self._result = response
                self._is_result_a_response = True
            return step

        if is_open:
            # The attempt has ended, but the caller has yet to read the body. Count that as a call
            # in flight, because the connections of an idle instance may be closed.
            reading = started.service.begin(started.endpoint)
            self.follow(response, OpenBody(self.route, reading, outcome=None))
        return None

    # Attempts that raised an exception

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        """Record the exception that an attempt raised, and return the next step."""
        if not isinstance(error, Exception):  # The caller was canceled or interrupted.
            self.abandon(started)
            self._result = error
            return _ENDED_BY_CALLER

        if has_mutual_tls(started.instance) and refusals.is_refused_certificate(error):
            return self._after_refused_certificate(started, error)

        outcome = self.classify(error)
        if outcome == "client_error":
            return self._after_client_error(started, error)

        elapsed_s = monotonic() - started.began_ns / 1e9
        return self.after_failure(started, error, outcome, self.kind_of(error, outcome, elapsed_s))

    def _after_client_error(self, started: StartedCall, error: Exception) -> Step:
        """End the call with an error for which the request is at fault."""
        if self.is_response(error):
            self.end(started, "client_error", self.name_of(error))
        else:  # The error arose in the caller, and says nothing about the instance.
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

    def kind_of(self, error: Exception, outcome: Outcome, elapsed_s: float) -> FailureKind:
        """Return the kind of failure that an exception is for the retry rule."""
        if outcome == "failed_before_sending":
            return "refused" if self.is_refusal(error) else "unsent"
        if self.is_timeout(error):
            return "attempt_timeout" if self._is_attempt_timeout(elapsed_s) else "timeout"
        return "status" if self.is_response(error) else "reset"

    def _is_attempt_timeout(self, elapsed_s: float) -> bool:
        """Return True if ``attempt_timeout`` has expired, and the caller's read timeout has not.

        Libraries raise the same error for both timeouts, so only the elapsed time shows the cause.
        """
        longest_expired_timeout_s = elapsed_s / _TIMER_ACCURACY
        has_attempt_expired = self.settings.attempt_timeout_s <= longest_expired_timeout_s
        has_read_expired = (self.read_timeout_s or inf) <= longest_expired_timeout_s
        return has_attempt_expired and not has_read_expired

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


def shorter(timeout_s: float | None, limit_s: float) -> float | None:
    """Return the smaller of a library timeout and ``limit_s``. None means no timeout."""
    if timeout_s is None:
        return limit_s if limit_s < inf else None
    return min(timeout_s, limit_s)


def timeout_of_call(connect_s: float | None, read_s: float | None) -> float:
    """Return the caller's own timeout, for a library that only has a timeout for each phase."""
    return inf if read_s is None else max(read_s, connect_s or 0)
