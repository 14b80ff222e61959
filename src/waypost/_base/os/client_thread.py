"""The background thread and event loop that all clients of a process share.

Leases are renewed on this loop, so a busy application loop cannot get an instance evicted. Both
blocking and asyncio callers submit their work to this loop.

The thread runs while any client is open, and clients that are still open at exit are closed
automatically. The thread does not survive a fork. In the child, inherited clients raise
``Unavailable``, and opening a new client starts a new thread. ``ForkSafeClient`` does that itself.
"""

import asyncio
import atexit
import threading
from _thread import LockType
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import wraps
from time import monotonic
from typing import Any, Concatenate, Final, Protocol

from waypost._base.os.forks import after_fork, pause_during_forks
from waypost._base.os.safe_logging import log
from waypost._base.os.threads import (
    OsFuture,
    OsLock,
    has_greenlets,
    refuse_eventlet,
    start_thread,
    unpatched,
)
from waypost.errors import Invalid, Unavailable, WaypostError

CLOSED: Final = "The client is closed. Open a new one with waypost.connect()."
INHERITED: Final = (
    "The client was inherited from the parent process and cannot be used after a fork. Open a "
    "new one with waypost.connect()."
)

# How long the process's exit waits for open clients to close. It exceeds the sum of the several
# timeouts that closing a client involves.
STOP_S: Final = 5.0

# How long the client thread waits at its exit for unfinished tasks, which normally end at once.
SHUTDOWN_TIMEOUT_S: Final = 1.0


