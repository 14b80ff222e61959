"""A call in one of the protocols gRPC, gRPC-Web and Connect.

These protocols respond with the HTTP status 200 even if a call fails. The real outcome is a gRPC
status in the head or in the trailers, or for gRPC-Web and Connect at the end of the body. A
``GrpcAttempt`` reads it, and ``GrpcCall`` uses it for retries. The call also applies the timeout
that the caller states in the request's headers.

The proxy does not know whether a method is unary or a stream. It can retry any call until the
response begins, and treats any response as a stream from then on.
"""

from math import inf
from time import monotonic
from typing import Final

from waypost._apps.proxy.blame import Ending, Side
from waypost._apps.proxy.errors import ProxyError, stream_error
from waypost._apps.proxy.forward import Attempt, Forwarder
from waypost._apps.proxy.outbound.http_call import HttpCall
from waypost._apps.proxy.outbound.pools import Pool
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._base.net.http import connect, grpc
from waypost._base.net.http.stream import ClientStream, Part, Response, StreamError, index_of
from waypost._base.protocol.calls.call_target import REJECTED_HEADER
from waypost._base.protocol.reports.traffic import PATIENCE_S
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.retries import SHORTEST_S
from waypost._client.calls.grpc_status import PUSHBACK, outcome_of_grpc_status, retry_time_s
from waypost._client.calls.instance_pools import InstancePools
from waypost._client.calls.next_attempt import Step
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall

# The status that a gRPC client reports for a response that has none.
_NO_STATUS: Final = grpc.Status("INTERNAL")

# The largest request that is kept for another attempt. gRPC's C core keeps as much for its own
# retries on a direct connection. It does not repeat a stream that the proxy refuses, so the proxy
# has to be able to retry a request of that size itself.
KEPT_BYTES_MAX: Final = 256 << 10

# How long before its deadline a call counts as expired, but at most a tenth of its timeout. The
# caller's timer has started before the proxy's, so it also fires earlier.
_DEADLINE_MARGIN_S: Final = 0.05

# The delay in the proxy below which an instance gets the caller's timeout unchanged.
_NEGLIGIBLE_S: Final = SHORTEST_S
# The content types of gRPC-Web and Connect, which any HTTP server can serve.
_WEB_CONTENT_TYPES: Final = b"application/grpc-web", connect.CONTENT_TYPE


class GrpcAttempt(Attempt):
    """An attempt that reads the gRPC status of its response."""

    # The status of a complete response. It is None if the response has an HTTP error instead, or if
    # gRPC-Web has compressed it.
    grpc_status: grpc.Status | None = None

    expires_s = inf  # The time from which the caller's deadline may have expired.
    _has_message = False

    def on_part(self, part: Part[Response]) -> None:
        if part.data:
            self._has_message = True
        if grpc.OK_TRAILER in part.trailers:
            self.grpc_status = grpc.OK
        elif part.is_last:
            response = part.head or self.response
            if response:
                self.grpc_status = self.status_of(response, part)
        super().on_part(part)

    def status_of(self, response: Response, last: Part[Response]) -> grpc.Status | None:
        """Return the status in the trailers or in the head. See ``grpc_status`` for None."""
        status = grpc.status_in(index_of(last.trailers)) or grpc.status_in(response.by_name)
        if status is None and response.status == 200:
            return _NO_STATUS
        return status

    @property
    def has_expired(self) -> bool:
        return monotonic() >= self.expires_s

    def describe_ending(self, by: Side) -> Ending:
        ending = super().describe_ending(by)
        # Any response may be a stream, so a pause in it does not show that the instance is stuck.
        return ending._replace(
            may_pause=True, has_expired=self.has_expired, has_message=self._has_message
        )

    def report_complete(self, body: OpenBody) -> None:
        status = self.grpc_status
        if status is None or status is grpc.OK:
            super().report_complete(body)
        elif self.has_expired:
            # The instance has cut the call short because of the deadline, whatever the status says.
            self.report_early_end(by="instance")
        else:
            body.end_with(status.code, _outcome_of(status))

    def break_off(self, error: StreamError) -> None:
        """End a broken response with a status in its trailers, if it can have trailers."""
        response = self.response
        assert response is not None
        can_have_trailers = not (grpc.is_web(response) or b"content-length" in response.by_name)
        if can_have_trailers and grpc.is_grpc(response) and not self.has_whole_response:
            why = _deadline_error() if self.has_expired else stream_error(error)
            trailers = self.forwarder.shown(why).grpc_status
            self.forwarder.caller.send(Part(is_last=True, trailers=trailers))
        super().break_off(error)


