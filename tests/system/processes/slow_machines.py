"""Run a secured cluster with slow disks, slow DNS, slow links and a busy core, all at once.

    python -m tests.system.processes.slow_machines ENGINE DIRECTORY

The cluster bootstraps, loses its leader and takes it back, while providers stay registered and a
client writes. The program must run in its own network namespace, which ``namespaces.enter``
provides.
"""

import asyncio
import contextlib
import logging
import os
import secrets
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

import waypost
from tests.support.paths import ROOT
from tests.system.cli.programs import Result, World, eventually
from tests.system.processes.cluster import NodeProcess
from tests.system.processes.namespaces import BRIDGE, PORT, Network

SYNC_MS = int(os.environ.get("SLOW_SYNC_MS", "500"))
LOOKUP_S = 2.0
LINK_MS = 50
"""The one-way latency between two machines. Each machine's wire to the bridge has half of it."""
PROVIDERS = 6
NAME_SERVER = "10.77.0.254"


class SlowMachines(contextlib.ExitStack):
    """Three machines that are known by name, and the slow infrastructure between them."""

    def build(self, engine: str, directory: Path) -> None:
        self.world = World(directory)
        self.network = self.enter_context(contextlib.closing(Network("abc")))
        for name in self.network.hosts:
            self._delay_wire(name)
        self._serve_names(directory)
        self._spawn("sh", "-c", "while :; do :; done")
        library, self.secret = directory / "disk.so", directory / "secret"
        source = ROOT / "tests/system/operations/bad_disk.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)
        self.secret.write_text(self.world.run("cluster", "secret").out)
        members = ",".join(f"{name}={name}.slow.test:{PORT}" for name in self.network.hosts)
        self.nodes: dict[str, NodeProcess] = {}
        for name, host in self.network.hosts.items():
            options = ["--host", host, "--cluster", members, "--engine", engine]
            options += ["--secret-file", str(self.secret)]
            node = self.nodes[name] = NodeProcess(
                name, directory / name, f"{host}:{PORT}", *options, at=self.network.at(name)
            )
            node.environment = {
                "LD_PRELOAD": str(library),
                "BAD_DISK": str(directory),
                "SYNC_MS": str(SYNC_MS),
            }
            node.begin()
            self.callback(lambda node=node: node.is_running and node.kill())
        for node in self.nodes.values():
            node.wait_ready()

    def operate(self, *arguments: str, at: str = "a") -> Result:
        """Run an operator's command on a node, retrying until it succeeds."""
        results: list[Result] = []

        def succeeds() -> bool:
            server = self.network.hosts[at]
            results.append(
                self.world.spawn(*arguments, f"--secret-file={self.secret}", server=server)
            )
            return results[-1].code == 0

        eventually(succeeds, f"for {arguments}")
        return results[-1]

    def _delay_wire(self, name: str) -> None:
        at, tap = self.network.at(name), f"slow-{name}"
        for where, command in (
            (at, "link del eth0"),
            (at, f"tuntap add {tap} mode tap"),
            (at, f"addr add {self.network.hosts[name]}/24 dev {tap}"),
            (at, f"link set {tap} up"),
            ([], f"tuntap add {tap} mode tap"),
            ([], f"link set {tap} master {BRIDGE} up"),
        ):
            subprocess.run([*where, "ip", *command.split()], check=True)
        plug = ["vde_plug", f"tap://{tap}"]
        self._spawn("dpipe", *plug, "=", "wirefilter", "-d", str(LINK_MS // 2), "=", *at, *plug)

    def _serve_names(self, directory: Path) -> None:
        server = self.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        server.bind((NAME_SERVER, 53))

        def serve() -> None:
            with contextlib.suppress(OSError):
                while True:
                    query, client = server.recvfrom(512)
                    timer = threading.Timer(LOOKUP_S, server.sendto, (self._answer(query), client))
                    timer.daemon = True
                    timer.start()

        threading.Thread(target=serve, daemon=True).start()
        (directory / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n")
        subprocess.run(["mount", "-B", directory / "resolv.conf", "/etc/resolv.conf"], check=True)

    def _answer(self, query: bytes) -> bytes:
        """Answer a query of type A with the address of the machine that its first label names."""
        question = query[12 : query.index(0, 12) + 5]
        host = self.network.hosts.get(question[1 : 1 + question[0]].decode())
        record = b""
        if host and question[-4:-2] == b"\0\1":
            record = struct.pack(">3HIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(host)
        return query[:2] + struct.pack(">5H", 0x8180, 1, bool(record), 0, 0) + question + record

    def _spawn(self, *command: str) -> None:
        process = self.enter_context(subprocess.Popen(command, process_group=0))
        self.callback(os.killpg, process.pid, signal.SIGKILL)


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
        leader.begin()
        await asyncio.to_thread(leader.wait_ready)
        await asyncio.to_thread(machines.operate, "status", at=leader.name)
        after = await write_and_read("restarted")
        assert len(before) == PROVIDERS + 2
        assert before.items() <= after.items(), "A provider was removed and registered again."


def report(step: str, began_s: float = time.monotonic()) -> None:
    print(f"{step} after {time.monotonic() - began_s:.1f} s", flush=True)


def main(engine: str, directory: Path) -> None:
    logging.getLogger("waypost").setLevel(logging.ERROR)  # The providers do not listen.
    with SlowMachines() as machines:
        machines.build(engine, directory)
        report("bootstrapped")
        token = directory / "token"
        token.write_text(secrets.token_hex())
        allowed = machines.operate("allow", "shop", "--token-file", str(token)).json
        leader = machines.nodes[machines.operate("cluster", "status").json["leader"]]
        assert ".slow.test" in allowed["registry"]
        asyncio.run(survive(machines, f"{token.read_text()}@{allowed['registry']}", leader))


if __name__ == "__main__":
    if sys.argv[-1] != "--own-mounts":  # The program replaces /etc/resolv.conf.
        command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--own-mounts"]
        os.execvp("unshare", ["unshare", "--mount", *command])
    main(sys.argv[1], Path(sys.argv[2]))
