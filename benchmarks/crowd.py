"""Thousands of clients on three nodes: how soon all are back when nodes fail, and how they spread.

Each client registers one instance and watches another service, over connections of its own.  They
run in three processes beside the nodes, so the machine's processors are what they wait for.
``WAYPOST_BENCH_CLIENTS`` says how many.
"""

import asyncio
import contextlib
import logging
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import waypost
from benchmarks.clusters import NAMES, OurCluster, our_cluster, takes_writes, wait_for
from benchmarks.servers import PYTHON

CLIENTS = int(os.environ.get("WAYPOST_BENCH_CLIENTS", "6000"))
SERVICES = 200
PROCESSES = 3
REGISTERED_S_MAX = 600.0
BACK_S_MAX = 120.0
STEADY_S = 3.0
SPREAD_S = 60.0


def main() -> None:
    with our_cluster("raft") as cluster, contextlib.ExitStack() as stack:
        began = time.monotonic()
        for first in range(PROCESSES):
            numbers = [str(first), ",".join(map(cluster.native, NAMES))]
            clients = subprocess.Popen([PYTHON, "-m", "benchmarks.crowd", *numbers])
            stack.callback(clients.wait)
            stack.callback(clients.kill)
        _show(cluster, "all registered", began, REGISTERED_S_MAX)

        leader = cluster.leader()
        began = _kill(cluster, [leader])
        _show(cluster, "kill -9 of the leader", began)
        cluster.start(leader)
        for name in NAMES:
            cluster.processes[name].terminate()
            cluster.processes[name].wait()
            cluster.start(name)
            wait_for(lambda: takes_writes(cluster), "a leader")
        _show(cluster, "a rolling restart", time.monotonic())
        time.sleep(SPREAD_S)
        _show(cluster, "a minute later", time.monotonic())

        stopped, began = cluster.processes[cluster.leader()], time.monotonic()
        stopped.send_signal(signal.SIGSTOP)
        time.sleep(5)
        stopped.send_signal(signal.SIGCONT)
        _show(cluster, "the leader stopped for 5 s", began)
        began = _kill(cluster, NAMES)
        for name in NAMES:
            cluster.start(name)
        _show(cluster, "a power cut", began)


def _kill(cluster: OurCluster, names: "list[str] | tuple[str, ...]") -> float:
    for name in names:
        cluster.processes[name].kill()
    for name in names:
        cluster.processes[name].wait()
    return time.monotonic()


def _show(cluster: OurCluster, what: str, began: float, s_max: float = BACK_S_MAX) -> None:
    """Wait until every client's session is at a node and stays there; tell how long it took."""
    back = time.monotonic()
    while time.monotonic() - back < STEADY_S:
        if time.monotonic() - began > s_max:
            print(f"  {what}: not all are back after {s_max:g} s: {_sessions(cluster)}")
            return
        time.sleep(0.1)
        if sum(_sessions(cluster).values()) < CLIENTS:
            back = time.monotonic()
    shares = ", ".join(f"{name} {count}" for name, count in _sessions(cluster).items())
    most = max(_memory_mb(each.pid) for each in cluster.processes.values() if each.poll() is None)
    print(f"  {what}: all back after {back - began:.1f} s; {shares}; {most} MB at most", flush=True)


def _sessions(cluster: OurCluster) -> dict[str, int]:
    """How many clients' sessions each node has that answers."""
    found = {}
    for name in NAMES:
        with contextlib.suppress(OSError):
            with urllib.request.urlopen(
                f"http://{cluster.http(name)}/metrics", timeout=2
            ) as response:
                count = re.search(
                    r"^waypost_sessions (\d+)", response.read().decode(), re.MULTILINE
                )
            found[name] = int(count[1]) if count else 0
    return found


def _memory_mb(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


async def _clients(first: int, address: str) -> None:
    """Every third client, from this one on, until the process is killed."""
    async with contextlib.AsyncExitStack() as stack:
        for number in range(first, CLIENTS, PROCESSES):
            client = await stack.enter_async_context(waypost.connect(address, cache_dir=None))
            await client.register(
                f"s-{number % SERVICES}", id=f"i-{number}", host="127.1.0.1", port=1
            )
            await client.service(f"s-{(number + 7) % SERVICES}").ready()
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.getLogger("waypost").setLevel(logging.CRITICAL)  # it is about losing nodes
    asyncio.run(_clients(int(sys.argv[1]), sys.argv[2]))