class WebAttempt(GrpcAttempt):
    """Also finds a status at the end of the body, where gRPC-Web and Connect put it."""

    # The reader of the frame that has the status, or None if the response has no such frame.
    _last_frame: grpc.LastFrame | None = None

    def on_part(self, part: Part[Response]) -> None:
        if part.head is not None and grpc.is_web(part.head):
            self._last_frame = grpc.LastFrame(part.head, grpc.TRAILERS_FLAG)
        elif part.head is not None and connect.is_stream(part.head):
            self._last_frame = grpc.LastFrame(part.head, connect.END_FLAG)
        if self._last_frame is not None:
            self._last_frame.read(part.data)
        super().on_part(part)

    def status_of(self, response: Response, last: Part[Response]) -> grpc.Status | None:
        if self._last_frame is None:
            return super().status_of(response, last)
        if connect.is_stream(response):
            return connect.status_in(self._last_frame.content)
        status = grpc.status_in_web_trailers(self._last_frame.content)
        return status or grpc.status_in(response.by_name)


def _pushback_of(status: grpc.Status) -> str | None:
    """Return the trailer with which a server delays or forbids a retry, if it has sent one."""
    value = status.trailers.get(PUSHBACK.encode())
    return None if value is None else value.decode("latin-1")


def _outcome_of(status: grpc.Status) -> Outcome:
    return outcome_of_grpc_status(status.code, status.message, _pushback_of(status))


def _deadline_error() -> ProxyError:
    return ProxyError(
        "http_response_timeout",
        "The call's deadline expired. Check the instance's load, or raise the caller's timeout.",
    )


class _StatusError(Exception):
    """A complete response whose status is not OK."""

    def __init__(self, attempt: Attempt, status: grpc.Status, outcome: Outcome) -> None:
        super().__init__()
        self.attempt = attempt
        self.status = status
        self.outcome: Outcome = outcome


