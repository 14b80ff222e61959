"""Use the client from several threads, and exit with an error if one fails or a count is wrong."""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import Any

import waypost
from waypost._base.protocol.reports.tally import Tally
from waypost._client.blocking import live_service_of
from waypost._client.lifecycle.load_meter import LoadMeter, MeasuredRequest

THREADS = 4


def race(work: Callable[[int], object], times: int, meanwhile: Callable[[], object]) -> None:
    """Repeat ``work`` in each thread. ``meanwhile`` runs during that time, and once after it."""
    with ThreadPoolExecutor(THREADS) as threads:
        futures = [threads.submit(list, map(work, range(times))) for _ in range(THREADS)]
        while wait(futures, 0.01).not_done:
            meanwhile()
    for future in futures:
        future.result()
    meanwhile()


def register(registry: Any, port: int) -> Callable[[], None]:
    """Register enough instances for a working set, and return a function that changes them."""
    add = partial(registry.register, "orders", host="127.0.0.1", port=port)
    for n in range(8):
        add(id=f"o-{n}")

    def change() -> None:
        with add(id="brief"):
            pass

    return change


def assert_idle(service: Any) -> None:
    live = live_service_of(service)
    counts = [each.in_flight for each in (live, *live.pool.endpoints)]
    assert not any(counts), counts


def calls() -> None:
    def call(service: Any, n: int) -> None:
        with service.call(key=n if service.policy == "affinity" else None):
            pass

    with waypost.connect() as registry:
        change = register(registry, 9)
        for policy in ("least_response_time", "round_robin", "weighted", "random", "affinity"):
            service = registry.service("orders", policy=policy)
            race(partial(call, service), 10_000, change)
            assert_idle(service)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")


def http() -> None:
    def get(n: int) -> None:
        assert pools.request("GET", "http://orders.waypost/", preload_content=n % 2).data == b"ok"

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    Thread(target=server.serve_forever, daemon=True).start()
    with waypost.connect() as registry:
        pools = waypost.urllib3.PoolManager(balancer=waypost.Balancer(registry))
        race(get, 1_000, register(registry, server.server_port))
        assert_idle(registry.service("orders"))


def requests() -> None:
    meter, tally, times = LoadMeter(), Tally(), 60_000
    meter.tally, reported = tally, list[int]()

    def serve(n: int) -> None:
        request = MeasuredRequest(meter, "call", "GET", "/")
        request.respond("" if n % 3 else "500")
        if n % 2:
            request.note_chunk()
        request.end()

    def report() -> None:
        meter.take()
        meter.count_successes()
        for each in tally.take_reports("provider", "", 0):
            reported.extend(row.counts.requests for rows in each.services.values() for row in rows)

    race(serve, times, report)
    counts = meter.waiting, meter.streams, meter.completed + meter.failed, sum(reported)
    assert counts == (0, 0, THREADS * times, THREADS * times), counts


if __name__ == "__main__":
    {"calls": calls, "http": http, "requests": requests}[sys.argv[1]]()
    assert not vars(sys)["_is_gil_enabled"](), "An import has enabled the GIL."
