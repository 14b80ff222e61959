"""Measure three sites of real nodes in network namespaces, with a one-way latency of 50 ms.

    python -m tests.system.processes.three_sites [--nodes 3] [--changes 1000] [--cut 60]

The program prints its results as JSON. It runs at site a, together with its clients. It writes to
the other sites over a link without latency, so a change is timed from just before the remote write
until a local consumer receives it. Cutting a link silently drops all packets, including those of
service calls.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from itertools import combinations
from pathlib import Path
from time import monotonic
from typing import Any

import httpx

import waypost
import waypost.integrations.httpx
from tests.system.processes.cluster import NodeProcess
from tests.system.processes.namespaces import Network, enter

HOSTS = {"a": "10.78.0.1", "b": "10.78.0.2", "c": "10.78.0.3"}
DELAY_MS = 50
PROVIDER = """
from aiohttp import web
async def answer(request): return web.Response(text=request.transport.get_extra_info("sockname")[0])
app = web.Application()
app.router.add_route("*", "/", answer)
web.run_app(app, port=8080)
"""


class Triangle(contextlib.ExitStack):
    def build(self, nodes: int) -> None:
        folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.network = self.enter_context(contextlib.closing(Network("bc")))
        self.at = {"a": [], "b": self.network.at("b"), "c": self.network.at("c")}
        for site, host in HOSTS.items():
            self._ip(site, f"addr add {host}/32 dev lo")
            self._spawn(*self.at[site], sys.executable, "-uc", PROVIDER).stdout.readline()
        for pair in combinations(HOSTS, 2):
            self._link(*pair)
        self.nodes = {site: self._start(site, folder, nodes) for site in HOSTS}
        for each in self.nodes.values():
            for node in each:
                node.wait_ready()

    def _start(self, site: str, folder: Path, count: int) -> list[NodeProcess]:
        members = {f"{site}{n}": f"{HOSTS[site]}:{8300 + n}" for n in range(count)}
        options = ["--host", "0.0.0.0", "--insecure", "--datacenter", site]
        options += ["--cluster", ",".join(map("=".join, members.items()))]
        options += [f"--site={other}={HOSTS[other]}:8300" for other in HOSTS if other != site]
        nodes = []
        for name, address in members.items():
            listens = address.replace(HOSTS[site], "0.0.0.0")
            nodes.append(NodeProcess(name, folder / name, listens, *options, at=self.at[site]))
            nodes[-1].begin()
            self.callback(lambda node=nodes[-1]: node.is_running and node.kill())
        return nodes

    def _link(self, one: str, other: str) -> None:
        plugs = []
        for here, there in ((one, other), (other, one)):
            self._ip(here, f"tuntap add to-{there} mode tap")
            self._ip(here, f"link set to-{there} up")
            self._ip(here, f"route add {HOSTS[there]} dev to-{there} src {HOSTS[here]}")
            plugs.append([*self.at[here], "vde_plug", f"tap://to-{there}"])
        self._spawn("dpipe", *plugs[0], "=", "wirefilter", "-d", str(DELAY_MS), "=", *plugs[1])

    def cut(self, one: str, other: str) -> None:
        for here, there in ((one, other), (other, one)):
            self._ip(here, f"neigh replace {HOSTS[there]} dev to-{there} lladdr 02:00:00:00:00:99")

    def mend(self, one: str, other: str) -> None:
        for here, there in ((one, other), (other, one)):
            self._ip(here, f"neigh del {HOSTS[there]} dev to-{there}")

    def api(self, site: str) -> str:
        port = self.nodes[site][-1].http.split(":")[1]
        return f"http://{self.network.hosts.get(site, HOSTS[site])}:{port}/api/v1"

    def _ip(self, site: str, command: str) -> None:
        subprocess.run([*self.at[site], "ip", *command.split()], check=True)

    def _spawn(self, *command: str) -> "subprocess.Popen[bytes]":
        process = subprocess.Popen(command, stdout=subprocess.PIPE, process_group=0)
        self.enter_context(process)
        self.callback(os.killpg, process.pid, signal.SIGKILL)
        return process


class Trial:
    def __init__(
        self, sites: Triangle, registry: waypost.Registry, http: httpx.AsyncClient
    ) -> None:
        self.sites, self.registry, self.http = sites, registry, http
        self.writes_ms: list[float] = []

    async def put(self, site: str, service: str, runs_at: str = "", **fields: Any) -> None:
        """Both sites use the same id, as two deployments of one manifest do."""
        item = {
            "op": "register",
            "service": service,
            "id": runs_at or "one",
            "ttl": 0,
            "port": 8080,
        }
        item |= {"host": HOSTS[runs_at or site], **fields}
        while True:  # nine nodes on a busy machine have an election now and then
            response = await self.http.post(f"{self.sites.api(site)}/batch", json={"items": [item]})
            if '"status":200' in response.text:
                return
            assert '"retryable":true' in response.text, response.text
            await asyncio.sleep(0.05)

    async def time_changes(self, site: str, count: int) -> list[float]:
        took_ms = []
        async with self.registry.watch(f"timed.{site}") as watch:
            for number in range(count + 1):
                began = monotonic()
                await self.put(site, "timed", version=str(began))
                self.writes_ms.append(round((monotonic() - began) * 1000, 1))
                while (await anext(watch)).record.instance.version != str(began):
                    pass
                if number:
                    took_ms.append(round((monotonic() - began) * 1000, 1))
        return took_ms

    async def until_orders_are_at(self, sites: str) -> float:
        view, began = self.registry.service("orders"), monotonic()
        async with asyncio.timeout(60):
            while sorted(record.site for record in view.records) != list(sites):
                await asyncio.sleep(0.01)
        return round(monotonic() - began, 2)

    @contextlib.asynccontextmanager
    async def calling(self, service: str) -> AsyncIterator[dict[str, float]]:
        seen, is_over = {"calls": 0, "failed": 0, "slowest_s": 0.0}, False
        transport = waypost.httpx.AsyncTransport(waypost.Balancer(self.registry))

        async def call() -> None:
            while not is_over:
                began = monotonic()
                try:
                    (await client.get(f"http://{service}.waypost/")).raise_for_status()
                except httpx.HTTPError:
                    seen["failed"] += 1
                seen["calls"] += 1
                seen["slowest_s"] = max(seen["slowest_s"], round(monotonic() - began, 2))

        async with httpx.AsyncClient(transport=transport) as client, asyncio.TaskGroup() as callers:
            for _ in range(8):
                callers.create_task(call())
            await asyncio.sleep(1)
            yield seen
            is_over = True

    async def run(self, changes: int, cut_s: float) -> dict[str, Any]:
        sites, found = self.sites, dict[str, Any]()
        for site in "bc":
            await self.put(site, "orders")
            await self.put("a", "ordinary", runs_at=site)
        await self.until_orders_are_at("bc")
        from_b, from_c = await asyncio.gather(*(self.time_changes(s, changes // 2) for s in "bc"))
        for name, times in (("change_ms", from_b + from_c), ("write_alone_ms", self.writes_ms)):
            took = sorted(times)
            found[name] = {f"p{p}": took[(len(took) - 1) * p // 100] for p in (0, 50, 99, 100)}

        async with self.calling("orders") as found["link_cut"]:
            sites.cut("a", "c")
            await asyncio.sleep(cut_s)
            cached = await self.registry.resolve("orders.c")
            sites.mend("a", "c")
            found["link_cut"] |= {"kept": len(cached.records), "age_s": cached.age}
            found["link_cut"]["back_after_s"] = await self.until_orders_are_at("bc")

        # The ordinary service is registered here, and loses one of its two machines with site b.
        async with self.calling("orders") as lost, self.calling("ordinary") as found["ordinary"]:
            sites.cut("a", "b")
            sites.cut("b", "c")
            for node in sites.nodes["b"]:
                node.kill()
            lost["unlisted_after_s"] = await self.until_orders_are_at("c")
            await asyncio.sleep(2)
        found["site_lost"] = lost

        if len(sites.nodes["c"]) > 2:  # the only node of c that --site names
            async with self.calling("orders") as found["node_lost"]:
                sites.nodes["c"][0].kill()
                await self.time_changes("c", 10)
        return found


async def measure(sites: Triangle, changes: int, cut_s: float) -> dict[str, Any]:
    async with (
        waypost.connect(f"{HOSTS['a']}:8300", cache_dir=None) as registry,
        httpx.AsyncClient(timeout=30, trust_env=False) as http,
        asyncio.timeout(120 + cut_s + changes / 5),
    ):
        return await Trial(sites, registry, http).run(changes, cut_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("--nodes", 3), ("--changes", 1000), ("--cut", 60)):
        parser.add_argument(name, type=int, default=default)
    options = parser.parse_args()
    if not shutil.which("wirefilter"):
        sys.exit("wirefilter is missing: apt-get install vde-wirefilter vdeplug")
    if not Network.is_own():
        done = enter("tests.system.processes.three_sites", sys.argv[1:])
        sys.stdout.write(done.stdout)
        sys.exit(done.returncode)
    with Triangle() as sites:
        sites.build(options.nodes)
        json.dump(asyncio.run(measure(sites, options.changes, options.cut)), sys.stdout, indent=2)


if __name__ == "__main__":
    main()
