"""One call on a gRPC channel to a service, shared by the blocking and asyncio channels.

A call makes one or more *attempts*, each on the subchannel of one instance. The base class
``BalancedCall`` picks the instances and decides about retries. This module tells it what gRPC's
errors mean, above all whether a request is *unsent*: no servicer has seen it, so a retry is safe.
"""

import re
from collections.abc import Iterator
from math import inf
from time import monotonic
from typing import Any, Final

from grpc import StatusCode

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._balance.retries import SHORTEST_S, FailureKind, Return, Wait
from waypost._calls.call import CONNECT_S, FINAL_OUTCOMES, BalancedCall, shorter
from waypost._calls.grpc_status import PUSHBACK, outcome_of_grpc_status, retry_time_s
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._client.consumer.service import StartedCall
from waypost._protocol.calls.call_target import REJECTED_HEADER, target_of
from waypost._protocol.reports.tally import is_early
from waypost.integrations.grpc._internals import is_connecting, is_disconnected
from waypost.integrations.grpc._sub_channels import NamedMethod

_REFUSAL_S: Final = 0.25
"""How long a stream waits for its connection if there is no other instance to try.

The wait is long enough to notice a refused connection, and does not block the caller for long.
"""
_NOT_CONNECTED: Final = ("failed to connect", "errors resolving")
"""The beginnings of the details with which gRPC reports that it could not connect."""

_BROKEN: Final = re.compile("Socket closed|Connection reset|Broken pipe|Stream removed")
"""Details with which gRPC reports a broken connection, which has no status code of its own."""


def _pushback_in(trailers: Any) -> object:
    """Return the trailer in which a server says whether and when to retry, or None."""
    for key, value in trailers or ():
        if key == PUSHBACK:
            return value
    return None


