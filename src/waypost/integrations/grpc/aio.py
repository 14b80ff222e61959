"""Load balancing for ``grpc.aio`` clients, and registration of ``grpc.aio`` servers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Self

import grpc
from grpc.aio import AioRpcError, Metadata

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.retries import Wait
from waypost._calls.balancer import Balancer
from waypost._calls.loops import AsyncCall
from waypost.integrations._options import ServeOptions
from waypost.integrations.grpc._aio_server import LoadInterceptor, serve
from waypost.integrations.grpc._call import GrpcCall
from waypost.integrations.grpc._internals import CONNECTING, expose_interceptors
from waypost.integrations.grpc._sub_channels import (
    STATE_POLL_S,
    NamedChannel,
    NamedMethod,
    Options,
    method_classes,
)

__all__ = ["LoadInterceptor", "ServeOptions", "channel", "serve"]

_LOCAL_CANCELLATIONS = ("Locally cancelled by application!", "Cancelled upon garbage collection!")
"""The details that tell a caller's own cancellation from a server's, which has the same code."""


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
    for_instances = list(interceptors or ())
    named = _AioChannel(
        grpc.aio,
        name,
        balancer,
        credentials,
        options,
        compression=compression,
        interceptors=for_instances,
    )
    expose_interceptors(named, for_instances)
    return named


class _AioGrpcCall(GrpcCall, AsyncCall[Any]):
    async def send(self, endpoint: TrackedEndpoint) -> Any:
        """Make one attempt of a unary call. Return gRPC's call object and the response."""
        if channel := self.channel_to_connect(endpoint):
            await _connects(channel, min(self.connect_s, self.limit_s))
            self.require_connected(channel)

        timeout = None if self.limit_s == inf else self.limit_s
        options = self.attempt_options() if self.options else self.options
        call = self.rpc.at(self, endpoint)(self.request, timeout=timeout, **options)

        try:
            return call, await call
        except AioRpcError as error:
            self.note_error(error, endpoint)
            raise

    def no_instance(self, why: str) -> Exception:
        return AioRpcError(self.no_instance_code, Metadata(), Metadata(), why)


async def _run(
    method: NamedMethod,
    request: Any,
    ends_s: float | None,
    options: dict[str, Any],
    make: Callable[[_AioGrpcCall], Awaitable[Any]],
) -> Any:
    """Find the service, prepare a call, and carry it out with ``make``."""
    router = method.channel.router
    host = method.channel.host
    route = router.routes.get(host) or await router.find_async(host)
    assert route is not None

    for sub in method.channel.subs.take_unused():
        await sub.channel.close()

    timeout_s = None if ends_s is None else max(0, ends_s - monotonic())
    # Catch up after computing the timeout, so that waiting for the registry does not shorten it.
    if route.service.must_catch_up():
        await route.catch_up()

    call = _AioGrpcCall(method, route, request, timeout_s, options)
    while options and call.waits_for_instance:
        await asyncio.sleep(STATE_POLL_S)
        call.limit_to_time_left()
    return await make(call)


async def _stream(opened: "asyncio.Future[Any]", call: _AioGrpcCall) -> None:
    """Open a stream, pass it to ``opened``, and wait until the stream ends."""
    grpc_call = None
    status: tuple[Any, ...] = ()  # The arguments of ``closed``. It has none if the caller gave up.
    try:
        for step in call.candidates():
            if isinstance(step, Wait):
                await call.route.pause(step)
            elif await _connects(step, call.connect_wait_s):
                break

        grpc_call = call.open()
        opened.set_result(grpc_call)

        code = await grpc_call.code()
        details = await grpc_call.details()
        if code is not grpc.StatusCode.CANCELLED or details not in _LOCAL_CANCELLATIONS:
            status = code, details, await grpc_call.trailing_metadata()
    finally:
        if grpc_call is not None:
            grpc_call.cancel()
        call.closed(*status)


