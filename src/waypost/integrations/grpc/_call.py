"""One call on a gRPC channel to a service, shared by the blocking and asyncio channels.

``GrpcCall`` tells ``BalancedCall`` what gRPC's errors mean, above all whether a request is unsent:
no servicer has seen it, so a retry is safe.

The caller gets a stream or a future before its outcome is known, so it cannot be retried once it is
open. ``StreamOrFuture`` therefore tries another instance only while connecting. It does no waiting
itself, so that both channels can share it.
"""

import re
from math import inf
from time import monotonic
from typing import Any, Final

from grpc import StatusCode

from waypost._base.protocol.calls.call_target import REJECTED_HEADER, target_of
from waypost._base.protocol.reports.statuses import CANCELED
from waypost._base.protocol.reports.tally import is_early
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.retries import SHORTEST_S, FailureKind, Return, Wait
from waypost._client.calls.attempt_end import UNCOUNTED_FAILURE, AttemptEnd
from waypost._client.calls.call import CONNECT_S, FINAL_OUTCOMES, BalancedCall, shorter
from waypost._client.calls.grpc_status import PUSHBACK, outcome_of_grpc_status, retry_time_s
from waypost._client.calls.next_attempt import Step
from waypost._client.calls.report import ABANDONED
from waypost._client.calls.request import HeaderItems
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost.integrations.grpc._internals import is_connecting, is_disconnected
from waypost.integrations.grpc._named_channel import NamedMethod

# The beginnings of the details with which gRPC reports that it could not connect.
_NOT_CONNECTED: Final = ("failed to connect", "errors resolving")

# Details with which gRPC reports a broken connection, which has no status code of its own.
_BROKEN: Final = re.compile("Socket closed|Connection reset|Broken pipe|Stream removed")

# How long a stream waits for its connection if there is no other instance to try. That is enough to
# notice a refused connection, and does not block the caller for long.
_REFUSAL_S: Final = 0.25


def _pushback_in(trailers: Any) -> object:
    """Return the trailer in which a server says whether and when to retry, or None."""
    for key, value in trailers or ():
        if key == PUSHBACK:
            return value
    return None


