"""Slow down the senders of invalid JWTs, without delaying valid JWTs.

A valid JWT and a forged one differ only in their signatures, and both may come from the same proxy
or agent. If the node limited the failures per address, a forger could block all logins from there.

Instead, ``trusted_issuers`` checks every JWT once without waiting. Only a JWT that fails that check
waits in this module's queue for further checks, which try new keys and find the reason for a
refusal. The queue may use only a share of the CPU time. The account of a JWT's sender is its
identity if it has one already, and otherwise its address.
"""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from time import thread_time
from typing import Any, Final, NamedTuple, Protocol

from waypost._server.runtime.scheduler import Priority, scheduler
from waypost._server.tenants import FairQueue, SharedLimit, describe
from waypost.errors import Overloaded

# The share of the node's time that checks may take. It suffices for about 1,000 per second.
CPU_PERCENT: Final = 25

# The maximum number of logins that wait for a check or for keys. One address may have a quarter of
# them, which take about a second to check.
LOGINS_MAX: Final = 4_096

# How far the checks may run ahead of their share, so that ordinary logins need no timer.
_BURST_S: Final = 0.1
# The extra time that the queue waits after it has used its share, so several checks can follow.
_BATCH_S: Final = _BURST_S / 10


class InTurn(Protocol):
    """A function that runs a check when it is the sender's turn, and returns its result."""

    async def __call__[T](self, check: Callable[[], T]) -> T: ...


async def at_once[T](check: Callable[[], T]) -> T:
    """Run a check without waiting for a turn."""
    return check()


class _QueuedCheck(NamedTuple):
    account: str
    check: Callable[[], object]
    result: asyncio.Future[Any]


class SignatureChecks:
    """The queue of a node's signature checks, in which tenants and addresses take turns."""

    def __init__(self) -> None:
        # The logins in progress, plus the checks of canceled logins that are still queued.
        self._logins = SharedLimit(LOGINS_MAX)
        self._queue = FairQueue[_QueuedCheck]()
        # The event loop time at which the CPU time of the past checks will be paid off. Each check
        # moves it forward. With a share of 25%, a check of 1 ms adds 4 ms. The queue pauses while
        # this time is more than `_BURST_S` in the future.
        self._paid_until_s = 0.0
        self._is_scheduled = False  # Whether `_run` is running, or has arranged to be called again.

    def has_room(self, account: str) -> bool:
        return self._logins.has_room(account)

    @contextmanager
    def login(self, account: str) -> Generator[InTurn]:
        """Count a login in progress, and yield the function that runs its checks.

        Raises:
            Overloaded: The account has too many logins in progress.
        """
        if not self.has_room(account):
            raise Overloaded(
                f"Too many logins of {describe(account)} are in progress. Fix or stop the clients "
                "that send invalid JWTs, and try again.",
                retry_after=1.0,
            )

        self._logins.add(account)
        try:
            yield partial(self._in_turn, account)
        finally:
            self._logins.add(account, -1)

    async def _in_turn[T](self, account: str, check: Callable[[], T]) -> T:
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queue.push(account, _QueuedCheck(account, check, result))
        if not self._is_scheduled:
            self._run()
        try:
            return await result
        finally:
            # A canceled login leaves its check in the queue. Count that check until ``_run``
            # discards it, or else a client could grow the queue without limit by disconnecting.
            if result.cancelled():
                self._logins.add(account)

    def _run(self) -> None:
        """Run the queued checks. Continue later if the CPU share or the time slice is used up."""
        loop = asyncio.get_running_loop()
        slices = scheduler()
        self._is_scheduled = True

        while self._queue:
            wait_s = self._paid_until_s - _BURST_S - loop.time()
            if wait_s > 0:
                loop.call_later(wait_s + _BATCH_S, self._run)
                return
            if not slices.has_time():
                slices.defer(self._run, Priority.INPUT)
                return

            began_s = thread_time()
            waiting = self._queue.pop()
            assert waiting is not None
            account, check, result = waiting
            if result.cancelled():
                self._logins.add(account, -1)  # Release the count that ``_in_turn`` has added.
                continue

            try:
                result.set_result(check())
            except Exception as error:  # noqa: BLE001 - the login raises it
                result.set_exception(error)

            cost_s = (thread_time() - began_s) * 100 / CPU_PERCENT
            self._paid_until_s = max(self._paid_until_s, loop.time()) + cost_s
        self._is_scheduled = False
