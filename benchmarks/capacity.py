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
import os
import ssl
import time
from collections.abc import Iterator
from unittest import mock

import uvloop

import waypost
from benchmarks import checks
from benchmarks.calls.report import Table, print_table
from benchmarks.clusters import wait_for
from benchmarks.deployed import servers
from benchmarks.deployed.servers import INSTANCE, Server
from benchmarks.idle import processor_ns
from benchmarks.rounds import Figures
from benchmarks.servers import PYTHON
from waypost._base.os.open_files import raise_files_max

INSTANCES = 30_000
REQUESTS = 1_000
CLIENTS = 500
WATCHES = 10
"""The number of watches per client."""
CHECKS = (
    ("HTTP check", 2_000, ""),
    ("HTTPS check", 500, "X25519MLKEM768" if ssl.OPENSSL_VERSION_INFO >= (3, 5) else "X25519"),
    ("HTTPS check whose target demands P-384", 500, "P-384"),
)
"""The title and number of the checks, and the key exchange of their target if it has TLS.

Every HTTPS probe makes a full handshake. The first key exchange is OpenSSL's default.
"""
CHECK_INTERVAL_S = 4
IDLE_S = 3
_BATCH = 500


@contextlib.contextmanager
def _cpu(figures: Figures, work: str, pid: int, count: float) -> Iterator[None]:
    before_ns = processor_ns(pid)
    yield
    figures[f"CPU {work}, µs"] = (processor_ns(pid) - before_ns) / 1000 / count


@contextlib.contextmanager
def _memory(figures: Figures, unit: str, pid: int, count: int) -> Iterator[None]:
    before_mb = checks.rss_mb(pid)
    yield
    figures[f"Memory per {unit}, kB"] = (checks.rss_mb(pid) - before_mb) * 1000 / count


def _register_in_batches(server: Server, count: int, **fields: object) -> None:
    fields = {"op": "register", **json.loads(INSTANCE % 80), **fields}
    for first in range(0, count, _BATCH):
        numbers = range(first, first + _BATCH)
        items = [{"service": f"s{n % 100}", "id": f"i{n}", **fields} for n in numbers]
        report = server.endpoint.request("POST", "/api/v1/batch", json.dumps({"items": items}))
        assert all(result["status"] == 200 for result in report["results"]), report["results"][0]


def _instances(figures: Figures) -> None:
    with servers.waypost(PYTHON, 1) as server:
        (pid,) = server.pids
        figures["Memory of an empty node, MB"] = checks.rss_mb(pid)
        with (
            _cpu(figures, "per registration in a batch", pid, INSTANCES),
            _memory(figures, "instance with its own lease", pid, INSTANCES),
        ):
            _register_in_batches(server, INSTANCES)


def _requests(figures: Figures) -> None:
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
            _cpu(figures, "per registration over HTTPS, on a follower", follower, REQUESTS),
            _cpu(figures, "per registration over HTTPS, on the leader", leader, REQUESTS),
        ):
            repeat("PUT", "web/instances/web-1", INSTANCE)
        with _cpu(figures, "per renewal over HTTPS", leader, REQUESTS):
            repeat("POST", "orders/instances/i0/renew")
        with _cpu(figures, "per lookup of ten instances over HTTPS", leader, REQUESTS):
            repeat("GET", "orders")
        with _cpu(figures, "of an idle leader per second", leader, IDLE_S):
            time.sleep(IDLE_S)


async def _watches(figures: Figures, server: Server) -> None:
    (pid,) = server.pids
    async with contextlib.AsyncExitStack() as stack:
        clients = []
        for number in range(CLIENTS):
            client = waypost.connect(server.connection_string, cache_dir=None)
            clients.append(await stack.enter_async_context(client))
            await clients[-1].register(f"s{number % 100}", id=f"i{number}", port=1)
        with (
            _cpu(figures, "to open a watch", pid, CLIENTS * WATCHES),
            _memory(figures, "watch", pid, CLIENTS * WATCHES),
        ):
            for client in clients:
                names = ["orders", *(f"s{number}" for number in range(1, WATCHES))]
                watches = [await stack.enter_async_context(client.watch(name)) for name in names]
                await asyncio.gather(*(watch.ready() for watch in watches))


async def _checks(figures: Figures, title: str, count: int, key_exchange: str) -> None:
    """Serve the target of ``count`` checks. The node verifies the certificate of an HTTPS one."""
    with servers.Processes() as processes:
        certificate, key = processes.certificate()
        tls = None
        if key_exchange:
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(certificate, key)
            tls.set_groups(key_exchange)
        target = await asyncio.get_running_loop().create_server(
            checks.Target, "127.0.0.1", 0, backlog=count, ssl=tls
        )
        scheme = "https" if tls else "http"
        url = f"{scheme}://127.0.0.1:{target.sockets[0].getsockname()[1]}/0"

        # The node gets OpenSSL's default settings. A system's own may add a costly key share.
        environment = {"SSL_CERT_FILE": certificate, "OPENSSL_CONF": os.devnull}
        with contextlib.closing(target), mock.patch.dict(os.environ, environment):
            await asyncio.to_thread(_probes, figures, title, url, count)


def _probes(figures: Figures, title: str, url: str, count: int) -> None:
    with servers.waypost(PYTHON, 1) as server:
        (pid,) = server.pids
        check = {"id": "page", "kind": "http", "target": url, "interval": CHECK_INTERVAL_S}
        _register_in_batches(server, count, ttl=0)

        def all_pass() -> bool:
            services = server.endpoint.request("GET", "/api/v1/services")["services"]
            return (
                sum(each["pickable"] for each in services if each["service"] != "orders") == count
            )

        # The few HTTPS checks would show the buffers of their handshakes, not their own memory.
        with _memory(figures if url.startswith("http:") else {}, title, pid, count):
            _register_in_batches(server, count, ttl=0, checks=[check])
            time.sleep(CHECK_INTERVAL_S)
        wait_for(all_pass, "the checks to pass")

        # Count the probes, because a busy node sends fewer than one per check and interval.
        probes_before = checks.Target.completed
        before_ns = processor_ns(pid)
        time.sleep(CHECK_INTERVAL_S)
        used_ns = processor_ns(pid) - before_ns
        probes = checks.Target.completed - probes_before
        figures[f"CPU per probe of an {title}, µs"] = used_ns / 1000 / probes
        assert all_pass()


def measure() -> Figures:
    figures: Figures = {}
    _instances(figures)
    _requests(figures)
    with servers.waypost(PYTHON, 1) as server:
        uvloop.run(_watches(figures, server))
    for title, count, key_exchange in CHECKS:
        uvloop.run(_checks(figures, title, count, key_exchange))
    return figures


def main() -> None:
    raise_files_max()
    logging.getLogger("waypost").setLevel(logging.ERROR)  # Nothing listens on the instances' port.
    print_table(Table("Unit", {"Cost": [measure() for _ in range(3)]}, {}))
