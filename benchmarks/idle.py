"""Measure the CPU time of idle secured clients, in the clients and in their node.

Each client has one registration and two watches. The clients are measured in two ways, because a
process that sleeps between its timers pays several times more for each of them: many asyncio
clients in one process, and blocking clients that each have their own process.

The clients run this file as a script with the measured build, so they use only the public API.
"""

import asyncio
import contextlib
import itertools
import math
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import waypost

SHAPES = {"in one process": (1, 500), "in their own processes": (20, 1)}
"""The number of processes, and the number of clients in each."""
SERVICES = 50
SETTLE_S = 4.0
"""The wait after the last registration, during which the clients write their disk caches."""
SECONDS = 20.0
"""The duration of a measurement. It is a multiple of the longest timer of an idle client."""
EMPTY_S = 5.0
"""How long the node is measured without clients. That cost is not attributed to the clients."""


class Cost(NamedTuple):
    """The CPU time of one idle client, in microseconds per second."""

    client_us: float
    node_us: float


def speeds(python: str = sys.executable) -> dict[str, float]:
    """Return the number of idle clients that fill one core, for the build that ``python`` runs."""
    return {
        f"idle clients per core, {shape}": 1e6 / sum(cost) for shape, cost in costs(python).items()
    }


def costs(python: str = sys.executable) -> dict[str, Cost]:
    """Return the cost of an idle client in each shape, for the build that ``python`` runs."""
    return rounds(python, 1)[0]


def rounds(python: str, count: int) -> list[dict[str, Cost]]:
    """Start the clients of all shapes, and measure their cost in ``count`` consecutive periods."""
    from benchmarks import tls
    from benchmarks.servers import ours

    found: list[dict[str, Cost]] = []
    with (
        tls.secret_option() as secret,
        ours(*secret, *tls.HIGH_LIMITS, python=python) as node,
        contextlib.ExitStack() as stack,
    ):
        connection_string = tls.enforce(node.native, secret)
        time.sleep(SETTLE_S)
        (empty_us,) = _us_per_s([node.process.pid], EMPTY_S)
        pids, total = dict[str, list[int]](), 0
        for shape, (processes, each) in SHAPES.items():
            firsts = range(total, total + processes * each, each)
            pids[shape] = [_start(stack, python, connection_string, n, each) for n in firsts]
            total = firsts.stop
        time.sleep(SETTLE_S)
        everyone = [node.process.pid, *itertools.chain(*pids.values())]
        for _ in range(count):
            used_us = dict(zip(everyone, _us_per_s(everyone, SECONDS), strict=True))
            share_us = (used_us[node.process.pid] - empty_us) / total
            found.append(
                {
                    shape: Cost(
                        sum(used_us[pid] for pid in pids[shape]) / math.prod(size), share_us
                    )
                    for shape, size in SHAPES.items()
                }
            )
    return found


def main() -> None:
    for shape, cost in costs().items():
        print(
            f"  an idle client, {shape}: {sum(cost):.0f} µs of CPU per second "
            f"({cost.client_us:.0f} in the client, {cost.node_us:.0f} in the node)"
        )


def _start(stack: contextlib.ExitStack, python: str, address: str, first: int, count: int) -> int:
    """Start a process of clients, wait until they are ready, and return the process id."""
    # With -P, the modules in this directory do not hide the packages of the same name.
    command = [python, "-P", __file__, address, str(first), str(count)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.enter_context(process)
    assert process.stdout is not None
    if not process.stdout.readline():
        raise RuntimeError("The clients did not start.")
    return process.pid


def _us_per_s(pids: list[int], seconds: float) -> list[float]:
    before = [processor_ns(pid) for pid in pids]
    time.sleep(seconds)
    return [(processor_ns(pid) - ns) / seconds / 1000 for pid, ns in zip(pids, before, strict=True)]


def processor_ns(pid: int) -> int:
    """Return the CPU time of a process's live threads. ``/proc/PID/stat`` counts only 10 ms."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads)


def _names(number: int) -> list[str]:
    """Return the service that a client registers, followed by the two services that it watches."""
    return [f"bench-{(number + offset) % SERVICES}" for offset in range(3)]


async def _asyncio_clients(address: str, numbers: range) -> None:
    async with contextlib.AsyncExitStack() as stack:
        for number in numbers:
            own, *watched = _names(number)
            client = await stack.enter_async_context(waypost.connect(address, cache_dir=None))
            await client.register(own, id=f"i-{number}", host="127.0.0.1", port=1)
            for name in watched:
                watch = await stack.enter_async_context(client.watch(name))
                await watch.ready()
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


def _blocking_client(address: str, number: int) -> None:
    own, *watched = _names(number)
    with waypost.connect(address, cache_dir=None) as client:
        client.register(own, id=f"i-{number}", host="127.0.0.1", port=1)
        watches = [client.watch(name) for name in watched]
        for watch in watches:
            watch.ready()
        print("ready", flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    import logging

    logging.getLogger("waypost").setLevel(logging.ERROR)  # Nothing listens on the instances' port.
    _address, _first, _count = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    if _count == 1:
        _blocking_client(_address, _first)
    else:
        asyncio.run(_asyncio_clients(_address, range(_first, _first + _count)))
