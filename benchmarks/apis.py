"""Measure reads through the Consul HTTP API on one node.

- throughput: wrk requests ``/v1/health/service/web?passing`` for a service with ten instances.
- idle: 5,000 blocking queries each wait for a different service. The benchmark reports their memory
  use and their effect on the throughput of other requests.
"""

import asyncio
import re
import resource
import shutil
import subprocess
import sys
import time
from pathlib import Path

import httpx2

from benchmarks.servers import WITH_CONSUL, Ours, ours

SECONDS = 4
INSTANCES = 10
WAITING = 5_000
WRK_CONNECTIONS = 32
PATH = "/v1/health/service/web?passing"


def main() -> None:
    assert shutil.which("wrk"), "wrk is not installed. Run 'apt-get install wrk'."
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 2 * WAITING + 1000)), hard))
    with ours(**WITH_CONSUL) as node:
        asyncio.run(_measure(node))


async def _measure(node: Ours) -> None:
    url = f"http://{node.http}"
    async with httpx2.AsyncClient(base_url=url, timeout=30) as client:
        register(node.http)
        alone = await asyncio.to_thread(wrk_rate, url + PATH)
        print(f"   throughput: {alone:,.0f} requests/s for {PATH}")
        before = _resident(node)
        waiting = await _wait_many(node.http, await _index(client))
        taken = _resident(node) - before
        crowded = await asyncio.to_thread(wrk_rate, url + PATH)
        begun = time.perf_counter()
        body = {"ID": "o-1", "Name": "one-7", "Address": "127.1.0.1", "Port": 80}
        (await client.put("/v1/agent/service/register", json=body)).raise_for_status()
        reader, _ = waiting[7]
        line = await asyncio.wait_for(reader.readline(), 10)
        assert b"200" in line, line
        print(f"   idle: a change wakes its query after {time.perf_counter() - begun:.4f} s")
        for _, writer in waiting:
            writer.transport.abort()
        await asyncio.sleep(1)
        again = await asyncio.to_thread(wrk_rate, url + PATH)
        print(
            f"   idle: {WAITING:,} blocking queries use {taken / 1e6:,.0f} MB "
            f"({taken / WAITING / 1e3:.1f} kB each). Throughput is {crowded:,.0f} requests/s with "
            f"them, {alone:,.0f} before and {again:,.0f} after."
        )


def register(http: str) -> None:
    """Register the instances of the service that the benchmark queries."""
    for number in range(INSTANCES):
        body = {"ID": f"w-{number}", "Name": "web", "Address": f"127.1.0.{number}", "Port": 80}
        url = f"http://{http}/v1/agent/service/register"
        httpx2.put(url, json=body).raise_for_status()


async def _index(client: httpx2.AsyncClient) -> int:
    return int((await client.get("/v1/health/service/nothing")).headers["x-consul-index"])


async def _wait_many(
    address: str, index: int
) -> list[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    host, _, port = address.rpartition(":")
    waiting = []
    for number in range(WAITING):
        reader, writer = await asyncio.open_connection(host, int(port))
        path = f"/v1/health/service/one-{number}?index={index}&wait=10m"
        writer.write(f"GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
        waiting.append((reader, writer))
        if number % 200 == 199:
            await asyncio.sleep(0.02)
    await asyncio.sleep(1)
    return waiting


def wrk_rate(url: str) -> float:
    """Run wrk and return the requests per second. Fail if any response is not a 2xx."""
    result = subprocess.run(
        ["wrk", "-t1", f"-c{WRK_CONNECTIONS}", f"-d{SECONDS}", url],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert "Non-2xx" not in result, result
    found = re.search(r"Requests/sec:\s+([\d.]+)", result)
    assert found is not None, result
    return float(found[1])


def _resident(node: Ours) -> int:
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    found = re.search(r"VmRSS:\s+(\d+) kB", status)
    assert found is not None
    return int(found[1]) * 1024


if __name__ == "__main__":
    sys.exit(main())
