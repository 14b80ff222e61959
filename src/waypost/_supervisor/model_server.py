"""The parts of ``waypost run`` that differ for a model server, such as vLLM or llama.cpp.

Such a server publishes metrics. They show when it has loaded its model, and how many requests it is
working on.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf

from waypost._client.core import ClientCore
from waypost._client.provider.registration import Registration
from waypost._client.registry import Registry
from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.sockets import Listening
from waypost._os.tasks import cancel_and_wait, start_task
from waypost._supervisor.load import SCRAPE_S, ModelMetrics


class ModelServer:
    """Uses a model server's metrics during its start, while it serves, and during its stop."""

    def __init__(self, metrics_url: str) -> None:
        self._address = Listening("", 0)
        """The server's address, which ``wait_until_loaded`` sets."""
        self._metrics = ModelMetrics(metrics_url, lambda: self._address)
        self.reporting: asyncio.Task[None] | None = None
        """The task that sends the server's load to the registry."""

    async def wait_until_loaded(self, address: Listening) -> None:
        """Wait until the server at an address has loaded its model."""
        self._address = address
        await self._metrics.wait_until_loaded()

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        """Start reporting the load for a registration, instead of any earlier one."""
        if self.reporting is not None:
            self.reporting.cancel()
        report = partial(self._metrics.report, Registry(core), registration)
        self.reporting = start_task("load report", report)

    async def requests(
        self, visible_requests: Callable[[], Awaitable[list[InFlight] | None]]
    ) -> list[InFlight] | None:
        """Return the requests in flight during a stop, or None if they are unknown.

        ``visible_requests`` returns the same without the metrics, as for an ordinary server.
        """
        if self.reporting is not None:
            await cancel_and_wait(self.reporting)

        count = await self._metrics.count()
        has_stopped_responding = count is None and self._metrics.last_count is not None
        if count or has_stopped_responding:
            # The caller asks again soon, so pause to keep the usual interval between readings.
            await asyncio.sleep(SCRAPE_S)
            # The metrics give no details of the requests, so one entry stands for all.
            return [InFlight(age_s=inf)]

        # The metrics omit a request that is being parsed, and a response that is not sent yet.
        requests = await visible_requests()
        if requests is None and count == 0:  # The metrics are the only evidence.
            return []
        return requests
