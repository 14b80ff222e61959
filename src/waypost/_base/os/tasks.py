"""Runs the client's background work, and logs and restarts work that raises an exception.

No caller waits for this work, so a failure would otherwise leave a provider unregistered without
any message. The work must be able to start again after an exception at any point.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from waypost._base.os.safe_logging import report_fault

# The delay before a restart. It is shorter than a lease, and a lasting fault costs little CPU.
RESTART_S: Final = 1.0


def start_task[T](name: str, work: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
    return asyncio.create_task(supervise(name, work), name=f"waypost {name}")


async def supervise[T](name: str, work: Callable[[], Awaitable[T]]) -> T:
    """Run ``work`` until it returns or is canceled."""
    while True:
        try:
            return await work()
        except Exception:  # noqa: BLE001
            report_fault(f"the {name} task")

        task = asyncio.current_task()
        if task is not None and task.cancelling():
            raise asyncio.CancelledError  # The exception has replaced the cancellation.
        await asyncio.sleep(RESTART_S)


async def cancel_and_wait(task: asyncio.Task[Any]) -> None:
    """Cancel a task and wait for it, discarding any exception that it raised."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.exception()  # Asyncio would log an exception that is never retrieved.


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until an event is set or the timeout expires, and clear the event."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    event.clear()
