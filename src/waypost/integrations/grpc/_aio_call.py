"""Carries out one RPC of an asyncio channel on the instances of a service.

``run_rpc`` finds the service and prepares an ``AioGrpcCall``. A unary RPC then runs in that call's
retry loop. A streaming RPC is handled by ``run_stream``, and is not retried once it is open.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any

import grpc
from grpc.aio import AioRpcError, Metadata

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import Wait
from waypost._calls.call import AsyncCall
from waypost.integrations.grpc._call import GrpcCall
from waypost.integrations.grpc._internals import CONNECTING
from waypost.integrations.grpc._streams import StreamOrFuture
from waypost.integrations.grpc._sub_channels import STATE_POLL_S, NamedMethod

_LOCAL_CANCELLATIONS = ("Locally cancelled by application!", "Cancelled upon garbage collection!")
"""The details that tell a caller's own cancellation from a server's, which has the same code."""


class AioGrpcCall(GrpcCall, AsyncCall[Any]):
    """One call on an asyncio channel, with all of its attempts."""

    async def send(self, endpoint: TrackedEndpoint) -> Any:
        """Make one attempt of a unary call. Return gRPC's call object and the response."""
        if channel := self.channel_to_connect(endpoint):
            # Only the wait matters here. If the connection fails, gRPC's call below reports that.
            await _fails_to_connect(channel, min(self.connect_s, self.limit_s))
            self.require_connected(channel)

        timeout = None if self.limit_s == inf else self.limit_s
        options = self.attempt_options() if self.options else self.options
        invoke = self.rpc.at(self, endpoint)
        call = invoke(self.request, timeout=timeout, **options)

        try:
            return call, await call
        except AioRpcError as error:
            self.note_error(error, endpoint)
            raise

    def no_instance(self, why: str) -> Exception:
        return AioRpcError(self.no_instance_code, Metadata(), Metadata(), why)


async def run_rpc(
    method: NamedMethod,
    request: Any,
    deadline_s: float | None,
    options: dict[str, Any],
    perform: Callable[[AioGrpcCall], Awaitable[Any]],
) -> Any:
    """Find the service, prepare a call, and carry it out with ``perform``.

    ``deadline_s`` is a time on the monotonic clock, or None if the caller has set no timeout.
    """
    router = method.channel.router
    host = method.channel.host
    route = router.routes.get(host) or await router.find_async(host)
    assert route is not None

    for sub_channel in method.channel.subs.take_unused():
        await sub_channel.channel.close()

    timeout_s = None if deadline_s is None else max(0, deadline_s - monotonic())
    # The list of instances may be out of date. Wait for the registry only after computing the
    # timeout, so that this wait does not shorten it.
    if route.service.freshness.must_catch_up():
        await route.catch_up()

    call = AioGrpcCall(method, route, request, timeout_s, options)
    # Only ``wait_for_ready`` waits here, so a call without any option skips the check.
    while options and call.keep_waiting_for_instance():
        await asyncio.sleep(STATE_POLL_S)
        call.limit_to_time_left()
    return await perform(call)


async def run_stream(opened: "asyncio.Future[Any]", call: AioGrpcCall) -> None:
    """Open a stream, pass it to ``opened``, and wait until the stream ends."""
    stream = StreamOrFuture(call)
    grpc_call = None
    status: tuple[Any, ...] = ()  # The arguments of ``record_end``, or none if the caller gave up
    try:
        # Choose an instance, which ``stream`` remembers. A step is a pause, or a channel to try.
        step = stream.first_step()
        while step is not None:
            if isinstance(step, Wait):
                await call.route.pause(step)
                step = stream.after_wait()
            elif await _fails_to_connect(step, stream.connect_wait_s):
                step = stream.after_failed_connection()
            else:
                break

        grpc_call = stream.open()
        opened.set_result(grpc_call)

        code = await grpc_call.code()
        details = await grpc_call.details()
        has_caller_given_up = code is grpc.StatusCode.CANCELLED and details in _LOCAL_CANCELLATIONS
        if not has_caller_given_up:
            status = code, details, await grpc_call.trailing_metadata()
    finally:
        if grpc_call is not None:
            grpc_call.cancel()
        stream.record_end(*status)


async def _fails_to_connect(channel: grpc.aio.Channel, timeout_s: float | None) -> bool:
    """Wait for a channel to connect, and return True if that fails.

    A timeout is not a failure, because the channel may still connect.
    """
    state = channel.get_state(try_to_connect=True)
    with suppress(TimeoutError):
        while state in CONNECTING:
            async with asyncio.timeout(timeout_s):
                await channel.wait_for_state_change(state)
            state = channel.get_state(try_to_connect=True)
    return state is grpc.ChannelConnectivity.TRANSIENT_FAILURE
