"""Measure a search of 2,000 services with 100,000 instances and 10,000 keys.

The node runs in this process, and the client in another thread. The response time is wall time, so
it also grows with the load of the machine.
"""

import asyncio
import json
import statistics
import time
from collections.abc import Iterator
from functools import partial
from itertools import islice
from urllib.parse import urlencode
from urllib.request import urlopen

from benchmarks.stalls import longest_stall_ms
from waypost._net.event_loop import new_event_loop
from waypost._protocol.native.commands import Command, PutKey, Register
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.runtime.garbage import Collector, tune_gc
from waypost.model import Instance

SERVICES, INSTANCES, KEYS = 2_000, 100_000, 10_000
ROUNDS = 9
GOAL_MS = 200
TEXTS = {
    "nothing": "no-such-thing",
    "nothing, but a number": "00000",
    "nothing, but in every row": "passing",
    "an id": "replica-77777",
    "an address": "127.3.0.7:8080",
    "a service": "service-1234",
    "a key": "config/4321",
    "a tag of every instance": "http",
    "one letter": "e",
}


def _contents() -> Iterator[Command]:
    for n in range(INSTANCES):
        host = f"127.{2 + (n >> 16)}.{n >> 8 & 255}.{n & 255}"
        yield Register(
            Instance(
                f"service-{n % SERVICES}",
                f"replica-{n}",
                host,
                8080,
                zone=f"zone-{n % 3}",
                version="1.4.2",
                tags=("http", f"shard-{n % 16}"),
                meta={"team": "payments", "commit": f"{n:040x}"},
            )
        )
    for n in range(KEYS):
        yield PutKey(f"/config/{n}", b"value")


def _request(server: Server, text: str) -> int:
    """Search, and return the number of matches."""
    with urlopen(f"http://{server.http_address}/api/v1/search?{urlencode({'text': text})}") as body:
        found = json.load(body)
    return sum(found[f"{kind}_count"] for kind in ("service", "instance", "key"))


async def _measure() -> None:
    server = Server(ServerConfig(node=NodeConfig(), native_port=0, http_port=0, dns_port=0))
    await server.start()
    try:
        commands = _contents()
        while batch := list(islice(commands, 500)):
            await server.registry.write(batch)

        print(f"{'search for':26} matches   median  slowest      CPU  longest iteration")
        for name, text in TEXTS.items():
            request = partial(_request, server, text)
            times_ms, matches, cpu_s = list[float](), 0, time.thread_time()
            for _ in range(ROUNDS):
                begun_s = time.perf_counter()
                matches = await asyncio.to_thread(request)
                times_ms.append((time.perf_counter() - begun_s) * 1000)
            cpu_ms = (time.thread_time() - cpu_s) * 1000 / ROUNDS
            stall_ms = await longest_stall_ms(request)
            print(
                f"{name:26} {matches:7} {statistics.median(times_ms):5.0f} ms "
                f"{max(times_ms):5.0f} ms {cpu_ms:5.0f} ms {stall_ms:5.1f} ms"
                + (f"  misses the goal of {GOAL_MS} ms" if max(times_ms) > GOAL_MS else "")
            )
    finally:
        await server.stop()


def main() -> None:
    tune_gc()
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.get_loop().call_soon(Collector, lambda: 0)
        runner.run(_measure())


if __name__ == "__main__":
    main()
