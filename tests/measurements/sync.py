"""Measure how long a sync takes to copy a large Consul catalog, and its CPU use afterward.

    python -m tests.measurements.sync [--instances 100000] [--services 100] [--batch 1]
                                      [--connections 32]

Consul and Waypost both write to disk. With ``--batch 64``, Consul is filled using transactions.
"""

import argparse
import json
import os
import statistics
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from random import Random

from tests.compat.sync.interop.servers import Consul, Waypost, sync_of

NODES = 1_000


def put_all(port: int, path: str, bodies: list[object], connections: int) -> float:
    """Send all bodies over parallel connections, and return the elapsed seconds."""
    encoded = [json.dumps(body).encode() for body in bodies]

    def put_share(first: int) -> None:
        connection = HTTPConnection("127.0.0.1", port)
        for body in encoded[first::connections]:
            connection.request("PUT", path, body)
            response = connection.getresponse()
            text = response.read()
            assert response.status == 200, text
        connection.close()

    began = time.monotonic()
    with ThreadPoolExecutor(connections) as pool:
        list(pool.map(put_share, range(connections)))
    return time.monotonic() - began


def registration(number: int, services: int) -> dict[str, object]:
    service = {
        "ID": f"i{number}",
        "Service": f"s{number % services}",
        "Port": 1024 + number % 60_000,
        "Tags": ["blue"],
        "Meta": {"version": "1.2"},
    }
    return {"Node": f"n{number % NODES}", "Address": "127.0.0.1", "Service": service}


def fill(consul: Consul, instances: int, services: int, batch: int, connections: int) -> float:
    bodies = [registration(number, services) for number in range(instances)]
    if batch == 1:
        return put_all(consul.port, "/v1/catalog/register", bodies, connections)
    steps = [
        {"Service": {"Verb": "set", "Node": b["Node"], "Service": b["Service"]}} for b in bodies
    ]
    batches = [steps[at : at + batch] for at in range(NODES, instances, batch)]
    nodes_s = put_all(consul.port, "/v1/catalog/register", bodies[:NODES], connections)
    return nodes_s + put_all(consul.port, "/v1/txn", batches, connections)


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().split()
    return (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")


def wait_for(waypost: Waypost, instances: int) -> float:
    began = time.monotonic()
    while waypost.request("GET", "/api/v1/status")["instances"] < instances:
        time.sleep(0.05)
    return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    defaults = {"instances": 100_000, "services": 100, "batch": 1, "connections": 32, "seconds": 30}
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    given = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        Consul(Path(folder, "consul")) as consul,
        Waypost(Path(folder, "waypost")) as waypost,
    ):
        filled_s = fill(consul, given.instances, given.services, given.batch, given.connections)
        print(f"filling Consul: {filled_s:.1f} s", flush=True)
        with sync_of(consul, waypost, "--both-ways") as sync:
            copied_s, pid = wait_for(waypost, given.instances), sync.process.pid
            print(f"initial copy: {copied_s:.1f} s, ratio {copied_s / filled_s:.2f}", flush=True)
            time.sleep(10)
            before_s = cpu_s(pid)
            time.sleep(given.seconds)
            print(f"idle: {(cpu_s(pid) - before_s) / given.seconds:.2%} of a core")
            before_s, began, delays = cpu_s(pid), time.monotonic(), []
            numbers = Random(1).sample(range(given.instances, 2 * given.instances), given.seconds)
            while numbers and time.monotonic() - began < given.seconds:
                body = registration(numbers.pop(), given.services)
                consul.request("PUT", "/v1/catalog/register", json=body)
                delays.append(wait_for(waypost, given.instances + len(delays) + 1))
                time.sleep(max(0, 1 - delays[-1]))
            share = (cpu_s(pid) - before_s) / (time.monotonic() - began)
            print(
                f"{len(delays)} changes: {share:.2%} of a core, median delay "
                f"{statistics.median(delays):.2f} s"
            )
            pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
            print(f"memory: {pages * os.sysconf('SC_PAGESIZE') >> 20} MiB")


if __name__ == "__main__":
    main()
