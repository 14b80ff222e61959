"""One call to a service: its steps, the way in which each attempt ends, and the loops that run it.

Invariants:

- Every attempt that is started is also ended. The loops therefore catch every exception. After a
  cancellation or a ``KeyboardInterrupt``, the next step is a ``Return``, which raises it again.
- The call returns the response of one of its attempts, or raises the client library's error.
- The loops, ``SyncCall.run`` and ``AsyncCall.run``, decide nothing.

This code runs between network waits, when CPU caches are cold and each function call costs about a
microsecond. A successful first attempt therefore avoids function calls where it can.
"""

import time
from abc import abstractmethod
from logging import DEBUG, INFO
from math import inf
from time import monotonic
from typing import Any, Final

from msgspec.structs import replace

from waypost._base.net.host_port import join_host_port
from waypost._base.os.safe_logging import report_fault
from waypost._base.protocol.access.mutual_tls import CHECK_CLOCKS, has_mutual_tls
from waypost._base.protocol.calls.call_settings import IDEMPOTENT_METHODS
from waypost._base.protocol.calls.call_target import MISDIRECTED, REJECTED_HEADER, target_of
from waypost._base.protocol.reports.statuses import CANCELED, FAILURES, status_of_http
from waypost._base.protocol.reports.traffic import LONG_POLL_SHARE, PATIENCE_S
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import RATE_LIMITS, Outcome, outcome_of_status
from waypost._client.balance.pool import FAST_CALL_S
from waypost._client.balance.retries import (
    EARLIER_WAIT,
    SHORTEST_S,
    UNSENT_KINDS,
    CallState,
    Failure,
    FailureKind,
    Return,
    Wait,
)
from waypost._client.calls import access_log
from waypost._client.calls.adapter import TIMER_ACCURACY, CallAdapter, is_refused_certificate
from waypost._client.calls.attempt_end import (
    ROUTINE_SUCCESS,
    SUCCESS,
    UNCOUNTED,
    UNCOUNTED_FAILURE,
    AttemptEnd,
    end_attempt,
)
from waypost._client.calls.next_attempt import NextAttempt, Step
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.report import (
    ABANDONED,
    ENDED_BY_CALLER,
    CallRecorder,
    CallReport,
    collected,
    log,
    observers,
)
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost._client.consumer.service import StartedCall
from waypost.errors import NoInstance
from waypost.model import Instance, InstanceId

# The outcomes that another instance would not improve on, so they are never retried.
FINAL_OUTCOMES: Final = frozenset(("success", "client_error"))

# How long an instance may be silent while a call connects, if there are other instances. TCP
# retransmits a lost SYN within this time.
CONNECT_S: Final = 2.0

# The shortest connect timeout, for a short call. It allows a TLS handshake between regions.
_CONNECT_S_MIN: Final = 0.5


