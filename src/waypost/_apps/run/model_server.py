"""The parts of ``waypost run`` that differ for llama.cpp, vLLM and SGLang.

The Prometheus metrics of such a server show when it has loaded its model, and how many requests it
is working on. A failure to read them never counts as zero load.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from typing import Final, NamedTuple

lazy import httpx2

from waypost._base.net.host_port import join_host_port
from waypost._base.os.tasks import cancel_and_wait, start_task
from waypost._base.os.terminal import warn
from waypost._client.core import ClientCore
from waypost._client.lifecycle.connections import Connections
from waypost._client.lifecycle.messages import InFlight
from waypost._client.lifecycle.sockets import Listening
from waypost._client.provider.registration import Registration
from waypost._client.registry import Registry
from waypost.model import LoadReport

# The interval between two readings of the load. Queue lengths change quickly, so the interval is as
# short as it can be without burdening the server.
SCRAPE_S: Final = 0.25

# The timeout for reading the metrics. llama.cpp does not respond while it processes a prompt, and
# the previous reading is then outdated.
SCRAPE_TIMEOUT_S: Final = 2.0

# llama.cpp reads its API keys from this variable. vLLM and SGLang serve metrics without a key.
KEY_VARIABLE: Final = "LLAMA_API_KEY"

_OPEN: Final = re.compile(
    r"^(?:vllm[:_]num_requests_(?:waiting|running)|sglang[:_]num_(?:queue|running)_reqs"
    r"|llamacpp[:_]requests_(?:deferred|processing))"
    r"(?:\{.*\})? (\d+(?:\.\d+)?(?:e[+-]?\d+)?)",
    re.MULTILINE,
)


def open_requests(metrics: str) -> float | None:
    """Return the total of running and queued requests, or None if these metrics are missing."""
    values = _OPEN.findall(metrics)
    if not values:
        return None
    return sum(float(value) for value in values)


class _Reading(NamedTuple):
    in_flight: float | None  # The number of requests in flight, or None if it could not be read.
    status: int | None  # The HTTP status, or None if there was no response.


class ModelServer:
    """Uses a model server's metrics during its start, while it serves, and during its stop."""

    def __init__(self, url: str) -> None:
        self._url = url  # The URL of the metrics, which may be only a path at the server's address.
        self._address = Listening("", 0)
        self.reporting: asyncio.Task[None] | None = None
        self._last_count: float | None = None  # The latest number of requests that could be read.
        self._problem = ""  # The latest problem that was printed.

    async def wait_until_loaded(self, address: Listening) -> None:
        """Wait while the metrics have status 503, which llama.cpp sends until it has its model."""
        self._address = address
        async with _client() as client:
            while True:
                reading = await self._scrape(client, is_starting=True)
                if reading.status != 503:
                    return
                await asyncio.sleep(SCRAPE_S)

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        """Start reporting the load for a registration, instead of any earlier one."""
        if self.reporting is not None:
            self.reporting.cancel()
        report = partial(self._report, Registry(core), registration)
        self.reporting = start_task("load report", report)

    async def _report(self, registry: Registry, registration: Registration) -> None:
        """Report the load to the registry until canceled."""
        latest: LoadReport | None = None
        async with asyncio.TaskGroup() as tasks, _client() as client:
            tasks.create_task(registry.report_load(lambda: latest))
            while True:
                count, _ = await self._scrape(client)
                if count is None:
                    # Estimate the load from the server's connections and the previous reading.
                    requests = Connections().requests(self._address) or ()
                    count = max(self._last_count or 0, len(requests))

                instance = registration.instance
                latest = LoadReport(instance.service, instance.id, open=count)
                await asyncio.sleep(SCRAPE_S)

    async def requests(
        self, visible_requests: Callable[[], Awaitable[list[InFlight] | None]]
    ) -> list[InFlight] | None:
        """Return the requests in flight during a stop, or None if they are unknown.

        ``visible_requests`` returns the same without the metrics, as for an ordinary server.
        """
        if self.reporting is not None:
            await cancel_and_wait(self.reporting)

        async with _client() as client:  # Close the connection, so that it is not counted.
            count, _ = await self._scrape(client)
        has_stopped_responding = count is None and self._last_count is not None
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

    async def _scrape(self, client: httpx2.AsyncClient, is_starting: bool = False) -> _Reading:
        """Read the metrics, and print any problem. During the start, print only a status 503."""
        url = self._url
        if url.startswith("/"):
            address = self._address
            url = f"http://{join_host_port(address.host or 'localhost', address.port)}{url}"

        try:
            response = await client.get(url)
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            if not is_starting:
                self._warn_once(f"Cannot read the load from {url} ({error!r}).")
            return _Reading(in_flight=None, status=None)

        status = response.status_code
        count = open_requests(response.text) if response.is_success else None
        if count is not None:
            self._last_count = count
            if self._problem:
                self._problem = ""
                warn(f"The load can be read from {url} now.")
        elif status == 503 or not is_starting:
            self._warn_once(_response_problem(url, status, is_starting))
        return _Reading(count, status)

    def _warn_once(self, problem: str) -> None:
        if problem != self._problem:
            warn(problem)
            self._problem = problem


def _response_problem(url: str, status: int, is_starting: bool) -> str:
    """Describe a response that contains no count."""
    if status == 503:
        problem = f"The server is not ready ({url} has status 503)."
        if is_starting:
            problem += " It will be registered once it has loaded its model."
        return problem

    if status in (401, 403):
        fix = f"Set ${KEY_VARIABLE} to the server's API key."
    else:
        fix = "Check the path, and start llama.cpp with --metrics or SGLang with --enable-metrics."
    return f"Cannot read the load from {url} (status {status}). {fix}"


def _client() -> httpx2.AsyncClient:
    """Create an HTTP client that sends the first of the server's API keys, if there are any."""
    keys = os.environ.get(KEY_VARIABLE, "").split(",")
    key = keys[0].strip()
    return httpx2.AsyncClient(
        headers={"Authorization": f"Bearer {key}"} if key else None,
        timeout=SCRAPE_TIMEOUT_S,
        trust_env=False,
        follow_redirects=True,
    )
