"""Reports the load of a vLLM or SGLang server by scraping its Prometheus metrics."""

import asyncio
import logging
import re
from typing import Final

import httpx2

from waypost._client.registry import Registry
from waypost._protocol.host_port import join_host_port
from waypost.model import Instance, LoadReport

log = logging.getLogger("waypost.integrations")

SCRAPE_S: Final = 0.25
"""The interval between metrics scrapes.

Queue lengths change quickly, so the interval is as short as it can be without burdening the server.
"""
_OPEN: Final = re.compile(
    r"^(?:vllm[:_]num_requests_(?:waiting|running)|sglang[:_]num_(?:queue|running)_reqs)"
    r"(?:\{.*\})? (\d+(?:\.\d+)?(?:e[+-]?\d+)?)",
    re.MULTILINE,
)


def open_requests(metrics: str) -> float | None:
    """Return the total of running and queued requests, or None if these metrics are missing."""
    found = _OPEN.findall(metrics)
    return sum(map(float, found)) if found else None


async def report_model_load(registry: Registry, instance: Instance, url: str) -> None:
    """Scrape the metrics at ``url`` and report the load to the registry until canceled.

    If ``url`` is only a path, the instance's host and port are used.
    """
    if url.startswith("/"):
        url = f"http://{join_host_port(instance.host, instance.port)}{url}"
    latest: LoadReport | None = None
    warned = ""
    async with (
        asyncio.TaskGroup() as tasks,
        httpx2.AsyncClient(trust_env=False, follow_redirects=True) as client,
    ):
        tasks.create_task(registry.report_load(lambda: latest))
        while True:
            count, why = None, "no vLLM or SGLang metrics found (SGLang needs --enable-metrics)"
            try:
                count = open_requests((await client.get(url)).text)
            except (httpx2.HTTPError, httpx2.InvalidURL) as error:
                why = repr(error)
            latest = (
                None if count is None else LoadReport(instance.service, instance.id, open=count)
            )
            if latest is None and why != warned:
                log.warning("Cannot read the load from %s: %s", url, warned := why)
            await asyncio.sleep(SCRAPE_S)