class GrpcCall(BalancedCall[Any]):
    """One invocation of an RPC method. A stream or a future is run by a ``StreamOrFuture``."""

    is_grpc = True
    # The latest error whose request is known not to have reached a servicer.
    _unsent_error: Exception | None = None

    def __init__(
        self,
        method: NamedMethod,
        route: Route,
        request: Any,
        timeout_s: float | None,
        options: dict[str, Any],
    ) -> None:
        self.rpc = method
        self.request = request
        self.options = options
        self.needs_tls = method.channel.needs_tls
        self.is_stream = method.kind != "unary_unary"
        self.is_timed = not self.is_stream

        timeout_s = inf if timeout_s is None else timeout_s
        can_resend = not self.is_stream
        super().__init__(method.channel.router, route, "POST", can_resend, timeout_s)

        # gRPC enforces only the timeout of an attempt, so that must not exceed the caller's.
        self.limit_s = min(self.limit_s, max(timeout_s, SHORTEST_S))

        # The server sees the caller's timeout, so the call may be a long poll that is meant to wait
        # for most of that time. Tell the base class, so that it does not take the wait for a fault.
        self.note_deadline(timeout_s)

        # The base class has also applied the setting ``deadline``, with which gRPC would end a
        # stream that is still flowing. Only the caller's own timeout applies to a stream.
        if self.is_stream:
            self.ends_s = self.began_s + timeout_s

    def headers(self) -> HeaderItems:
        return self.options.get("metadata") or ()

    def target(self) -> str:
        return self.rpc.path

    def body(self) -> Any:
        return self.request if self.rpc.kind.startswith("unary") else None

    def may_repeat(self) -> bool:
        """Return True if the ``.proto`` file or the settings declare the method idempotent."""
        globs = self.settings.idempotent
        return self.rpc.is_idempotent or bool(globs and globs.match(self.rpc.path))

    @property
    def left_s(self) -> float | None:
        """The time until the call's deadline, or None if it has no deadline."""
        return None if self.ends_s == inf else max(0, self.ends_s - monotonic())

    def keep_waiting_for_instance(self) -> bool:
        """Return True if the call has ``wait_for_ready``, lacks an instance and has time left.

        For a call with that option, this method also marks the service as used, so that the client
        does not release the service during a long wait.
        """
        if not self.options.get("wait_for_ready") or self.rpc.channel.is_closed:
            return False
        self.route.service.idle_s = 0.0
        return not self.route.service.pool.serving and self.left_s != 0

    @property
    def no_instance_code(self) -> StatusCode:
        return StatusCode.DEADLINE_EXCEEDED if self.left_s == 0 else StatusCode.UNAVAILABLE

    def attempt_options(self) -> dict[str, Any]:
        """Return the call options, disabling ``wait_for_ready`` if other instances can be tried."""
        return self.options | {"wait_for_ready": False} if self.has_others else self.options

    def channel_to_connect(self, endpoint: TrackedEndpoint) -> Any:
        """Return the instance's channel if the attempt must wait for it to connect, or else None.

        A short deadline would expire before the channel's own connect timeout, and gRPC's error
        would not say that the request was never sent. An attempt with a short deadline therefore
        waits for the connection by itself if other instances exist, and then calls
        ``require_connected``.
        """
        if self.limit_s > 2 * CONNECT_S or not self.has_others or self.rpc.channel.is_closed:
            return None
        channel = self.rpc.channel.sub_channel(self, endpoint).channel
        return channel if is_connecting(channel) else None

    def require_connected(self, channel: Any) -> None:
        """Fail the attempt as unsent if the channel is still connecting, or update its limit."""
        if is_connecting(channel):
            self._unsent_error = self.no_instance("The connection to the instance timed out.")
            raise self._unsent_error
        self.limit_to_time_left()

    # The meaning of gRPC's errors

    def note_error(self, error: Any, endpoint: TrackedEndpoint) -> None:
        """Record whether a gRPC error means that no servicer has seen the request.

        The status code does not indicate this, but there are two other signs. The server of another
        service adds a trailer when it rejects the call. A failed connection has a known message.
        A server could return the same message if one of its downstream calls failed, so the message
        is trusted only if the subchannel is disconnected.
        """
        instance = endpoint.record.instance
        rejection = REJECTED_HEADER, target_of(instance.service, instance.host, instance.port)
        trailers = error.trailing_metadata() or ()
        if rejection in map(tuple, trailers):
            self._unsent_error = error

        channel = self.rpc.channel.sub_channel(self, endpoint).channel
        has_failed = not self.rpc.channel.is_closed and is_disconnected(channel)
        if has_failed and (error.details() or "").startswith(_NOT_CONNECTED):
            self._unsent_error = error

    def classify(self, error: Any) -> Outcome:
        if not self.is_response(error):  # The caller is at fault, as with an invalid argument.
            return "client_error"
        if error is self._unsent_error:
            return "failed_before_sending"
        return self.outcome_of_status(error.code(), error.details(), error.trailing_metadata())

    def outcome_of_status(self, code: StatusCode, details: str | None, trailers: Any) -> Outcome:
        """Return the outcome of a gRPC status. A channel that the caller closed is no failure."""
        if self.rpc.channel.is_closed and code is not StatusCode.OK:
            return "client_error"
        return outcome_of_grpc_status(code.name, details or "", _pushback_in(trailers))

    def is_timeout(self, error: Any) -> bool:
        return error.code() is StatusCode.DEADLINE_EXCEEDED

    def is_response(self, error: Exception) -> bool:
        """Return True if the error carries a gRPC status, as an ``RpcError`` does."""
        return hasattr(error, "trailing_metadata")

    def kind_of(self, error: Any, outcome: Outcome, elapsed_s: float) -> FailureKind:
        """Return the kind of a failure for the retry rules. A broken connection is a "reset"."""
        kind = super().kind_of(error, outcome, elapsed_s)
        is_unavailable = kind == "status" and error.code() is StatusCode.UNAVAILABLE
        if is_unavailable and _BROKEN.search(error.details() or ""):
            return "reset"
        return kind

    def is_refusal(self, error: Any) -> bool:
        return "refused" in (error.details() or "")

    def retry_at_s(self, error: Any) -> float | None:
        return retry_time_s(_pushback_in(error.trailing_metadata()), monotonic())

    def name_of(self, error: Any) -> str:
        return str(error.code().name) if self.is_response(error) else super().name_of(error)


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
    _unreachable: TrackedEndpoint | None = None  # The latest instance whose connection has failed.

    # Whether every instance failed to connect, so the call is opened only to get gRPC's error.
    _has_given_up = False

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
        if self._attempt is not None:
            self._call.end(self._attempt, self._describe_end(code, details, trailers))
        self._call.finish()

    def _describe_end(self, code: StatusCode | None, details: str, trailers: Any) -> AttemptEnd:
        call = self._call
        if self._has_given_up and code is StatusCode.UNAVAILABLE:
            return UNCOUNTED_FAILURE  # The failed connection has been recorded already.
        if code is None:  # The caller has ended the call, which says nothing about the instance.
            return AttemptEnd(None, error=ABANDONED, logged_status=CANCELED, counts_for="traffic")
        if code is StatusCode.DEADLINE_EXCEEDED and call.is_stream:
            # A deadline is the usual way to limit a stream that has no end, so it is no failure.
            return AttemptEnd(None, error=code.name)

        # The registry's traffic report counts every status except a success. The call's own report
        # names an error only if the instance is at fault.
        outcome = call.outcome_of_status(code, details, trailers)
        status = "" if outcome == "success" else code.name
        if outcome in FINAL_OUTCOMES:
            return AttemptEnd(outcome, status)

        # A stream that breaks counts as a failed call only if it breaks soon after its start.
        is_old_stream = call.is_stream and not is_early((monotonic() - call.began_s) * 1e9)
        return AttemptEnd(outcome, status, error=code.name, fails_call=not is_old_stream)
