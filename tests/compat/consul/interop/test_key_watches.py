"""Blocking queries on a key or a prefix miss no change while nodes fail."""

import asyncio
import contextlib
import random
from pathlib import Path
from typing import Any

import httpx2
import pytest

from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.outside_gate("It runs for long, and the gate has the blocking queries.")

KEYS = [f"soak/{directory}/{number}" for directory in "ab" for number in range(3)]
PREFIXES = ["soak/", "soak/a/", "soak/b"]
RETRY_S = 0.02
"""Keeps a follower from spinning while nodes are down or have no leader."""


class Follower:
    """A client that follows a path with blocking queries, and fails over between nodes."""

    def __init__(self, nodes: list[NodeProcess], path: str, begins: int) -> None:
        self.path = path
        self.shown: dict[str, str] = {}
        self.responses = 0
        self._nodes = nodes[begins:] + nodes[:begins]
        self._index = 0

    async def run(self) -> None:
        async with httpx2.AsyncClient(timeout=20) as client:
            while True:
                url = f"http://{self._nodes[0].http}/v1/kv/{self.path}"
                try:
                    response = await client.get(f"{url}index={self._index}&wait=5s")
                except httpx2.HTTPError:
                    self._nodes.append(self._nodes.pop(0))
                    await asyncio.sleep(RETRY_S)
                    continue
                if response.status_code not in (200, 404):
                    await asyncio.sleep(RETRY_S)
                    continue
                index = int(response.headers["x-consul-index"])
                assert index >= self._index, f"{self.path}: {self._index}, then {index}"
                self._index = index
                self.responses += 1
                pairs: list[Any] = response.json() if response.status_code == 200 else []
                self.shown = {pair["Key"]: pair["Value"] for pair in pairs}


class Writer:
    """A client that changes keys at random, and counts the acknowledged changes."""

    def __init__(self, nodes: list[NodeProcess]) -> None:
        self._nodes = nodes
        self._rng = random.Random(5)
        self.changes = 0

    async def run(self) -> None:
        async with httpx2.AsyncClient(timeout=10) as client:
            while True:
                await self._change(client)
                await asyncio.sleep(0.005)  # This paces the writes.

    async def write(self, count: int) -> None:
        """Wait until ``count`` more changes have been acknowledged."""
        target = self.changes + count
        await wait_until(lambda: self.changes >= target)

    async def state(self, client: httpx2.AsyncClient) -> dict[str, str]:
        """Return all keys from a consistent read."""
        response = await client.get(f"http://{self._nodes[0].http}/v1/kv/soak/?recurse&consistent")
        if response.status_code == 404:
            return {}
        return {pair["Key"]: pair["Value"] for pair in response.raise_for_status().json()}

    async def _change(self, client: httpx2.AsyncClient) -> None:
        rng = self._rng
        url = f"http://{rng.choice(self._nodes).http}/v1/kv/"
        key = rng.choice(KEYS)
        with contextlib.suppress(httpx2.HTTPError):
            match rng.randrange(10):
                case 0:
                    response = await client.delete(f"{url}{key}")
                case 1:
                    response = await client.delete(f"{url}{rng.choice(PREFIXES)}?recurse")
                case _:
                    response = await client.put(f"{url}{key}", content=b"%d" % self.changes)
            self.changes += response.status_code == 200


async def test_key_watches_miss_no_change_while_nodes_fail(
    tmp_path: Path,
) -> None:
    cluster = ClusterProcesses(tmp_path)

    try:
        cluster.start()
        nodes = list(cluster.nodes.values())
        paths = [f"{key}?" for key in KEYS] + [f"{prefix}?recurse&" for prefix in PREFIXES]
        followers = [Follower(nodes, path, n % 3) for n, path in enumerate(paths * 3)]
        running = [asyncio.create_task(each.run()) for each in followers]
        writer = Writer(nodes)
        writing = asyncio.create_task(writer.run())
        try:
            for turn in range(3):
                await writer.write(50)
                lost = await cluster.leader() if turn < 2 else None
                for node in nodes if lost is None else [lost]:
                    node.kill()
                for node in nodes if lost is None else [lost]:
                    node.begin()
                for node in nodes if lost is None else [lost]:
                    await asyncio.to_thread(node.wait_ready)
            await writer.write(25)
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)
            await cluster.leader()
            await follow_up(followers, running, writer)
        finally:
            for task in [writing, *running]:
                task.cancel()
            await asyncio.gather(writing, *running, return_exceptions=True)
        assert writer.changes > 100
        assert min(each.responses for each in followers) > 10
    finally:
        cluster.stop()


async def follow_up(
    followers: list[Follower], running: list[asyncio.Task[None]], writer: Writer
) -> None:
    """Wait until every follower has the final state, without a further write."""

    async def is_current() -> bool:
        for task in running:
            if task.done():
                task.result()
        with contextlib.suppress(httpx2.HTTPError):
            last = await writer.state(client)
            return all(each.shown == expected(each.path, last) for each in followers)
        return False

    async with httpx2.AsyncClient(timeout=10) as client:
        await wait_until(is_current, lambda: [(each.path, each.shown) for each in followers])


def expected(path: str, state: dict[str, str]) -> dict[str, str]:
    name, _, flags = path.partition("?")
    return {
        key: value
        for key, value in state.items()
        if (key.startswith(name) if flags else key == name)
    }
