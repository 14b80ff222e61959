"""Check that hosted programs and the proxy level off: ``python -m benchmarks.soak.hosted``.

Two servers with mutual TLS and a consumer run under 'waypost run', beside 'waypost proxy' and a
secured node. They call three more services over HTTP, gRPC and TCP, whose instances keep being
replaced by ones with new ids, ports and versions. Some gRPC servers stop during a call. The run
passes if the calls succeed, and if the memory, threads and descriptors of no process grow during
the second half. It requires Linux.
"""

import argparse
import asyncio
import statistics
import sys
import time
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import aiohttp
import psutil
from aiohttp import web

import waypost
from benchmarks.clusters import wait_for
from benchmarks.deployed import servers
from benchmarks.servers import PYTHON
from benchmarks.soak.programs import serve_grpc
from waypost._base.net.free_ports import free_ports

REPLICAS = 3
CHANGES_PER_S = 6
"""The rate of new instances, which fills the bounded caches of addresses in the first half.

The largest is uvloop's. It looks like a leak until a proxy has connected to about 3,000 addresses.
"""
CONNECT_TIMEOUT_S = 1
"""How long an extra connection may delay the next change. Only the consumer's calls are judged."""
CRASH_EVERY = 5
"""One in this many instances closes its ports one change before it is deregistered."""
FAILED_SHARE_MAX = 0.01
"""The share of each URL's calls that may fail, because a crash ends the calls in flight."""


class Usage(NamedTuple):
    mib: float
    threads: float
    descriptors: float


