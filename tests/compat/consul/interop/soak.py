"""Check that blocking queries miss no change and indexes never decrease while leaders are killed.

    python -m tests.compat.consul.interop.soak --seconds 600 --watchers 200

Each watcher follows one service with blocking queries, except that one in twenty follows the list
of all services. When its node is killed, a watcher moves to another of the three nodes and keeps
its index. A service changes again only after all its watchers have seen the previous change, so a
later wake-up cannot hide a lost one. The leader is killed and restarted periodically.
"""

import argparse
import asyncio
import contextlib
import json
import random
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx2

from tests.support.process_cluster import ClusterProcesses

NOTIFY_DEADLINE_S = 20.0
"""The time in which a watcher must see a change. It allows for an election and a restart."""
RETRY_S = 0.05
"""Keeps a client from spinning while a node is down or has no leader."""
WAIT = "45s"
SERVICES_PER_WRITER = 8
WRITERS = 5


class Report:
    """The counts and violations of one run."""

    def __init__(self) -> None:
        self.changes = 0
        self.responses = 0
        self.needless = 0
        """Early responses without a change, while all nodes were up."""
        self.kills = 0
        self.slowest_s = 0.0
        self.lost: list[str] = []
        self.backwards: list[str] = []

    def __str__(self) -> str:
        return (
            f"{self.changes} changes, {self.responses} responses ({self.needless} needless), "
            f"{self.kills} kills, slowest notification {self.slowest_s:.2f} s, "
            f"{len(self.lost)} wake-ups lost, {len(self.backwards)} indexes backwards"
        )


class Watcher:
    """Follows one path with blocking queries."""

    path = ""

    def __init__(self, soak: Soak) -> None:
        self._soak = soak
        self.shown: Any = None
        self.index = 0
        self.notified = asyncio.Event()

    async def run(self) -> None:
        while True:
            try:
                await self._request()
            except httpx2.HTTPError, OSError:
                await asyncio.sleep(RETRY_S)

    def has_received(self, service: str, state: dict[str, str]) -> bool:
        """Return True if the watcher has received this state of the service."""
        raise NotImplementedError

    def watches(self, service: str) -> bool:
        """Return True if a change of the service affects the watcher's path."""
        raise NotImplementedError

    def read(self, response: Any) -> Any:
        """Return the part of a response that the watcher compares."""
        raise NotImplementedError

    async def _request(self) -> None:
        report, since, begun = self._soak.report, self.index, time.monotonic()
        kills = report.kills
        url = f"http://{self._soak.any_node()}/v1/{self.path}"
        params = {"index": str(since), "wait": WAIT} if since else {}
        response = await self._soak.client.get(url, params=params)
        if response.status_code != 200:
            await asyncio.sleep(RETRY_S)
            return
        report.responses += 1
        self.index = int(response.headers["x-consul-index"])
        if self.index < since:
            report.backwards.append(f"{self.path}: {since} then {self.index}")
        shown = self.read(response.json())
        if shown == self.shown and time.monotonic() - begun < 40 and kills == report.kills:
            report.needless += not self._soak.is_disturbed
        self.shown = shown
        self.notified.set()


class ServiceWatcher(Watcher):
    """Follows the instances of one service."""

    def __init__(self, soak: Soak, service: str) -> None:
        super().__init__(soak)
        self._service = service
        self.path = f"health/service/{service}"

    def has_received(self, service: str, state: dict[str, str]) -> bool:
        return bool(self.shown == {f"{service}-{key}": value for key, value in state.items()})

    def watches(self, service: str) -> bool:
        return service == self._service

    def read(self, response: Any) -> Any:
        return {each["Service"]["ID"]: each["Service"]["Meta"]["v"] for each in response}


class TableWatcher(Watcher):
    """Follows the list of services and their tags."""

    path = "catalog/services"

    def has_received(self, service: str, state: dict[str, str]) -> bool:
        return bool(self.shown.get(service, []) == sorted(state.values()))

    def watches(self, service: str) -> bool:
        return True

    def read(self, response: Any) -> Any:
        return response


