"""Stress a secured cluster with a revocation, a flood of TLS handshakes and a node failure.

Each of the three nodes has 1,000 TLS clients. A watch counts the instances that are removed or
become suspect, and leader changes are counted from the node logs.
"""

import asyncio
import contextlib
import gc
import logging
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path

import waypost
from benchmarks.clusters import NAMES, OurCluster, wait_for
from benchmarks.servers import PYTHON
from waypost._base.os.open_files import raise_files_max
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native import admin_wire, wire
from waypost._client.admin import read_status, request_access
from waypost._client.link.connection import ClientOrigin, open_connection

CLIENTS = 3_000
PROCESSES = 3
HANDSHAKES_PER_S = 1_000
"""The rate of the flood, chosen to keep the leader busy with handshakes."""
FLOOD_S = 20
"""The duration of the flood. It exceeds a lease, so starved sessions would expire."""
HIGH_LIMITS = ("--limit", "writes=10000000,instances=1000000,bytes=1000000000")


def main() -> None:
    raise_files_max()
    logging.getLogger("waypost").setLevel(logging.CRITICAL)
    with contextlib.ExitStack() as stack:
        cluster, directory, secret = start_cluster(stack)
        line = enforce(cluster.native("a"), secret)
        admin = run_waypost("allow", "ann", "--admin", *secret, "--server", line)
        for _ in range(PROCESSES):
            clients = subprocess.Popen([PYTHON, "-m", "benchmarks.tls", line])
            stack.callback(clients.wait)
            stack.callback(clients.kill)
        asyncio.run(_stress(cluster, admin, directory))


def start_cluster(
    stack: contextlib.ExitStack, *options: str
) -> tuple[OurCluster, Path, tuple[str, str]]:
    """Start three Raft nodes that share a secret, and kill them when ``stack`` closes.

    Returns:
        The cluster, its temporary directory, and the command-line option for its secret.
    """
    secret = stack.enter_context(secret_option())
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    cluster = OurCluster("raft", directory, PYTHON, *secret, *options)
    for name in NAMES:
        cluster.start(name)
        stack.callback(cluster.processes[name].wait)
        stack.callback(cluster.processes[name].kill)
    wait_for_leader(cluster, secret)
    return cluster, directory, secret


def wait_for_leader(cluster: OurCluster, secret: Sequence[str]) -> None:
    """Wait until a cluster that was started with a secret accepts writes."""
    command = [PYTHON, "-m", "waypost", "cluster", "status", "--server", cluster.native("a")]
    wait_for(
        lambda: (
            not subprocess.run([*command, *secret], capture_output=True, check=False).returncode
        ),
        "a leader",
    )


@contextlib.contextmanager
def secret_option() -> Iterator[tuple[str, str]]:
    with tempfile.NamedTemporaryFile("w", buffering=1) as file:
        print(run_waypost("cluster", "secret"), file=file)
        yield "--secret-file", file.name


def enforce(address: str, secret: Sequence[str]) -> str:
    """Enforce authentication on a registry, and return a connection string for a service."""
    run_waypost("secure", "--enforce", *secret, "--server", address)
    return run_waypost("allow", "bench", "--register", "bench*", *secret, "--server", address)


def run_waypost(*arguments: str) -> str:
    return subprocess.check_output([PYTHON, "-m", "waypost", *arguments], text=True).strip()


