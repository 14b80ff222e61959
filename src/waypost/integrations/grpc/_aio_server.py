"""Registers a ``grpc.aio`` server and measures its load."""

import asyncio
import inspect
import signal
import struct
from contextlib import suppress
from time import monotonic, process_time
from typing import Any, Final, Unpack

import grpc

from waypost.balance.outcome import Outcome, outcome_of_grpc_code
from waypost.integrations._inbound.load_meter import LoadMeter
from waypost.integrations._inbound.server_registration import ServerRegistration
from waypost.integrations._options import ServeOptions

ORCA_KEY: Final = "endpoint-load-metrics"
"""The name of the gRPC trailer that carries an ORCA load report in text format.

gRPC's built-in balancers read the binary ("-bin") trailer. The text trailer is sent as well,
because Python clients cannot access the binary trailer.
"""
_ORCA: Final = struct.Struct("<BdBdBd")
"""The binary layout of an ``OrcaLoadReport`` protobuf message with fields 1, 6 and 7.

Each field is encoded as a one-byte tag followed by a double.
"""


async def serve(
    server: grpc.aio.Server,
    name: str,
    *,
    port: int,
    load: "LoadInterceptor | None" = None,
    stop_grace: float = 20.0,
    **options: Unpack[ServeOptions],
) -> None:
    """Start and register a server, and run it until SIGTERM, SIGINT or cancellation.

    The instance is then drained, and the server is stopped.

    Args:
        server: The server, which must not have been started yet.
        name: The service name.
        port: The port that the server listens on, as returned by ``add_insecure_port`` or
            ``add_secure_port``.
        load: The server's ``LoadInterceptor``, if its load should be reported to the registry.
        stop_grace: How long calls in progress may take to finish at shutdown, in seconds.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``host`` and ``tags``. See ``ServeOptions``.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: An option is unknown.
    """
    meter = load._meter if load else None  # pyright: ignore[reportPrivateUsage]
    registration = ServerRegistration(name, meter, {**options, "port": port})
    loop, stopping = asyncio.get_running_loop(), asyncio.Event()
    await server.start()
    handled: list[int] = []
    with suppress(RuntimeError, ValueError):  # Only the main thread can handle signals.
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopping.set)
            handled.append(number)
    ended = asyncio.ensure_future(server.wait_for_termination())
    ended.add_done_callback(lambda _: stopping.set())
    try:
        registration.start(program=loop)
        await stopping.wait()
    finally:
        for each in handled:
            loop.remove_signal_handler(each)
        await asyncio.to_thread(registration.stop, drain=not ended.done())
        await server.stop(stop_grace)
        await ended


class LoadInterceptor(grpc.aio.ServerInterceptor):
    """A server interceptor that measures unary calls to ``async`` methods.

    Add it to the server's interceptors, and pass it to ``serve`` as ``load`` to report the load to
    the registry. It also adds ORCA load reports to the response trailers, for gRPC and Envoy
    balancers.
    """

    def __init__(self) -> None:
        self._meter = LoadMeter()
        self._before = monotonic(), process_time(), 0, 0
        self._trailers: tuple[tuple[str, str | bytes], ...] = ()

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Wrap the handler of a call so that the call is measured. gRPC calls this method.

        Args:
            continuation: The function that looks up the next handler.
            handler_call_details: The method name and metadata of the call.

        Returns:
            A measuring handler for an ``async`` unary method, and otherwise the original handler.
        """
        handler = await continuation(handler_call_details)
        if handler is None or not inspect.iscoroutinefunction(handler.unary_unary):
            return handler

        async def measured(request: Any, context: Any) -> Any:
            self._meter.begin()
            outcome: Outcome = "failed_after_sending"
            try:
                response = await handler.unary_unary(request, context)
                outcome = "success"
            except asyncio.CancelledError:  # The client has cancelled the call or disconnected.
                outcome = "client_error"
                raise
            finally:
                code = context.code()
                is_set = isinstance(code, grpc.StatusCode)
                self._meter.end(outcome_of_grpc_code(code.name) if is_set else outcome)
            context.set_trailing_metadata((*context.trailing_metadata(), *self._orca()))
            return response

        return grpc.unary_unary_rpc_method_handler(
            measured, handler.request_deserializer, handler.response_serializer
        )

    def _orca(self) -> tuple[tuple[str, str | bytes], ...]:
        """Return the ORCA trailers, which are recomputed at most once per second."""
        if not self._trailers or monotonic() - self._before[0] >= 1:
            now = monotonic(), process_time(), self._meter.completed, self._meter.failed
            seconds, *grown = (new - old for new, old in zip(now, self._before, strict=True))
            cpu, responses, errors = (each / seconds for each in grown)
            calls = responses + errors
            text = f"TEXT cpu_utilization={cpu:.4f}, rps_fractional={calls:.2f}, eps={errors:.2f}"
            packed = _ORCA.pack(0x09, cpu, 0x31, calls, 0x39, errors)
            self._before, self._trailers = now, ((ORCA_KEY, text), (f"{ORCA_KEY}-bin", packed))
        return self._trailers
