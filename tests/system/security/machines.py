"""Secure three simulated machines with an operator's commands, and record all their packets.

    python -m tests.system.security.machines SCENARIO DIRECTORY

The program must run in its own network namespace, which ``namespaces.enter`` provides.
"""

import contextlib
import json
import re
import secrets
import shlex
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

from tests.system.cli.programs import WAYPOST, Running, Terminal, World, eventually
from tests.system.processes.namespaces import Network

SERVICE = "confidential-orders"
_ALL_PROTOCOLS = 3


class Machines(contextlib.ExitStack):
    """Three for nodes.  Services and people are on this one."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory, self.world, self.network = directory, World(directory), Network("abc")
        self.hosts = self.network.hosts
        self.cluster = ",".join(f"{name}={host}:8300" for name, host in self.hosts.items())
        self.callback(self.network.close)
        self.traffic = bytearray()
        tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ALL_PROTOCOLS))
        tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
        threading.Thread(target=self._record, args=[tap], daemon=True).start()

    def _record(self, tap: socket.socket) -> None:
        while True:
            self.traffic += tap.recv(1 << 17)

    def arguments(self, name: str) -> list[str]:
        where = ["--data-dir", str(self.directory / name), "--host", self.hosts[name]]
        return ["serve", "--name", name, *where]

    def serve(self, name: str, *more: str, **env: str) -> Running:
        command = [*self.network.at(name), *WAYPOST]
        return self.enter_context(
            self.world.running(*self.arguments(name), *more, command=command, env=env)
        )

    def type_on(self, name: str, *arguments: str) -> str:
        command = [*self.network.at(name), *WAYPOST, *arguments]
        return subprocess.check_output(command, env=self.world.env, text=True).strip()

    def until_three_vote(self, *arguments: str, server: str | None = None) -> None:
        def count() -> int:
            return self.world.run("cluster", "status", *arguments, server=server).out.count(
                '"votes":true'
            )

        eventually(lambda: count() == 3)

    def use(self, line: str) -> None:
        """Register the service with this line, and find it."""
        done = self.world.run("register", SERVICE, "--port", "80", "--ttl", "0", server=line)
        assert done.code == 0, done
        eventually(lambda: self.world.run("resolve", SERVICE, server=line).code == 0)

    def curl(self, line: str, url: str) -> str:
        authority = self.directory / "ca.pem"
        authority.write_text(self.world.run("ca", server=line).out)
        token = ["-H", f"X-Consul-Token: {token_in(line)}"]
        command = ["curl", "-sS", "--noproxy", "*", "--cacert", authority, *token, url]
        return subprocess.check_output(command, text=True)


def token_in(line: str) -> str:
    return line.removeprefix("WAYPOST=").partition("@")[0]


def by_invites(m: Machines) -> None:
    began = time.monotonic()
    first = Terminal([*m.network.at("a"), *WAYPOST, *m.arguments("a"), "-v"], m.world.env)
    m.callback(first.end)
    first.wait_for("Press Ctrl-C to stop.")
    assert "\n  waypost allow orders\n" in first.shown
    invites = [shlex.split(each)[-1] for each in re.findall(r"waypost serve .*", first.shown)]
    others = [m.serve(name, "--join", each, "-v") for name, each in zip("bc", invites, strict=True)]
    line = m.type_on("a", "allow", SERVICE)
    operator = ("--data-dir", str(m.directory / "a"))
    m.until_three_vote(*operator)
    m.use(line)
    print(f"three machines and one service are secured after {time.monotonic() - began:.1f} s")

    assert SERVICE in m.curl(line, f"https://{m.hosts['a']}:8501/v1/catalog/services")
    assert m.world.run("services", server=m.hosts["b"]).code == 4
    states = {f["check"]: f["state"] for f in m.world.run("doctor", *operator).json["findings"]}
    assert {states[each] for each in ("token", "clock of b", "certificate of c")} == {"good"}, (
        states
    )
    old_secret = (m.directory / "a/keys/cluster-secret").read_text()
    assert m.world.run("cluster", "rotate", *operator).code == 0
    m.use(line)
    _find_an_altered_trail(m, operator)

    hidden = [
        *map(token_in, [line, *invites]),
        old_secret,
        (m.directory / "a/keys/cluster-secret").read_text(),
    ]
    assert len(m.traffic) > 50_000
    assert not [text for text in (SERVICE, *hidden) if text.encode() in m.traffic]
    in_clear = m.world.run("services", server=line.partition("#")[0])
    assert "only over TLS" in in_clear.err
    eventually(lambda: token_in(line).encode() in m.traffic, "for the tap to see what is in clear")
    assert "sent in plaintext by 10.77.0.254" in m.world.run("status", *operator).out

    first.process.terminate()
    logs = [first.finish().err, *(repr(each.stop()) for each in others)]
    files = [f for f in m.directory.rglob("*") if f.is_file() and f.parent.name != "keys"]
    for content in (*map(str.encode, logs), *(file.read_bytes() for file in files)):
        assert not [text for text in hidden if text.encode() in content]


def _find_an_altered_trail(m: Machines, operator: tuple[str, str]) -> None:
    assert m.world.run("audit", "--compare", *operator).code == 0
    (trail,) = (m.directory / "b/audit").glob("*.jsonl")
    trail.write_text(trail.read_text().replace(f'"by":"{SERVICE}"', '"by":"somebody"'))
    differing = m.world.run("audit", "--compare", *operator).json["differing"]
    assert [name for name, revisions in differing.items() if revisions] == ["b"]


def by_one_file(m: Machines) -> None:
    secret, token = m.directory / "secret", m.directory / "token"
    secret.write_text(m.world.run("cluster", "secret").out)
    token.write_text(secrets.token_hex())
    by_secret, server = ("--secret-file", str(secret)), m.hosts["b"]
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    fake = {"LD_PRELOAD": str(library), "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    # The second time, c has been off for a year by its own clock.
    for clocks, event in (
        ({"c": "+20y", "a": "-20y", "b": "+0"}, "allowed"),
        ({"b": "+0", "c": "+21y", "a": "-20y"}, "unchanged"),
    ):
        nodes = [
            m.serve(name, "--cluster", m.cluster, *by_secret, FAKETIME=offset, **fake)
            for name, offset in clocks.items()
        ]
        assert [node.line()["event"] for node in nodes] == ["ready"] * 3
        eventually(lambda: m.world.run("status", *by_secret, server=server).code == 0)
        allowed = m.world.run(
            "allow", SERVICE, "--token-file", str(token), *by_secret, server=server
        )
        assert allowed.json["event"] == event
        line = f"{token.read_text()}@{allowed.json['registry']}"
        m.use(line)

        def states(check: str, line: str = line) -> list[str]:
            findings = m.world.run("doctor", server=line).json["findings"]
            by_check = {each["check"]: each["state"] for each in findings}
            return [by_check[f"{check} of {name}"] for name in "abc"]

        assert states("clock") == ["bad", "good", "bad"]
        # The nodes date their certificates by the median clock, which is correct.
        eventually(lambda: states("certificate") == ["good"] * 3)
        for node in nodes:
            node.end()


def while_it_runs(m: Machines) -> None:
    nodes = [m.serve(name, "--cluster", m.cluster, "--insecure") for name in "abc"]
    assert [node.line()["event"] for node in nodes] == ["ready"] * 3
    m.use(m.hosts["b"])
    eventually(lambda: SERVICE.encode() in m.traffic)

    operator = ("--data-dir", str(m.directory / "a"))
    assert json.loads(m.type_on("a", "secure"))["mode"] == "mixed"
    line = m.world.run("allow", SERVICE, *operator).out.strip()
    m.use(m.hosts["b"])
    m.use(line)
    assert SERVICE in m.curl(line, f"https://{m.hosts['a']}:8501/v1/catalog/services")
    plain = ["curl", "-sS", "--noproxy", "*", f"http://{m.hosts['b']}:8500/v1/catalog/services"]
    assert SERVICE in subprocess.check_output(plain, text=True)
    refused = m.world.run("secure", "--enforce", *operator)
    assert "10.77.0.254 connects to b over http without a token" in refused.err, refused

    assert m.world.run("secure", "--enforce", "--anyway", *operator).json["mode"] == "enforced"
    eventually(lambda: "Use https with port 8501" in subprocess.check_output(plain, text=True))
    nodes[1].end()
    m.serve("b", "--cluster", m.cluster, "--insecure").line()
    assert "Use https with port 8501" in subprocess.check_output(plain, text=True)
    assert m.world.run("services", server=m.hosts["b"]).code == 4
    m.use(line)


def side_by_side(m: Machines) -> None:
    """Two registries have the same address and the same /tmp, as two containers may."""
    for name in "ab":
        options = ["serve", "--name", name, "--data-dir", str(m.directory / name)]
        command = [*m.network.at(name), *WAYPOST]
        m.enter_context(m.world.running(*options, command=command)).line()
    for name in "ab":
        assert m.type_on(name, "allow", SERVICE).startswith("WAYPOST=")


if __name__ == "__main__":
    with Machines(Path(sys.argv[2])) as machines:
        globals()[sys.argv[1]](machines)
