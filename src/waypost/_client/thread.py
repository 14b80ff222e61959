"""The thread of this process that all of its clients run on, with an event loop of its own.

An instance must not be given up because the program's own event loop is busy, so nothing that keeps
a client known to the registry runs there.  Blocking code and asyncio use a client alike: what is
asked for in any thread is done on the client's loop.

The thread runs while any client is open.  A forked child does not have it: clients that the child
inherited say so, and the child starts a thread of its own when it opens a client.  Clients that are
still open when the process ends are closed then.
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
CLOSED: Final = "this client is closed: open another with waypost.connect()"
INHERITED: Final = (
    "this client was inherited by a forked process, and is its parent's: open one here with "
    "waypost.connect()"
)
STOP_S: Final = 5.0
SHUTDOWN_TIMEOUT_S: Final = 1.0


class ClientLoop:
    """An event loop that clients run on, and the way there from other threads and loops."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._lock = threading.Lock()
        self._why_not = ""
        """Why this loop accepts nothing any more; empty while it does."""

    @property
    def is_here(self) -> bool:
        """Whether the caller runs on this loop already."""
        try:
            return asyncio.get_running_loop() is self.loop
        except RuntimeError:  # none runs here
            return False

    async def run(self, what: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine there, and wait for it here; cancelled here, it is cancelled there."""
        if self.is_here:
            return await what
        return await asyncio.wrap_future(self.submit(what))

    def wait(self, what: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine there, and block this thread meanwhile; an interrupt cancels it."""
        future = self.submit(what)
        try:
            return future.result()
        finally:
            future.cancel()

    def call(self, what: Callable[[], _T]) -> _T:
        """Call a function there that does not wait for anything, and return its result."""
        if self.is_here:
            return what()

        async def call() -> _T:
            return what()

        return self.wait(call())

    def soon(self, what: Callable[[], object]) -> None:
        """Have a function called there, after everything that was submitted before."""
        if self.is_here:
            what()
            return
        with self._lock:
            if self._why_not:
                raise Unavailable(self._why_not)
            self.loop.call_soon_threadsafe(what)

    def submit(self, what: Coroutine[Any, Any, _T]) -> "Future[_T]":
        """Start a coroutine there; raises ``Unavailable`` if that thread has ended."""
        with self._lock:
            if not self._why_not:
                return asyncio.run_coroutine_threadsafe(what, self.loop)
        what.close()
        raise Unavailable(self._why_not)

    def end(self, why: str) -> None:
        """Accept nothing more."""
        with self._lock:
            self._why_not = self._why_not or why

    def end_in_child(self) -> None:
        """Accept nothing in a forked child: the thread exists only in its parent."""
        self._lock = threading.Lock()  # another thread of the parent may have held it
        self.end(INHERITED)


class OnClientLoop(Protocol):
    """An object whose methods run on a client loop."""

    _client_loop: ClientLoop


def client_loop_of(owner: OnClientLoop) -> ClientLoop:
    """Return the loop that an object's methods run on, which public classes do not expose."""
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
    """Have a method run on the client loop, wherever it is awaited."""

    @wraps(method)
    async def run(self: _L, /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return await client_loop_of(self).run(method(self, *args, **kwargs))

    return run


def has_green_threads() -> bool:
    """Whether gevent has turned threads into greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _selector_for_greenlets() -> selectors.BaseSelector:
    """Hide the event loop while it waits, which is when other greenlets run.

    Otherwise it would seem to run in every request, which Django refuses.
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
    """The thread for clients.  Invariant: it runs as long as ``count`` is not 0."""

    def __init__(self) -> None:
        # Not uvloop, whatever the policy: a loop that was forked away must be safe to abandon.
        selector = _selector_for_greenlets() if has_green_threads() else None
        super().__init__(asyncio.SelectorEventLoop(selector))
        self.clients: set[Client] = set()
        self.count = 0
        """The number of clients that are open or being opened."""
        self.thread = threading.Thread(target=self._serve, name="waypost client", daemon=True)
        self.thread.start()

    def stop(self) -> None:
        """End the thread once it has finished its work."""
        self.end(CLOSED)
        self.loop.call_soon_threadsafe(self.loop.stop)

    def _serve(self) -> None:
        asyncio.set_event_loop(self.loop)
        self.loop.run_forever()
        if left := asyncio.all_tasks(self.loop):  # their clients are closed: they end by themselves
            self.loop.run_until_complete(asyncio.wait(left, timeout=SHUTDOWN_TIMEOUT_S))
        for task in asyncio.all_tasks(self.loop):
            task.cancel()
        self.loop.run_until_complete(asyncio.sleep(0))
        self.loop.close()


class _Threads:
    """The thread for clients, if there is one, in this process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread: ClientThread | None = None
        self._inherited: list[ClientThread] = []
        """Referenced in a forked child, so that none of them is ever finalised there."""

    def enter(self) -> ClientThread:
        """Return the thread, and start it if it does not run; each call needs a ``leave``."""
        with self._lock:
            thread = self._thread = self._thread or ClientThread()
            thread.count += 1
        return thread

    def leave(self, thread: ClientThread) -> None:
        """End the thread after its last client."""
        with self._lock:
            thread.count -= 1
            if thread.count:
                return
            self._thread = None
        thread.stop()

    def close_all(self) -> None:
        """Close every client at the end of the process."""
        thread = self._thread
        if thread is None:
            return
        with suppress(Unavailable):  # it has just ended
            wait([thread.submit(client.close()) for client in list(thread.clients)], STOP_S)
        thread.thread.join(SHUTDOWN_TIMEOUT_S)

    def leave_behind(self) -> None:
        """Start without any, in a forked child."""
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
    """Open a client on the thread for clients."""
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
    """Note that a client is closed; the thread ends with the last one."""
    thread = client_loop_of(client)
    if isinstance(thread, ClientThread) and client in thread.clients:
        thread.clients.discard(client)
        _threads.leave(thread)