class GrpcCall(BalancedCall[Any]):
    """One invocation of an RPC method.

    A plain unary call runs in the retry loop of ``_calls.loops``. A stream or a future is returned
    to the caller before its outcome is known, so the channel drives it in three steps instead:

    1. ``candidates`` tries instances until one can be connected.
    2. ``open`` starts gRPC's call on that instance.
    3. ``closed`` records the outcome. It must run even if an earlier step has failed.
    """

    is_grpc = True
    _unsent_error: Exception | None = None
    """The latest error whose request is known not to have reached a servicer."""
    _has_given_up = False
    """Whether every candidate failed to connect, so the call is opened only to get gRPC's error."""
    _opened: StartedCall | None = None
    """The current attempt of a stream or a future."""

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
        is_unary = method.kind == "unary_unary"
        self.is_timed = is_unary

        timeout_s = inf if timeout_s is None else timeout_s
        can_resend = is_unary
        super().__init__(method.channel.router, route, "POST", can_resend, timeout_s)
        self.limit_s = min(self.limit_s, max(timeout_s, SHORTEST_S))
        self.note_deadline(timeout_s)
        if not is_unary:
            # Ignore the setting ``deadline``, with which gRPC would end a stream that is still
            # flowing. Only the caller's own timeout applies.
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

    @property
    def waits_for_instance(self) -> bool:
        """Whether the call has ``wait_for_ready``, and time to wait for a missing instance.

        For such a call, reading this property also marks the service as used, so that the client
        does not release the service during a long wait.
        """
        if not self.options.get("wait_for_ready") or self.rpc.channel.is_closed:
            return False
        self.route.service.idle_s = 0.0
        return not self.route.service.pool.serving and self.left_s != 0

    @property
    def no_instance_code(self) -> StatusCode:
        """The status of a call that has found no instance."""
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
        if not self.is_response(error):
            return "client_error"
        if error is self._unsent_error:
            return "failed_before_sending"
        return self._outcome_of_status(error.code(), error.details(), error.trailing_metadata())

    def _outcome_of_status(self, code: StatusCode, details: str | None, trailers: Any) -> Outcome:
        if self.rpc.channel.is_closed and code is not StatusCode.OK:
            return "client_error"
        return outcome_of_grpc_status(code.name, details or "", _pushback_in(trailers))

    def is_timeout(self, error: Any) -> bool:
        return error.code() is StatusCode.DEADLINE_EXCEEDED

    def is_response(self, error: Exception) -> bool:
        return hasattr(error, "trailing_metadata")

    def kind_of(self, error: Any, outcome: Outcome, elapsed_s: float) -> FailureKind:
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

    # Streams and futures

    def candidates(self) -> Iterator[Any]:
        """Choose the instance for a stream or a future, which cannot be retried once it is open.

        This generator yields a ``Wait`` for which the caller must pause, or a channel that the
        caller must try to connect. The caller stops iterating at the first channel that does not
        fail, so resuming after a channel means that its connection has failed. The caller then
        calls ``open``. It must call ``closed`` in any case.
        """
        # A step is an instance to try, a ``Wait``, or a ``Return`` if no more may be tried.
        step = self.first()
        started = None
        while not isinstance(step, Return):
            if isinstance(step, Wait):
                yield step
                step = self.next_step()
                continue

            started = self.begin(step)
            self._opened = started
            if self.rpc.channel.is_closed or self.attempt_options().get("wait_for_ready"):
                return  # ``open`` reports the closed channel, or gRPC waits for the connection.
            yield self.rpc.channel.sub_channel(self, step).channel

            # The state of a channel does not distinguish a refusal from other failures.
            error = self.no_instance("The connection failed.")
            self._opened = None
            step = self.after_failure(started, error, "failed_before_sending", "refused")

        if started is None:
            self.result()  # No instance was found, and this raises the error that says so.
        else:  # Open the call anyway, because only gRPC's own error has the cause.
            self._opened = self.begin(started.endpoint)
            self._has_given_up = True

    @property
    def connect_wait_s(self) -> float | None:
        """How long to wait for the channel of a candidate, before the call is opened anyway."""
        return self.left_s if self.has_others else shorter(self.left_s, _REFUSAL_S)

    def open(self, method: str = "__call__") -> Any:
        """Start a stream or a future on the instance that ``candidates`` chose."""
        assert self._opened is not None
        start = getattr(self.rpc.at(self, self._opened.endpoint), method)
        call = start(self.request, timeout=self.left_s, **self.options)

        is_stream = not self.is_timed
        if is_stream and not self._has_given_up:
            # Forget earlier waits for an instance. That normally happens when a call succeeds, but
            # a stream may never end with a success.
            self.route.first_wait_at_s = inf
            self._opened.service.traffic.open_stream(self._opened, None)
        return call

    def closed(self, code: StatusCode | None = None, details: str = "", trailers: Any = ()) -> None:
        """Record the end of a stream or a future. ``code`` is None if the caller ended it."""
        started = self._opened
        if started is None:
            pass  # No attempt is in flight.
        elif self._has_given_up and code is StatusCode.UNAVAILABLE:
            self.forget(started)  # ``candidates`` has already recorded the failed connection.
        elif code is None:
            self.release(started, "abandoned")
            self.counts_as_failed = False
        elif code is StatusCode.DEADLINE_EXCEEDED and self.rpc.kind != "unary_unary":
            # A deadline is also the usual way to limit a stream that has no end.
            self.end(started, outcome=None, error_name=code.name)
            self.counts_as_failed = False
        else:
            outcome = self._outcome_of_status(code, details, trailers)
            status = "" if outcome == "success" else code.name
            error = "" if outcome in FINAL_OUTCOMES else code.name
            self.end(started, outcome, status, error)

            # A stream that breaks counts as a failed call only if it breaks soon after its start.
            is_stream = not self.is_timed
            is_old_stream = is_stream and not is_early((monotonic() - self.began_s) * 1e9)
            self.counts_as_failed = outcome not in FINAL_OUTCOMES and not is_old_stream
        self.finish()
