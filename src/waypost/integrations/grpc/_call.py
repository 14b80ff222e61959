"""One call on a gRPC channel to a service, shared by the blocking and asyncio channels.

A call makes one or more *attempts*, each on the subchannel of one instance. The base class
``BalancedCall`` picks the instances and decides about retries. This module tells it what gRPC's
errors mean, above all whether a request is *unsent*: no servicer has seen it, so a retry is safe.
"""

import re
from math import inf
from time import monotonic
from typing import Any, Final

from grpc import StatusCode

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._balance.retries import SHORTEST_S, FailureKind
from waypost._calls.call import CONNECT_S, BalancedCall
from waypost._calls.grpc_status import PUSHBACK, outcome_of_grpc_status, retry_time_s
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._protocol.calls.call_target import REJECTED_HEADER, target_of
from waypost.integrations.grpc._internals import is_connecting, is_disconnected
from waypost.integrations.grpc._sub_channels import NamedMethod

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

    A plain unary call runs in the retry loop of ``_calls.loops``. A stream or a future is driven by
    a ``StreamOrFuture`` instead.

    These attributes come from the base class:

    - ``ends_s`` is the time at which the whole call expires, or infinity.
    - ``limit_s`` is the timeout of the current attempt.
    - ``has_others`` says whether the service has more instances than the call has made attempts.
    - ``is_timed`` says whether an attempt's duration counts as a latency, unlike that of a stream.
    """

    is_grpc = True
    _unsent_error: Exception | None = None
    """The latest error whose request is known not to have reached a servicer."""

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
        """Return the outcome of an attempt that has raised ``error``."""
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
        """Return True if the instance has refused the connection."""
        return "refused" in (error.details() or "")

    def retry_at_s(self, error: Any) -> float | None:
        """Return the time from which the server invites a retry, or None if it names none."""
        return retry_time_s(_pushback_in(error.trailing_metadata()), monotonic())

    def name_of(self, error: Any) -> str:
        """Return the error's name for reports, such as "UNAVAILABLE" or "ValueError"."""
        return str(error.code().name) if self.is_response(error) else super().name_of(error)
