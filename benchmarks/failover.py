"""Measure a client's write outage after its node fails. This needs root.

An open-loop client sends 200 writes per second without waiting for earlier writes, and retries each
write until it is acknowledged. The result is the longest gap between acknowledgments around each
fault. Each member has its own network namespace, and a partition silently drops all its packets.
An isolated member loses only the packets to and from its peers, and still responds to the client.

Waypost is accessed through the client library, which has the addresses of all three nodes and is
connected to the one that fails. etcd is accessed through grpcio, and its writes go to all members
in turn. A write moves to the next member after an error or a one-second timeout.

The failures of the leader are compared with etcd. The other faults are compared with a paused
leader in the same run. WAYPOST_BENCH_ETCD names the executable of etcd.
"""

import asyncio
import logging
import os
import random
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from itertools import count, pairwise, permutations
from pathlib import Path
from typing import Literal, NamedTuple

lazy import grpc.aio

import waypost
from benchmarks import load
from benchmarks.calls.report import Table, format_table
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
from benchmarks.rounds import Figures
from benchmarks.servers import PYTHON, etcd_version
from waypost.errors import Unavailable


class Fault(NamedTuple):
    title: str
    kind: Literal["kill", "pause", "partition", "isolation"]
    role: Literal["leader", "follower", "member"]
    """The role of the node that fails. On the etcd engine, every node is a member."""


KILLED, PAUSED, PARTITIONED = "Killed leader", "Paused leader", "Partitioned leader"
LEADER_FAULTS = (
    Fault(KILLED, "kill", "leader"),
    Fault(PAUSED, "pause", "leader"),
    Fault(PARTITIONED, "partition", "leader"),
)
OTHER_FAULTS = (
    Fault("Isolated leader", "isolation", "leader"),
    Fault("Paused follower", "pause", "follower"),
    Fault("Partitioned follower", "partition", "follower"),
    Fault("Isolated follower", "isolation", "follower"),
)
PAUSED_MEMBER = Fault("Paused node", "pause", "member")
TARGET = 1.25
"""The longest outage after any other fault, as a multiple of that after a paused leader."""
HUB = "10.77.0.254"
ROUNDS = 5
RATE = 200
BEFORE_S = 3.5
"""The pause before each fault. A node that the previous fault has paused counts as overloaded for
2 s, and needs up to another second to tell its clients that this has ended."""
GIVE_UP_S = 15.0
"""The deadline of a write. It allows for several failed elections."""
INSTANCES = 64
Send = Callable[[int], Awaitable[None]]


class Client(NamedTuple):
    send: Send
    uses_node: Callable[[], Awaitable[bool]]
    """Returns whether the writes still go to the node that is about to fail."""


Opening = Callable[[Cluster, str], AbstractAsyncContextManager[Client]]


class Outages(NamedTuple):
    rounds: list[Figures]
    """The outage in milliseconds for each fault."""
    sent: int
    failed: int


def main() -> int:
    """Print the tables. Return 1 if a target is missed, else 0."""
    logging.getLogger("waypost").setLevel(logging.ERROR)  # Lost connections are expected.
    if os.geteuid():
        print("Skipped, because network namespaces need root.")
        return 0

    etcd = os.environ.get("WAYPOST_BENCH_ETCD", "etcd").split(",")[-1]
    if not etcd_version(etcd):
        print("Skipped, because etcd is not installed. Run 'apt-get install etcd-server'.")
        return 0

    text, is_met = compare(etcd, "etcd", ROUNDS)
    print(text)
    return 0 if is_met else 1


def compare(etcd: str, etcd_name: str, rounds: int) -> tuple[str, bool]:
    """Measure all faults, and return the results as Markdown and whether they meet the target."""
    raft, paxos = (_measure_ours(engine, rounds) for engine in ("raft", "paxos"))
    on_etcd = _measure_etcd_engine(etcd, rounds)
    with _network() as machines, etcd_cluster(etcd, machines) as cluster:
        theirs = asyncio.run(_rounds(cluster, machines, _through_grpc, LEADER_FAULTS, rounds))

    with_leader = {"Raft": raft, "Paxos": paxos, etcd_name: theirs}
    leader_rows = {name: _rows(each, LEADER_FAULTS) for name, each in with_leader.items()}
    tables = [
        Table("Write outage, ms", leader_rows, {}),
        _against_paused_leader({"Raft": (raft, raft), "Paxos": (paxos, paxos)}, OTHER_FAULTS),
        _against_paused_leader({"etcd engine": (on_etcd, raft)}, [PAUSED_MEMBER]),
    ]
    texts, verdicts = zip(*map(format_table, tables), strict=True)

    runs = with_leader | {"the etcd engine": on_etcd}
    counts = [f"{each.failed:,} of {each.sent:,} with {name}" for name, each in runs.items()]
    return "\n\n".join([*texts, f"Failed writes: {', '.join(counts)}."]), all(verdicts)


def _rows(outages: Outages, faults: Sequence[Fault]) -> list[Figures]:
    return [{fault.title: figures[fault.title] for fault in faults} for figures in outages.rounds]


