"""Measure the write outage after the leader is killed, paused or partitioned. This needs root.

An open-loop client sends 200 writes per second without waiting for earlier writes, and retries each
write until it is acknowledged. The result is the longest gap between acknowledgments around each
fault. Each member has its own network namespace, and a partition silently drops all its packets.

Waypost is accessed through the client library, which has the addresses of all three nodes and is
connected to the leader. etcd is accessed through grpcio, and its writes go to all members in turn.
A write moves to the next member after an error or a one-second timeout.
"""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import NamedTuple

lazy import grpc.aio

import waypost
from benchmarks import load
from benchmarks.clusters import (
    NAMES,
    Cluster,
    Machine,
    Machines,
    etcd_cluster,
    our_cluster,
    takes_writes,
    wait_for,
)
from benchmarks.rounds import Figures, format_median
from benchmarks.servers import PYTHON, etcd_version
from waypost.errors import Unavailable

KILLED, PAUSED, PARTITIONED = FAULTS = "Killed leader", "Paused leader", "Partitioned leader"
ROUNDS = 5
RATE = 200
BEFORE_S = 1.0
"""The pause before each fault, so that writes are flowing steadily when the leader fails."""
GIVE_UP_S = 15.0
"""The deadline of a write. It allows for several failed elections."""
INSTANCES = 64
Send = Callable[[int], Awaitable[None]]
Opening = Callable[[Cluster], AbstractAsyncContextManager[Send]]


class Outages(NamedTuple):
    rounds: list[Figures]
    """The outage in milliseconds for each fault."""
    sent: int
    failed: int


def main() -> None:
    logging.getLogger("waypost").setLevel(logging.ERROR)  # Lost connections are expected.
    if os.geteuid():
        print("Skipped, because network namespaces need root.")
        return
    for engine in ("raft", "paxos", "etcd"):
        if engine == "etcd" and not etcd_version():
            print("Skipped etcd, which is not installed. Run 'apt-get install etcd-server'.")
            continue
        rounds, sent, failed = measure(engine, ROUNDS)
        print(f"{engine}: {failed} of {sent} writes failed.")
        for fault in FAULTS:
            print(f"  {fault}: {format_median([each[fault] for each in rounds])} ms", flush=True)


def measure(engine: str, rounds: int, etcd: str = "etcd") -> Outages:
    with _network() as machines:
        if engine == "etcd":
            with etcd_cluster(etcd, machines) as other:
                return asyncio.run(_rounds(other, _through_grpc, rounds))
        with our_cluster(engine, PYTHON, "--insecure", machines=machines) as cluster:
            return asyncio.run(_rounds(cluster, _through_the_library, rounds))


def _ip(arguments: str, prefix: tuple[str, ...] = ()) -> None:
    subprocess.run([*prefix, "ip", *arguments.split()], check=True)


@contextmanager
def _network() -> Iterator[Machines]:
    """Move this thread to a private network, with a bridge to one namespace for each member."""
    with ExitStack() as stack:

        def current() -> int:
            return stack.enter_context(Path("/proc/thread-self/ns/net").open("rb")).fileno()

        stack.callback(os.setns, current(), os.CLONE_NEWNET)
        files = {}
        for name in NAMES:
            os.unshare(os.CLONE_NEWNET)
            files[name] = f"/proc/{os.getpid()}/fd/{current()}"

        os.unshare(os.CLONE_NEWNET)
        _ip("link set lo up")
        # Without a fixed address, a bridge changes it when a port leaves.
        _ip("link add hub address 02:00:00:00:00:01 up type bridge")
        _ip("addr add 10.77.0.254/24 dev hub")
        machines = {}
        for number, (name, file) in enumerate(files.items(), 1):
            machines[name] = host, prefix = Machine(f"10.77.0.{number}", ("nsenter", f"-n{file}"))
            _ip(f"link add wire-{name} type veth peer name eth0 netns {file}")
            _ip(f"link set wire-{name} master hub up")
            for command in "link set lo up", f"addr add {host}/24 dev eth0", "link set eth0 up":
                _ip(command, prefix)
        yield machines


