"""A call in one of the protocols gRPC, gRPC-Web and Connect.

These protocols respond with the HTTP status 200 even if a call fails. The real outcome is a gRPC
status, which ``grpc_attempts`` reads and ``GrpcCall`` uses for retries. The call also applies the
timeout that the caller states in the request's headers.

The proxy does not know whether a method is unary or a stream. It can retry any call until the
response begins, and treats any response as a stream from then on.
"""

from math import inf
from time import monotonic
from typing import Final

from waypost._balance.outcome import Outcome
from waypost._balance.retries import SHORTEST_S
from waypost._calls.failover import Step
from waypost._calls.grpc_status import retry_time_s
from waypost._calls.instance_pools import InstancePools
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost._net.http import connect, grpc
from waypost._net.http.stream import ClientStream
from waypost._protocol.calls.call_target import REJECTED_HEADER
from waypost._protocol.reports.traffic import PATIENCE_S
from waypost._proxy.errors import ProxyError
from waypost._proxy.forward import Attempt, Forwarder
from waypost._proxy.outbound.grpc_attempts import (
    GrpcAttempt,
    WebAttempt,
    deadline_error,
    outcome_of,
    pushback_of,
)
from waypost._proxy.outbound.http_call import HttpCall
from waypost._proxy.outbound.pools import Pool
from waypost._proxy.outbound.port import LocalPort

KEPT_BYTES_MAX: Final = 256 << 10
"""The largest request that is kept for another attempt.

gRPC's C core keeps as much for its own retries on a direct connection. It does not repeat a stream
that the proxy refuses, so the proxy has to be able to retry a request of that size itself.
"""
_DEADLINE_MARGIN_S: Final = 0.05
"""How long before its deadline a call counts as expired, but at most a tenth of its timeout.

The caller's timer has started before the proxy's, so it also fires earlier.
"""
_NEGLIGIBLE_S: Final = SHORTEST_S
"""The delay in the proxy below which an instance gets the caller's timeout unchanged."""
_WEB_CONTENT_TYPES: Final = b"application/grpc-web", connect.CONTENT_TYPE
"""The content types of gRPC-Web and Connect, which any HTTP server can serve."""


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

    Attributes:
        _timeout_s: The timeout that the caller has stated, or infinity.
        _expires_s: The time from which that timeout counts as expired, or infinity. A failure
            after that time is attributed to the deadline, whatever its direct cause is.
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
            raise deadline_error()

        self._is_web = request.by_name[b"content-type"].startswith(_WEB_CONTENT_TYPES)
        super().__init__(port, pools, route, forwarder, local, names_proxy, timeout_s)
        if not self._is_web:  # An instance may serve native gRPC on a separate port.
            self.wanted_port = port.grpc_port

        self._timeout_s = timeout_s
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
        """Return the next step, or None if the caller gets this attempt's response."""
        assert isinstance(attempt, GrpcAttempt)
        status = attempt.grpc_status
        if status is None or status is grpc.OK:
            return super().after_response(started, attempt)

        # An error status has arrived together with the head, so the call may still be retried.
        outcome = outcome_of(status)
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
        failure = self.kept_result.value  # The response or the error to give up with.
        if isinstance(failure, _StatusError):
            return failure.attempt
        if isinstance(failure, ProxyError) and monotonic() >= self._expires_s:
            failure.grpc_code = "DEADLINE_EXCEEDED"
        return super().result()

    def error_of(self, attempt: Attempt) -> ProxyError:
        """Describe an attempt that has ended without a response."""
        assert isinstance(attempt, GrpcAttempt)
        return deadline_error() if attempt.has_expired else super().error_of(attempt)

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
        return retry_time_s(pushback_of(error.status), monotonic())

    def name_of(self, error: BaseException) -> str:
        return error.status.code if isinstance(error, _StatusError) else super().name_of(error)