async def _stress(cluster: OurCluster, admin: str, directory: Path) -> None:
    token, fingerprint = admin.partition("@")[0], admin.partition("#")[2]
    lines = {name: f"{token}@{cluster.native(name)}#{fingerprint}" for name in NAMES}
    lost: set[str] = set()

    async def until_all_are_there() -> dict[str, wire.NodeStatus]:
        async with asyncio.timeout(60):
            while True:
                with contextlib.suppress(waypost.Unavailable):
                    nodes = {name: (await read_status(line))[0] for name, line in lines.items()}
                    if sum(each.sessions for each in nodes.values()) >= CLIENTS:
                        return nodes
                await asyncio.sleep(0.1)

    async def count_losses() -> None:
        async with waypost.connect(admin, cache_dir=None) as registry:
            async for change in registry.watch("bench"):
                if change.kind == "down" or change.record.suspect:
                    lost.add(change.record.instance.id)

    def changes_of_leader() -> int:
        logs = "".join(log.read_text() for log in directory.glob("*.log"))
        return logs.count("the leader is") + logs.count("there is no leader")

    leader = (await until_all_are_there())["a"].leader
    watch = asyncio.create_task(count_losses())
    print(
        f"  a revocation closed connections on three nodes in {await _revocation_ms(admin):.0f} ms"
    )

    before = changes_of_leader()
    flood = asyncio.create_task(asyncio.to_thread(_flood, cluster.native(leader)))
    await asyncio.sleep(FLOOD_S / 2)
    began = time.monotonic()
    await read_status(lines[leader])
    print(
        f"  a new client connected during the flood in {(time.monotonic() - began) * 1000:.0f} ms"
    )
    print(
        f"  {await flood:.0f} handshakes/s at the leader for {FLOOD_S} s: "
        f"{changes_of_leader() - before} leader changes, {len(lost)} instances lost or suspect"
    )

    victim = max((await until_all_are_there()).values(), key=lambda node: node.sessions)
    del lines[victim.node]
    cluster.processes[victim.node].kill()
    began = time.monotonic()
    await until_all_are_there()
    took_s = time.monotonic() - began
    await asyncio.sleep(12)  # Wait longer than a lease, so that lost sessions expire.
    assert not watch.done()
    print(
        f"  kill -9 of a {victim.role} with {victim.sessions} clients: all reconnected after "
        f"{took_s:.1f} s, {len(lost)} instances lost or suspect"
    )


async def _revocation_ms(admin: str) -> float:
    registry = parse_connection_string(run_waypost("allow", "gone", "--server", admin))
    opened = [await open_connection(each, 5, ClientOrigin(registry)) for each in registry.addresses]
    began = time.monotonic()
    await request_access(admin, admin_wire.AccessRequest("revoke", "gone"))
    await asyncio.gather(*(connection.closed for connection in opened))
    return (time.monotonic() - began) * 1000


def _flood(address: str) -> float:
    """Flood an address with TLS ClientHello messages, and return the achieved rate per second.

    Each message uses a new connection, which stays open for two seconds.
    """
    hello = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="any").do_handshake()
    message, (host, port) = hello.read(), address.split(":")
    opened: deque[socket.socket] = deque()
    began = time.monotonic()
    for number in range(HANDSHAKES_PER_S * FLOOD_S):
        time.sleep(max(0, began + number / HANDSHAKES_PER_S - time.monotonic()))
        opened.append(socket.create_connection((host, int(port))))
        opened[-1].sendall(message)
        if len(opened) > 2 * HANDSHAKES_PER_S:
            opened.popleft().close()
    for each in opened:
        each.close()
    return HANDSHAKES_PER_S * FLOOD_S / (time.monotonic() - began)


async def _clients(line: str) -> None:
    async def some(first: int) -> None:
        for number in range(first, CLIENTS // PROCESSES, 20):
            client = await stack.enter_async_context(waypost.connect(line, cache_dir=None))
            await client.register("bench", id=f"{os.getpid()}-{number}", host="127.0.0.1", port=1)

    async with contextlib.AsyncExitStack() as stack:
        await asyncio.gather(*map(some, range(20)))
        await asyncio.Event().wait()


if __name__ == "__main__":
    logging.getLogger("waypost").setLevel(logging.CRITICAL)
    gc.disable()  # With a thousand clients in one process, collections would pause it for seconds.
    asyncio.run(_clients(sys.argv[1]))