async def _connects(channel: grpc.aio.Channel, timeout_s: float | None) -> bool:
    """Connect a channel. Return False if that fails, and True if it succeeds or time runs out."""
    state = channel.get_state(try_to_connect=True)
    with suppress(TimeoutError):
        while state in CONNECTING:
            async with asyncio.timeout(timeout_s):
                await channel.wait_for_state_change(state)
            state = channel.get_state(try_to_connect=True)
    return state is not grpc.ChannelConnectivity.TRANSIENT_FAILURE


def _end(future: "asyncio.Future[Any]", result: Any) -> None:
    """Complete a future with a value, an exception or a cancellation."""
    if future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
        future.exception()  # Suppress asyncio's "never retrieved" warning.
    elif isinstance(result, BaseException):
        future.cancel()
    else:
        future.set_result(result)


def _pass_on(future: "asyncio.Future[Any]", task: "asyncio.Task[Any]") -> None:
    """Complete a future in the way that a task has ended."""
    if task.cancelled():
        _end(future, asyncio.CancelledError())
    else:
        _end(future, task.exception() or task.result())


@grpc.aio.UnaryUnaryCall.register
class _DeferredCall:
    """The call object that a stub returns immediately, before an instance is picked.

    If the caller awaits the object right away, the RPC runs in the caller's task. Otherwise, the
    RPC runs in a new task, which is about 10% slower.

    Attributes:
        _work: The coroutine that carries out the RPC.
        _start: The scheduled call of ``_run_in_new_task``, which an immediate ``await`` cancels.
        _runner: The task that runs ``_work``, or None if it has not started.
        _outcome: The result of ``_work``. For a unary call, that is gRPC's call object and the
            response.
    """

    def __init__(
        self, method: NamedMethod, request: Any, timeout_s: float | None, options: dict[str, Any]
    ) -> None:
        self._ends_s = None if timeout_s is None else monotonic() + timeout_s
        loop = asyncio.get_running_loop()
        self._work = _run(method, request, self._ends_s, options, self._maker())
        self._runner: asyncio.Task[Any] | None = None
        self._outcome: asyncio.Future[Any] = loop.create_future()
        self._start = loop.call_soon(self._run_in_new_task)

    def _maker(self) -> Callable[[_AioGrpcCall], Awaitable[Any]]:
        """Return the ``make`` argument of ``_run``."""
        return _AioGrpcCall.run

    def _run_in_new_task(self) -> None:
        # A call that the caller drops must be freed, so neither the handle nor the task may refer
        # to this object. Canceling the handle, which has already fired, clears its reference.
        self._start.cancel()
        self._runner = asyncio.create_task(self._work)
        self._runner.add_done_callback(partial(_pass_on, self._outcome))

    async def _grpc_call(self) -> Any:
        """Wait for gRPC's own call object, and return it."""
        grpc_call, _ = await asyncio.shield(self._outcome)
        return grpc_call

    async def _get_metadata(self, what: str) -> Any:
        """Call the getter named ``what`` on gRPC's call object, or on the RPC's error."""
        try:
            grpc_call = await self._grpc_call()
            return await getattr(grpc_call, what)()
        except AioRpcError as error:
            return getattr(error, what)()
        except asyncio.CancelledError:
            if not self._outcome.cancelled():
                raise
            cancelled = AioRpcError(grpc.StatusCode.CANCELLED, Metadata(), Metadata(), "cancelled")
            return getattr(cancelled, what)()

    def __await__(self) -> Generator[Any, None, Any]:
        if self._runner is not None or self._outcome.done():  # The RPC has started or ended.
            try:
                _, response = yield from asyncio.shield(self._outcome)
                return response
            finally:
                self.cancel()  # This has an effect only if the wait was interrupted.

        # Run the RPC in the caller's task.
        self._start.cancel()
        task = asyncio.current_task()
        self._runner = task
        try:
            outcome = yield from self._work.__await__()
        except BaseException as error:
            # cancel() interrupts the RPC by canceling the task that awaits it. The task itself
            # should keep running, so undo that cancellation.
            if self._outcome.cancelled() and task is not None:
                task.uncancel()
            _end(self._outcome, error)
            raise

        _end(self._outcome, outcome)
        _, response = outcome
        return response

    async def initial_metadata(self) -> Any:
        return await self._get_metadata("initial_metadata")

    async def trailing_metadata(self) -> Any:
        return await self._get_metadata("trailing_metadata")

    async def code(self) -> Any:
        return await self._get_metadata("code")

    async def details(self) -> Any:
        return await self._get_metadata("details")

    async def wait_for_connection(self) -> None:
        grpc_call = await self._grpc_call()
        await grpc_call.wait_for_connection()

    def time_remaining(self) -> float | None:
        return None if self._ends_s is None else max(0, self._ends_s - monotonic())

    def cancel(self) -> bool:
        if not self._outcome.cancel():
            return False
        if self._runner is None:
            self._start.cancel()
            self._work.close()
        else:
            self._runner.cancel()
        return True

    def cancelled(self) -> bool:
        return self._outcome.cancelled()

    def done(self) -> bool:
        return self._outcome.done()

    def add_done_callback(self, callback: Callable[[Self], None]) -> None:
        self._outcome.add_done_callback(lambda _: callback(self))