GROWTH_MAX = Usage(mib=0.5, threads=1.5, descriptors=5)
"""The growth that counts as flat. In 30 minutes, a leak of 100 bytes per instance exceeds it."""
STEP_MIB_MAX = 1.0
"""The size of the one sudden rise in memory that does not count as growth.

CPython resizes its table of interned strings after thousands of strings have passed through
it, even if none remains. That adds 0.5 MiB once, and 0.9 MiB much later.
"""
RISE_MIB_MAX = 20
"""The most that a process may grow in the whole run. Memory that it has freed can hide a leak."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.soak.hosted", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    minutes = parser.parse_args().minutes
    with servers.waypost(PYTHON, 1) as node, servers.Processes() as processes:
        watched, urls = _start(processes, node.connection_string)
        tcp_urls = [url for name, url in urls.items() if name.endswith("TCP")]
        stops = list[bool]()
        samples = asyncio.run(_churn(node.connection_string, watched, tcp_urls, minutes, stops))
        calls = Counter((processes.directory / "calls").read_text().splitlines())
    print(f"{sum(stops)} of {len(stops)} gRPC servers stopped during a call.")
    passed = any(stops)
    for name, url in urls.items():
        results = Counter({key.split()[1]: n for key, n in calls.items() if key.split()[0] == url})
        print(f"Calls {name}: {dict(results)}")
        passed &= results["200"] >= (1 - FAILED_SHARE_MAX) * results.total() > 0
    for name, usages in samples.items():
        passed &= levels_off(name, usages)
    print("PASSED" if passed else "FAILED")
    return 0 if passed else 1


def levels_off(name: str, usages: Sequence[Usage]) -> bool:
    """Print the growth of a process during the second half, and return True if it is flat."""
    half = list(usages[len(usages) // 2 :])
    step, at = _largest_step([each.mib for each in half])
    step = min(step, STEP_MIB_MAX)
    half[at:] = [each._replace(mib=each.mib - step) for each in half[at:]]
    lines = (statistics.linear_regression(range(len(half)), c) for c in zip(*half, strict=True))
    growth = Usage(*(line.slope * len(half) for line in lines))
    is_flat = all(value <= limit for value, limit in zip(growth, GROWTH_MAX, strict=True))
    rise = max(each.mib for each in usages) - usages[0].mib
    is_flat &= rise <= RISE_MIB_MAX
    print(
        f"{name}: {rise:+.1f} MiB at most, lately {growth.mib:+.2f} MiB and a step of {step:.2f}, "
        f"{growth.threads:+.1f} threads, {growth.descriptors:+.1f} descriptors, "
        f"{'flat' if is_flat else 'GROWS'}"
    )
    return is_flat


def _largest_step(sizes: Sequence[float]) -> tuple[float, int]:
    """Return the size and the index of the largest rise that is never reversed.

    A temporary peak must not count, because subtracting it from later samples would hide a leak.
    """
    highest_until = list(accumulate(sizes, max))
    lowest_from = list(accumulate(reversed(sizes), min))[::-1]
    return max((max(0, lowest_from[i] - highest_until[i - 1]), i) for i in range(1, len(sizes)))


def _start(
    processes: servers.Processes, registry: str
) -> tuple[dict[str, psutil.Process], dict[str, str]]:
    """Start the programs, and return their processes and the URLs that the consumer calls."""
    watched = {}
    variables = f"WAYPOST={registry}", f"XDG_CACHE_HOME={processes.directory}"
    (processes.directory / "programs.py").symlink_to(Path(__file__).with_name("programs.py"))

    def start(command: str, *program: str) -> psutil.Process:
        line = "env", *variables, PYTHON, "-m", "waypost", *command.split(), *program
        process = psutil.Process(processes.start(*line).pid)
        processes.callback(_kill_children, process)
        return process

    front, *ports = free_ports(8)
    urls = {"to the server": "http://front.waypost", "by name": "http://web.waypost"}
    ways: tuple[str, ...] = (
        "the proxy, HTTP",
        "the proxy, TCP",
        "--upstream, HTTP",
        "--upstream, TCP",
    )
    ways += "the proxy, gRPC", "the proxy, mutual TLS, gRPC", "the proxy, mutual TLS, TCP"
    for way, port in zip(ways, ports, strict=True):
        urls[f"through {way}"] = f"{'grpc' if way.endswith('gRPC') else 'http'}://127.0.0.1:{port}"
    urls |= {"by name, gRPC": "grpc://rpc.waypost", "to the gRPC server": "grpc://back.waypost"}
    watched["proxy"] = start(
        f"proxy web:{ports[0]} tcp://raw:{ports[1]} rpc:{ports[4]} back:{ports[5]} "
        f"tcp://front:{ports[6]}"
    )
    uvicorn = f"-m uvicorn programs:app --no-access-log --port {front}"
    parents = {"server": start("run front --mtls --", PYTHON, *uvicorn.split())}
    parents["gRPC server"] = start("run back --mtls --", PYTHON, "programs.py")
    wait_for(lambda: _log(processes).count("with mutual tls") == len(parents), "the servers")
    upstreams = f"--upstream web:{ports[2]} --upstream tcp://raw:{ports[3]}"
    # glibc keeps free memory for each of gRPC's threads, which adds 10 MiB in irregular steps.
    consumer = "env", "MALLOC_ARENA_MAX=1", PYTHON, "programs.py", "calls", *urls.values()
    parents["consumer"] = start(f"run {upstreams} --", *consumer)
    wait_for((processes.directory / "calls").exists, "the consumer")
    for name, parent in parents.items():
        watched[f"{name}'s parent"] = parent
        watched[f"{name}'s supervisor"], watched[name] = parent.children(recursive=True)
    return watched, urls


def _log(processes: servers.Processes) -> str:
    return (processes.directory / "log").read_text().lower()


def _kill_children(parent: psutil.Process) -> None:
    with suppress(psutil.NoSuchProcess):
        for child in parent.children(recursive=True):
            child.kill()


async def _churn(
    address: str,
    watched: dict[str, psutil.Process],
    tcp_urls: list[str],
    minutes: float,
    stops: list[bool],
) -> dict[str, list[Usage]]:
    """Replace an instance and sample all processes in each step.

    ``stops`` records for each gRPC server whether it stopped during a call.
    """
    samples = {name: list[Usage]() for name in watched}
    running = deque[tuple[AsyncExitStack, list[waypost.Registration]]]()
    began_s, per_minute = time.monotonic(), 60 * CHANGES_PER_S
    async with waypost.connect(address, cache_dir=None) as registry:
        for number in range(round(minutes * per_minute) + 1):
            running.append(await _serve(registry, number, stops))
            if len(running) > REPLICAS:
                listeners, registrations = running.popleft()
                for registration in registrations:
                    await registration.deregister()
                await listeners.aclose()
                if number % CRASH_EVERY == 0:
                    await running[0][0].aclose()
            # The consumer reuses its connections, so its calls reach too few of the new addresses.
            # Two more connections to each TCP port reach most of them.
            await asyncio.gather(*map(_connect, tcp_urls * 2))
            for name, process in watched.items():
                if process.status() == psutil.STATUS_ZOMBIE:
                    raise RuntimeError(f"The {name} has exited. See its output above.")
                # Omit mapped files. The kernel evicts them at any time, which would hide a leak.
                memory = process.memory_info()
                mib = (memory.rss - memory.shared) / 2**20
                samples[name].append(Usage(mib, process.num_threads(), process.num_fds()))
            if number % per_minute == 0:
                latest = ("{} {:.1f}/{}/{}".format(k, *v[-1]) for k, v in samples.items())
                cpu_s = sum(sum(each.cpu_times()[:2]) for each in watched.values())
                head = (
                    f"{number // per_minute:2} min, {cpu_s:.0f} s of CPU, MiB/threads/descriptors:"
                )
                print(head, ", ".join(latest), flush=True)
            await asyncio.sleep(began_s + (number + 1) / CHANGES_PER_S - time.monotonic())
    return samples


async def _connect(url: str) -> None:
    with suppress(aiohttp.ClientError, TimeoutError):
        async with asyncio.timeout(CONNECT_TIMEOUT_S), aiohttp.request("GET", url) as response:
            await response.read()


async def _serve(
    registry: waypost.Registry, number: int, stops: list[bool]
) -> tuple[AsyncExitStack, list[waypost.Registration]]:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(text="ok")

    runner = web.ServerRunner(web.Server(respond), shutdown_timeout=1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0]
    open_calls = set[object]()
    grpc_server, grpc_port = await serve_grpc(open_calls)

    async def stop_grpc() -> None:
        stops.append(bool(open_calls))
        await grpc_server.stop(1)

    listeners = AsyncExitStack()
    listeners.push_async_callback(runner.cleanup)
    listeners.push_async_callback(stop_grpc)
    return listeners, [
        await registry.register(name, id=f"i{number}", host=host, port=each, version=f"v{number}")
        for name, each in (("web", port), ("raw", port), ("rpc", grpc_port))
    ]


if __name__ == "__main__":
    sys.exit(main())
