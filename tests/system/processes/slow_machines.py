"""Run a secured cluster with slow disks, slow DNS, slow links and a busy core, all together.

    python -m tests.system.processes.slow_machines ENGINE DIRECTORY

The cluster bootstraps, loses its leader and takes it back, while providers stay registered and a
client writes. The program must run in its own network namespace, which ``run_in_namespace``
provides.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

import waypost
from tests.support.namespaces import BRIDGE, GATEWAY, PORT, Machines
from tests.support.paths import ROOT
from tests.support.processes import NodeProcess, Process, Result
from tests.support.waiting import TIMEOUT_S, poll_until

SYNC_MS = int(os.environ.get("SLOW_SYNC_MS", "500"))
LOOKUP_S = 2.0
LINK_MS = 50
"""The one-way latency between two machines. Each machine's wire to the bridge has half of it."""
PROVIDERS = 6
SLOW_TIMEOUT_S = 2 * TIMEOUT_S
"""One command can need several slow lookups and an election on slow disks."""


class SlowMachines(Machines):
    """Three machines that are known by name, and the slow infrastructure between them."""

    def build(self, engine: str) -> None:
        directory = self.directory
        for name in self.hosts:
            self._delay_wire(name)
        self._serve_names(directory)
        self._spawn("sh", "-c", "while :; do :; done")
        library, self.secret = directory / "disk.so", directory / "secret"
        source = ROOT / "tests/system/operations/bad_disk.c"
        subprocess.run(["cc", "-std=gnu23", "-shared", "-fPIC", "-o", library, source], check=True)
        self.secret.write_text(self.cli.run("cluster", "secret").out)
        members = ",".join(f"{name}={name}.slow.test:{PORT}" for name in self.hosts)
        self.nodes: dict[str, NodeProcess] = {}
        for name, host in self.hosts.items():
            options = ["--host", host, "--cluster", members, "--engine", engine]
            options += ["--secret-file", str(self.secret)]
            node = self.nodes[name] = NodeProcess(
                *options,
                name=name,
                directory=directory / name,
                address=f"{host}:{PORT}",
                at=self.network.at(name),
            )
            node.environment = {
                "LD_PRELOAD": str(library),
                "BAD_DISK": str(directory),
                "SYNC_MS": str(SYNC_MS),
            }
            node.begin()
            self.callback(node.kill)
        for node in self.nodes.values():
            node.wait_ready()

    def operate(self, *arguments: str, at: str = "a") -> Result:
        """Run an operator's command on a node, retrying until it succeeds."""

        def attempt() -> Result | None:
            secret = f"--secret-file={self.secret}"
            result = self.cli.spawn(*arguments, secret, server=self.hosts[at])
            return result if result.code == 0 else None

        return poll_until(attempt, f"{arguments} succeeds", timeout_s=SLOW_TIMEOUT_S)

    def _delay_wire(self, name: str) -> None:
        at, tap = self.network.at(name), f"slow-{name}"
        self.network.ip(name, "link del eth0")
        self.network.ip(name, f"tuntap add {tap} mode tap")
        self.network.ip(name, f"addr add {self.hosts[name]}/24 dev {tap}")
        self.network.ip(name, f"link set {tap} up")
        self.network.ip(None, f"tuntap add {tap} mode tap")
        self.network.ip(None, f"link set {tap} master {BRIDGE} up")
        plug = ["vde_plug", f"tap://{tap}"]
        self._spawn("dpipe", *plug, "=", "wirefilter", "-d", str(LINK_MS // 2), "=", *at, *plug)

    def _serve_names(self, directory: Path) -> None:
        server = self.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        server.bind((GATEWAY, 53))

        def serve() -> None:
            with contextlib.suppress(OSError):
                while True:
                    query, client = server.recvfrom(512)
                    timer = threading.Timer(LOOKUP_S, server.sendto, (self._answer(query), client))
                    timer.daemon = True
                    timer.start()

        threading.Thread(target=serve, daemon=True).start()
        (directory / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
        subprocess.run(["mount", "-B", directory / "resolv.conf", "/etc/resolv.conf"], check=True)

    def _answer(self, query: bytes) -> bytes:
        """Answer a query of type A with the address of the machine that its first label names."""
        question = query[12 : query.index(0, 12) + 5]
        host = self.hosts.get(question[1 : 1 + question[0]].decode())
        record = b""
        if host and question[-4:-2] == b"\0\1":
            record = struct.pack(">3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(host)
        return query[:2] + struct.pack(">5H", 0x8180, 1, bool(record), 0, 0) + question + record

    def _spawn(self, *command: str) -> None:
        self.enter_context(Process(command, own_group=True))


async def survive(machines: SlowMachines, registry: str, leader: NodeProcess) -> None:
    """Write before and after a failover, and check that every provider stays registered."""
    async with contextlib.AsyncExitStack() as stack:
        client, *providers = [
            await stack.enter_async_context(waypost.connect(registry, timeout=30))
            for _ in range(1 + PROVIDERS)
        ]
        await asyncio.gather(
            *(each.register("shop", id=str(n), port=1) for n, each in enumerate(providers))
        )

        async def write_and_read(step: str) -> dict[str, int]:
            for number in range(2):
                await client.register("shop", id=f"{step}-{number}", port=1)
            report(step)
            result = await client.resolve("shop", health="any", consistency="linearizable")
            return {each.instance.id: each.since_ms for each in result.records}

        before = await write_and_read("registered")
        leader.kill()
        await write_and_read("failed-over")
        await asyncio.to_thread(leader.start)
        await asyncio.to_thread(machines.operate, "status", at=leader.name)
        after = await write_and_read("restarted")
        assert len(before) == PROVIDERS + 2
        assert before.items() <= after.items(), "A provider was removed and registered again."


def report(step: str, began_s: float = time.monotonic()) -> None:
    print(f"{step} after {time.monotonic() - began_s:.1f} s", flush=True)


def main(engine: str, directory: Path) -> None:
    logging.getLogger("waypost").setLevel(logging.ERROR)  # The providers do not listen.
    with SlowMachines(directory, "abc") as machines:
        machines.build(engine)
        report("bootstrapped")
        token = directory / "token"
        token.write_text(secrets.token_hex())
        allowed = machines.operate("allow", "shop", "--token-file", str(token)).json
        leader = machines.nodes[machines.operate("cluster", "status").json["leader"]]
        assert ".slow.test" in allowed["registry"]
        asyncio.run(survive(machines, f"{token.read_text()}@{allowed['registry']}", leader))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
