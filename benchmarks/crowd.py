"""Measure how fast thousands of clients recover from node failures, and how evenly they spread.

Each client has its own connection to a three-node cluster, registers one instance and watches
another service. The clients run in three processes on the same machine as the nodes, so the CPU is
the bottleneck. Set ``WAYPOST_BENCH_CLIENTS`` to change the number of clients.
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
"""The time limit for the initial registration, which takes minutes on two cores."""
BACK_S_MAX = 120.0
"""The time limit for recovering from a fault, far above the expected few seconds."""
STEADY_S = 3.0
"""How long all sessions must stay attached, so that a brief recovery does not count."""
SPREAD_S = 60.0
"""The time that the nodes get to rebalance their clients after a rolling restart."""


def main() -> None:
    with our_cluster("raft") as cluster, contextlib.ExitStack() as stack:
        began = time.monotonic()
        for first in range(PROCESSES):
            numbers = [str(first), ",".join(map(cluster.native, NAMES))]
            clients = subprocess.Popen([PYTHON, "-m", "benchmarks.crowd", *numbers])
            stack.callback(clients.wait)
            stack.callback(clients.kill)
        _show(cluster, "initial registration", began, REGISTERED_S_MAX)

        leader = cluster.leader()
        began = _kill(cluster, [leader])
        _show(cluster, "kill -9 of the leader", began)
        cluster.start(leader)
        for name in NAMES:
            cluster.processes[name].terminate()
            cluster.processes[name].wait()
            cluster.start(name)
            wait_for(lambda: takes_writes(cluster), "a leader")
        _show(cluster, "rolling restart", time.monotonic())
        time.sleep(SPREAD_S)
        _show(cluster, "one minute later", time.monotonic())

        stopped, began = cluster.processes[cluster.leader()], time.monotonic()
        stopped.send_signal(signal.SIGSTOP)
        time.sleep(5)
        stopped.send_signal(signal.SIGCONT)
        _show(cluster, "leader paused for 5 s", began)
        began = _kill(cluster, NAMES)
        for name in NAMES:
            cluster.start(name)
        _show(cluster, "kill -9 of all nodes", began)


def _kill(cluster: OurCluster, names: "list[str] | tuple[str, ...]") -> float:
    for name in names:
        cluster.processes[name].kill()
    for name in names:
        cluster.processes[name].wait()
    return time.monotonic()


def _show(cluster: OurCluster, what: str, began: float, s_max: float = BACK_S_MAX) -> None:
    """Wait until every client has a stable session, then print how long that took."""
    back = time.monotonic()
    while time.monotonic() - back < STEADY_S:
        if time.monotonic() - began > s_max:
            print(f"  {what}: some clients are missing after {s_max:g} s: {_sessions(cluster)}")
            return
        time.sleep(0.1)
        if sum(_sessions(cluster).values()) < CLIENTS:
            back = time.monotonic()
    shares = ", ".join(f"{name} {count}" for name, count in _sessions(cluster).items())
    most = max(_memory_mb(each.pid) for each in cluster.processes.values() if each.poll() is None)
    print(
        f"  {what}: all connected after {back - began:.1f} s ({shares}), peak {most} MB", flush=True
    )


def _sessions(cluster: OurCluster) -> dict[str, int]:
    """Return the number of client sessions on each reachable node."""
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
    """Run every third client, starting at index ``first``, until the process is killed."""
    async with contextlib.AsyncExitStack() as stack:
        for number in range(first, CLIENTS, PROCESSES):
            client = await stack.enter_async_context(waypost.connect(address, cache_dir=None))
            await client.register(
                f"s-{number % SERVICES}", id=f"i-{number}", host="127.1.0.1", port=1
            )
            await client.service(f"s-{(number + 7) % SERVICES}").ready()
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.getLogger("waypost").setLevel(logging.CRITICAL)  # Lost connections are expected.
    asyncio.run(_clients(int(sys.argv[1]), sys.argv[2]))
