"""Measure the CPU time and memory that each kind of work costs a secured node.

docs/explanation/performance.md is based on these figures, and on those of the fleet benchmark.
Each part starts with a new node. Requests are sent one at a time, which is their most expensive
form, because they share neither a wake-up nor a disk sync.
"""

import asyncio
import contextlib
import http.client
import json
import logging
import subprocess
import time
from collections.abc import Iterator

import uvloop

import waypost
from benchmarks import checks
from benchmarks.deployed import servers
from benchmarks.deployed.servers import INSTANCE, Server
from benchmarks.idle import processor_ns
from benchmarks.servers import PYTHON
from waypost._net.open_files import raise_files_max

INSTANCES = 30_000
REQUESTS = 1_000
CLIENTS = 1_000
WATCHES = 10
"""The number of watches per client."""
CHECKS = 4_000
CHECK_INTERVAL_S = 10
_BATCH = 500


@contextlib.contextmanager
def _cost(what: str, pid: int, count: float, *, shows_memory: bool = False) -> Iterator[None]:
    """Print the CPU time, and optionally the memory, that a node needs for each unit of work."""
    ns, mb = processor_ns(pid), checks.rss_mb(pid)
    yield
    memory = f"{(checks.rss_mb(pid) - mb) * 1000 / count:8.2f} kB" if shows_memory else ""
    print(f"  {what:52}{(processor_ns(pid) - ns) / 1000 / count:9.2f} µs{memory}", flush=True)


def _register_in_batches(server: Server, count: int, **fields: object) -> None:
    fields = {"op": "register", **json.loads(INSTANCE % 80), **fields}
    for first in range(0, count, _BATCH):
        numbers = range(first, first + _BATCH)
        items = [{"service": f"s{n % 100}", "id": f"i{n}", **fields} for n in numbers]
        report = server.endpoint.request("POST", "/api/v1/batch", json.dumps({"items": items}))
        assert all(result["status"] == 200 for result in report["results"]), report["results"][0]


def _instances(what: str, ttl: int) -> None:
    with servers.waypost(PYTHON, 1) as server:
        (pid,) = server.pids
        with _cost(f"an empty node of {checks.rss_mb(pid):.0f} MB, per second", pid, 5):
            time.sleep(5)
        with _cost(f"{what}, registered in a batch", pid, INSTANCES, shows_memory=True):
            _register_in_batches(server, INSTANCES, ttl=ttl)
        with _cost(f"the node with these {INSTANCES:,} instances, per second", pid, 5):
            time.sleep(5)


def _requests() -> None:
    with servers.waypost(PYTHON, 3) as server:
        leader, follower, _ = server.pids
        address = server.endpoint.url.removeprefix("https://")
        connection = http.client.HTTPSConnection(address, context=servers.UNVERIFIED)
        headers = {"Authorization": f"Bearer {server.endpoint.token}"}

        def repeat(method: str, path: str, body: str = "") -> None:
            for number in range(REQUESTS):
                content = (body and body % (1 + number)).encode()
                connection.request(method, f"/api/v1/services/{path}", content or None, headers)
                response = connection.getresponse()
                assert response.read()
                assert response.status < 300, response.status

        with (
            _cost("a registration over HTTPS, on a follower", follower, REQUESTS),
            _cost("a registration over HTTPS, on the leader", leader, REQUESTS),
        ):
            repeat("PUT", "web/instances/web-1", INSTANCE)
        with _cost("a renewal over HTTPS", leader, REQUESTS):
            repeat("POST", "orders/instances/i0/renew")
        with _cost("a lookup of ten instances over HTTPS", leader, REQUESTS):
            repeat("GET", "orders")


async def _watches(server: Server) -> None:
    (pid,) = server.pids
    async with contextlib.AsyncExitStack() as stack:
        clients = []
        for number in range(CLIENTS):
            client = waypost.connect(server.connection_string, cache_dir=None)
            clients.append(await stack.enter_async_context(client))
            await clients[-1].register(f"s{number % 100}", id=f"i{number}", port=1)
        with _cost("a watch of ten instances, opened", pid, CLIENTS * WATCHES, shows_memory=True):
            for client in clients:
                names = ["orders", *(f"s{number}" for number in range(1, WATCHES))]
                watches = [await stack.enter_async_context(client.watch(name)) for name in names]
                await asyncio.gather(*(watch.ready() for watch in watches))


def _checks() -> None:
    command = [PYTHON, "-m", "benchmarks.checks", "target"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as target,
        contextlib.ExitStack() as stack,
    ):
        stack.callback(target.kill)
        server = stack.enter_context(servers.waypost(PYTHON, 1))
        (pid,) = server.pids
        assert target.stdout is not None
        url = f"http://127.0.0.1:{int(target.stdout.readline())}/0"
        check = {"id": "page", "kind": "http", "target": url, "interval": CHECK_INTERVAL_S}
        _register_in_batches(server, CHECKS, ttl=0)
        with _cost("an HTTP check, added and first probed", pid, CHECKS, shows_memory=True):
            _register_in_batches(server, CHECKS, ttl=0, checks=[check])
            time.sleep(CHECK_INTERVAL_S)
        with _cost("a probe", pid, CHECKS):
            time.sleep(CHECK_INTERVAL_S)
        (service, *_) = server.endpoint.request("GET", "/api/v1/services/s0")["instances"]
        assert service["health"] == "passing"


def main() -> None:
    raise_files_max()
    logging.getLogger("waypost").setLevel(logging.ERROR)  # Nothing listens on the instances' port.
    _instances("a permanent instance", 0)
    _instances("an instance with its own lease", 600)
    _requests()
    with servers.waypost(PYTHON, 1) as server:
        uvloop.run(_watches(server))
    _checks()
