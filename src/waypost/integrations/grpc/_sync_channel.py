"""The blocking gRPC channel, which balances calls over the instances of a service.

A stub asks the ``SyncChannel`` for one ``_SyncMethod`` per RPC method. Each invocation of that
method is a ``_SyncGrpcCall``, which picks an instance and uses an ordinary gRPC channel to it.
"""

import threading
import time
import weakref
from collections.abc import Callable
from contextvars import copy_context
from math import inf
from types import FunctionType
from typing import Any, Final, Self

import grpc

from waypost._base.os.safe_logging import never_raises
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.retries import Wait
from waypost._client.calls.balancer import Balancer
from waypost._client.calls.call import SyncCall
from waypost.integrations.grpc._call import GrpcCall, StreamOrFuture
from waypost.integrations.grpc._internals import fails_to_connect, layers_of, replace_inner
from waypost.integrations.grpc._named_channel import (
    STATE_POLL_S,
    NamedChannel,
    NamedMethod,
    Options,
    method_classes,
)

_OnState = Callable[[grpc.ChannelConnectivity], None]

# The options that a caller may pass by position, after `metadata`.
_POSITIONAL_OPTIONS: Final = ("credentials", "wait_for_ready", "compression")


def channel(
    name: str,
    balancer: Balancer | None = None,
    *,
    credentials: grpc.ChannelCredentials | None = None,
    options: Options = (),
    compression: grpc.Compression | None = None,
) -> grpc.Channel:
    """Create a channel that balances calls over the instances of a service.

    The channel works with any generated stub. A call's ``timeout`` covers all of its attempts. If
    the service has no instance, calls fail with the status ``UNAVAILABLE``.

    Args:
        name: The service name.
        balancer: The load-balancing and retry settings. Defaults to ``Balancer()``, which uses the
            registry in ``$WAYPOST``.
        credentials: TLS credentials. A certificate must be for ``name``, or for the setting
            ``server_name``. With None, only the instances that declare TLS get TLS.
        options: gRPC channel options as key-value pairs, applied to the connection to each
            instance.
        compression: The default compression for calls on this channel.

    Returns:
        The channel. Close it when done, or use it in a ``with`` statement.

    Raises:
        Invalid: The service name is malformed.
    """
    named = SyncChannel(grpc, name, balancer, credentials, options, compression=compression)
    return _instrumented(named)


def _instrumented(named: SyncChannel) -> grpc.Channel:
    """Wrap a channel in the interceptors that a tracer adds to every blocking channel.

    OpenTelemetry and Sentry patch ``grpc.insecure_channel`` to return a wrapped channel. Their
    wrappers hide the connection and turn streams into generators. ``SubChannel`` therefore removes
    them from each instance's channel, and this function puts them around the service's channel.
    """
    create: Any = grpc.insecure_channel
    is_original = type(create) is FunctionType and create.__globals__["__name__"] == "grpc"
    if is_original:
        # No tracer has patched the function. Don't call it, because that would start gRPC's core,
        # and the process may still fork.
        return named

    # Create a throwaway channel to get the tracer's wrappers, and let them wrap ``named`` instead.
    *wrappers, throwaway = layers_of(create(named.name))
    throwaway.close()
    if not wrappers:
        return named

    replace_inner(wrappers[-1], named)
    outermost: grpc.Channel = wrappers[0]
    return outermost


class _NoInstanceError(grpc.RpcError):
    """The error that is raised when a service has no available instance.

    Interceptors expect gRPC errors to behave like call objects, so this class implements that
    interface too.
    """

    def __init__(self, code: grpc.StatusCode, why: str) -> None:
        super().__init__(why)
        self._code = code

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return str(self)

    def trailing_metadata(self) -> Any:
        return ()

    initial_metadata = trailing_metadata

    def result(self, timeout: float | None = None) -> Any:  # noqa: ARG002
        raise self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        raise self

    def done(self) -> bool:
        return True

    def cancel(self) -> bool:
        return False

    cancelled = running = is_active = cancel

    def exception(self, timeout: float | None = None) -> Self:  # noqa: ARG002
        return self

    def add_done_callback(self, callback: Callable[[Self], None]) -> None:
        callback(self)


