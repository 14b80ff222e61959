"""The handle of a lock, and the ``with`` blocks that hold one in asyncio and in blocking code."""

import asyncio
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress

from waypost._base.os.client_thread import client_loop_of
from waypost._client.keys.lock_attempt import LockAttempt
from waypost.errors import Unavailable


class Lock:
    """A lock that this process holds, in the ``with`` block of ``Registry.lock``."""

    def __init__(self, attempt: LockAttempt) -> None:
        self._attempt = attempt

    @property
    def name(self) -> str:
        """The name of the lock."""
        return self._attempt.name

    @property
    def token(self) -> int:
        """The fencing token, a 64-bit integer that is higher than that of every earlier holder."""
        return self._attempt.token

    def check(self) -> None:
        """Return if the lock is still held. This sends no request, so it may be called often.

        Raises:
            LockLost: The lock was lost or released, or this process is a fork of its holder.
        """
        if (loss := self._attempt.loss) is not None:
            raise loss

    def __repr__(self) -> str:
        return f"Lock(name={self.name!r}, token={self.token})"


@asynccontextmanager
async def hold(attempt: LockAttempt) -> AsyncGenerator[Lock]:
    """Hold a lock during a block, and cancel the block if the lock is lost."""
    lock = Lock(attempt)
    loop = asyncio.get_running_loop()
    scope = asyncio.timeout(None)

    def cancel_block() -> None:
        with suppress(RuntimeError):  # The block has not begun, or has ended.
            scope.reschedule(0)

    def on_change() -> None:
        if attempt.loss is not None:
            with suppress(RuntimeError):  # The program's loop may be closed.
                loop.call_soon_threadsafe(cancel_block)

    attempt.on_change = on_change
    try:
        await attempt.acquire()
        try:
            async with scope:
                lock.check()
                yield lock
        except TimeoutError:
            if not scope.expired():
                raise
        lock.check()
    finally:
        await attempt.release()


@contextmanager
def hold_blocking(attempt: LockAttempt) -> Generator[Lock]:
    """Hold a lock during a block, and raise ``LockLost`` at its end if the lock was lost."""
    lock = Lock(attempt)
    client_loop = client_loop_of(attempt)
    try:
        client_loop.wait(attempt.acquire())
        lock.check()
        yield lock
        lock.check()
    finally:
        with suppress(Unavailable):  # The client is closed, or this process is a fork.
            client_loop.wait(attempt.release())