@grpc.aio.UnaryStreamCall.register
@grpc.aio.StreamUnaryCall.register
@grpc.aio.StreamStreamCall.register
class _DeferredStream(_DeferredCall):
    """A streaming call, whose background task runs until the stream ends."""

    def __init__(self, method: NamedMethod, request: Any, *arguments: Any) -> None:
        self._opened: asyncio.Future[Any] = asyncio.Future()
        """gRPC's own call object, once an instance has been picked."""
        # gRPC lets a dropped call continue while it consumes an iterator of requests.
        self._ends_if_dropped = method.kind == "unary_stream" or request is None
        super().__init__(method, request, *arguments)

    def __del__(self) -> None:
        if self._ends_if_dropped and self._runner is not None and not self._runner.done():
            with suppress(RuntimeError):  # The event loop may be closed.
                self._runner.get_loop().call_soon_threadsafe(self._runner.cancel)

    def _maker(self) -> Callable[[_AioGrpcCall], Awaitable[Any]]:
        return partial(_stream, self._opened)

    async def _grpc_call(self) -> Any:
        if not self._opened.done():
            try:
                await asyncio.wait(
                    [self._opened, self._outcome], return_when=asyncio.FIRST_COMPLETED
                )
            except asyncio.CancelledError:
                self.cancel()
                raise
        return self._opened.result() if self._opened.done() else self._outcome.result()

    def __await__(self) -> Generator[Any, None, Any]:
        async def respond() -> Any:
            grpc_call = await self._grpc_call()
            return await grpc_call

        return respond().__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for message in await self._grpc_call():
            yield message

    async def read(self) -> Any:
        grpc_call = await self._grpc_call()
        return await grpc_call.read()

    async def write(self, request: Any) -> None:
        grpc_call = await self._grpc_call()
        await grpc_call.write(request)

    async def done_writing(self) -> None:
        with suppress(AioRpcError):  # The caller gets the error when reading the response.
            grpc_call = await self._grpc_call()
            await grpc_call.done_writing()


class _AioMethod(NamedMethod):
    def __call__(
        self,
        request: Any = None,
        *,
        timeout: float | None = None,
        request_iterator: Any = None,
        **options: Any,
    ) -> Any:
        if self.kind == "unary_unary":
            return _DeferredCall(self, request, timeout, options)
        return _DeferredStream(self, request_iterator or request, timeout, options)


class _AioChannel(NamedChannel, grpc.aio.Channel):
    method_classes = method_classes(_AioMethod, grpc.aio)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        await self.router.find_async(self.host)
        while self.get_state() == last_observed_state:  # noqa: ASYNC110
            await asyncio.sleep(STATE_POLL_S)

    async def channel_ready(self) -> None:
        await self.wait_for_state_change(grpc.ChannelConnectivity.TRANSIENT_FAILURE)

    async def close(self, grace: float | None = None) -> None:
        # Yield to the event loop, so that newly created calls can start before the channel closes.
        for _ in range(2):
            await asyncio.sleep(0)
        self.is_closed = True
        await asyncio.gather(*(sub.channel.close(grace) for sub in self.subs.take_all()))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
