"""Load balancing for ``grpc.aio`` clients, and registration of ``grpc.aio`` servers."""

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any, Self, Unpack

import grpc

from waypost._base.os import signals
from waypost._client.calls.balancer import Balancer
from waypost._client.lifecycle.hook import Hook
from waypost.integrations._options import ServeOptions, conceal_registry, effective_options
from waypost.integrations.grpc._aio_call import DeferredCall, DeferredStream
from waypost.integrations.grpc._internals import expose_interceptors
from waypost.integrations.grpc._named_channel import (
    STATE_POLL_S,
    NamedChannel,
    NamedMethod,
    Options,
    method_classes,
)
from waypost.integrations.grpc._server_hook import (
    STOP_GRACE_S,
    CallMeter,
    Rejecter,
    add_hook,
    observe,
)

__all__ = ["LoadInterceptor", "ServeOptions", "channel", "serve"]


async def serve(
    server: grpc.aio.Server,
    name: str,
    *,
    port: int,
    load: LoadInterceptor | None = None,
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


def channel(
    name: str,
    balancer: Balancer | None = None,
    *,
    credentials: grpc.ChannelCredentials | None = None,
    options: Options = (),
    compression: grpc.Compression | None = None,
    interceptors: Sequence[grpc.aio.ClientInterceptor] | None = None,
) -> grpc.aio.Channel:
    """Create an asyncio channel that balances calls over the instances of a service.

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
        interceptors: Client interceptors, which run once for each attempt.

    Returns:
        The channel. Close it when done, or use it in ``async with``.

    Raises:
        Invalid: The service name is malformed.
    """
    shared_interceptors = list(interceptors or ())
    named = _AioChannel(
        grpc.aio,
        name,
        balancer,
        credentials,
        options,
        compression=compression,
        interceptors=shared_interceptors,
    )
    # Google's generated clients add interceptors later, by appending to this list.
    expose_interceptors(named, shared_interceptors)
    return named


class _AioMethod(NamedMethod):
    """The callable through which a stub invokes one RPC method. It has gRPC's interface."""

    def __call__(
        self,
        request: Any = None,
        *,
        timeout: float | None = None,
        request_iterator: Any = None,
        **options: Any,
    ) -> Any:
        if self.kind == "unary_unary":
            return DeferredCall(self, request, timeout, options)
        return DeferredStream(self, request_iterator or request, timeout, options)


class _AioChannel(NamedChannel, grpc.aio.Channel):
    """An asyncio channel to a service, which sends each call on the channel of an instance."""

    method_classes = method_classes(_AioMethod, grpc.aio)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        await self.router.find_async(self.host)
        while self.get_state() == last_observed_state:  # noqa: ASYNC110
            await asyncio.sleep(STATE_POLL_S)

    async def channel_ready(self) -> None:
        # The state is TRANSIENT_FAILURE for as long as the service has no instance.
        await self.wait_for_state_change(grpc.ChannelConnectivity.TRANSIENT_FAILURE)

    async def close(self, grace: float | None = None) -> None:
        # Yield to the event loop, so that newly created calls can start before the channel closes.
        # A call needs two iterations: one that creates its task, and one in which the task begins.
        for _ in range(2):
            await asyncio.sleep(0)
        self.is_closed = True
        await asyncio.gather(*(sub.channel.close(grace) for sub in self.subs.take_all()))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