def _against_paused_leader(
    columns: Mapping[str, tuple[Outages, Outages]], faults: Sequence[Fault]
) -> Table:
    """Build a table from each column's outages, and those that have its paused leader."""
    ratio_titles = {fault: f"{fault.title}, relative to a paused leader" for fault in faults}
    results: dict[str, list[Figures]] = {}
    for name, (outages, baseline) in columns.items():
        paused_ms = statistics.median(each[PAUSED] for each in baseline.rounds)
        results[name] = [{} for _ in outages.rounds]
        for row, figures in zip(results[name], outages.rounds, strict=True):
            for fault, ratio_title in ratio_titles.items():
                row[f"{fault.title}, ms"] = figures[fault.title]
                row[ratio_title] = figures[fault.title] / paused_ms
    return Table("Write outage", results, dict.fromkeys(ratio_titles.values(), TARGET))


def _measure_ours(engine: str, rounds: int) -> Outages:
    faults = (*LEADER_FAULTS, *OTHER_FAULTS)
    with (
        _network() as machines,
        our_cluster(engine, PYTHON, "--insecure", machines=machines) as ours,
    ):
        return asyncio.run(_rounds(ours, machines, _through_the_library, faults, rounds))


def _measure_etcd_engine(etcd: str, rounds: int) -> Outages:
    with (
        _network() as machines,
        etcd_cluster(etcd, dict.fromkeys(NAMES, Machine(HUB))) as store,
        our_cluster("raft", PYTHON, "--insecure", machines=machines) as ours,
    ):
        endpoints = ",".join(f"http://{store.native(name)}" for name in NAMES)
        switch = f"cluster switch --engine etcd --etcd {endpoints} --anyway"
        command = [PYTHON, "-m", "waypost", *switch.split(), "--server", ours.native("a")]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        return asyncio.run(_rounds(ours, machines, _through_the_library, [PAUSED_MEMBER], rounds))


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
        _ip(f"addr add {HUB}/24 dev hub")
        machines = {}
        for number, (name, file) in enumerate(files.items(), 1):
            machines[name] = host, prefix = Machine(f"10.77.0.{number}", ("nsenter", f"-n{file}"))
            _ip(f"link add wire-{name} type veth peer name eth0 netns {file}")
            _ip(f"link set wire-{name} master hub up")
            for command in "link set lo up", f"addr add {host}/24 dev eth0", "link set eth0 up":
                _ip(command, prefix)
        yield machines


@contextmanager
def _fault(cluster: Cluster, machines: Machines, fault: Fault, name: str) -> Iterator[None]:
    process = cluster.processes[name]
    if fault.kind == "kill":
        process.kill()
        yield
        process.wait()
        cluster.start(name)
    elif fault.kind == "pause":
        process.send_signal(signal.SIGSTOP)
        yield
        process.send_signal(signal.SIGCONT)
    elif fault.kind == "partition":
        _ip(f"link set wire-{name} nomaster")
        yield
        _ip(f"link set wire-{name} master hub")
    else:
        # The packets go to a hardware address that no interface has, so no error is reported.
        links = [pair for pair in permutations(NAMES, 2) if name in pair]
        nowhere = "lladdr 02:00:00:00:00:02 nud permanent"
        for sender, to in links:
            _ip(f"neigh replace {machines[to].host} dev eth0 {nowhere}", machines[sender].prefix)
        yield
        for sender, to in links:
            _ip(f"neigh del {machines[to].host} dev eth0", machines[sender].prefix)


async def _rounds(
    cluster: Cluster, machines: Machines, opening: Opening, faults: Sequence[Fault], times: int
) -> Outages:
    rounds: list[Figures] = [{} for _ in range(times)]
    sent = failed = 0
    for figures in rounds:
        for fault in faults:
            while fault.title not in figures:
                leader = await asyncio.to_thread(cluster.leader)
                others = [name for name in NAMES if name != leader]
                victim = leader if fault.role == "leader" else random.choice(others)
                if not victim:
                    continue

                async with opening(cluster, victim) as client:
                    writes = _OpenLoop()
                    sending = asyncio.create_task(writes.run(client.send))
                    await asyncio.sleep(BEFORE_S)
                    # After an election in the meantime, the node would have another role.
                    has_role = leader == await asyncio.to_thread(cluster.leader)
                    if has_role and await client.uses_node():
                        with _fault(cluster, machines, fault, victim):
                            figures[fault.title] = await writes.outage_s() * 1000
                    writes.is_running = False
                    await sending

                sent += writes.sent
                failed += writes.failed
                for name in NAMES:
                    await asyncio.to_thread(wait_for, partial(_is_listening, cluster, name), name)
                if fault.role != "member":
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
async def _through_the_library(cluster: Cluster, node: str) -> AsyncIterator[Client]:
    address = ",".join(map(cluster.native, NAMES))
    while True:  # The client chooses its node at random.
        async with waypost.connect(address, timeout=GIVE_UP_S, cache_dir=None) as registry:
            if not await _is_at(registry, node):
                continue
            registrations = [
                await registry.register("probe", host="127.0.0.1", port=9000 + n, ttl=0)
                for n in range(INSTANCES)
            ]

            async def send(
                number: int, entries: list[waypost.Registration] = registrations
            ) -> None:
                await entries[number % INSTANCES].set_health("passing", str(number))

            yield Client(send, partial(_is_at, registry, node))
            return


async def _is_at(registry: waypost.Registry, node: str) -> bool:
    return (await registry.status()).node == node


@asynccontextmanager
async def _through_grpc(cluster: Cluster, _node: str) -> AsyncIterator[Client]:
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

    async def uses_every_node() -> bool:
        return True

    yield Client(send, uses_every_node)
    for channel in channels:
        await channel.close()


if __name__ == "__main__":
    sys.exit(main())
