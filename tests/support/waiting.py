"""Wait for a condition that has no event to wait on."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator

Description = str | Callable[[], object]
"""Text for the failure message, which already shows the source of the condition.

This is the expected state, such as "the node has a leader", or a function that returns details of
the failure, such as a log.
"""

TIMEOUT_S = 60.0
"""Only a failing test waits this long, so the timeout can allow for a very busy machine."""
_FIRST_DELAY_S = 0.001
"""Conditions in the test's own process are usually true after a few iterations of its loop."""
_DELAY_MAX_S = 0.05
"""Conditions that start a program or send a request must leave the CPU to the other tests."""


async def wait_until[T](
    condition: Callable[[], T | Awaitable[T]],
    description: Description = "",
    *,
    timeout_s: float = TIMEOUT_S,
) -> T:
    """Poll a function or coroutine function until its result is true, and return that result.

    Raises:
        AssertionError: The result was still false after the timeout.
    """
    delays = _delays(condition, description, timeout_s)
    while True:
        result = condition()
        if inspect.isawaitable(result):
            result = await result
        if result:
            return result
        await asyncio.sleep(next(delays))


def poll_until[T](
    condition: Callable[[], T], description: Description = "", *, timeout_s: float = TIMEOUT_S
) -> T:
    """Block until the result of a function is true, and return that result.

    Raises:
        AssertionError: The result was still false after the timeout.
    """
    delays = _delays(condition, description, timeout_s)
    while not (result := condition()):
        time.sleep(next(delays))
    return result


def _delays(
    condition: Callable[[], object], description: Description, timeout_s: float
) -> Iterator[float]:
    """Yield growing delays until the timeout, and then fail."""
    deadline, delay_s = time.monotonic() + timeout_s, _FIRST_DELAY_S
    while time.monotonic() < deadline:
        yield delay_s
        delay_s = min(delay_s * 1.5, _DELAY_MAX_S)
    try:
        source = inspect.getsource(condition).strip()
    except OSError, TypeError:
        source = repr(condition)
    details = description() if callable(description) else description
    raise AssertionError(
        f"The condition was still false after {timeout_s:g} s: {details}\n{source}"
    )