class BalancedCall[R](CallAdapter[R]):
    """One call, whose response has the type ``R``. A loop or the proxy runs it.

    A subclass for each client library implements the methods of ``CallAdapter``.

    The runner gets a step from ``first``. A step is an endpoint to try, a ``Wait``, or a
    ``Return``, which ends the call with ``result``. For an endpoint, the runner calls ``begin``,
    sends the request, and gets the next step from ``after_response`` or ``after_error``. After a
    wait, it calls ``next_step``. It calls ``finish`` at the end.

    ``after_response`` and ``after_error`` describe the attempt in an ``AttemptEnd``, and pass that
    to ``end``. If the caller gets a response whose body is still arriving, an ``OpenBody`` takes
    over the attempt, and ends it later.

    Attributes:
        ends_s: The time at which the caller's timeout or the deadline expires.
        limit_s: How long the current attempt may wait for its response to start. The library's own
            timeouts apply too.
        checks_age: Whether the call avoids connections that have been idle for long. See ``reuse``.
    """

    # The initial state of a call, which is here so that ``__init__`` need not assign it

    tried: tuple[str, ...] = ()  # The instance id of each attempt so far.

    # The end of the latest attempt, which decides whether `finish` counts the call as failed.
    _latest_end: AttemptEnd | None = None

    # The time until which the call may be a long poll, or 0 if the request states no deadline.
    _long_poll_until_s = 0.0

    _next_attempt: NextAttempt | None = None

    # The call's report and access log entry, or None if nobody has asked for either.
    _recorder: CallRecorder | None = None

    # The response or the error that the caller gets if no further attempt succeeds.
    kept_result: R | BaseException | None = None

    # Whether `kept_result` is an instance's response. With gRPC, an exception carries that.
    _has_kept_response = False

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

        settings = route.settings
        if (
            settings is None
            or settings.arguments is not router.overrides
            or settings.declared != service.live_view.calls
        ):
            settings = router.settings_for(service)
            route.settings = settings
        self.settings = settings

        self.began_s = monotonic()
        self.ends_s = self.began_s + min(timeout_s, settings.deadline_s)
        self.limit_s = settings.first_attempt_limit_s

        self.is_idempotent = can_resend and (method in IDEMPOTENT_METHODS or self.may_repeat())
        self._has_retries = self.is_idempotent and settings.max_attempts > 1
        # A call without retries would fail on a connection that the server is just closing.
        self.checks_age = not self._has_retries
        if settings.key is not None and self.key is None:
            self.key = self.affinity_key(settings.key)

        # Mark the service as being in use, so that the client keeps watching it.
        service.idle_s = 0.0
        # Response bodies that have ended since the previous call have only queued their outcomes.
        if route.ended:
            route.record_ended()

        wants_report = observers or collected.get() or log.logger.isEnabledFor(DEBUG)
        # A level of 0 is unset. The access log does not inherit the level of the root logger.
        wants_access_log = access_log.stderr_format or 0 < access_log.logger.level <= INFO
        if wants_report or wants_access_log:
            report = None
            entry = None
            if wants_report:
                report = CallReport(
                    service.name, settings=dict(settings.values), sources=dict(settings.sources)
                )
            if wants_access_log:
                entry = access_log.AccessEntry(service.name, *self.method_and_target())
            self._recorder = CallRecorder(report, entry)

    # The steps

    def first(self) -> Step:
        """Return the first step, which normally is the instance that the policy picks."""
        pool = self.route.service.pool
        try:
            if self.needs_tls:
                # Avoid the instances without TLS. A key keeps its usual instance if that has TLS.
                without_tls = self.route.ids_without_tls()
                if without_tls:
                    key_has_tls = self.key is not None and pool.pick(self.key).id not in without_tls
                    if not key_has_tls:
                        return pool.pick_except((), self.key, avoided=without_tls)
            if self.key is not None:
                return pool.pick(self.key)
            picked = pool.pick_now()
        except NoInstance as error:
            return self._after_no_instance(error)

        # A call without a second attempt is safer on an instance that has not failed recently.
        has_failed_recently = picked.calls_left_to_avoid > 0
        if has_failed_recently and not self._has_retries:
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
        library_error = self.no_instance(f"{problem}{cause}")
        library_error.__cause__ = cause
        self.kept_result = library_error
        return self.next_step()

    def pick_of(self, version: str) -> TrackedEndpoint | None:
        """Pick an instance of one version, or return None if it has none that gets calls."""
        pool = self.route.service.pool
        picked = pool.pick_of(version, self._without_tls())
        if picked is None or not picked.calls_left_to_avoid or self._has_retries:
            return picked
        safer = pool.safer_than(picked)
        return safer if safer.instance.version == version else picked

    def _without_tls(self) -> frozenset[InstanceId]:
        return self.route.ids_without_tls() if self.needs_tls else frozenset()

    def last_resorts(self) -> frozenset[InstanceId]:
        """Return the instances that a retry uses only if no other is left."""
        return self._without_tls()

    def next_step(self) -> Step:
        """Return the step after a failure or a wait."""
        self.next_attempt.state.ends_at_s = self.ends_s
        step = self.next_attempt.next_step(self.last_resorts())
        self.limit_to_time_left()
        if isinstance(step, Return):
            self._explain(step)
        return step

    def _explain(self, step: Return) -> None:
        """Record why the call gives up, in its report and in a note on its error.

        The note names the settings that have played a part, because the caller's own code does not
        show them.
        """
        if self._recorder is not None:
            self._recorder.note_gave_up(step.why)

        error = self.kept_result
        service = self.route.service
        if not (isinstance(error, Exception) and service.is_ready):
            return

        settings = self.settings
        state = self.next_attempt.state
        applied: list[str] = []
        if any(failure.kind == "attempt_timeout" for failure in state.failures):
            applied.append("attempt_timeout")
        if monotonic() - self.began_s >= TIMER_ACCURACY * settings.deadline_s:
            applied.append("deadline")
        if state.waited_s > 0 or step is EARLIER_WAIT:
            applied.append("wait")

        sentences = [f"Waypost made no further attempt, because {step.why}."]
        sentences += [f"The setting {name} is {settings.values[name]:g} s." for name in applied]
        has_had_instance = service.pool.has_been_emptied or self.tried
        if not has_had_instance and not state.waited_s:
            sentences.append(
                "To wait for a service's first instance, set wait in its call settings."
            )
        error.add_note(" ".join(sentences))

    def limit_to_time_left(self) -> None:
        """Set ``limit_s`` for the next attempt, so that it ends no later than the call."""
        left_s = self.ends_s - monotonic()
        self.limit_s = max(min(self.settings.attempt_timeout_s, left_s), SHORTEST_S)

    @property
    def next_attempt(self) -> NextAttempt:
        if self._next_attempt is None:
            # If the service could not be loaded, its lookup has just waited for the registry in
            # vain, and the call should not wait a second time.
            has_failed_to_load = not self.route.service.is_ready
            state = CallState(
                is_idempotent=self.is_idempotent,
                has_key=self.key is not None,
                max_attempts=self.settings.max_attempts,
                is_max_attempts_explicit=self.settings.sources["max_attempts"] != "default",
                wait_s=self.settings.wait_s,
                has_waited_for_registry=has_failed_to_load,
            )
            # A call to a misspelled name should fail at once, so a call waits for the first
            # instance of a service only if the user has set ``wait``.
            is_wait_explicit = self.settings.sources["wait"] != "default"
            self._next_attempt = NextAttempt(
                self.route, state, self.key, waits_for_first_instance=is_wait_explicit
            )
        return self._next_attempt

    def result(self) -> R:
        assert self.kept_result is not None
        if isinstance(self.kept_result, BaseException):
            raise self.kept_result
        return self.kept_result

    def finish(self) -> None:
        """Count the call if it has failed, and publish its report if it has one."""
        if self.kept_result is not None:
            self.kept_result = None  # Break the cycle from an error's traceback to this call.
        if self._latest_end is None or self._latest_end.fails_call:
            self.route.service.count_failed_call("failed" if self.tried else "no_instance")

        if self._recorder is not None:
            self._recorder.finish(self.began_s, prefers_response=self._has_kept_response)

    # The attempts

    @property
    def has_others(self) -> bool:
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
        self.next_attempt.state.is_idempotent = False

    def is_overdue(self, waited_s: float) -> bool:
        """Return True if a caller that stops waiting after this time has probably timed out."""
        return waited_s >= PATIENCE_S and self.route.service.pool.is_slow(waited_s * 1e9)

    def begin(self, endpoint: TrackedEndpoint) -> StartedCall:
        """Start an attempt. The result must reach ``end`` or an ``OpenBody``."""
        self.tried += (endpoint.id,)
        service = self.route.service
        if self._recorder is not None:
            self._recorder.begin_attempt(service, endpoint)
        return service.begin(endpoint, self.is_timed, self._long_poll_until_s, self.page_part)

    def end(self, started: StartedCall, end: AttemptEnd) -> None:
        """End the current attempt."""
        self._latest_end = end
        if end.counts_for == "nobody":
            self.tried = self.tried[:-1]
        elif end.counts_for == "pool_and_traffic" and end.outcome in FINAL_OUTCOMES:
            self._note_served(started)

        request = None
        is_timed = self.is_timed
        if end.status in FAILURES:
            request = self.method_and_target()
            if self.key is not None and end.status in RATE_LIMITS:
                # The pool might eject the instance, which would move the key to another one.
                end = replace(end, counts_for="traffic")
                is_timed = False

        end_attempt(self.route, started, end, self._recorder, request, is_timed, None)

    def _note_served(self, started: StartedCall) -> None:
        # The service works again, so later calls may wait for an instance if it loses its last one.
        self.route.first_wait_at_s = inf
        try:
            self.route.budget.note_response(started.endpoint, monotonic())
        except Exception:  # noqa: BLE001
            report_fault("the statistics of a call")

    # Attempts that got a response

    def after_response(self, started: StartedCall, response: R, /) -> Step | None:
        """Record a response. Return the next step, or None if the caller gets this response."""
        endpoint = started.endpoint
        code = getattr(response, self.status_field, 200)
        now_s = monotonic()
        endpoint.ended_s = now_s

        end = SUCCESS
        if code >= 300:
            outcome = outcome_of_status(code)
            if code == MISDIRECTED and _is_from_other_service(started.instance, response):
                return self._after_misdirected(started, response)
            if outcome not in FINAL_OUTCOMES:
                return self._after_failure_code(started, response, code, outcome)
            end = AttemptEnd(outcome, status_of_http(code))

        # The instance has served the call.
        recorder = self._recorder
        if recorder is not None:
            is_http = self.status_field and not self.is_grpc
            recorder.note_final_status(str(code) if is_http else "OK")

        # The pool and the retry budget need no statistics for a moment after each fast success of
        # an instance. A call that has had a failure, or that has a recorder, records them anyway.
        is_plain_call = recorder is None and self._next_attempt is None
        may_skip_statistics = is_plain_call and now_s <= endpoint.skip_recording_until_s

        if self.has_open_body(response):
            self._latest_end = end  # If the body breaks, it counts the call as failed by itself.
            if not may_skip_statistics:
                self._note_served(started)
            body = OpenBody(self.route, started, end, recorder, self.method_and_target())
            self.follow(response, body)
            return None

        if may_skip_statistics and not end.status and now_s - self.began_s <= FAST_CALL_S:
            end = ROUTINE_SUCCESS
        self.end(started, end)
        return None

    def _after_misdirected(self, started: StartedCall, response: R) -> Step | None:
        if not self.can_resend:
            return self._after_failure_code(started, response, MISDIRECTED, "failed_after_sending")

        # No application has seen the request, so this is like a failed connection.
        error = self.no_instance(_why_misdirected(started.instance))
        return self.after_failure(started, error, "failed_before_sending", "unsent")

    def _after_failure_code(
        self, started: StartedCall, response: R, code: int, outcome: Outcome
    ) -> Step | None:
        """Return the step after a status code such as 503, or None if the caller gets the response.

        If the call goes on, a complete response is kept as the result in case no retry succeeds.
        """
        status = status_of_http(code)
        has_response = code != MISDIRECTED
        end = AttemptEnd(outcome, status, str(code), has_response=has_response, fails_call=True)
        self.end(started, end)
        failure = Failure("status", started.endpoint.id, started.instance.version, status)
        self.next_attempt.add(started, failure)

        step = self.next_step()
        is_open = self.has_open_body(response)
        has_given_up = isinstance(step, Return)
        if has_given_up:  # No retry follows, so the caller gets this response.
            if is_open:
                self._count_reading_as_in_flight(started, response)
            return None

        if not is_open:
            self.kept_result = response
            self._has_kept_response = True
        return step

    def _count_reading_as_in_flight(self, ended: StartedCall, response: R) -> None:
        """Keep an instance's connections open until the caller has read an ended attempt's body.

        The connections of an instance without calls in flight may be closed. The reading therefore
        is an attempt of its own, which is not counted.
        """
        reading = ended.service.begin(ended.endpoint)
        self.follow(response, OpenBody(self.route, reading, UNCOUNTED))

    # Attempts that raised an exception

    def after_error(self, started: StartedCall, error: BaseException) -> Step:
        """Record the exception that an attempt raised, and return the next step."""
        if not isinstance(error, Exception):  # The caller was canceled or interrupted.
            return self._after_cancellation(started, error)

        if has_mutual_tls(started.instance) and is_refused_certificate(error):
            return self._after_refused_certificate(started, error)

        outcome = self.classify(error)
        if outcome == "client_error":
            return self._after_client_error(started, error)

        elapsed_s = monotonic() - started.began_ns / 1e9
        return self.after_failure(started, error, outcome, self.kind_of(error, outcome, elapsed_s))

    def _after_cancellation(self, started: StartedCall, error: BaseException) -> Step:
        # A long poll is expected to stay open, and a caller that stops early has probably lost
        # interest. Any other caller has given up on a slow service, so its call has failed.
        is_harmless = started.is_long_poll or monotonic() - self.began_s < PATIENCE_S
        self.end(started, AttemptEnd(None, CANCELED, ABANDONED, fails_call=not is_harmless))

        self.kept_result = error
        return Return(ENDED_BY_CALLER)

    def _after_client_error(self, started: StartedCall, error: Exception) -> Step:
        """End the call with an error for which the request is at fault."""
        if self.is_response(error):
            end = AttemptEnd("client_error", status=self.name_of(error))
        else:  # The error arose in the caller, and says nothing about the instance.
            end = AttemptEnd(None, error=self.name_of(error), counts_for="traffic")
        self.end(started, end)

        self.kept_result = error
        return Return(ENDED_BY_CALLER)

    def _after_refused_certificate(self, started: StartedCall, error: Exception) -> Step:
        error.add_note(f"A certificate for mutual TLS was refused. {CHECK_CLOCKS}")
        # TLS 1.3 shows that refusal only after the request was written, but nobody has read it.
        if self.can_resend:
            return self.after_failure(started, error, "failed_before_sending", "unsent")

        outcome = self.classify(error)
        return self.after_failure(
            started, error, outcome, self.kind_of(error, outcome, elapsed_s=0)
        )

    def after_failure(
        self, started: StartedCall, error: Exception, outcome: Outcome, kind: FailureKind
    ) -> Step:
        """Record an exception that counts against the instance, and return the next step."""
        endpoint = started.endpoint
        has_response = kind == "status"  # The error carries a response with a failing status.
        error_name = self.name_of(error)  # If the error is a response, this is its status.
        failure = Failure(
            kind,
            endpoint.id,
            started.instance.version,
            status=error_name if has_response else "",
            retry_at_s=self.retry_at_s(error) if has_response else None,
        )

        if kind == "refused" and failure in self.next_attempt.state.failures:
            end = UNCOUNTED_FAILURE  # A waiting call connects many times, which is one failure.
        else:
            status = self.status_of_failure(error, kind, error_name)
            end = AttemptEnd(
                outcome, status, error_name, has_response=has_response, fails_call=True
            )
        self.end(started, end)

        is_reset = kind == "reset"
        if is_reset:
            endpoint.keep_alive_s = 0.0  # The server may close idle connections sooner than known.
        could_not_connect = kind in UNSENT_KINDS and not self.is_pool_full(error)
        if is_reset or could_not_connect:
            started.service.note_failed_connection(endpoint, is_reset=is_reset)

        self._keep_error(started, error, kind)
        self.next_attempt.add(started, failure)
        return self.next_step()

    def _keep_error(self, started: StartedCall, error: Exception, kind: FailureKind) -> None:
        """Make an attempt's error the result, with a note on the instances that were tried."""
        # A 429 with its ``Retry-After`` is more useful than the refused connection of its retry.
        if self._has_kept_response and kind in UNSENT_KINDS:
            return

        self.kept_result = error
        self._has_kept_response = kind == "status"
        instance = started.instance
        error.add_note(
            f"Waypost tried these instances of {started.service.name}: "
            f"{', '.join(dict.fromkeys(self.tried))}. This error is from the attempt at "
            f"{join_host_port(instance.host, instance.port)}."
        )


