"""Tries a registry's addresses in the order that ``failover`` chooses, until one accepts.

While a caller waits, a slow attempt does not delay the next one, but runs beside it. The first
connection wins, and the others are closed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from msgspec.structs import replace

from waypost._base.os.tasks import start_task
from waypost._base.protocol.access.addresses import Address
from waypost._client.link.connection import NodeConnection
from waypost._client.link.failover import Attempt, NodeFailover
from waypost._client.link.registry_silence import RegistrySilence

# While a caller waits, the next address is tried after this time, beside the earlier ones. A node
# that hangs then cannot use up `SILENCE_S`, and one that is only distant can still win.
NEXT_ADDRESS_AFTER_S: Final = 0.3

_AttemptTask = asyncio.Task[NodeConnection | Exception]


class ParallelAttempts:
    """The attempts to connect that are in progress while a channel is disconnected."""

    def __init__(
        self,
        failover: NodeFailover,
        silence: RegistrySilence,
        *,
        open_connection: Callable[[Address, int], Awaitable[NodeConnection]],
        on_failure: Callable[[Address, Exception], None],
        extends_last_timeout: Callable[[], bool],
    ) -> None:
        """Start without an attempt.

        Args:
            open_connection: Connects to an address, with the timeout multiplied by a factor.
            on_failure: Gets the error of each attempt. If it raises, so does ``connect``.
            extends_last_timeout: Returns whether the last untried address gets twice the time.
        """
        self._failover = failover
        self._silence = silence
        self._open_connection = open_connection
        self._on_failure = on_failure
        self._extends_last_timeout = extends_last_timeout
        self._addresses: dict[_AttemptTask, Address] = {}

    async def connect(self) -> NodeConnection | None:
        """Return the first connection, or None if all attempts have failed or were dropped."""
        try:
            self._start()
            while self._addresses:
                await asyncio.wait(
                    self._addresses,
                    timeout=NEXT_ADDRESS_AFTER_S if self._has_untried else None,
                    return_when=asyncio.FIRST_COMPLETED,
                )

                for task in [task for task in self._addresses if task.done()]:
                    address = self._addresses.pop(task)
                    result = task.result()
                    if not isinstance(result, Exception):
                        return result
                    self._on_failure(address, result)

                is_slow = bool(self._addresses) and self._silence.is_awaited
                if is_slow and self._has_untried:
                    self._start()
            return None
        finally:
            self.drop()

    def drop(self) -> None:
        """Cancel the attempts, and close the connections that they have opened."""
        for task in self._addresses:
            task.cancel()
            task.add_done_callback(_close_unused)
        self._addresses.clear()

    @property
    def _has_untried(self) -> bool:
        return self._failover.has_untried(self._addresses.values())

    def _start(self) -> None:
        attempt = self._failover.next(self._addresses.values())
        is_last = not self._failover.has_untried([*self._addresses.values(), attempt.address])
        if is_last and self._extends_last_timeout():
            attempt = replace(attempt, timeout_factor=2)

        task = start_task("attempt", partial(self._make, attempt))
        self._addresses[task] = attempt.address

    async def _make(self, attempt: Attempt) -> NodeConnection | Exception:
        await asyncio.sleep(attempt.wait_ms / 1000)
        try:
            return await self._open_connection(attempt.address, attempt.timeout_factor)
        except Exception as error:  # noqa: BLE001  (``on_failure`` raises an unexpected one)
            return error


def _close_unused(task: _AttemptTask) -> None:
    if not task.cancelled() and isinstance(connection := task.result(), NodeConnection):
        connection.abort("another attempt has replaced this one")
