"""Measure history queries and the web console on a large, busy registry.

The registry has 5,000 services and a history of 100,000 changes, and receives 100 more changes per
second. The benchmark requires Chromium. A running browser would slow the node down, so the
server-side cost of a page is measured by replaying its requests, at the rate of five open pages.
"""

import asyncio
import http.client
import itertools
import statistics
import threading
import time

import waypost
from benchmarks.servers import Ours, ours, processor_s
from tests.support.browser import chromium

SERVICES, SECONDS, PAGES = 5_000, 5, 5
VIEWS = (
    "overview",
    "overview?tag=http",
    "service?service=s-1",
    "history",
    "dependencies",
    "cluster",
)
OBSERVE = """new PerformanceObserver((tasks) => {
    window.longest = Math.max(window.longest, ...tasks.getEntries().map((each) => each.duration));
}).observe({ type: "longtask" }); window.longest = 0"""


async def change(server: Ours, is_full: threading.Event, is_over: threading.Event) -> None:
    async with waypost.connect(server.native, cache_dir=None, timeout=60) as registry:
        held = await asyncio.gather(
            *(
                registry.register(f"s-{n}", port=server.native_address[1], tags=["http"])
                for n in range(SERVICES)
            )
        )
        changes = (
            held[n % SERVICES].set_health("warning" if n % 7 else "critical", f"change {n}")
            for n in itertools.count()
        )
        for _ in range(1_000):
            await asyncio.gather(*itertools.islice(changes, 100))
        is_full.set()
        due = time.monotonic()
        while not is_over.is_set():
            await next(changes)
            await asyncio.sleep((due := due + 0.01) - time.monotonic())


def main() -> None:
    is_full, is_over = threading.Event(), threading.Event()
    with ours() as server:
        changing = threading.Thread(target=asyncio.run, args=[change(server, is_full, is_over)])
        changing.start()
        print("Making 100,000 changes …", flush=True)
        try:
            assert is_full.wait(300)
            measure(server)
        finally:
            is_over.set()
            changing.join()


def measure(server: Ours) -> None:
    connection = http.client.HTTPConnection(server.http)

    def get_ms(path: str) -> float:
        began = time.perf_counter()
        connection.request("GET", path)
        response = connection.getresponse()
        assert response.read()
        assert response.status == 200
        return (time.perf_counter() - began) * 1000

    def share(paths: list[str]) -> float:
        before, began = processor_s(server.process.pid), time.monotonic()
        for number, path in enumerate(paths, 1):
            get_ms(path)
            time.sleep(max(0, began + SECONDS * number / len(paths) - time.monotonic()))
        return (processor_s(server.process.pid) - before) / (time.monotonic() - began)

    for path in (
        "history?service=s-{}&since=2h",
        "history?service=none-{}",
        "history",
        "past/s-{}?at=10s",
    ):
        took = sorted(get_ms(f"/api/v1/{path.format(n * 47)}") for n in range(100))
        print(f"{path:32} median {statistics.median(took):.1f} ms, p95 {took[94]:.1f} ms")
    with chromium() as page:
        requests: list[str] = []
        page.add_init_script(OBSERVE)
        page.on("request", lambda request: requests.append(request.url))
        for view in VIEWS:
            page.goto(f"http://{server.http}/#/{view}")
            page.wait_for_selector("main section")
            page.wait_for_timeout(500)
            page.evaluate("longest = 0")
            requests.clear()
            page.wait_for_timeout(SECONDS * 1000)
            longest = page.evaluate("longest")
            page.goto("about:blank")
            connection.close()
            cost = share(requests * PAGES)
            cost = (cost - share(["/healthz"] * 5)) / PAGES
            print(
                f"{view:32} {cost:.1%} of a core; longest task over 50 ms: {longest or 'none'}",
                flush=True,
            )


if __name__ == "__main__":
    main()
