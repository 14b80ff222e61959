"""Measure the cost and the failure detection time of 10,000 HTTP health checks on one node."""

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import uvloop

from benchmarks.servers import PYTHON, ours
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Command, PutCheck, Register
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost.model import Instance

COUNT = 10_000
FAILING = 500
INTERVAL_MS = 10_000
"""The interval of each check. With ``COUNT`` checks, this gives 1,000 probes per second."""
MEASURED_S = 20.0
"""The duration of the CPU measurement, which covers two check intervals."""


class Target(asyncio.Protocol):
    """A check target that returns 500 if the number in the path is below ``failing``, else 200."""

    failing = 0
    completed = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        path = data.split(b" ", 2)[1][1:]
        if path.startswith(b"fail/"):
            Target.failing = int(path[5:])
            path = b"0" if not Target.failing else str(Target.failing).encode()
        status = b"500 Failing" if int(path) < Target.failing else b"200 OK"
        Target.completed += 1
        body = b"%012d" % Target.completed
        self.transport.write(b"HTTP/1.1 %b\r\nContent-Length: 12\r\n\r\n%b" % (status, body))  # type: ignore[attr-defined]


async def serve() -> None:
    server = await asyncio.get_running_loop().create_server(Target, "127.0.0.1", 0, backlog=4096)
    print(server.sockets[0].getsockname()[1], flush=True)
    await server.serve_forever()


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def rss_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096 / 1e6


class Client:
    """A minimal native-protocol client that sends one request at a time."""

    async def open(self, address: tuple[str, int]) -> Client:
        self._reader, self._writer = await asyncio.open_connection(*address)
        self._frames = FrameReader(1 << 26)
        self._last = 0
        await self.request(wire.HELLO, wire.Hello(wire.PROTOCOL_VERSION, "bench"))
        return self

    async def request(self, kind: int, body: object) -> bytes:
        self._last += 1
        self._writer.write(encode_frame(kind, self._last, wire.encode(body)))
        while True:
            data = await self._reader.read(1 << 20)
            assert data, "The node closed the connection."
            for completed, number, response in self._frames.feed(data):
                assert completed != wire.FAULT, response
                if number == self._last and completed not in (wire.PING, wire.PONG):
                    return bytes(response)

    async def passing(self) -> int:
        listed = wire.decode_services(await self.request(wire.LIST, 0))
        return sum(service.pickable for service in listed.services)


async def count_requests(target: int, path: str) -> int:
    """Send a request to the target, and return the number of requests it has served so far."""
    reader, writer = await asyncio.open_connection("127.0.0.1", target)
    writer.write(f"GET /{path} HTTP/1.1\r\n\r\n".encode())
    response = await reader.readuntil(b"\r\n\r\n") + await reader.readexactly(12)
    writer.close()
    return int(response[-12:])


async def measure(pid: int, address: tuple[str, int], target: int) -> None:
    client = await Client().open(address)
    idle_mb = rss_mb(pid)
    for start in range(0, COUNT, 250):
        commands: list[Command] = []
        for number in range(start, start + 250):
            name, at = f"i-{number}", f"http://127.0.0.1:{target}/{number}"
            check = Check("http", kind="http", target=at, interval_ms=INTERVAL_MS)
            commands.append(Register(Instance("bench", name, "127.0.0.1", target)))
            commands.append(PutCheck("bench", name, "", check))
        await client.request(wire.WRITE, commands)
    began = time.monotonic()
    while await client.passing() < COUNT:
        await asyncio.sleep(0.5)
        assert time.monotonic() - began < 60, await client.passing()
    print(f"  all {COUNT:,} checks passed after {time.monotonic() - began:.1f} s")
    await asyncio.sleep(2)

    probed = await count_requests(target, "0")
    before, began = cpu_s(pid), time.monotonic()
    await asyncio.sleep(MEASURED_S)
    passed_s, used_s = time.monotonic() - began, cpu_s(pid) - before
    probed = await count_requests(target, "0") - probed
    print(
        f"  {probed / passed_s:,.0f} probes/s at {used_s / passed_s:.0%} of a core "
        f"({used_s / probed * 1e6:.0f} µs each), {rss_mb(pid) - idle_mb:.0f} MB in total"
    )

    client = await Client().open(address)
    await count_requests(target, f"fail/{FAILING}")
    began = time.monotonic()
    while await client.passing() > COUNT - FAILING:
        await asyncio.sleep(0.1)
        assert time.monotonic() - began < 60
    print(f"  all {FAILING} failures were detected after {time.monotonic() - began:.1f} s")


def main() -> None:
    command = [PYTHON, "-m", "benchmarks.checks", "target"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as served, ours() as node:
        try:
            assert served.stdout is not None
            target = int(served.stdout.readline())
            uvloop.run(measure(node.process.pid, node.native_address, target))
        finally:
            served.kill()


if __name__ == "__main__":
    uvloop.run(serve()) if sys.argv[1:] == ["target"] else main()
