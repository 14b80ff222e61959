"""Load balancing for ``grpc.aio`` clients, and registration of ``grpc.aio`` servers."""

import asyncio
from collections.abc import Sequence
from typing import Any, Self

import grpc

from waypost._calls.balancer import Balancer
from waypost.integrations._options import ServeOptions
from waypost.integrations.grpc._aio_server import LoadInterceptor, serve
from waypost.integrations.grpc._deferred_calls import DeferredCall, DeferredStream
from waypost.integrations.grpc._internals import expose_interceptors
from waypost.integrations.grpc._sub_channels import (
    STATE_POLL_S,
    NamedChannel,
    NamedMethod,
    Options,
    method_classes,
)

__all__ = ["LoadInterceptor", "ServeOptions", "channel", "serve"]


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
