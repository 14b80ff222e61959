"""Measure the cost of an agent, and the sessions of 200 agents on a secured three-node cluster.

Twenty agents are processes with 50 services and HTTP checks each. The others run in this process
with one service each. A watch records every machine whose services stop being healthy.
"""

import asyncio
import contextlib
import json
import logging
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import httpx2
import uvloop

import waypost
from benchmarks.checks import rss_mb
from benchmarks.clusters import NAMES, OurCluster
from benchmarks.servers import PYTHON, processor_s
from benchmarks.tls import enforce, start_cluster
from waypost._base.os.open_files import raise_files_max
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.health_checks import SESSION_TTL_MS
from waypost._client.admin import read_status
from waypost._compat.agent.app import Agent, AgentConfig

AGENTS = 200
PROCESSES = 20
SERVICES = 50
INTERVAL = "10s"
"""The interval of each check, which is the one in Consul's examples."""
MEASURED_S = 30.0
"""The duration of the CPU measurement, which covers three check intervals."""


def main() -> None:
    raise_files_max()
    logging.getLogger("waypost").setLevel(logging.CRITICAL)
    with contextlib.ExitStack() as stack:
        cluster, directory, secret = start_cluster(stack, "--with", "consul")
        (directory / "apps.token").write_text(enforce(cluster.native("a"), secret))
        allow = ("allow", "agents", "--agent", "m*", "--resolve", "*", *secret)
        line = _start(stack, "waypost", *allow, "--server", cluster.native("a"))[1]
        target = int(_start(stack, "benchmarks.checks", "target")[1])
        uvloop.run(_measure(stack, cluster, line, directory, target))


def _start(stack: contextlib.ExitStack, *arguments: str) -> tuple[subprocess.Popen[str], str]:
    """Run a Python module, and return its process and its first line of output."""
    process = stack.enter_context(
        subprocess.Popen(
            [PYTHON, "-m", *arguments], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
        )
    )
    stack.callback(process.kill)
    assert process.stdout is not None
    first = process.stdout.readline().strip()
    assert first, f"The command {arguments[:2]} printed nothing."
    return process, first


async def _measure(
    stack: contextlib.ExitStack, cluster: OurCluster, line: str, directory: Path, target: int
) -> None:
    token, fingerprint = line.partition("@")[0], line.partition("#")[2]
    line = f"{token}@{','.join(map(cluster.native, NAMES))}#{fingerprint}"
    apps = directory / "apps.token"
    processes: dict[str, subprocess.Popen[str]] = {}
    healthy, failed = set[str](), dict[str, str]()

    async def watch() -> None:
        async with waypost.connect(line, cache_dir=None) as registry:
            async for change in registry.watch("bench"):
                record, instance = change.record, change.record.instance
                if change.kind != "down" and record.health == "passing" and not record.suspect:
                    healthy.add(instance.id)
                elif instance.id in healthy:
                    healthy.remove(instance.id)
                    failed[instance.node] = record.why

    def print_failures(when: str) -> None:
        print(f"  {len(failed)} of {AGENTS} machines failed {when}", *list(failed.values())[:1])
        failed.clear()

    async with contextlib.AsyncExitStack() as running:
        client = await running.enter_async_context(httpx2.AsyncClient(timeout=30))
        running.callback(asyncio.create_task(watch()).cancel)

        async def register(address: str, **fields: object) -> None:
            body = {"Name": "bench", "Port": target, **fields}
            url = f"http://{address}/v1/agent/service/register"
            (await client.put(url, json=body)).raise_for_status()

        for name in (f"m{number}" for number in range(PROCESSES)):
            processes[name], ready = await asyncio.to_thread(
                _start,
                stack,
                *("waypost", "agent", "--server", line, "--name", name),
                *("--http-port", "0", "--dns-port", "0", "--default-token-file", str(apps)),
                *("--data-dir", str(directory / name)),
            )
            for number in range(SERVICES):
                check = {"HTTP": f"http://localhost:{target}/{number}", "Interval": INTERVAL}
                await register(json.loads(ready)["http"], ID=f"s{number}", Check=check)
        for number in range(PROCESSES, AGENTS):
            config = AgentConfig(
                registry=parse_connection_string(line),
                name=f"m{number}",
                http_port=0,
                dns_port=0,
                default_token_file=apps,
            )
            agent = Agent(config)
            running.push_async_callback(agent.stop)
            await agent.start()
            await register(agent.addresses["http"])
        await _until(lambda: len(healthy) == PROCESSES * SERVICES + AGENTS - PROCESSES)
        failed.clear()  # A new check starts as critical.

        await asyncio.gather(
            _print_cost(f"an agent with {SERVICES} services and checks", processes.values()),
            _print_cost(f"a node of a cluster with {AGENTS} agents", cluster.processes.values()),
        )
        print_failures("during that measurement")

        cluster.processes[(await read_status(line))[0].leader].kill()
        await asyncio.sleep(3 * SESSION_TTL_MS / 1000)
        print_failures("after the leader was killed")

        processes["m0"].kill()
        began_s = time.monotonic()
        await _until(lambda: "m0" in failed)
        print(f"  a killed agent's services were suspect after {time.monotonic() - began_s:.1f} s")


async def _print_cost(
    subject: str, processes: Iterable[subprocess.Popen[str] | subprocess.Popen[bytes]]
) -> None:
    before, began_s = {each.pid: processor_s(each.pid) for each in processes}, time.monotonic()
    await asyncio.sleep(MEASURED_S)
    shares = [(processor_s(pid) - s) / (time.monotonic() - began_s) for pid, s in before.items()]
    print(
        f"  {subject} uses {min(shares):.2%} to {max(shares):.2%} of a core, "
        f"and at most {max(map(rss_mb, before)):.1f} MB",
        flush=True,
    )


async def _until(is_true: Callable[[], bool]) -> None:
    async with asyncio.timeout(60):
        while not is_true():
            await asyncio.sleep(0.05)
