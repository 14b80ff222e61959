"""Measure the throughput and query loss of the DNS API with dnsperf.

One durable node serves a service with ten instances. The first run alternates A and SRV queries.
The second run repeats them while one instance changes every second, and the third queries a name
that does not exist. dnsperf keeps 200 queries in flight on four sockets. It runs on the same
machine and uses a large share of two cores.

Requires dnsperf (the Debian package ``dnsperf``). ``WAYPOST_BENCH_SECONDS`` sets the duration of
each run.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
import urllib.request
from pathlib import Path

from benchmarks.servers import Ours, ours

SECONDS = os.environ.get("WAYPOST_BENCH_SECONDS", "30")
INSTANCES = 10
NAME = "web.service.waypost"
_FIGURES = re.compile(r"Queries (sent|completed|lost|per second): +([\d.]+)")


def main() -> None:
    if shutil.which("dnsperf") is None:
        raise SystemExit("dnsperf is not installed. Run 'apt-get install dnsperf'.")
    with ours() as server:
        register(server)
        _show("A and SRV, ten instances", server, f"{NAME} A\n{NAME} SRV\n")
        is_over = threading.Event()
        changing = threading.Thread(target=_change, args=(server, is_over))
        changing.start()
        try:
            _show("A and SRV, one change per second", server, f"{NAME} A\n{NAME} SRV\n")
        finally:
            is_over.set()
            changing.join()
        _show("nonexistent name", server, "missing.service.waypost A\n")


def register(server: Ours) -> None:
    """Register the instances of the service that the benchmark queries."""
    for number in range(INSTANCES):
        _put(server, number, "0")


def _change(server: Ours, is_over: threading.Event) -> None:
    version = 0
    while not is_over.wait(1):
        version += 1
        _put(server, 3, str(version))


def _put(server: Ours, number: int, version: str) -> None:
    body = {"host": f"127.1.0.{number}", "port": 8000, "ttl": 0, "version": version}
    request = urllib.request.Request(
        f"http://{server.http}/api/v1/services/web/instances/web-{number}",
        data=json.dumps(body).encode(),
        headers={"Content-Type": "application/json"},
        method="PUT",
    )
    urllib.request.urlopen(request, timeout=10).close()


def _show(what: str, server: Ours, queries: str) -> None:
    figures = query(server, queries, SECONDS)
    print(
        f"   {what:<36} {figures['per second']:>9,.0f} queries/s, "
        f"{figures['lost']:,.0f} lost of {figures['sent']:,.0f}",
        flush=True,
    )


def query(server: Ours, queries: str, seconds: str) -> dict[str, float]:
    """Run dnsperf and return its statistics, including ``sent``, ``lost`` and ``per second``."""
    host, port = server.dns.rsplit(":", 1)
    with tempfile.TemporaryDirectory() as directory:
        request = Path(directory, "queries")
        request.write_text(queries)
        done = subprocess.run(
            [
                *("dnsperf", "-s", host, "-p", port, "-d", str(request)),
                *("-l", seconds, "-c", "4", "-q", "200"),
            ],
            capture_output=True,
            text=True,
            check=True,
        )
    return {name: float(value) for name, value in _FIGURES.findall(done.stdout)}