class _SyncGrpcCall(GrpcCall, SyncCall[Any]):
    """One call on a blocking channel, with all of its attempts.

    A unary call uses ``run``, which calls ``send`` for each attempt. Streams and futures use
    ``start``, and are not retried once they are open.
    """

    with_call = False  # Whether to return gRPC's call object together with the response.

    def send(self, endpoint: TrackedEndpoint) -> Any:
        if channel := self.channel_to_connect(endpoint):
            # Only the wait matters here. If the connection fails, gRPC's call below reports that.
            fails_to_connect(channel, min(self.connect_s, self.limit_s))
            self.require_connected(channel)

        invoke = self.rpc.at(self, endpoint)
        if self.with_call:
            invoke = invoke.with_call
        options = self.attempt_options() if self.options else self.options

        timeout = None if self.limit_s == inf else self.limit_s
        try:
            return invoke(self.request, timeout, **options)
        except grpc.RpcError as error:
            self.note_error(error, endpoint)
            raise

    def no_instance(self, why: str) -> Exception:
        return _NoInstanceError(self.no_instance_code, why)

    def start(self, method: str) -> Any:
        """Open a stream or a future.

        ``method`` names the method of gRPC's callable to use: "__call__" or "future".
        """
        stream = StreamOrFuture(self)
        try:
            # Choose an instance, which ``stream`` remembers. A step is a pause or a channel to try.
            step = stream.first_step()
            while step is not None:
                if isinstance(step, Wait):
                    self.pause(step)
                    step = stream.after_wait()
                elif fails_to_connect(step, stream.connect_wait_s):
                    step = stream.after_failed_connection()
                else:
                    break
            call = stream.open(method)
        except BaseException as error:
            stream.record_end()
            if isinstance(error, _NoInstanceError):
                return error  # It acts as a failed call, and raises itself when it is read.
            raise

        # gRPC cancels an abandoned stream when the call object is garbage collected. Use a weak
        # reference so that this callback does not keep the call alive.
        context = copy_context()
        call_ref = weakref.ref(call)

        def on_end() -> None:
            ended = call_ref()
            if ended is None or ended.cancelled():
                context.run(stream.record_end)
            else:
                status = ended.code(), ended.details(), ended.trailing_metadata()
                context.run(stream.record_end, *status)

        if not call.add_callback(on_end):  # The call has already ended.
            on_end()
        return call


class _SyncMethod(NamedMethod):
    """The callable through which a stub invokes one RPC method. It has gRPC's interface."""

    def __call__(
        self,
        request: Any = None,
        timeout: float | None = None,
        metadata: Any = None,
        *positional_options: Any,
        **options: Any,
    ) -> Any:
        call = self._prepare(request, timeout, metadata, positional_options, options)
        if self.kind == "unary_unary":
            return call.run()
        if self.kind == "stream_unary":
            return call.start("future").result()
        return call.start("__call__")

    def with_call(
        self,
        request: Any = None,
        timeout: float | None = None,
        metadata: Any = None,
        *positional_options: Any,
        **options: Any,
    ) -> Any:
        call = self._prepare(request, timeout, metadata, positional_options, options)
        if self.kind == "stream_unary":
            future = call.start("future")
            return future.result(), future
        call.with_call = True
        return call.run()

    def future(
        self,
        request: Any = None,
        timeout: float | None = None,
        metadata: Any = None,
        *positional_options: Any,
        **options: Any,
    ) -> Any:
        call = self._prepare(request, timeout, metadata, positional_options, options)
        return call.start("future")

    def _prepare(
        self,
        request: Any,
        timeout: float | None,
        metadata: Any,
        positional_options: tuple[Any, ...],
        options: dict[str, Any],
    ) -> _SyncGrpcCall:
        """Create a call, after closing the unused channels of instances.

        With ``wait_for_ready``, block until the service has an instance or the time is up.
        """
        channel = self.channel
        for sub in channel.subs.take_unused():
            sub.channel.close()

        # A method with a request stream names its first parameter ``request_iterator``.
        request = options.pop("request_iterator", request)
        if positional_options:
            names = _POSITIONAL_OPTIONS[: len(positional_options)]
            options.update(zip(names, positional_options, strict=True))
        if metadata is not None:
            options["metadata"] = metadata

        route = channel.router.find(channel.host)
        assert route is not None
        call = _SyncGrpcCall(self, route, request, timeout, options)
        # Only ``wait_for_ready`` waits here, so a call without any option skips the check.
        while options and call.keep_waiting_for_instance():
            time.sleep(STATE_POLL_S)
            call.limit_to_time_left()
        return call


class SyncChannel(NamedChannel, grpc.Channel):
    """A blocking channel to a service, which sends each call on the channel of an instance."""

    method_classes = method_classes(_SyncMethod, grpc)
    _subscribed: tuple[_OnState, ...] = ()
    _subscribing = threading.Lock()

    def subscribe(self, callback: _OnState, try_to_connect: bool = False) -> None:  # noqa: ARG002
        with self._subscribing:
            self._subscribed += (callback,)
        threading.Thread(target=self._notify_states, args=(callback,), daemon=True).start()

    def unsubscribe(self, callback: _OnState) -> None:
        with self._subscribing:
            self._subscribed = tuple(other for other in self._subscribed if other != callback)

    def _notify_states(self, callback: _OnState) -> None:
        """Poll the channel's state and report each change, until the subscription ends."""
        self.router.find(self.host)
        reported = None
        while callback in self._subscribed and not self.is_closed:
            state = self.get_state()
            if state != reported:
                reported = state
                never_raises(callback)(state)
            time.sleep(STATE_POLL_S)

    def close(self) -> None:
        self.is_closed = True
        for sub in self.subs.take_all():
            sub.channel.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
