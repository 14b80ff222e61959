"""Measures the calls of a gRPC server, and rejects those that were meant for another service.

The server may be synchronous or use asyncio. Only a unary call has a latency, can be overdue, and
counts as failed if its caller gives up. For a stream, a cancellation or a deadline is the usual
end. Waypost's clients count calls the same way.

ORCA is the format in which a gRPC server reports its load to balancers, in a call's trailers.
"""

import functools
import inspect
import struct
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import aclosing, contextmanager
from time import monotonic, process_time
from typing import Any, Final, NamedTuple

import grpc

from waypost._base.protocol.calls.call_target import REJECTED_HEADER, TARGET_HEADER
from waypost._base.protocol.reports.routes import GRPC
from waypost._base.protocol.reports.statuses import EXCEPTION
from waypost._base.protocol.reports.traffic import LONG_POLL_SHARE
from waypost._client.lifecycle.hook import Hook
from waypost._client.lifecycle.load_meter import PROBE_METHODS, LoadMeter, MeasuredRequest
from waypost._client.lifecycle.observer import CallSoon, Observer
from waypost._client.lifecycle.sockets import Listening, own_listener
from waypost._client.lifecycle.target_check import REJECTION, rejected_target
from waypost.integrations.grpc._internals import handlers_of

# The trailer with an ORCA load report as text. gRPC's built-in balancers read the binary ("-bin")
# trailer. The text is sent as well, because Python clients cannot access the binary trailer.
ORCA_KEY: Final = "endpoint-load-metrics"

# The binary layout of an `OrcaLoadReport` protobuf message with fields 1, 6 and 7. Each field is
# encoded as a one-byte tag followed by a double.
_ORCA: Final = struct.Struct("<BdBdBd")

_CPU_TAG: Final = 0x09
_CALLS_TAG: Final = 0x31
_ERRORS_TAG: Final = 0x39

# A synchronous server reports a missing deadline as a time beyond any that a call can state.
_DEADLINE_S_MAX: Final = 1e12

_FAILURES: Final = {code: code.name for code in grpc.StatusCode if code is not grpc.StatusCode.OK}

# The text in a user agent that precedes the target of the call.
_TARGET_PREFIX: Final = f"{TARGET_HEADER}/"

# The time for the calls that remain after the drain. Together with the default drain of 25 s, it
# fits into the 30 s that Kubernetes allows for a stop.
STOP_GRACE_S: Final = 2.0


class _Totals(NamedTuple):
    """The clocks and counters from which a load report is computed."""

    time_s: float
    cpu_s: float
    completed: int
    failed: int