class Soak:
    """Runs the writers and the watchers, and kills the leader periodically."""

    def __init__(self, cluster: ClusterProcesses, watchers: int, seed: int) -> None:
        self.report = Report()
        self.is_disturbed = True
        self._cluster = cluster
        self._random = random.Random(seed)
        self._state: dict[str, dict[str, str]] = {
            f"s-{writer}-{number}": {}
            for writer in range(WRITERS)
            for number in range(SERVICES_PER_WRITER)
        }
        names = list(self._state)
        self.watchers: list[Watcher] = [
            TableWatcher(self) if n % 20 == 19 else ServiceWatcher(self, names[n % len(names)])
            for n in range(watchers)
        ]
        self.client: httpx2.AsyncClient

    def any_node(self) -> str:
        running = [node.http for node in self._cluster.nodes.values() if node.is_running]
        return self._random.choice(running)

    async def run(self, seconds: float, kill_every_s: float) -> Report:
        limits = httpx2.Limits(max_connections=1000, max_keepalive_connections=1000)
        async with httpx2.AsyncClient(timeout=70, limits=limits) as self.client:
            tasks = [asyncio.create_task(watcher.run()) for watcher in self.watchers]
            try:
                async with asyncio.timeout(60):
                    for watcher in self.watchers:
                        await watcher.notified.wait()
                self.is_disturbed = False
                deadline = time.monotonic() + seconds
                async with asyncio.TaskGroup() as group:
                    for writer in range(WRITERS):
                        group.create_task(self._write(writer, deadline))
                    group.create_task(self._kill_leaders(deadline, kill_every_s))
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
        return self.report

    async def _write(self, writer: int, deadline: float) -> None:
        names = [name for name in self._state if name.startswith(f"s-{writer}-")]
        number = 0
        while time.monotonic() < deadline and not self.report.lost:
            number += 1
            name = self._random.choice(names)
            state = self._state[name]
            instance = f"i-{self._random.randrange(4)}"
            if instance in state and self._random.random() < 0.4:
                await self._put(f"/v1/agent/service/deregister/{name}-{instance}", None)
                del state[instance]
            else:
                body = {
                    "ID": f"{name}-{instance}",
                    "Name": name,
                    "Address": "127.1.0.1",
                    "Port": 80,
                    "Tags": [f"{writer}.{number}"],
                    "Meta": {"v": f"{writer}.{number}"},
                }
                await self._put("/v1/agent/service/register", body)
                state[instance] = f"{writer}.{number}"
            self.report.changes += 1
            await self._wait_for_watchers(name)
            await asyncio.sleep(self._random.uniform(0, 0.05))  # This paces the writes.

    async def _put(self, path: str, body: Any) -> None:
        """Retry a write until a node acknowledges it."""
        while True:
            url = f"http://{self.any_node()}{path}"
            with contextlib.suppress(httpx2.HTTPError, OSError):
                response = await self.client.put(url, json=body, params={"node": "soak"}, timeout=5)
                if response.status_code == 200 or (response.status_code == 404 and body is None):
                    return
            await asyncio.sleep(RETRY_S)

    async def _wait_for_watchers(self, name: str) -> None:
        begun = time.monotonic()
        state = self._state[name]
        for watcher in self.watchers:
            if not watcher.watches(name):
                continue
            while not watcher.has_received(name, state):
                watcher.notified.clear()
                left = begun + NOTIFY_DEADLINE_S - time.monotonic()
                try:
                    async with asyncio.timeout(left):
                        await watcher.notified.wait()
                except TimeoutError:
                    lost = f"{watcher.path} at {watcher.index}: {watcher.shown}"
                    self.report.lost.append(f"{lost}, and {name} is {state}")
                    return
        self.report.slowest_s = max(self.report.slowest_s, time.monotonic() - begun)

    async def _kill_leaders(self, deadline: float, every_s: float) -> None:
        while time.monotonic() + every_s < deadline:
            await asyncio.sleep(every_s)
            self.is_disturbed = True
            leader = await self._cluster.leader()
            await asyncio.to_thread(leader.kill)
            self.report.kills += 1
            await asyncio.sleep(self._random.uniform(0.5, 2))  # The duration of the outage.
            leader.begin()
            await asyncio.to_thread(leader.wait_ready)
            await self._cluster.leader()
            await asyncio.sleep(1)  # Early responses still count as part of the recovery.
            self.is_disturbed = False


@contextlib.asynccontextmanager
async def run_soak(directory: Path, watchers: int, seed: int) -> AsyncIterator[Soak]:
    cluster = ClusterProcesses(directory, "--with", "consul")
    try:
        await asyncio.to_thread(cluster.start)
        yield Soak(cluster, watchers, seed)
    finally:
        cluster.stop()


async def run(
    directory: Path, *, seconds: float, watchers: int, kill_every_s: float, seed: int
) -> Report:
    async with run_soak(directory, watchers, seed) as soak:
        return await soak.run(seconds, kill_every_s)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--watchers", type=int, default=200)
    parser.add_argument("--kill-every", type=float, default=30)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    args = parser.parse_args()
    print(json.dumps(vars(args)), flush=True)
    with tempfile.TemporaryDirectory() as directory:
        report = asyncio.run(
            run(
                Path(directory),
                seconds=args.seconds,
                watchers=args.watchers,
                kill_every_s=args.kill_every,
                seed=args.seed,
            )
        )
    print(report)
    for line in (*report.lost, *report.backwards):
        print(line)
    return 1 if report.lost or report.backwards else 0


if __name__ == "__main__":
    sys.exit(main())
