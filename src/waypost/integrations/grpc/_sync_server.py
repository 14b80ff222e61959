"""Registers a synchronous gRPC server and measures its calls."""

import inspect
import signal
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, Final, Unpack

import grpc

from waypost._base.os import signals
from waypost._client.lifecycle.hook import Hook
from waypost.integrations._options import ServeOptions, conceal_registry, effective_options
from waypost.integrations.grpc._server_hook import (
    STOP_GRACE_S,
    CallMeter,
    Rejecter,
    add_hook,
    observe,
)

# How often to check for a signal, because signals do not interrupt `wait_for_termination`.
_SIGNAL_POLL_S: Final = 0.1


def serve(
    server: grpc.Server,
    name: str,
    *,
    port: int,
    load: LoadInterceptor | None = None,
    stop_grace: float = STOP_GRACE_S,
    **options: Unpack[ServeOptions],
) -> None:
    """Start and register a server, and block until SIGTERM, SIGINT or ``server.stop``.

    After a signal, the instance is drained, and then the server is stopped.

    Args:
        server: The server, which must not have been started yet.
        name: The service name.
        port: The port that the server listens on, as returned by ``add_insecure_port`` or
            ``add_secure_port``.
        load: The server's ``LoadInterceptor``, if it has one. Otherwise, the calls are measured
            after the server's interceptors have run.
        stop_grace: How long calls in progress may still take after the drain, in seconds.
        **options: ``registry``, ``drain``, ``linger``, and the keyword arguments of
            ``Registry.register``, such as ``host`` and ``tags``. See ``ServeOptions``.

    Raises:
        Invalid: The service name is malformed, or ``drain`` or ``linger`` is negative.
        TypeError: ``server`` is a ``grpc.aio`` server, or an option is unknown.
    """
    conceal_registry(options)
    if inspect.iscoroutinefunction(server.start):
        raise TypeError("This server uses asyncio. Use 'await waypost.grpc.aio.serve(...)'.")

    hook = Hook(name, effective_options(name, {**options, "port": port}))
    add_hook(server, hook, load, is_async=False)

    received_signals: list[int] = []
    is_serving = True
    server.start()
    # The shutdown restores the signal handlers, drains the instance, closes the observer, and then
    # stops the server. ``cleanup`` runs the last two steps even after an exception.
    with ExitStack() as cleanup:
        cleanup.callback(lambda: server.stop(stop_grace).wait())
        with _recording_stop_signals(received_signals):
            observer = cleanup.enter_context(closing(observe(hook)))
            while is_serving and not received_signals:
                # gRPC returns True if the wait has timed out, and False if the server has stopped.
                is_serving = server.wait_for_termination(_SIGNAL_POLL_S)
        observer.leave(drain=is_serving)


@contextmanager
def _recording_stop_signals(received: list[int]) -> Generator[None]:
    """Append each stop signal to ``received``, and restore the previous handlers on exit."""
    with ExitStack() as restore:
        with suppress(ValueError):  # Only the main thread can handle signals.
            for number in signals.STOP:
                previous = signal.signal(number, lambda number, _: received.append(number))
                restore.callback(signal.signal, number, previous)
        yield


class LoadInterceptor(grpc.ServerInterceptor):
    """A server interceptor that measures calls.

    Add it to the server's interceptors, and pass it to ``serve`` as ``load``. The reports then
    include the calls that later interceptors reject. It also adds ORCA load reports to the trailers
    of unary calls, for gRPC and Envoy balancers, and rejects calls that were meant for another
    service with the same methods.
    """

    def __init__(self) -> None:
        self._meter = CallMeter(adds_orca=True)
        self._rejecter = Rejecter(is_async=False)

    def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Wrap the handler of a call so that the call is measured. gRPC calls this method.

        Args:
            continuation: The function that looks up the next handler.
            handler_call_details: The method name and metadata of the call.

        Returns:
            A handler that measures the call, or None if the method is unknown.
        """
        if rejecting := self._rejecter.service(handler_call_details):
            return rejecting
        handler = continuation(handler_call_details)
        return self._meter.measured(handler_call_details.method, handler)
