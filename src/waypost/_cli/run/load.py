"""Reads a program's requests in flight, to report them as load and to wait for them on shutdown.

There are two sources: the program's TCP connections, and the Prometheus metrics of llama.cpp, vLLM
or SGLang. A failure to read the metrics never counts as zero load.
"""

import asyncio
import os
import re
from time import monotonic
from typing import TYPE_CHECKING, Final

import waypost
from waypost._cli.run.connections import count_busy
from waypost._cli.terminal import warn
from waypost._protocol.host_port import join_host_port
from waypost.model import LoadReport

if TYPE_CHECKING:
    import httpx2

SCRAPE_S: Final = 0.25
"""The interval between two readings of the load.

Queue lengths change quickly, so the interval is as short as it can be without burdening the server.
"""
SCRAPE_TIMEOUT_S: Final = 2.0
"""The timeout for reading the metrics.

llama.cpp does not respond while it processes a prompt, and the previous reading is then outdated.
"""
PAUSE_S: Final = 4.0
"""Without metrics, a response that sends nothing for this long is assumed to be complete.

An idle keep-alive connection delays a shutdown for up to this long. The value covers the usual
pauses of a stream, and is less than half of the 10 seconds that ``docker stop`` waits.
"""
SHORT_PAUSE_S: Final = 2 * SCRAPE_S
"""Replaces ``PAUSE_S`` if the metrics show no request, or if new calls fail during the wait."""
PROGRESS_S: Final = 5.0
"""The interval between progress messages, which keeps a whole shutdown to a few lines."""
KEY_VARIABLE: Final = "LLAMA_API_KEY"
"""llama.cpp reads its API keys from this variable. vLLM and SGLang serve metrics without a key."""
_OPEN: Final = re.compile(
    r"^(?:vllm[:_]num_requests_(?:waiting|running)|sglang[:_]num_(?:queue|running)_reqs"
    r"|llamacpp[:_]requests_(?:deferred|processing))"
    r"(?:\{.*\})? (\d+(?:\.\d+)?(?:e[+-]?\d+)?)",
    re.MULTILINE,
)


def open_requests(metrics: str) -> float | None:
    """Return the total of running and queued requests, or None if these metrics are missing."""
    found = _OPEN.findall(metrics)
    return sum(map(float, found)) if found else None


class ProgramLoad:
    """The load of the program at ``host`` and ``port``.

    ``metrics`` is the URL or path of its metrics, or empty if it has none.
    """

    def __init__(self, host: str, port: int, metrics: str) -> None:
        self._host, self._port, self._metrics = host, port, metrics
        self.registration: waypost.Registration | None = None
        self._last_count: float | None = None
        self._status = 0
        self._problem = ""

    @property
    def host(self) -> str:
        """The program's host, which can change while it is registered."""
        return self._host if self.registration is None else self.registration.instance.host

    async def wait_until_loaded(self) -> None:
        """Wait while the metrics have status 503, which llama.cpp sends until it has its model."""
        if self._metrics:
            async with _client() as client:
                while await self._scrape(client, is_starting=True) is None and self._status == 503:  # noqa: ASYNC110  (there is no event to wait for)
                    await asyncio.sleep(SCRAPE_S)

    async def report(self, registry: waypost.Registry, registration: waypost.Registration) -> None:
        """Report the load to the registry until canceled, if the program has metrics."""
        if not self._metrics:
            return
        latest: LoadReport | None = None
        async with asyncio.TaskGroup() as tasks, _client() as client:
            tasks.create_task(registry.report_load(lambda: latest))
            while True:
                if (count := await self._scrape(client)) is None:
                    count = max(self._last_count or 0, self._count_busy(2 * SCRAPE_S) or 0)
                instance = registration.instance
                latest = LoadReport(instance.service, instance.id, open=count)
                await asyncio.sleep(SCRAPE_S)

    async def wait_until_idle(self, deadline_s: float, pause_s: float) -> None:
        """Wait until no request is in flight, or until the monotonic time ``deadline_s``.

        Without metrics, a response that sends nothing for ``pause_s`` counts as complete.
        """
        progress_s = 0.0
        while (remaining := await self._in_flight(pause_s)) is not None:
            if (left_s := deadline_s - monotonic()) <= 0:
                warn(
                    f"Stopping the program with {remaining}, so responses may be cut. Increase "
                    "--drain to wait longer."
                )
                return
            if monotonic() >= progress_s:
                progress_s = monotonic() + PROGRESS_S
                warn(
                    f"Waiting up to {left_s:.0f} s for {remaining}. Send the signal again to stop "
                    "now."
                )
            await asyncio.sleep(min(SCRAPE_S, left_s))

    async def _in_flight(self, pause_s: float) -> str | None:
        """Describe the requests in flight, or return None if there are none."""
        count = None
        if self._metrics:
            async with _client() as client:  # Close the connection, so that it is not counted.
                count = await self._scrape(client)
            if count:
                return f"{count:g} request{'s' * (count != 1)} in flight"
            if count is None and self._last_count is not None:
                return "an unknown number of requests in flight"
        # The metrics omit a request that is still being parsed, and a response that is generated
        # but not yet sent.
        busy = self._count_busy(pause_s if count is None else SHORT_PAUSE_S)
        if busy is None and count is None:
            warn(
                "Cannot see the program's requests in flight on this system. Use --linger to give "
                "them time to finish."
            )
        return f"{busy} active connection{'s' * (busy != 1)}" if busy else None

    def _count_busy(self, pause_s: float) -> int | None:
        return count_busy(self.host, self._port, pause_s)

    async def _scrape(
        self, client: "httpx2.AsyncClient", is_starting: bool = False
    ) -> float | None:
        """Return the count from the metrics, or print the problem once and return None."""
        import httpx2

        url, self._status = self._metrics, 0
        if url.startswith("/"):
            url = f"http://{join_host_port(self.host, self._port)}{url}"
        try:
            response = await client.get(url)
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            problem = f"Cannot read the load from {url} ({error!r})."
        else:
            self._status = response.status_code
            if response.is_success and (count := open_requests(response.text)) is not None:
                self._last_count = count
                return count
            problem = f"Cannot read the load from {url} (status {self._status}). " + (
                f"Set ${KEY_VARIABLE} to the server's API key."
                if self._status in (401, 403)
                else "Check the path, and start llama.cpp with --metrics or SGLang with "
                "--enable-metrics."
            )
            if self._status == 503:
                problem = f"The server is not ready ({url} has status 503)."
                problem += " It will be registered once it has loaded its model." * is_starting
        if problem != self._problem and (self._status == 503 or not is_starting):
            warn(problem)
            self._problem = problem
        return None


def _client() -> "httpx2.AsyncClient":
    import httpx2  # The import is slow, and most programs have no metrics.

    key = os.environ.get(KEY_VARIABLE, "").partition(",")[0].strip()
    return httpx2.AsyncClient(
        headers={"Authorization": f"Bearer {key}"} if key else None,
        timeout=SCRAPE_TIMEOUT_S,
        trust_env=False,
        follow_redirects=True,
    )