class GrpcCall(HttpCall):
    """The attempts of one gRPC call, until the head of a response has arrived.

    ``HttpCall`` runs the call, and invokes these methods in order:

    1. ``open_attempt`` prepares the request for an instance.
    2. ``after_response`` gets the head of the response. If it comes with an error status, the
       method wraps that in a ``_StatusError``, so that the usual rules for retries apply. If no
       response arrives, ``error_of`` describes the failure instead.
    3. After a failure, the call either returns to step 1, or gives up and calls ``result``.
    """

    is_grpc = True

    def __init__(
        self,
        port: LocalPort,
        pools: InstancePools[Pool],
        route: Route,
        forwarder: Forwarder,
        local: tuple[str, int],
        names_proxy: bool,
    ) -> None:
        """Prepare a call, or raise ``ProxyError`` if it has no time for an attempt."""
        request = forwarder.request
        forwarder.kept_bytes_max = KEPT_BYTES_MAX

        timeout_s = inf
        if grpc.TIMEOUT in request.by_name:
            timeout_s = grpc.timeout_of(request)
        elif connect.TIMEOUT in request.by_name:
            timeout_s = connect.timeout_of(request)
        if timeout_s < SHORTEST_S:  # No attempt can be that short.
            raise _deadline_error()

        self._is_web = request.by_name[b"content-type"].startswith(_WEB_CONTENT_TYPES)
        super().__init__(port, pools, route, forwarder, local, names_proxy, timeout_s)
        if not self._is_web:  # An instance may serve native gRPC on a separate port.
            self.wanted_port = port.grpc_port

        self._timeout_s = timeout_s  # The timeout that the caller has stated, or infinity.

        # The time from which the caller's timeout counts as expired, or infinity. A later failure
        # is attributed to the deadline, whatever its direct cause is.
        self._expires_s = inf

        if timeout_s < inf:
            margin_s = min(_DEADLINE_MARGIN_S, timeout_s / 10)
            self._expires_s = self.began_s - margin_s + timeout_s
            self.limit_s = min(self.limit_s, timeout_s)  # This limits the first attempt.
            self.note_deadline(timeout_s)  # The balancer recognizes a long poll by its deadline.

    def may_repeat(self) -> bool:
        """Return True if the call is idempotent, as when the settings list its method."""
        globs = self.settings.idempotent
        if globs and globs.match(self.target()):
            return True
        return self._is_web and super().may_repeat()

    def open_attempt(self, instance: ClientStream) -> Attempt:
        """Put the time that is left into the request, and return the receiver for a stream."""
        if self._timeout_s < inf and grpc.TIMEOUT in self.request.by_name:
            used_s = monotonic() - self.began_s
            if used_s >= _NEGLIGIBLE_S:
                self.request.set(grpc.TIMEOUT, grpc.encode_timeout(self._timeout_s - used_s))

        if not self.forwarder.has_whole_upload:  # The request may be a stream, so look again later.
            timer = self.port.loop.call_later(PATIENCE_S, self._stop_timing_if_streaming)
            self.timers["stream"] = timer

        attempt_class = WebAttempt if self._is_web else GrpcAttempt
        attempt = attempt_class(self.forwarder, instance)
        attempt.expires_s = self._expires_s
        return attempt

    def _stop_timing_if_streaming(self) -> None:
        """Count the call as an open stream if the caller has still not finished its request.

        The instance may be waiting for the rest, so the duration of the call is no latency.
        """
        attempt = self.attempt
        started = self.started
        if started and attempt and attempt.upload == "waits_for_caller":
            self.is_timed = False
            started.service.traffic.note_response(started)
            started.service.traffic.open_stream(started, None)

    def after_response(self, started: StartedCall, attempt: Attempt, /) -> Step | None:
        assert isinstance(attempt, GrpcAttempt)
        status = attempt.grpc_status
        if status is None or status is grpc.OK:
            return super().after_response(started, attempt)

        # An error status has arrived together with the head, so the call may still be retried.
        outcome = _outcome_of(status)
        if attempt.has_expired and attempt.upload == "waits_for_caller":
            outcome = "client_error"  # The deadline has passed while the caller was still sending.
        elif self._was_misdirected(status) and self.forwarder.is_replayable:
            outcome = "failed_before_sending"
        return self.after_error(started, _StatusError(attempt, status, outcome))

    def _was_misdirected(self, status: grpc.Status) -> bool:
        """Return True if another service has taken over the instance's address.

        Such a server rejects the request without acting on it, and names the intended target.
        """
        return status.trailers.get(REJECTED_HEADER.encode()) == self.pool.target

    def result(self) -> Attempt:
        """Return the attempt whose response the caller gets, or raise the call's error."""
        failure = self.kept_result
        if isinstance(failure, _StatusError):
            return failure.attempt
        if isinstance(failure, ProxyError) and monotonic() >= self._expires_s:
            failure.grpc_code = "DEADLINE_EXCEEDED"
        return super().result()

    def error_of(self, attempt: Attempt) -> ProxyError:
        assert isinstance(attempt, GrpcAttempt)
        return _deadline_error() if attempt.has_expired else super().error_of(attempt)

    # The following methods tell ``BalancedCall`` what a ``_StatusError`` means.

    def classify(self, error: Exception) -> Outcome:
        return error.outcome if isinstance(error, _StatusError) else super().classify(error)

    def is_response(self, error: Exception, /) -> bool:
        return isinstance(error, _StatusError) or super().is_response(error)

    def is_timeout(self, error: Exception) -> bool:
        if isinstance(error, _StatusError):
            return error.status.code == "DEADLINE_EXCEEDED"
        return super().is_timeout(error)

    def retry_at_s(self, error: Exception, /) -> float | None:
        assert isinstance(error, _StatusError)
        return retry_time_s(_pushback_of(error.status), monotonic())

    def name_of(self, error: BaseException) -> str:
        return error.status.code if isinstance(error, _StatusError) else super().name_of(error)
