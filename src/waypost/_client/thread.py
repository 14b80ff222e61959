"""The background thread and event loop that all clients of a process share.

Leases are renewed on this loop, so a busy application loop cannot get an instance evicted. Both
blocking and asyncio callers submit their work to this loop.

The thread runs while any client is open, and clients that are still open at exit are closed
automatically. The thread does not survive a fork. In the child, inherited clients raise
``Unavailable``, and opening a new client starts a new thread.
"""

import asyncio
import atexit
import os
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import wraps
from typing import Any, Concatenate, Final, ParamSpec, Protocol, TypeVar, cast

from waypost.errors import Unavailable

_T = TypeVar("_T")
_P = ParamSpec("_P")
CLOSED: Final = "The client is closed. Open a new one with waypost.connect()."
INHERITED: Final = (
    "The client was inherited from the parent process and cannot be used after a fork. Open a "
    "new one with waypost.connect()."
)
STOP_S: Final = 5.0
"""How long to wait for open clients to close when the process exits.

Closing a client involves several timeouts, and this value exceeds their sum.
"""
SHUTDOWN_TIMEOUT_S: Final = 1.0
"""How long the client thread waits for unfinished tasks before it exits.

These tasks normally finish immediately, so a short timeout is enough.
"""


class ClientLoop:
    """An event loop that runs clients, with methods to submit work from other threads."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._lock = threading.Lock()
        self._why_not = ""
        """The reason why the loop rejects new work, or "" while it accepts work."""

    @property
    def is_here(self) -> bool:
        """Whether the caller is running on this loop."""
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:  # This thread has no running loop.
            return False

    async def run(self, what: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine on this loop and await its result. Cancellation is propagated."""
        if self.is_here:
            return await what
        return await asyncio.wrap_future(self.submit(what))

    def wait(self, what: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine on this loop, and block until it finishes. An interrupt cancels it."""
        future = self.submit(what)
        try:
            return future.result()
        finally:
            future.cancel()

    def call(self, what: Callable[[], _T]) -> _T:
        """Call a non-blocking function on this loop, and return its result."""
        if self.is_here:
            return what()

        async def call() -> _T:
            return what()

        return self.wait(call())

    def soon(self, what: Callable[[], object]) -> None:
        """Call a function on this loop without waiting, after any work submitted earlier."""
        if self.is_here:
            what()
            return
        with self._lock:
            if self._why_not:
                raise Unavailable(self._why_not)
            self.loop.call_soon_threadsafe(what)

    def submit(self, what: Coroutine[Any, Any, _T]) -> "Future[_T]":
        """Start a coroutine on this loop, or raise ``Unavailable`` if the loop has stopped."""
        with self._lock:
            if not self._why_not:
                return asyncio.run_coroutine_threadsafe(what, self.loop)
        what.close()
        raise Unavailable(self._why_not)

    def end(self, why: str) -> None:
        """Reject all further work, with ``why`` as the error message."""
        with self._lock:
            self._why_not = self._why_not or why

    def end_in_child(self) -> None:
        """Reject all further work. This is called in a forked child, which has no client thread."""
        self._lock = threading.Lock()  # Another thread may have held the lock during the fork.
        self.end(INHERITED)


class OnClientLoop(Protocol):
    """An object whose methods run on a client loop."""

    _client_loop: ClientLoop


def client_loop_of(owner: OnClientLoop) -> ClientLoop:
    """Return the ``ClientLoop`` that an object stores in its private ``_client_loop`` attribute."""
    return owner._client_loop  # pyright: ignore[reportPrivateUsage]


class Client(OnClientLoop, Protocol):
    """A client that the thread closes when the process exits."""

    async def close(self) -> None:
        """Close the client."""
        ...


_L = TypeVar("_L", bound=OnClientLoop)
_C = TypeVar("_C", bound=Client)


def on_client_loop(
    method: Callable[Concatenate[_L, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[_L, _P], Coroutine[Any, Any, _T]]:
    """Decorate an async method to run on the client loop, regardless of where it is awaited."""

    @wraps(method)
    async def run(self: _L, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return await client_loop_of(self).run(method(self, *args, **kwargs))

    return run


def has_green_threads() -> bool:
    """Return True if gevent has monkey-patched threads into greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _selector_for_greenlets() -> selectors.BaseSelector:
    """Create a selector that unsets the running event loop while other greenlets run.

    Otherwise, every request handler would appear to run inside an event loop, which Django rejects.
    """
    selector: Any = selectors.DefaultSelector()
    select, set_running = selector.select, asyncio._set_running_loop  # pyright: ignore[reportPrivateUsage]

    def select_unseen(timeout: float | None) -> Any:
        loop = asyncio.get_running_loop()
        set_running(None)
        try:
            return select(timeout)
        finally:
            set_running(loop)

    selector.select = select_unseen
    return cast("selectors.BaseSelector", selector)


class ClientThread(ClientLoop):
    """The shared client thread, which runs while ``count`` is greater than 0."""

    def __init__(self) -> None:
        # Use the standard event loop even if uvloop is installed. A forked child process inherits
        # this loop and then abandons it, and abandoning a uvloop loop is not safe.
        selector = _selector_for_greenlets() if has_green_threads() else None
        super().__init__(asyncio.SelectorEventLoop(selector))
        self.clients: set[Client] = set()
        self.count = 0
        """The number of clients that are open or being opened."""
        self.thread = threading.Thread(target=self._serve, name="waypost client", daemon=True)
        self.thread.start()

    def stop(self) -> None:
        """Stop the thread after it finishes the work that was already submitted."""
        self.end(CLOSED)
        self.loop.call_soon_threadsafe(self.loop.stop)

    def _serve(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
        if left := asyncio.all_tasks(self.loop):  # Let the tasks of closed clients finish.
            self.loop.run_until_complete(asyncio.wait(left, timeout=SHUTDOWN_TIMEOUT_S))
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.loop.run_until_complete(asyncio.sleep(0))
        self.loop.close()


class _Threads:
    """Starts and stops the client thread of this process by reference counting."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread: ClientThread | None = None
        self._inherited: list[ClientThread] = []
        """The thread objects that were inherited from the parent process.

        This list holds references to them so that they are not garbage collected.
        """

    def enter(self) -> ClientThread:
        """Return the thread, starting it if necessary. Pair each call with ``leave``."""
        with self._lock:
            thread = self._thread = self._thread or ClientThread()
            thread.count += 1
        return thread

    def leave(self, thread: ClientThread) -> None:
        """Decrement the thread's reference count, and stop the thread if the count reaches zero."""
        with self._lock:
            thread.count -= 1
            if thread.count:
                return
            self._thread = None
        thread.stop()

    def close_all(self) -> None:
        """Close all clients at process exit."""
        thread = self._thread
        if thread is None:
            return
        with suppress(Unavailable):  # The thread may have just stopped.
            wait([thread.submit(client.close()) for client in list(thread.clients)], STOP_S)
        thread.thread.join(SHUTDOWN_TIMEOUT_S)

    def leave_behind(self) -> None:
        """Reset the state after a fork, because the client thread does not exist in the child."""
        self._lock = threading.Lock()
        if self._thread is not None:
            self._thread.end_in_child()
            self._inherited.append(self._thread)
            self._thread = None


_threads = _Threads()
atexit.register(_threads.close_all)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_threads.leave_behind)


def open_client(open_it: Callable[[ClientLoop], _C]) -> _C:
    """Open a client on the shared client thread."""
    thread = _threads.enter()

    def begin() -> _C:
        client = open_it(thread)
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
