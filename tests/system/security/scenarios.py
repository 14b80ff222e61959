"""Secure three simulated machines with an operator's commands, and record all their packets.

    python -m tests.system.security.scenarios SCENARIO DIRECTORY

The program must run in its own network namespace, which ``run_in_namespace`` provides.
"""

import json
import re
import secrets
import shlex
import socket
import subprocess
import sys
import threading
from pathlib import Path

from tests.support.namespaces import Machines
from tests.support.processes import FREE_API_PORTS, Process
from tests.support.waiting import poll_until
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.frames import encode_frame

SERVICE = "confidential-orders"
_ALL_PROTOCOLS = 3


class TappedMachines(Machines):
    """Three machines for nodes, whose packets are recorded. Clients run at the gateway."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "abc")
        self.cluster = ",".join(f"{name}={host}:8300" for name, host in self.hosts.items())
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

    def serve(self, name: str, *more: str, **env: str) -> Process:
        return self.launch(name, *self.arguments(name), *more, env=env)

    def output_on(self, name: str, *arguments: str) -> str:
        result = self.launch(name, *arguments).wait()
        assert result.code == 0, result
        return result.out.strip()

    def wait_for_three_voters(self, *arguments: str) -> None:
        poll_until(
            lambda: self.cli.run("cluster", "status", *arguments).out.count('"votes":true') == 3,
            "three members vote",
        )

    def use(self, connection_string: str) -> None:
        """Register and resolve the service with a connection string."""
        result = self.cli.run(
            "register", SERVICE, "--port", "80", "--ttl", "0", server=connection_string
        )
        assert result.code == 0, result
        poll_until(
            lambda: self.cli.run("resolve", SERVICE, server=connection_string).code == 0,
            "the service is resolved",
        )

    def curl(self, connection_string: str, url: str) -> str:
        authority = self.directory / "ca.pem"
        authority.write_text(self.cli.run("ca", server=connection_string).out)
        token = ["-H", f"Authorization: Bearer {token_in(connection_string)}"]
        command = ["curl", "-sS", "--noproxy", "*", "--cacert", authority, *token, url]
        return subprocess.check_output(command, text=True)


def token_in(connection_string: str) -> str:
    return connection_string.removeprefix("WAYPOST=").partition("@")[0]


def by_invites(m: TappedMachines) -> None:
    first = m.terminal("a", *m.arguments("a"), "-v")
    first.wait_for_stdout("Press Ctrl-C to stop.")
    assert "\n  waypost allow orders --calls prices\n" in first.out
    invites = [shlex.split(each)[-1] for each in re.findall(r"waypost serve .*", first.out)]
    others = [m.serve(name, "--join", each, "-v") for name, each in zip("bc", invites, strict=True)]
    connection_string = m.output_on("a", "allow", SERVICE)
    operator = ("--data-dir", str(m.directory / "a"))
    m.wait_for_three_voters(*operator)
    m.use(connection_string)

    assert SERVICE in m.curl(connection_string, f"https://{m.hosts['a']}:8501/api/v1/services")
    assert m.cli.run("list", "services", server=m.hosts["b"]).code == 4
    states = {f["check"]: f["state"] for f in m.cli.run("doctor", *operator).json["findings"]}
    assert {states[each] for each in ("token", "clock of b", "certificate of c")} == {"good"}, (
        states
    )
    old_secret = (m.directory / "a/keys/cluster-secret").read_text()
    assert m.cli.run("cluster", "rotate", *operator).code == 0
    m.use(connection_string)
    _check_altered_audit_log_is_found(m, operator)

    hidden = [
        *map(token_in, [connection_string, *invites]),
        old_secret,
        (m.directory / "a/keys/cluster-secret").read_text(),
    ]
    assert len(m.traffic) > 50_000
    assert not [text for text in (SERVICE, *hidden) if text.encode() in m.traffic]
    plaintext = m.cli.run("list", "services", server=connection_string.partition("#")[0])
    assert "#FINGERPRINT" in plaintext.err
    assert token_in(connection_string).encode() not in m.traffic

    # Another client may be less careful.
    hello = wire.Hello(wire.PROTOCOL_VERSION, "test", "careless", token_in(connection_string))
    address = parse_connection_string(connection_string).addresses[0]
    with socket.create_connection((address.host, address.port), timeout=30) as careless:
        careless.sendall(encode_frame(wire.HELLO, 1, wire.encode(hello)))
        assert b"only over TLS" in careless.recv(4096)
    poll_until(
        lambda: token_in(connection_string).encode() in m.traffic,
        "the tap has recorded the plaintext token",
    )
    assert "sent in plaintext by 10.77.0.254" in m.cli.run("status", *operator).out

    logs = [first.stop().err, *(repr(each.stop()) for each in others)]
    files = [f for f in m.directory.rglob("*") if f.is_file() and f.parent.name != "keys"]
    for content in (*map(str.encode, logs), *(file.read_bytes() for file in files)):
        assert not [text for text in hidden if text.encode() in content]


def _check_altered_audit_log_is_found(m: TappedMachines, operator: tuple[str, str]) -> None:
    assert m.cli.run("audit", "--compare", *operator).code == 0
    (audit_log,) = (m.directory / "b/audit").glob("*.jsonl")
    audit_log.write_text(audit_log.read_text().replace(f'"by":"{SERVICE}"', '"by":"mallory"'))
    differing = m.cli.run("audit", "--compare", *operator).json["differing"]
    assert [name for name, revisions in differing.items() if revisions] == ["b"]


def by_secret_file(m: TappedMachines) -> None:
    secret, token = m.directory / "secret", m.directory / "token"
    secret.write_text(m.cli.run("cluster", "secret").out)
    token.write_text(secrets.token_hex())
    by_secret, server = ("--secret-file", str(secret)), m.hosts["b"]
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    fake = {"LD_PRELOAD": str(library), "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    # With its workaround for old versions of glibc, libfaketime also shifts monotonic timeouts.
    fake["FAKETIME_FORCE_MONOTONIC_FIX"] = "0"
    # The second time, c has been off for a year by its own clock.
    for clocks, event in (
        ({"c": "+20y", "a": "-20y", "b": "+0"}, "allowed"),
        ({"b": "+0", "c": "+21y", "a": "-20y"}, "unchanged"),
    ):
        nodes = [
            m.serve(name, "--cluster", m.cluster, *by_secret, FAKETIME=offset, **fake)
            for name, offset in clocks.items()
        ]
        assert [node.read_json()["event"] for node in nodes] == ["ready"] * 3
        poll_until(
            lambda: m.cli.run("status", *by_secret, server=server).code == 0,
            "the cluster has a quorum",
        )
        allowed = m.cli.run("allow", SERVICE, "--token-file", str(token), *by_secret, server=server)
        assert allowed.json["event"] == event
        connection_string = f"{token.read_text()}@{allowed.json['registry']}"
        m.use(connection_string)

        def states(check: str, connection_string: str = connection_string) -> list[str]:
            findings = m.cli.run("doctor", server=connection_string).json["findings"]
            by_check = {each["check"]: each["state"] for each in findings}
            return [by_check.get(f"{check} of {name}", "missing") for name in "abc"]

        assert states("clock") == ["bad", "good", "bad"]
        # The nodes date their certificates by the median clock, which is correct.
        poll_until(lambda: states("certificate") == ["good"] * 3, "all certificates are good")
        for node in nodes:
            node.kill()


def while_running(m: TappedMachines) -> None:
    nodes = [m.serve(name, "--cluster", m.cluster, "--insecure") for name in "abc"]
    assert [node.read_json()["event"] for node in nodes] == ["ready"] * 3
    m.use(m.hosts["b"])
    poll_until(lambda: SERVICE.encode() in m.traffic, "the tap has recorded the service's name")

    operator = ("--data-dir", str(m.directory / "a"))
    assert json.loads(m.output_on("a", "secure"))["mode"] == "mixed"
    connection_string = m.cli.run("allow", SERVICE, *operator).out.strip()
    m.use(m.hosts["b"])
    m.use(connection_string)
    assert SERVICE in m.curl(connection_string, f"https://{m.hosts['a']}:8501/api/v1/services")
    plain = ["curl", "-sS", "--noproxy", "*", f"http://{m.hosts['b']}:8500/api/v1/services"]
    assert SERVICE in subprocess.check_output(plain, text=True)
    refused = m.cli.run("secure", "--enforce", *operator)
    assert "10.77.0.254 connects to b over http without a token" in refused.err, refused

    assert m.cli.run("secure", "--enforce", "--anyway", *operator).json["mode"] == "enforced"
    poll_until(
        lambda: "Use https with port 8501" in subprocess.check_output(plain, text=True),
        "b rejects plain HTTP",
    )
    nodes[1].kill()
    m.serve("b", "--cluster", m.cluster, "--insecure").read_json()
    assert "Use https with port 8501" in subprocess.check_output(plain, text=True)
    assert m.cli.run("list", "services", server=m.hosts["b"]).code == 4
    m.use(connection_string)


def side_by_side(m: TappedMachines) -> None:
    """Two registries have the same address and the same /tmp, as two containers may."""
    for name in "ab":
        m.launch(name, "serve", "--name", name, "--data-dir", str(m.directory / name)).read_json()
    for name in "ab":
        assert m.output_on(name, "allow", SERVICE).startswith("WAYPOST=")


def after_a_move(m: TappedMachines) -> None:
    """A node on machine a is killed, and restarts on another port and then on another machine."""
    with m.serve("a") as node:
        node.read_json()
    m.launch("a", "serve", "--name", "other", "--data-dir", str(m.directory / "other")).read_json()
    other_ports = "--port", "0", "--https-port", "0", *FREE_API_PORTS
    for machine, options in (("a", other_ports), ("b", ("--host", m.hosts["b"]))):
        with m.launch(machine, *m.arguments("a"), *options) as node:
            node.read_json()
            assert json.loads(m.output_on("a", "status"))["node"] == "other"


if __name__ == "__main__":
    with TappedMachines(Path(sys.argv[2])) as machines:
        globals()[sys.argv[1]](machines)
