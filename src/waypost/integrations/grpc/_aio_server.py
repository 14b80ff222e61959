"""Registers a ``grpc.aio`` server and measures its calls."""

import asyncio
from contextlib import ExitStack, suppress
from typing import Any, Unpack

import grpc

from waypost._lifecycle.hook import Hook
from waypost._os import signals
from waypost.integrations._options import ServeOptions, conceal_registry, effective_options
from waypost.integrations.grpc._call_meter import CallMeter
from waypost.integrations.grpc._rejecter import Rejecter
from waypost.integrations.grpc._server_setup import STOP_GRACE_S, add_hook, observe


async def serve(
    server: grpc.aio.Server,
    name: str,
    *,
    port: int,
    load: "LoadInterceptor | None" = None,
    stop_grace: float = STOP_GRACE_S,
    **options: Unpack[ServeOptions],
) -> None:
    """Start and register a server, and run it until SIGTERM, SIGINT or cancellation.

    The instance is then drained, and the server is stopped.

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
        TypeError: An option is unknown.
    """
    conceal_registry(options)
    hook = Hook(name, effective_options(name, {**options, "port": port}))
    add_hook(server, hook, load, is_async=True)

    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    await server.start()
    handlers = ExitStack()
    with suppress(RuntimeError, ValueError):  # Only the main thread can handle signals.
        handlers = signals.on_signals(signals.STOP, lambda _: stopping.set())

    ended = asyncio.ensure_future(server.wait_for_termination())
    ended.add_done_callback(lambda _: stopping.set())
    observer = observe(hook, loop.call_soon_threadsafe)

    try:
        await stopping.wait()
    finally:
        handlers.close()
        await asyncio.to_thread(observer.leave, drain=not ended.done())
        observer.close()
        await server.stop(stop_grace)
        await ended


class LoadInterceptor(grpc.aio.ServerInterceptor):
    """A server interceptor that measures calls.

    Add it to the server's interceptors, and pass it to ``serve`` as ``load``. The reports then
    include the calls that later interceptors reject. It also adds ORCA load reports to the trailers
    of unary calls, for gRPC and Envoy balancers, and rejects calls that were meant for another
    service with the same methods.
    """

    def __init__(self) -> None:
        self._meter = CallMeter(adds_orca=True)
        self._rejecter = Rejecter(is_async=True)

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Wrap the handler of a call so that the call is measured. gRPC calls this method.

        Args:
            continuation: The function that looks up the next handler.
            handler_call_details: The method name and metadata of the call.

        Returns:
            A handler that measures the call, or None if the method is unknown.
        """
        if rejecting := self._rejecter.service(handler_call_details):
            return rejecting
        handler = await continuation(handler_call_details)
        return self._meter.measured(handler_call_details.method, handler)
