"""Reports the load of vLLM or SGLang, which is read from their metrics."""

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
_OPEN: Final = re.compile(
    r"^(?:vllm[:_]num_requests_(?:waiting|running)|sglang[:_]num_(?:queue|running)_reqs)"
    r"(?:\{.*\})? (\d+(?:\.\d+)?(?:e[+-]?\d+)?)",
    re.MULTILINE,
)


def open_requests(metrics: str) -> float | None:
    """How many run or wait, over all engines; None if these are no model server's metrics."""
    found = _OPEN.findall(metrics)
    return sum(map(float, found)) if found else None


async def report_model_load(registry: Registry, instance: Instance, url: str) -> None:
    """Report until this is cancelled.  ``url`` may be a path of the instance."""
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
            count, why = None, "it has no metrics of vLLM, or of SGLang with --enable-metrics"
            try:
                count = open_requests((await client.get(url)).text)
            except (httpx2.HTTPError, httpx2.InvalidURL) as error:
                why = repr(error)
            latest = (
                None if count is None else LoadReport(instance.service, instance.id, open=count)
            )
            if latest is None and why != warned:
                log.warning("no load is read from %s: %s", url, warned := why)
            await asyncio.sleep(SCRAPE_S)