class CallMeter(LoadMeter):
    """A meter for gRPC calls, which can add ORCA load reports to the trailers of unary calls."""

    def __init__(self, *, adds_orca: bool) -> None:
        super().__init__()
        self._adds_orca = adds_orca
        # The totals at the time when `_trailers` was last computed.
        self._before = _Totals(monotonic(), process_time(), completed=0, failed=0)

        self._trailers: tuple[tuple[str, str | bytes], ...] = ()

    def measured(self, name: str, handler: Any) -> Any:
        """Return a handler that measures the calls of a method. ``handler`` may be None."""
        if handler is None or name.startswith(PROBE_METHODS):
            return handler

        if handler.request_streaming:
            kind = "stream_stream" if handler.response_streaming else "stream_unary"
        else:
            kind = "unary_stream" if handler.response_streaming else "unary_unary"
        method = getattr(handler, kind)
        # A non-blocking method returns before its call has ended, so it cannot be measured.
        if getattr(method, "experimental_non_blocking", False):
            return handler

        # gRPC reads options from attributes of the method.
        measured = functools.wraps(method)(self._wrap(name, method, kind))
        create = getattr(grpc, f"{kind}_rpc_method_handler")
        return create(measured, handler.request_deserializer, handler.response_serializer)

    def _wrap(self, name: str, method: Any, kind: str) -> Callable[[Any, Any], Any]:
        """Return a function that runs ``method`` and measures the call.

        gRPC inspects the function, so it must be async, or a generator, whenever ``method`` is.
        """
        is_unary = kind == "unary_unary"

        async def generate_async(request: Any, context: Any) -> AsyncIterator[Any]:
            with self._measure(name, context, is_unary):
                async with aclosing(method(request, context)) as responses:
                    async for response in responses:
                        yield response

        async def call_async(request: Any, context: Any) -> Any:
            with self._measure(name, context, is_unary):
                return await method(request, context)

        def generate(request: Any, context: Any) -> Iterator[Any]:
            context = _readable(context)
            with self._measure(name, context, is_unary):
                yield from method(request, context)

        def call(request: Any, context: Any) -> Any:
            context = _readable(context)
            with self._measure(name, context, is_unary):
                return method(request, context)

        if inspect.isasyncgenfunction(method):
            return generate_async
        if inspect.iscoroutinefunction(method):
            return call_async
        return generate if kind.endswith("stream") else call

    @contextmanager
    def _measure(self, name: str, context: Any, is_unary: bool) -> Generator[None]:
        """Measure the call whose method runs in the ``with`` block."""
        request = MeasuredRequest(self, "call", GRPC, name, is_load=is_unary)
        if is_unary:
            # A call with a deadline may be a long poll, which is meant to wait for most of it.
            left_s = context.time_remaining()
            if left_s is not None and left_s < _DEADLINE_S_MAX:
                request.long_poll_until_ns = request.began_ns + int(LONG_POLL_SHARE * left_s * 1e9)
        else:
            # A stream counts as a success until it fails. A later ``respond`` replaces this status.
            request.respond("", is_timed=False)

        # ``status`` tells how the method ended:
        # - "" if it returned.
        # - ``EXCEPTION`` if it raised.
        # - None if the caller has left. An asyncio server cancels the method in that case, which
        #   skips both assignments below.
        status: str | None = None
        try:
            yield
            status = ""
        except Exception as error:
            # An asyncio server fails a write to a caller that has just left.
            status = None if isinstance(error, grpc.aio.InternalError) else EXCEPTION
            raise
        finally:
            # A status code that the method has set takes precedence. Ending the request without
            # ``respond`` records that the caller has given up.
            failure = _FAILURES.get(context.code())
            if failure:
                request.respond(failure)
            elif status is not None:
                # A method on a thread is not canceled, so ask whether its caller is still there.
                has_caller_left = hasattr(context, "is_active") and not context.is_active()
                if not has_caller_left:
                    request.respond(status)
            request.end()

        if is_unary and self._adds_orca:
            own_trailers = context.trailing_metadata() or ()
            context.set_trailing_metadata((*own_trailers, *self._orca()))

    def _orca(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the ORCA trailers, which are recomputed at most once per second."""
        before = self._before  # Another thread may replace it.
        if self._trailers and monotonic() - before.time_s < 1:
            return self._trailers

        now = _Totals(monotonic(), process_time(), self.completed, self.failed)
        seconds = now.time_s - before.time_s
        cpu = (now.cpu_s - before.cpu_s) / seconds
        responses = (now.completed - before.completed) / seconds
        errors = (now.failed - before.failed) / seconds
        calls = responses + errors

        text = f"TEXT cpu_utilization={cpu:.4f}, rps_fractional={calls:.2f}, eps={errors:.2f}"
        packed = _ORCA.pack(_CPU_TAG, cpu, _CALLS_TAG, calls, _ERRORS_TAG, errors)
        self._before = now
        self._trailers = ((ORCA_KEY, text), (f"{ORCA_KEY}-bin", packed))
        return self._trailers


class _MeasuredHandlers(grpc.GenericRpcHandler):
    def __init__(self, handlers: Any, meter: CallMeter) -> None:
        self._handlers = handlers
        self._meter = meter

    def service(self, handler_call_details: Any) -> Any:
        handler = self._handlers.service(handler_call_details)
        return self._meter.measured(handler_call_details.method, handler)


def measure_servicers(server: Any) -> CallMeter | None:
    """Measure a server without an interceptor, which gRPC cannot add to an existing server.

    Return None if this version of gRPC does not allow that.
    """
    tables = handlers_of(server)
    if tables is None:
        return None

    # These are the server's own list and dictionary, so change them in place.
    generic, registered = tables
    meter = CallMeter(adds_orca=False)
    generic[:] = [_MeasuredHandlers(handlers, meter) for handlers in generic]
    registered.update({name: meter.measured(name, handler) for name, handler in registered.items()})
    return meter


def _readable(context: Any) -> Any:
    """Return a context from which the status code and the trailers can be read."""
    return context if hasattr(context, "code") else _ThreadContext(context)


class _ThreadContext:
    """Adds the missing getters to the context of a synchronous method on an asyncio server."""

    def __init__(self, context: Any) -> None:
        self._context = context
        self._code: object = None
        self._trailers: Any = ()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def is_active(self) -> bool:
        """Return False after the deadline. gRPC reports no other cancellation to a thread."""
        left_s: float | None = self._context.time_remaining()
        return left_s is None or left_s > 0

    def code(self) -> object:
        return self._code

    def trailing_metadata(self) -> Any:
        return self._trailers

    def set_code(self, code: object) -> None:
        self._code = code
        self._context.set_code(code)

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailers = tuple(metadata)
        self._context.set_trailing_metadata(self._trailers)

    def abort(self, code: object, *more: Any, **named: Any) -> Any:
        self._code = code
        return self._context.abort(code, *more, **named)


class Rejecter(grpc.GenericRpcHandler):
    """Provides the handler for a call whose target is another service.

    As a server's last handler, it only sees calls to unknown methods. gRPC has no way to put a
    handler in front of the servicers, so an interceptor must consult it for the other calls.
    """

    def __init__(self, *, is_async: bool) -> None:
        self.name = ""  # The name of the server's own service, or "" until the server is started.
        self._is_async = is_async

    def service(self, handler_call_details: Any) -> Any:
        """Return a handler that rejects the call, or None if the call must be served."""
        metadata = dict[str, str](handler_call_details.invocation_metadata or ())
        # Waypost's channels add "HEADER/TARGET" to the user agent. Other callers send the header.
        _, prefix, rest = metadata.get("user-agent", "").rpartition(_TARGET_PREFIX)
        called = rest.partition(" ")[0] if prefix else metadata.get(TARGET_HEADER)
        if not self.name or not called:
            return None

        target = rejected_target(self.name, called, local_port=None)  # gRPC does not tell the port.
        if not target:
            return None

        def reject(_: Any, context: Any) -> Iterator[bytes]:
            context.set_code(grpc.StatusCode.UNAVAILABLE)
            context.set_details(REJECTION)
            context.set_trailing_metadata(((REJECTED_HEADER, target),))
            return iter(())

        async def reject_async(requests: Any, context: Any) -> None:
            reject(requests, context)

        # A handler for streams in both directions suits every kind of method.
        create: Any = grpc.stream_stream_rpc_method_handler
        return create(reject_async if self._is_async else reject)


def add_hook(server: Any, hook: Hook, load: Any = None, *, is_async: bool) -> Any:
    """Make a server measure its calls, and reject those that were meant for another service.

    ``load`` is the server's ``LoadInterceptor``, if it has one.
    """
    meter = load._meter if load else measure_servicers(server)  # noqa: SLF001
    if meter:
        hook.meter = meter

    rejecter = load._rejecter if load else Rejecter(is_async=is_async)  # noqa: SLF001
    rejecter.name = hook.name
    server.add_generic_rpc_handlers((rejecter,))
    server.waypost_has_hook = True
    return server


def address_of(port: int) -> Listening:
    return own_listener(port) or Listening("", port)


def observe(hook: Hook, call_soon: CallSoon | None = None) -> Observer:
    """Observe a server that has started, and whose caller handles the signals."""
    observer = Observer(hook, "grpcio")
    observer.hold_signal = lambda: None
    observer.serve([address_of(hook.settings.get("port"))], call_soon, "grpc")
    return observer
