"""Run a coroutine as a task that starts at once, and that costs little if it never waits.

Most requests finish without waiting, or wait once for a commit. An ``asyncio.Task`` would add more
than the work of such a request, and Python 3.11 cannot start one eagerly. This class uses the hooks
in "Extending asyncio" in Python's documentation, and has the methods that ``asyncio.timeout`` and
``TaskGroup`` call on the current task.
"""

import asyncio
from asyncio.tasks import _enter_task, _leave_task  # pyright: ignore[reportPrivateUsage]
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any


class EagerTask:
    """A task that starts with an empty context. Unlike ``asyncio.Task``, it cannot be awaited."""

    __slots__ = (
        "_cancels",
        "_context",
        "_coroutine",
        "_loop",
        "_must_cancel",
        "_on_done",
        "_waiter",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        coroutine: Coroutine[Any, Any, None],
        on_done: Callable[[BaseException | None], None],
    ) -> None:
        """Create a task.

        ``on_done`` receives the exception that ended the coroutine, or None. It runs outside the
        task's context, so the next request of a connection cannot inherit the principal.
        """
        self._loop = loop
        self._coroutine: Coroutine[Any, Any, None] | None = coroutine
        self._on_done = on_done
        self._context = Context()
        self._waiter: asyncio.Future[Any] | None = None
        self._cancels = 0
        self._must_cancel = False

    def start(self) -> None:
        """Run the coroutine until it waits. If another task is running, start after that one."""
        if asyncio.current_task(self._loop) is None:
            self._step()
        else:
            self._loop.call_soon(self._step, context=Context())

    def done(self) -> bool:
        return self._coroutine is None

    def cancel(self, msg: object = None) -> bool:
        if self._coroutine is None:
            return False
        self._cancels += 1
        if self._waiter is None or not self._waiter.cancel(msg):
            self._must_cancel = True
        return True

    def cancelling(self) -> int:
        return self._cancels

    def uncancel(self) -> int:
        self._cancels = max(0, self._cancels - 1)
        if self._cancels == 0:
            self._must_cancel = False
        return self._cancels

    def _step(self, _: object = None) -> None:
        """Resume the coroutine. A future that it has awaited raises its own exception."""
        loop = self._loop
        coroutine = self._coroutine
        task: Any = self
        assert coroutine is not None
        self._waiter = None
        error = None

        _enter_task(loop, task)
        try:
            if self._must_cancel:
                self._must_cancel = False
                waiter = self._context.run(coroutine.throw, asyncio.CancelledError())
            else:
                waiter = self._context.run(coroutine.send, None)
        except StopIteration:
            pass
        except (Exception, asyncio.CancelledError) as raised:  # noqa: BLE001
            error = raised
        else:
            self._wait_for(waiter)
            return
        finally:
            _leave_task(loop, task)

        self._coroutine = None
        self._on_done(error)
        del error  # Its traceback refers to this frame, which would be a reference cycle.

    def _wait_for(self, waiter: asyncio.Future[Any] | None) -> None:
        if waiter is None:  # This is ``asyncio.sleep(0)``.
            self._loop.call_soon(self._step, context=Context())
            return

        # A future sets this flag when it is awaited, and expects its task to clear it.
        waiter._asyncio_future_blocking = False  # pyright: ignore[reportPrivateUsage]
        waiter.add_done_callback(self._step, context=Context())
        self._waiter = waiter
        if self._must_cancel and waiter.cancel():
            self._must_cancel = False
