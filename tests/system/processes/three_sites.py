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
import shutil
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
from tests.support.namespaces import Network, is_in_namespace, run_in_namespace
from tests.support.processes import NodeProcess, Process
from tests.support.waiting import TIMEOUT_S, wait_until

HOSTS = {"a": "10.78.0.1", "b": "10.78.0.2", "c": "10.78.0.3"}
DELAY_MS = 50
AFTER_LOSS_S = 2
"""The calls continue for this time after a site is unlisted, to reveal late failures."""
WARM_UP_CALLS = 80
"""This many calls precede a fault, so that every caller has open connections."""
PROVIDER = """
from aiohttp import web
async def where(request): return web.Response(text=request.transport.get_extra_info("sockname")[0])
app = web.Application()
app.router.add_route("*", "/", where)
web.run_app(app, port=8080)
"""


class Sites(contextlib.ExitStack):
    """Three sites with a provider each, and a delayed link between every two of them."""

    def build(self, nodes: int) -> None:
        folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.network = self.enter_context(Network("bc"))
        self.at = {"a": [], "b": self.network.at("b"), "c": self.network.at("c")}
        for site, host in HOSTS.items():
            self._ip(site, f"addr add {host}/32 dev lo")
            self._spawn(*self.at[site], sys.executable, "-uc", PROVIDER).read_line()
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
            node = NodeProcess(
                *options, name=name, directory=folder / name, address=address, at=self.at[site]
            )
            node.begin()
            self.callback(node.kill)
            nodes.append(node)
        return nodes

    def _link(self, one: str, other: str) -> None:
        plugs = []
        for source, target in ((one, other), (other, one)):
            self._ip(source, f"tuntap add to-{target} mode tap")
            self._ip(source, f"link set to-{target} up")
            self._ip(source, f"route add {HOSTS[target]} dev to-{target} src {HOSTS[source]}")
            plugs.append([*self.at[source], "vde_plug", f"tap://to-{target}"])
        self._spawn("dpipe", *plugs[0], "=", "wirefilter", "-d", str(DELAY_MS), "=", *plugs[1])

    def cut(self, one: str, other: str) -> None:
        for source, target in ((one, other), (other, one)):
            self._ip(
                source, f"neigh replace {HOSTS[target]} dev to-{target} lladdr 02:00:00:00:00:99"
            )

    def heal(self, one: str, other: str) -> None:
        for source, target in ((one, other), (other, one)):
            self._ip(source, f"neigh del {HOSTS[target]} dev to-{target}")

    def api(self, site: str) -> str:
        port = self.nodes[site][-1].http.split(":")[1]
        return f"http://{self.network.hosts.get(site, HOSTS[site])}:{port}/api/v1"

    def _ip(self, site: str, command: str) -> None:
        self.network.ip(None if site == "a" else site, command)

    def _spawn(self, *command: str) -> Process:
        return self.enter_context(Process(command, own_group=True))


