"""The demo consumer, which calls a service over HTTP continuously and records each outcome.

Failed calls are not retried, so every failure is visible. A real consumer would retry them on
another instance.
"""

import asyncio
import time
from collections import Counter
from collections.abc import AsyncGenerator, Coroutine
from contextlib import asynccontextmanager
from typing import Final

import httpx2
import msgspec

from waypost._base.net.host_port import join_host_port
from waypost._client.consumer.service_handle import Service
from waypost.errors import WaypostError

# The number of tasks that call the service concurrently. With several tasks, some calls are likely
# to be in flight when a provider is killed.
WORKERS: Final = 4

# The pause after each call, which limits traffic to a few hundred calls per second.
PAUSE_S: Final = 0.01

# The timeout for one call. A loopback call takes far less time than this, even on a busy machine.
CALL_S_MAX: Final = 2.0


class Sample(msgspec.Struct, frozen=True, gc=False):
    """The outcome of one call. Times are ``time.monotonic`` values."""

    began: float
    ended: float
    instance: str  # The id of the called instance, or "" if none was available.
    error: str  # The error message, or empty if the call succeeded.


class Traffic:
    """A group of tasks that call one service concurrently."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._samples: list[Sample] = []

    @asynccontextmanager
    async def running(self, display: Coroutine[None, None, None]) -> AsyncGenerator[None]:
        """Run the calls and their display, and finally raise the error of any task that failed.

        Without that error, a demo whose calls have stopped would report that no call failed.
        """
        tasks = [asyncio.create_task(self._call_on()) for _ in range(WORKERS)]
        tasks.append(asyncio.create_task(display))

        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            for result in await asyncio.gather(*tasks, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result

    def since(self, began: float, until: float = float("inf")) -> list[Sample]:
        """Return the completed calls that started between ``began`` and ``until``, newest first."""
        samples: list[Sample] = []
        for sample in reversed(self._samples):
            if sample.ended < began:
                break
            if began <= sample.began < until:
                samples.append(sample)
        return samples

    def during(self, began: float, until: float) -> list[Sample]:
        """Return the completed calls that were in flight between ``began`` and ``until``."""
        # A call that was still in flight at 'began' has started at most one timeout earlier.
        candidates = self.since(began - CALL_S_MAX, until)
        return [sample for sample in candidates if sample.ended >= began]

    def failures_since(self, began: float) -> list[Sample]:
        """Return the failed calls that started after ``began``, newest first."""
        return [sample for sample in self.since(began) if sample.error]

    def shares_since(self, began: float) -> dict[str, float]:
        """Return each instance's share of the successful calls since ``began``."""
        completed = Counter(sample.instance for sample in self.since(began) if not sample.error)
        total = completed.total()
        return {name: completed[name] / total for name in sorted(completed)}

    async def _call_on(self) -> None:
        # Give each worker its own connection pool, as if it were a separate process.
        async with httpx2.AsyncClient(timeout=CALL_S_MAX) as http:
            while True:
                self._samples.append(await self._call(http))
                await asyncio.sleep(PAUSE_S)

    async def _call(self, http: httpx2.AsyncClient) -> Sample:
        began = time.monotonic()
        name = error = ""

        try:
            async with self._service.call() as instance:
                name = instance.id
                response = await http.get(f"http://{join_host_port(instance.host, instance.port)}/")
                response.raise_for_status()
                if response.text != name:
                    error = f"Called {name}, but {response.text} responded."
        except (httpx2.HTTPError, WaypostError) as failure:
            error = f"{type(failure).__name__}: {failure}"

        return Sample(began, time.monotonic(), name, error)