class SyncCall[R](BalancedCall[R]):
    @abstractmethod
    def send(self, endpoint: TrackedEndpoint) -> R:
        """Send the request to one instance, within ``limit_s`` and ``connect_s``."""

    def discard(self, response: R) -> None:
        """Close a response that the caller will not get."""

    def run(self) -> R:
        try:
            step = self.first()
            while True:
                if isinstance(step, TrackedEndpoint):
                    started = self.begin(step)
                    try:
                        response = self.send(step)
                    except BaseException as error:  # noqa: BLE001
                        step = self.after_error(started, error)
                        continue

                    following = self.after_response(started, response)
                    if following is None:
                        return response
                    if self.has_open_body(response):
                        self.discard(response)
                    step = following
                elif isinstance(step, Wait):
                    self.pause(step)
                    step = self.next_step()
                else:
                    return self.result()
        finally:
            self.finish()

    def pause(self, wait: Wait) -> None:
        if wait.subject == "registry":
            self.route.service.freshness.catch_up_blocking(wait.seconds)
        else:
            time.sleep(wait.seconds)


class AsyncCall[R](BalancedCall[R]):
    """A call through a client library for asyncio or Trio."""

    @abstractmethod
    async def send(self, endpoint: TrackedEndpoint) -> R: ...

    async def discard(self, response: R) -> None: ...

    async def run(self) -> R:
        try:
            step = self.first()
            while True:
                if isinstance(step, TrackedEndpoint):
                    started = self.begin(step)
                    try:
                        response = await self.send(step)
                    except BaseException as error:  # noqa: BLE001
                        step = self.after_error(started, error)
                        continue

                    following = self.after_response(started, response)
                    if following is None:
                        return response
                    if self.has_open_body(response):
                        await self.discard(response)
                    step = following
                elif isinstance(step, Wait):
                    await self.route.pause(step)
                    step = self.next_step()
                else:
                    return self.result()
        finally:
            self.finish()


def shorter(timeout_s: float | None, limit_s: float) -> float | None:
    """Return the smaller of a library timeout and ``limit_s``. None means no timeout."""
    if timeout_s is None:
        return limit_s if limit_s < inf else None
    return min(timeout_s, limit_s)


def timeout_of_call(connect_s: float | None, read_s: float | None) -> float:
    """Return the caller's own timeout, for a library that only has a timeout for each phase."""
    return inf if read_s is None else max(read_s, connect_s or 0)


def _is_from_other_service(instance: Instance, response: Any) -> bool:
    """Return True if a response with status 421 says that another service has this address.

    Waypost's hook in a server sends that response to a call that is meant for a different service.
    """
    target = target_of(instance.service, instance.host, instance.port)
    return bool(response.headers.get(REJECTED_HEADER) == target)


def _why_misdirected(instance: Instance) -> str:
    return (
        f"The server at {join_host_port(instance.host, instance.port)} is not "
        f"{instance.service!r}, or its program is down, so it has rejected the call. Check its "
        f"log. If it is another service, deregister the instance {instance.id}, or add a hook for "
        "that name to the server."
    )