@contextmanager
def _fault(cluster: Cluster, fault: str, name: str) -> Iterator[None]:
    process = cluster.processes[name]
    if fault == KILLED:
        process.kill()
        yield
        process.wait()
        cluster.start(name)
    elif fault == PAUSED:
        process.send_signal(signal.SIGSTOP)
        yield
        process.send_signal(signal.SIGCONT)
    else:
        _ip(f"link set wire-{name} nomaster")
        yield
        _ip(f"link set wire-{name} master hub")


async def _rounds(cluster: Cluster, opening: Opening, times: int) -> Outages:
    rounds: list[Figures] = [{} for _ in range(times)]
    sent = failed = 0
    for fault in FAULTS:
        for figures in rounds:
            while fault not in figures:
                async with opening(cluster) as send:
                    writes = _OpenLoop()
                    leader = await asyncio.to_thread(cluster.leader)
                    sending = asyncio.create_task(writes.run(send))
                    await asyncio.sleep(BEFORE_S)
                    # After an election in the meantime, the client would be at a follower.
                    if leader and leader == await asyncio.to_thread(cluster.leader):
                        with _fault(cluster, fault, leader):
                            figures[fault] = await writes.outage_s() * 1000
                    writes.is_running = False
                    await sending
                sent, failed = sent + writes.sent, failed + writes.failed
                for name in NAMES:
                    await asyncio.to_thread(wait_for, partial(_is_listening, cluster, name), name)
                await asyncio.to_thread(wait_for, partial(takes_writes, cluster), "a leader")
    return Outages(rounds, sent, failed)


def _is_listening(cluster: Cluster, name: str) -> bool:
    host, port = cluster.native(name).split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


class _OpenLoop:
    """Sends writes at a fixed rate and records the time of each acknowledgment."""

    def __init__(self) -> None:
        self.completed: list[float] = []
        self.sent = 0
        self.failed = 0
        self.is_running = True

    async def run(self, send: Send) -> None:
        under_way: set[asyncio.Task[None]] = set()
        begun = time.perf_counter()
        while self.is_running:
            while self.sent < (time.perf_counter() - begun) * RATE:
                task = asyncio.ensure_future(self._one(send, self.sent))
                under_way.add(task)
                task.add_done_callback(under_way.discard)
                self.sent += 1
            await asyncio.sleep(1 / RATE)
        await asyncio.gather(*under_way)

    async def _one(self, send: Send, number: int) -> None:
        try:
            async with asyncio.timeout(GIVE_UP_S):
                await send(number)
        except TimeoutError, Unavailable:
            self.failed += 1
        else:
            self.completed.append(time.perf_counter())

    async def outage_s(self) -> float:
        """Wait until writes flow again after a fault, and return the longest gap between them."""
        before = len(self.completed)
        async with asyncio.timeout(GIVE_UP_S):
            while len(self.completed) < before + RATE // 2:
                await asyncio.sleep(0.05)
        await asyncio.sleep(0.25)  # The backlog alone does not show that new writes succeed.
        times = [*self.completed[before - 1 :], time.perf_counter()]
        return max(later - at for at, later in pairwise(times))


@asynccontextmanager
async def _through_the_library(cluster: Cluster) -> AsyncIterator[Send]:
    address = ",".join(map(cluster.native, NAMES))
    while True:  # The client chooses its node at random.
        async with waypost.connect(address, timeout=GIVE_UP_S, cache_dir=None) as registry:
            if (await registry.status()).role != "leader":
                continue
            registrations = [
                await registry.register("probe", host="127.0.0.1", port=9000 + n, ttl=0)
                for n in range(INSTANCES)
            ]

            async def send(
                number: int, entries: list[waypost.Registration] = registrations
            ) -> None:
                await entries[number % INSTANCES].set_health("passing", str(number))

            yield send
            return


@asynccontextmanager
async def _through_grpc(cluster: Cluster) -> AsyncIterator[Send]:
    channels = [grpc.aio.insecure_channel(cluster.native(name)) for name in NAMES]
    calls: list[grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = [
        channel.unary_unary("/etcdserverpb.KV/Put") for channel in channels
    ]

    async def send(number: int) -> None:
        put = load.put_request(load.instance(number))
        for attempt in count(number):
            try:
                await calls[attempt % len(calls)](put, timeout=1.0)
                return
            except grpc.aio.AioRpcError:
                await asyncio.sleep(0.01)

    yield send
    for channel in channels:
        await channel.close()


if __name__ == "__main__":
    main()
