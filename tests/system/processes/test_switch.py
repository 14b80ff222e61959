"""Switching engines under load is invisible to clients, with real processes and a real etcd."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import waypost
from tests.support.etcd import EtcdServer
from tests.support.process_cluster import ClusterProcesses, request
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.processes.steady_load import LoadClient, SteadyLoad, describe_verdict
from waypost._base.protocol.native.admin_wire import ClusterRequest

WATCHED = "watched"
PACE_S = 0.005
"""The pause between two writes to the watched service."""


class WatchedWrites:
    """One client registers instances in sequence, and a client of another node watches them."""

    def __init__(self, addresses: list[str]) -> None:
        self.written: list[tuple[str, int]] = []
        self.received: list[tuple[str, int]] = []
        self._addresses = addresses
        self._is_stopped = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> WatchedWrites:
        self._tasks = [asyncio.create_task(each) for each in (self._watch(), self._write())]
        await self._wait_for_changes(6)
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_stopped = True
        await self._tasks[1]
        await self._wait_for_changes(len(self.written))
        self._tasks[0].cancel()
        await asyncio.gather(self._tasks[0], return_exceptions=True)

    async def _wait_for_changes(self, count: int) -> None:
        def has_all() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return len(self.received) >= count

        await wait_until(has_all, f"the watcher has received {count} changes")

    async def _write(self) -> None:
        client = LoadClient("writer", self._addresses)
        while not self._is_stopped:
            name = f"w-{len(self.written)}"
            _, revision = await client.register(WATCHED, name, "4000")
            self.written.append((name, revision))
            await asyncio.sleep(PACE_S)
        await client.close()

    async def _watch(self) -> None:
        addresses = ",".join(reversed(self._addresses))
        async with waypost.connect(addresses, cache_dir=None, timeout=TIMEOUT_S) as registry:
            async for change in registry.watch(WATCHED):
                self.received.append((change.record.instance.id, change.record.revision))


class Pause(msgspec.Struct):
    """The effect of one switch on clients."""

    engine: str
    took_ms: float
    """The duration of the switch request, including its preflight checks."""
    longest_ms: float
    """The longest time for which a client received no linearizable response."""


async def switch(load: SteadyLoad, address: str, engine: str, etcd: EtcdServer) -> Pause:
    """Switch the engine under load, and measure how long clients waited."""
    await load.wait_for_responses(100)
    settings = {"endpoints": etcd.endpoint, "prefix": "/switch"} if engine == "etcd" else {}
    started = time.monotonic_ns()
    state = await request(address, ClusterRequest("switch", engine=engine, settings=settings))
    ended = time.monotonic_ns()
    assert state.engine == engine
    await load.wait_for_responses(200)
    later = time.monotonic_ns()
    _, longest = load.gaps(started, later)
    return Pause(engine, (ended - started) / 1e6, longest / 1e6)


async def stop_and_check(load: SteadyLoad, cluster: ClusterProcesses) -> None:
    await load.stop()
    assert not load.failed, load.failed[:5]
    await load.read_all_services(cluster.addresses)
    verdict = load.check_history()
    assert verdict.is_ok, describe_verdict(verdict)


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdServer]:
    server = EtcdServer(tmp_path).start()
    yield server
    server.stop()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterProcesses]:
    with ClusterProcesses(tmp_path) as cluster:
        yield cluster


@pytest.mark.parametrize(
    "engines", [["paxos", "etcd", "raft"], pytest.param(["etcd", "raft"], marks=pytest.mark.prove)]
)
async def test_switch_fails_no_request_and_repeats_no_change(
    cluster: ClusterProcesses, etcd: EtcdServer, engines: list[str]
) -> None:
    await cluster.wait_for_members("abc")
    load = SteadyLoad(cluster.addresses)
    async with WatchedWrites(cluster.addresses) as writes:
        pauses = [await switch(load, cluster.addresses[1], each, etcd) for each in engines]

    await stop_and_check(load, cluster)
    assert writes.received == writes.written
    print(*pauses, sep="\n")


@pytest.mark.prove
async def test_nodes_recover_from_crashes_in_an_etcd_epoch(
    cluster: ClusterProcesses, etcd: EtcdServer
) -> None:
    await cluster.wait_for_members("abc")
    leader = await cluster.leader()
    away, other = (node for node in cluster.nodes.values() if node is not leader)
    load = SteadyLoad(cluster.addresses)
    await load.wait_for_responses(50)
    away.kill()
    await load.wait_for_responses(50)
    settings = {"endpoints": etcd.endpoint, "prefix": "/switch"}
    await request(leader.address, ClusterRequest("switch", engine="etcd", settings=settings))
    await load.wait_for_responses(100)
    other.kill()
    await load.wait_for_responses(100)
    await asyncio.to_thread(other.start)
    await load.wait_for_responses(100)

    async def switch_back() -> bool:
        with contextlib.suppress(waypost.Unavailable):  # The restarted node is not reachable yet.
            await request(leader.address, ClusterRequest("switch", engine="raft"))
            return True
        return False

    await wait_until(switch_back, "the cluster has switched back to Raft")
    await load.wait_for_responses(100)
    await asyncio.to_thread(away.start)
    await load.wait_for_responses(100)

    await stop_and_check(load, cluster)