class ClientLoop:
    """An event loop that runs clients, with methods to submit work from other threads."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._lock = OsLock()
        self._end_reason = ""  # Why the loop rejects new work, or "" while it accepts work.

    @property
    def is_here(self) -> bool:
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:  # This thread has no running loop.
            return False

    async def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on this loop and await its result. Cancellation is propagated."""
        if self.is_here:
            return await coroutine

        # This takes far less CPU time than wrapping the future of ``submit``.
        with self._lock:
            if self._end_reason:
                coroutine.close()
                raise Unavailable(self._end_reason)
            call = _Call(coroutine)
            self.loop.call_soon_threadsafe(call.start)

        try:
            return await call.result
        except asyncio.CancelledError:
            with suppress(RuntimeError):  # The loop may already be closed.
                self.loop.call_soon_threadsafe(call.cancel)
            raise

    def wait[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on this loop, and block until it finishes. An interrupt cancels it."""
        try:
            refuse_eventlet()  # Eventlet may have patched the process after the client was opened.
        except Invalid:
            coroutine.close()
            raise

        future = self.submit(coroutine)
        try:
            if has_greenlets():  # Unlike ``result``, this lets the other greenlets run.
                future.wait()
            return future.result()
        finally:
            future.cancel()  # This has an effect only if the wait was interrupted.

    def call[T](self, function: Callable[[], T]) -> T:
        """Call a non-blocking function on this loop, and return its result."""
        if self.is_here:
            return function()

        async def call() -> T:
            return function()

        return self.wait(call())

    def soon(self, function: Callable[[], object]) -> None:
        """Call a function on this loop without waiting, after any work submitted earlier."""
        if self.is_here:
            function()
            return
        with self._lock:
            if self._end_reason:
                raise Unavailable(self._end_reason)
            self.loop.call_soon_threadsafe(function)

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> OsFuture[T]:
        """Start a coroutine on this loop, or raise ``Unavailable`` if the loop has stopped."""
        with self._lock:
            if not self._end_reason:
                future: OsFuture[T] = OsFuture()
                self.loop.call_soon_threadsafe(_start, coroutine, future)
                return future
        coroutine.close()
        raise Unavailable(self._end_reason)

    def end(self, why: str) -> None:
        """Reject all further work, with ``why`` as the error message."""
        with self._lock:
            self._end_reason = self._end_reason or why

    def end_in_child(self) -> None:
        """Reject all further work. This is called in a forked child, which has no client thread."""
        self._lock = OsLock()  # Another thread may have held the lock during the fork.
        self.end(INHERITED)


class _Call[T]:
    """A coroutine that runs on the client loop, for a caller on another event loop."""

    __slots__ = ("_coroutine", "_task", "result")

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self.result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._coroutine = coroutine
        self._task: asyncio.Task[T]

    def start(self) -> None:
        self._task = asyncio.create_task(self._coroutine)
        self._task.add_done_callback(self._hand_over)
        if self.result.cancelled():
            self.cancel()

    def cancel(self) -> None:
        self._task.cancel()

    def _hand_over(self, task: asyncio.Task[T]) -> None:
        try:
            self.result.get_loop().call_soon_threadsafe(self._finish, task)
        except RuntimeError:  # The caller's loop is closed, so nobody wants the outcome.
            if not task.cancelled():
                task.exception()

    def _finish(self, task: asyncio.Task[T]) -> None:
        if task.cancelled() or self.result.cancelled():
            self.result.cancel()
        elif (error := task.exception()) is None:
            self.result.set_result(task.result())
        else:
            self.result.set_exception(error)


def _start[T](coroutine: Coroutine[Any, Any, T], future: OsFuture[T]) -> None:
    """Run a coroutine as a task of the running loop, and link the task with a future."""
    task = asyncio.create_task(coroutine)

    def finish(_: object) -> None:
        if task.cancelled():
            future.cancel()
        elif future.set_running_or_notify_cancel():  # False if the caller has canceled.
            if (error := task.exception()) is None:
                future.set_result(task.result())
            else:
                future.set_exception(error)

    def cancel(_: object) -> None:
        if future.cancelled():
            with suppress(RuntimeError):  # The loop may already be closed.
                task.get_loop().call_soon_threadsafe(task.cancel)

    if future.cancelled():
        task.cancel()
    task.add_done_callback(finish)
    future.add_done_callback(cancel)


class OnClientLoop(Protocol):
    _client_loop: ClientLoop


def client_loop_of(user: OnClientLoop) -> ClientLoop:
    return user._client_loop  # pyright: ignore[reportPrivateUsage]


class Client(OnClientLoop, Protocol):
    """A client that the thread closes when the process exits."""

    async def close(self) -> None: ...


def on_client_loop[L: OnClientLoop, **P, T](
    method: Callable[Concatenate[L, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[L, P], Coroutine[Any, Any, T]]:
    """Decorate an async method to run on the client loop, regardless of where it is awaited."""

    @wraps(method)
    async def run(self: L, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await client_loop_of(self).run(method(self, *args, **kwargs))

    return run


class ClientThread(ClientLoop):
    """The shared client thread, which runs while ``count`` is greater than 0."""

    def __init__(self) -> None:
        # Use the standard event loop even if uvloop is installed. A forked child process inherits
        # this loop and then abandons it, and abandoning a uvloop loop is not safe.
        selector_class = unpatched("selectors", "DefaultSelector")
        super().__init__(asyncio.SelectorEventLoop(selector_class()))
        self.loop.set_exception_handler(
            lambda _, context: log.error(context["message"], exc_info=context.get("exception"))
        )
        self.clients: set[Client] = set()
        self.count = 0  # The number of clients that are open or being opened.

        # A flag that is set when the thread has ended.
        self.has_ended = start_thread(self._serve, "waypost client")

    def stop(self) -> None:
        """Stop the thread after it finishes the work that was already submitted."""
        self.end(CLOSED)
        self.loop.call_soon_threadsafe(self.loop.stop)

    def _serve(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()

        unfinished = asyncio.all_tasks(self.loop)
        if unfinished:  # Let the tasks of closed clients finish.
            self.loop.run_until_complete(asyncio.wait(unfinished, timeout=SHUTDOWN_TIMEOUT_S))
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.loop.run_until_complete(asyncio.sleep(0))  # Let the tasks handle their cancellation.
        self.loop.close()


class _Threads:
    """Starts and stops the client thread of this process by reference counting."""

    def __init__(self) -> None:
        self._lock = OsLock()
        self._thread: ClientThread | None = None
        # The parent process's thread objects, which must not be garbage collected.
        self._inherited: list[ClientThread] = []

    def enter(self) -> ClientThread:
        """Return the thread, starting it if necessary. Pair each call with ``leave``."""
        with self._lock:
            if self._thread is None:
                self._thread = ClientThread()
            thread = self._thread
            thread.count += 1
        return thread

    def leave(self, thread: ClientThread) -> None:
        with self._lock:
            thread.count -= 1
            if thread.count:
                return
            self._thread = None
        thread.stop()

    def clients(self) -> list[Client]:
        """Return the clients that are open in this process."""
        thread = self._thread
        return [] if thread is None else list(thread.clients)

    def close_all(self) -> None:
        """Close all clients at process exit."""
        thread = self._thread
        if thread is None:
            return

        with suppress(Unavailable):  # The thread may have just stopped.
            ends_s = monotonic() + STOP_S
            closings = [thread.submit(client.close()) for client in list(thread.clients)]
            for future in closings:
                future.wait(max(0.0, ends_s - monotonic()))
        thread.has_ended.wait(SHUTDOWN_TIMEOUT_S)

    def run_soon(self, function: Callable[[], object]) -> bool:
        """Call a function on the thread without waiting. Return False if no thread is running."""
        with suppress(Unavailable):
            if (thread := self._thread) is not None:
                thread.soon(function)
                return True
        return False

    def leave_behind(self) -> None:
        """Reset the state after a fork, because the client thread does not exist in the child."""
        self._lock = OsLock()
        if self._thread is not None:
            self._thread.end_in_child()
            self._inherited.append(self._thread)
            self._thread = None


_threads = _Threads()
open_clients: Final = _threads.clients
close_all_clients: Final = _threads.close_all
atexit.register(close_all_clients)
after_fork(_threads.leave_behind)
pause_during_forks(_threads.run_soon)


def open_client[C: Client](create_client: Callable[[ClientLoop], C]) -> C:
    refuse_eventlet()
    thread = _threads.enter()

    def begin() -> C:
        client = create_client(thread)
        thread.clients.add(client)
        return client

    try:
        return thread.call(begin)
    except BaseException:
        _threads.leave(thread)
        raise


def has_closed(client: Client) -> None:
    """Remove a closed client, and stop the thread if no clients remain."""
    thread = client_loop_of(client)
    if isinstance(thread, ClientThread) and client in thread.clients:
        thread.clients.discard(client)
        _threads.leave(thread)


class ForkSafeClient[C: Client]:
    """Opens a client on first use, and again in each forked child."""

    def __init__(self, open_client: Callable[[], C]) -> None:
        self._open_client = open_client
        # The lock for a process that gevent has patched (True), and for any other (False).
        self._locks: dict[bool, LockType] = {}
        self.opened: C | None = None
        self.is_closed = False
        _open_holders.add(self)

    @property
    def _lock(self) -> LockType:
        """The lock that guards the client, which is a new one after gevent has patched.

        Opening a client yields to other greenlets, so a lock from before the patch would block all
        of them.
        """
        is_patched = has_greenlets()
        lock = self._locks.get(is_patched)
        if lock is None:
            # If two threads get here together, ``setdefault`` gives both the same lock.
            lock = self._locks.setdefault(is_patched, threading.Lock())
        return lock

    def close(self) -> None:
        _open_holders.discard(self)
        self.is_closed = True
        self.replace(None)

    def take(self) -> C | None:
        """Give up the client without closing it, so that the next use opens another one."""
        with self._lock:
            client = self.opened
            self.opened = None
        return client

    def replace(self, client: C | None) -> None:
        """Close the current client, and continue with one that ``take`` has returned."""
        unused = [self.take()]
        if self.is_closed:
            unused.append(client)
        else:
            self.opened = client

        for old in filter(None, unused):
            with suppress(WaypostError):
                client_loop_of(old).wait(old.close())

    def get(self) -> C:
        with self._lock:
            if self.is_closed:
                raise Unavailable(CLOSED)
            if self.opened is None:
                self.opened = self._open_client()
            return self.opened

    def abandon_in_child(self) -> None:
        self._locks = {}  # Another thread may have held the lock during the fork.
        self.opened = None


_open_holders: set[ForkSafeClient[Any]] = set()


def _abandon_all() -> None:
    for holder in list(_open_holders):
        holder.abandon_in_child()


after_fork(_abandon_all)
