"""Opens a gRPC stream or future on one instance, and records how it ends.

The caller gets a stream or a future before its outcome is known, so it cannot be retried once it is
open. Another instance is therefore tried only while connecting. This module does no waiting itself,
so that the blocking and the asyncio channel can share it.
"""

from math import inf
from time import monotonic
from typing import Any, Final

from grpc import StatusCode

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import Return, Wait
from waypost._calls.call import FINAL_OUTCOMES, shorter
from waypost._calls.failover import Step
from waypost._client.consumer.service import StartedCall
from waypost._protocol.reports.tally import is_early
from waypost.integrations.grpc._call import GrpcCall

_REFUSAL_S: Final = 0.25
"""How long a stream waits for its connection if there is no other instance to try.

The wait is long enough to notice a refused connection, and does not block the caller for long.
"""


class StreamOrFuture:
    """The attempts of a call that is returned to the caller while it is still running.

    A channel uses this object in three phases:

    1. It chooses an instance, starting with ``first_step``. A step is one of these:

       - A ``Wait``: Pause, and get the next step from ``after_wait``.
       - An instance's gRPC channel: Try to connect it. If that fails, get the next step from
         ``after_failed_connection``. Otherwise, the instance is chosen.
       - None: The instance is chosen.

    2. ``open`` starts gRPC's call on that instance.
    3. ``record_end`` records the outcome. It must run even if an earlier phase has raised.
    """

    _attempt: StartedCall | None = None
    """The attempt that is in flight."""
    _unreachable: TrackedEndpoint | None = None
    """The latest instance whose connection has failed."""
    _has_given_up = False
    """Whether every instance failed to connect, so the call is opened only to get gRPC's error."""

    def __init__(self, call: GrpcCall) -> None:
        self._call = call

    @property
    def connect_wait_s(self) -> float | None:
        """How long to wait for an instance's channel, before the call is opened anyway."""
        call = self._call
        return call.left_s if call.has_others else shorter(call.left_s, _REFUSAL_S)

    def first_step(self) -> Any:
        return self._follow(self._call.first())

    def after_wait(self) -> Any:
        return self._follow(self._call.next_step())

    def after_failed_connection(self) -> Any:
        attempt = self._attempt
        assert attempt is not None
        error = self._call.no_instance("The connection failed.")
        self._attempt = None
        self._unreachable = attempt.endpoint

        # The state of a channel does not distinguish a refusal from other failures.
        decision = self._call.after_failure(attempt, error, "failed_before_sending", "refused")
        return self._follow(decision)

    def _follow(self, decision: Step) -> Any:
        """Carry out a decision of the retry rules, and return the channel's next step."""
        if isinstance(decision, Return):  # No more instances may be tried.
            self._give_up()
            return None
        if isinstance(decision, Wait):
            return decision

        call = self._call
        endpoint = decision
        self._attempt = call.begin(endpoint)
        if call.rpc.channel.is_closed or call.attempt_options().get("wait_for_ready"):
            return None  # ``open`` reports the closed channel, or gRPC waits for the connection.
        return call.rpc.channel.sub_channel(call, endpoint).channel

    def _give_up(self) -> None:
        """Choose the last unreachable instance, because only gRPC's own error has the cause.

        If the call has found no instance at all, raise the error that says so.
        """
        if self._unreachable is None:
            self._call.result()  # The result of a call without an attempt is an error.
        else:
            self._attempt = self._call.begin(self._unreachable)
            self._has_given_up = True

    def open(self, method: str = "__call__") -> Any:
        """Start gRPC's call on the chosen instance, with the named method of gRPC's callable."""
        call = self._call
        attempt = self._attempt
        assert attempt is not None
        start = getattr(call.rpc.at(call, attempt.endpoint), method)
        grpc_call = start(call.request, timeout=call.left_s, **call.options)

        if call.is_stream and not self._has_given_up:
            # Let later calls wait again if the service loses its instances. A successful call
            # normally resets this time, but a stream may never end with a success.
            call.route.first_wait_at_s = inf
            attempt.service.traffic.open_stream(attempt, None)
        return grpc_call

    def record_end(
        self, code: StatusCode | None = None, details: str = "", trailers: Any = ()
    ) -> None:
        """Record the end of the attempt and of the call. ``code`` is None if there is no status."""
        call = self._call
        attempt = self._attempt
        if attempt is None:
            pass  # No instance was chosen.
        elif self._has_given_up and code is StatusCode.UNAVAILABLE:
            # The failed connection has been recorded already, so leave no trace of this attempt.
            call.forget(attempt)
        elif code is None:
            # The caller has ended the call. Count the attempt, but not for or against the instance.
            call.release(attempt, "abandoned")
            call.counts_as_failed = False
        elif code is StatusCode.DEADLINE_EXCEEDED and call.is_stream:
            # A deadline is the usual way to limit a stream that has no end, so it is no failure.
            call.end(attempt, outcome=None, error_name=code.name)
            call.counts_as_failed = False
        else:
            self._record_status(attempt, code, details, trailers)
        call.finish()

    def _record_status(
        self, attempt: StartedCall, code: StatusCode, details: str, trailers: Any
    ) -> None:
        """End an attempt with the outcome that its gRPC status stands for."""
        call = self._call
        outcome = call.outcome_of_status(code, details, trailers)
        has_instance_failed = outcome not in FINAL_OUTCOMES  # It is no success or client error.

        # The registry's traffic report counts every status except a success. The call's own report
        # names an error only if the instance is at fault.
        status = "" if outcome == "success" else code.name
        error_name = code.name if has_instance_failed else ""
        call.end(attempt, outcome, status, error_name)

        # A stream that breaks counts as a failed call only if it breaks soon after its start.
        is_old_stream = call.is_stream and not is_early((monotonic() - call.began_s) * 1e9)
        call.counts_as_failed = has_instance_failed and not is_old_stream