class Trial:
    def __init__(self, sites: Sites, registry: waypost.Registry, http: httpx.AsyncClient) -> None:
        self.sites, self.registry, self.http = sites, registry, http
        self.writes_ms: list[float] = []

    async def put(self, site: str, service: str, runs_at: str = "", **fields: Any) -> None:
        """Register an instance. All sites use the same id, as deployments of one manifest do."""
        item = {
            "op": "register",
            "service": service,
            "id": runs_at or "one",
            "ttl": 0,
            "port": 8080,
        }
        item |= {"host": HOSTS[runs_at or site], **fields}

        async def is_accepted() -> bool:
            response = await self.http.post(f"{self.sites.api(site)}/batch", json={"items": [item]})
            is_success = '"status":200' in response.text
            # Nine nodes on a busy machine have an occasional election.
            assert is_success or '"retryable":true' in response.text, response.text
            return is_success

        await wait_until(is_accepted, f"site {site} accepts the registration")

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

    async def time_until_orders_are_at(self, sites: str) -> float:
        view, began = self.registry.service("orders"), monotonic()
        await wait_until(
            lambda: sorted(record.site for record in view.records) == list(sites),
            f"orders has instances at the sites {', '.join(sites)}",
        )
        return round(monotonic() - began, 2)

    @contextlib.asynccontextmanager
    async def calling(self, service: str) -> AsyncIterator[dict[str, float]]:
        counts, is_stopped = {"calls": 0, "failed": 0, "slowest_s": 0.0}, False
        # Without the attempt timeout, a call that is open when its link is cut would fail.
        transport = waypost.httpx.AsyncTransport(waypost.Balancer(self.registry, attempt_timeout=2))

        async def call() -> None:
            while not is_stopped:
                began = monotonic()
                try:
                    (await client.get(f"http://{service}.waypost/")).raise_for_status()
                except httpx.HTTPError:
                    counts["failed"] += 1
                counts["calls"] += 1
                counts["slowest_s"] = max(counts["slowest_s"], round(monotonic() - began, 2))

        async with httpx.AsyncClient(transport=transport) as client, asyncio.TaskGroup() as callers:
            for _ in range(8):
                callers.create_task(call())
            await _wait_for_calls(counts)
            yield counts
            is_stopped = True

    async def run(self, changes: int, cut_s: float) -> dict[str, Any]:
        sites, report = self.sites, dict[str, Any]()
        for site in "bc":
            await self.put(site, "orders")
            await self.put("a", "ordinary", runs_at=site)
        await self.time_until_orders_are_at("bc")
        from_b, from_c = await asyncio.gather(*(self.time_changes(s, changes // 2) for s in "bc"))
        for name, times in (("change_ms", from_b + from_c), ("write_alone_ms", self.writes_ms)):
            took = sorted(times)
            report[name] = {f"p{p}": took[(len(took) - 1) * p // 100] for p in (0, 50, 99, 100)}

        async with self.calling("orders") as report["link_cut"]:
            sites.cut("a", "c")
            await asyncio.sleep(cut_s)  # The duration of the fault.
            cached = await self.registry.resolve("orders.c")
            sites.heal("a", "c")
            report["link_cut"] |= {"cached": len(cached.records), "age_s": cached.age}
            report["link_cut"]["back_after_s"] = await self.time_until_orders_are_at("bc")

        # The ordinary service is registered here, and loses one of its two machines with site b.
        async with self.calling("orders") as lost, self.calling("ordinary") as report["ordinary"]:
            sites.cut("a", "b")
            sites.cut("b", "c")
            for node in sites.nodes["b"]:
                node.kill()
            lost["unlisted_after_s"] = await self.time_until_orders_are_at("c")
            await asyncio.sleep(AFTER_LOSS_S)
        report["site_lost"] = lost

        if len(sites.nodes["c"]) > 2:  # Kill the only node of c that --site names.
            async with self.calling("orders") as report["node_lost"]:
                sites.nodes["c"][0].kill()
                await self.time_changes("c", 10)
        return report


async def _wait_for_calls(counts: dict[str, float]) -> None:
    await wait_until(lambda: counts["calls"] >= WARM_UP_CALLS, "the callers are warmed up")


async def measure(sites: Sites, changes: int, cut_s: float) -> dict[str, Any]:
    async with (
        waypost.connect(f"{HOSTS['a']}:8300", cache_dir=None, timeout=TIMEOUT_S) as registry,
        httpx.AsyncClient(timeout=TIMEOUT_S, trust_env=False) as http,
        asyncio.timeout(4 * TIMEOUT_S + cut_s + changes / 5),
    ):
        return await Trial(sites, registry, http).run(changes, cut_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("--nodes", 3), ("--changes", 1000), ("--cut", 60)):
        parser.add_argument(name, type=int, default=default)
    options = parser.parse_args()
    if not shutil.which("wirefilter"):
        sys.exit("Cannot find wirefilter. Install vde-wirefilter and vdeplug.")
    if not is_in_namespace():
        result = run_in_namespace(__spec__.name, *sys.argv[1:])
        sys.stdout.write(result.out)
        sys.exit(result.code)
    with Sites() as sites:
        sites.build(options.nodes)
        json.dump(asyncio.run(measure(sites, options.changes, options.cut)), sys.stdout, indent=2)


if __name__ == "__main__":
    main()
