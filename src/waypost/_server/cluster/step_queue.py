"""A queue of asynchronous steps that one task runs in order."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable

from waypost._server.runtime.chunking import cooperatively

Step = Callable[[], Awaitable[None]]


class StepQueue:
    """Runs steps one at a time. If a step fails, ``on_error`` is called and the next step runs."""

    def __init__(self, *, on_error: Callable[[Exception], None]) -> None:
        self._on_error = on_error
        self._queue: asyncio.Queue[Step | asyncio.Event] = asyncio.Queue()
        """The steps, and the events of ``wait_for_queued``, which are set when their turn comes."""

    def __len__(self) -> int:
        return self._queue.qsize()

    def put(self, step: Step) -> None:
        """Add a step to the end of the queue."""
        self._queue.put_nowait(step)

    async def wait_for_queued(self) -> None:
        """Wait until all steps that have been queued so far have run."""
        reached = asyncio.Event()
        self._queue.put_nowait(reached)
        await reached.wait()

    async def run(self) -> None:
        """Run the queued steps forever, and let other tasks run from time to time."""
        async for _ in cooperatively(itertools.count()):
            step = await self._queue.get()
            if isinstance(step, asyncio.Event):
                step.set()
                continue
            try:
                await step()
            except Exception as error:  # noqa: BLE001 - the owner handles every failure
                self._on_error(error)
