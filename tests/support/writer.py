"""A steady stream of writes, for tests that no acknowledged write is lost."""

import asyncio
import contextlib
import secrets
from collections.abc import Iterable

from tests.support.process_cluster import RawConnection
from tests.support.waiting import wait_until
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Register
from waypost.errors import WaypostError
from waypost.model import Instance

ATTEMPT_TIMEOUT_S = 3
"""After this time, the writer tries the next node."""
PACE_S = 0.01
"""The pause between two writes, which leaves most of the CPU to the nodes."""


class Writer:
    """A client that registers one instance after another, and moves to the next node on failure.

    A write without a response is repeated with the same client id and frame id.
    """

    def __init__(self, addresses: Iterable[str]) -> None:
        self.acknowledged: list[str] = []
        self._addresses = list(addresses)
        self._client_id = secrets.token_hex(8)
        self._failures = 0
        self._connection: RawConnection | None = None
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        self._task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        self._disconnect()

    async def wait_for_writes(self, count: int) -> None:
        total = len(self.acknowledged) + count
        await wait_until(
            lambda: len(self.acknowledged) >= total or self._task.done(),
            f"{count} more writes are acknowledged",
        )
        if self._task.done():
            self._task.result()

    async def _run(self) -> None:
        while True:
            number = len(self.acknowledged) + 1
            try:
                await self._register(number)
            except OSError, WaypostError:
                self._disconnect()
                self._failures += 1
            await asyncio.sleep(PACE_S)

    async def _register(self, number: int) -> None:
        instance = Instance("load", f"i-{number}", "127.1.0.1", 8000)
        async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
            if self._connection is None:
                address = self._addresses[self._failures % len(self._addresses)]
                self._connection = await RawConnection.open(address, self._client_id)
            write = wire.encode([Register(instance)])
            response = await self._connection.request(wire.WRITE, number + 1, write)
        (outcome,) = provider_wire.decode_outcomes(response).outcomes
        assert isinstance(outcome, int), outcome
        self.acknowledged.append(instance.id)

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
