"""Compare writes through Waypost's Consul API with a single durable Consul server.

``wrk`` keeps 64 requests in flight. In the loading benchmark, one client grows the catalog from
10,000 to 100,000 instances in transactions of 50. If a server needs more than ``LOADING_S_MAX``
seconds, its rate up to that point is reported. Set ``WAYPOST_BENCH_CONSUL`` to the Consul
executable.
"""

import contextlib
import http.client
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager

from benchmarks.clusters import wait_for
from benchmarks.etcd import wrk
from benchmarks.servers import PYTHON, WITH_CONSUL, ours
from waypost._base.net.free_ports import free_ports

PROGRAM = shutil.which(os.environ.get("WAYPOST_BENCH_CONSUL", "consul"))
LOADING_S_MAX = 12
"""The time limit for loading, so that a slow server does not prolong every round."""
_SERVICE = """"ID":"i' .. n .. '","Port":8080,"Tags":["v1"]"""
REQUESTS = {
    "Consul: key put": "'/v1/kv/k/' .. n % 1000, nil, string.format('%040d', n)",
    "Consul: catalog register": """'/v1/catalog/register', nil,
        '{"Node":"m' .. n % 100 .. '","Address":"127.1.0.1","SkipNodeUpdate":true,' ..
        '"Service":{"Service":"s' .. n % 100 .. '",""" + _SERVICE + "}}'",
    "Consul: agent register": """'/v1/agent/service/register', nil,
        '{"Name":"s' .. n % 100 .. '","Address":"127.1.0.1",""" + _SERVICE + "}'",
}  # fmt: skip


def main() -> None:
    mine, theirs = speeds(waypost_server), speeds(consul) if PROGRAM else {}
    for name, rate in mine.items():
        beside = f"{rate / theirs[name]:.1f} x Consul" if theirs else "Consul is not installed"
        print(f"{name:36}{rate:10,.0f}/s   {beside}")


def speeds(server: Callable[[], AbstractContextManager[str]]) -> dict[str, float]:
    with server() as address:
        found = {name: rate_of(address, request) for name, request in REQUESTS.items()}
    with server() as address:
        nodes = [{"Node": f"m{n}", "Address": f"127.2.0.{n}"} for n in range(50)]
        connection = http.client.HTTPConnection(address, timeout=120)
        _transact(connection, [{"Node": {"Verb": "set", "Node": node}} for node in nodes])
        _load(connection, 0, 10_000)
        found["Consul: loading 90,000 instances"] = _load(connection, 10_000, 100_000)
    return found


def rate_of(address: str, request: str, seconds: int = 3) -> float:
    lua = f"n = 0\nfunction request() n = n + 1; return wrk.format('PUT', {request}) end"
    return wrk(f"http://{address}", connections=64, lua=lua, seconds=seconds)[0]


def _load(connection: http.client.HTTPConnection, begin: int, end: int) -> float:
    same = {"Address": "127.1.0.1", "Port": 8080, "Tags": ["v1", "primary"]}
    same |= {"Meta": {"zone": "a", "version": "1"}}
    began, loaded = time.monotonic(), begin
    while loaded < end and time.monotonic() - began < LOADING_S_MAX:
        services = [{"ID": f"i{n}", "Service": f"s{n % 1000}"} for n in range(loaded, loaded + 50)]
        steps = [
            {"Verb": "set", "Node": f"m{n}", "Service": s | same} for n, s in enumerate(services)
        ]
        _transact(connection, [{"Service": step} for step in steps])
        loaded += 50
    return (loaded - begin) / (time.monotonic() - began)


def _transact(connection: http.client.HTTPConnection, operations: object) -> None:
    connection.request("PUT", "/v1/txn", json.dumps(operations))
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise OSError(f"A transaction failed with status {response.status}: {body[:300]!r}")


@contextlib.contextmanager
def waypost_server(python: str = PYTHON) -> Iterator[str]:
    with ours(python=python, **WITH_CONSUL) as registry:
        yield registry.http


@contextlib.contextmanager
def consul() -> Iterator[str]:
    names = ("http", "dns", "serf-lan", "serf-wan", "server", "grpc", "grpc-tls")
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    address = f"127.0.0.1:{ports['http']}"

    def takes_writes() -> bool:
        with contextlib.suppress(OSError):
            _transact(http.client.HTTPConnection(address), [{"KV": {"Verb": "set", "Key": "up"}}])
            return True
        return False

    with tempfile.TemporaryDirectory(dir=os.environ.get("WAYPOST_BENCH_DIR")) as directory:
        command = [
            *(str(PROGRAM), "agent", "-server", "-bootstrap-expect=1", f"-data-dir={directory}"),
            *(
                "-node=n1",
                "-bind=127.0.0.1",
                "-log-level=error",
                "-hcl=disable_update_check = true",
            ),
            "-hcl=performance { raft_multiplier = 1 }",
            *(f"-{name}-port={port}" for name, port in ports.items()),
        ]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                wait_for(takes_writes, "Consul")
                yield address
            finally:
                process.kill()
