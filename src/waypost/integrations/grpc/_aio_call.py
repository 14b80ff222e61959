"""Carries out one RPC of an asyncio channel on the instances of a service.

A ``grpc.aio`` stub is not a coroutine function. It returns a call object at once, but picking an
instance may have to wait for the registry. A ``DeferredCall`` therefore stands in for gRPC's own
call object, and passes its methods on to that once it exists.

It awaits ``_run_rpc``, which finds the service and prepares an ``AioGrpcCall``. A unary RPC then
runs in that call's loop. A streaming RPC is handled by ``_run_stream``.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, Self

import grpc
from grpc.aio import AioRpcError, Metadata

from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.retries import Wait
from waypost._client.calls.call import AsyncCall
from waypost.integrations.grpc._call import GrpcCall, StreamOrFuture
from waypost.integrations.grpc._internals import CONNECTING
from waypost.integrations.grpc._named_channel import STATE_POLL_S, NamedMethod

# The details that tell a caller's own cancellation from a server's, which has the same code.
_LOCAL_CANCELLATIONS = ("Locally cancelled by application!", "Cancelled upon garbage collection!")


class AioGrpcCall(GrpcCall, AsyncCall[Any]):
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


async def _run_rpc(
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


async def _run_stream(opened: asyncio.Future[Any], call: AioGrpcCall) -> None:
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


def _complete(future: asyncio.Future[Any], result: Any) -> None:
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


def _copy_outcome(future: asyncio.Future[Any], task: asyncio.Task[Any]) -> None:
    """Complete a future in the way that a task has ended."""
    if task.cancelled():
        _complete(future, asyncio.CancelledError())
    else:
        _complete(future, task.exception() or task.result())


@grpc.aio.UnaryUnaryCall.register
class DeferredCall:
    """The call object that a stub returns immediately, before an instance is picked.

    The RPC must start even if nothing awaits it. The object goes through these states:

    1. Scheduled: The constructor has scheduled ``_run_in_new_task`` for the next iteration of the
       event loop. ``_runner`` is None.
    2. Running, in one of two ways:

       - In the caller's task, if the caller awaits the object before that iteration. This is the
         usual case, and is about 10% faster. ``_runner`` is the caller's task.
       - Otherwise in a new task, which is then ``_runner``.

    3. Done: ``_outcome`` has a result or an error, or is canceled.
    """

    def __init__(
        self,
        method: NamedMethod,
        request: Any,
        timeout_s: float | None,
        options: dict[str, Any],
        perform: Callable[[AioGrpcCall], Awaitable[Any]] = AioGrpcCall.run,
    ) -> None:
        """Schedule the RPC. ``perform`` carries it out once ``_run_rpc`` has found the service."""
        self._deadline_s = None if timeout_s is None else monotonic() + timeout_s
        loop = asyncio.get_running_loop()

        # The coroutine that carries out the RPC.
        self._work = _run_rpc(method, request, self._deadline_s, options, perform)

        self._runner: asyncio.Task[Any] | None = None

        # The result of `_work`. For a unary call, that is gRPC's call object and the response.
        self._outcome: asyncio.Future[Any] = loop.create_future()

        self._scheduled_start = loop.call_soon(self._run_in_new_task)

    def __await__(self) -> Generator[Any, None, Any]:
        # This is a generator, so the state is read at its first step, and not when it is created.
        is_scheduled = self._runner is None and not self._outcome.done()
        if not is_scheduled:
            return (yield from self._wait_for_response())

        # Run the RPC in the caller's task.
        self._scheduled_start.cancel()
        task = asyncio.current_task()
        self._runner = task
        try:
            outcome = yield from self._work.__await__()
        except BaseException as error:
            # ``cancel`` interrupts the RPC by canceling ``_runner``, which is the caller's task
            # here. Only the RPC was meant to end, so withdraw the request to cancel that task.
            if self._outcome.cancelled() and task is not None:
                task.uncancel()
            _complete(self._outcome, error)
            raise

        _complete(self._outcome, outcome)
        _, response = outcome
        return response

    def _run_in_new_task(self) -> None:
        # A call that the caller drops must be freed at once. Canceling the handle, although it has
        # already fired, breaks the cycle self -> handle -> this bound method -> self. The task's
        # callback does not refer to this object either.
        self._scheduled_start.cancel()
        self._runner = asyncio.create_task(self._work)
        self._runner.add_done_callback(partial(_copy_outcome, self._outcome))

    def _wait_for_response(self) -> Generator[Any, None, Any]:
        """Return the response of an RPC that runs in another task, or is done."""
        try:
            _, response = yield from asyncio.shield(self._outcome)
            return response
        finally:
            self.cancel()  # This has an effect only if the wait was interrupted.

    async def _grpc_call(self) -> Any:
        """Wait for gRPC's own call object, and return it."""
        grpc_call, _ = await asyncio.shield(self._outcome)
        return grpc_call

    async def _call_getter(self, getter: str) -> Any:
        """Call the getter named ``getter`` on gRPC's call object, or on the RPC's error."""
        try:
            grpc_call = await self._grpc_call()
            return await getattr(grpc_call, getter)()
        except AioRpcError as error:
            return getattr(error, getter)()
        except asyncio.CancelledError:
            if not self._outcome.cancelled():
                raise  # The task that waits here was canceled, but the RPC was not.
            # The RPC was canceled, which gRPC's getters report as a status.
            cancelled = AioRpcError(grpc.StatusCode.CANCELLED, Metadata(), Metadata(), "cancelled")
            return getattr(cancelled, getter)()

    async def initial_metadata(self) -> Any:
        return await self._call_getter("initial_metadata")

    async def trailing_metadata(self) -> Any:
        return await self._call_getter("trailing_metadata")

    async def code(self) -> Any:
        return await self._call_getter("code")

    async def details(self) -> Any:
        return await self._call_getter("details")

    async def wait_for_connection(self) -> None:
        grpc_call = await self._grpc_call()
        await grpc_call.wait_for_connection()

    def time_remaining(self) -> float | None:
        return None if self._deadline_s is None else max(0, self._deadline_s - monotonic())

    def cancel(self) -> bool:
        if not self._outcome.cancel():
            return False
        if self._runner is None:  # The RPC has not started.
            self._scheduled_start.cancel()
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
class DeferredStream(DeferredCall):
    """A streaming call, whose background task runs until the stream ends.

    A stream never runs in the caller's task. The inherited ``_outcome`` holds no response here. It
    only tells that the stream has ended, or why it could not be opened. gRPC's own call object
    arrives earlier, through the future ``_opened``.
    """

    def __init__(
        self, method: NamedMethod, request: Any, timeout_s: float | None, options: dict[str, Any]
    ) -> None:
        # gRPC's own call object, once an instance has been picked.
        self._opened: asyncio.Future[Any] = asyncio.Future()
        # gRPC cancels a call that is garbage collected, unless the call is consuming an iterator of
        # requests. ``__del__`` does the same. There is no iterator if the method takes a single
        # request, or if the caller passes none and sends its requests with ``write``.
        self._ends_if_dropped = method.kind == "unary_stream" or request is None
        super().__init__(method, request, timeout_s, options, partial(_run_stream, self._opened))

    def __del__(self) -> None:
        if self._ends_if_dropped and self._runner is not None and not self._runner.done():
            with suppress(RuntimeError):  # The event loop may be closed.
                self._runner.get_loop().call_soon_threadsafe(self._runner.cancel)

    async def _grpc_call(self) -> Any:
        if not self._opened.done():
            try:
                await asyncio.wait(
                    [self._opened, self._outcome], return_when=asyncio.FIRST_COMPLETED
                )
            except asyncio.CancelledError:
                self.cancel()
                raise

        if self._opened.done():
            return self._opened.result()
        return self._outcome.result()  # This raises the error that kept the stream from opening.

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
