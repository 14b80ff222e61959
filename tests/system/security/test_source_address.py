"""The address and the ports from which an inbound proxy connects, in a network of its own."""

import socket
import subprocess
import sys
import time
from pathlib import Path

from tests.support.mutual_tls import Mesh
from tests.support.namespaces import run_in_namespace
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S

IPV4, IPV6 = "10.77.0.1", "fd00::1"
PROGRAM = """
import select, socket, sys
port, *hosts = sys.argv[1:]
servers = [socket.create_server((e, int(port)), family=10 if ":" in e else 2) for e in hosts]
while True:
    for server in select.select(servers, [], [])[0]:
        connection, (host, *_) = server.accept()
        with connection:
            if connection.recv(1):
                connection.sendall(host.encode())
                connection.recv(1)
"""


def test_remote_caller_never_comes_from_loopback(tmp_path: Path) -> None:
    assert run_in_namespace(__spec__.name, tmp_path).code == 0


def start(mesh: Mesh, host: str, port: int, *hosts: str) -> Process:
    program = sys.executable, "-c", PROGRAM, str(port), *hosts
    return mesh.start("db", "run", "db", "--mtls", "--host", host, "--", *program)


def seen_as(host: str, port: int) -> str:
    with socket.create_connection((host, port), TIMEOUT_S) as sock:
        sock.sendall(b"?")
        return sock.recv(100).decode()


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


def main(directory: Path) -> None:
    ip("link add one type veth peer name two")
    ip("link set one up")
    ip(f"addr add {IPV4}/24 dev one")
    with Mesh(directory) as mesh:
        mesh.allow("db")
        stopped = start(mesh, IPV4, 7000, "::1").wait()
        assert stopped.code != 0, stopped
        assert "Make the program listen on 127.0.0.1." in stopped.err, stopped
        assert "Waypost registered" not in stopped.err

        ip(f"addr add {IPV6}/64 dev one nodad")
        cases = {
            (IPV4, 7001, "127.0.0.1"): IPV4,
            (IPV4, 7002, "::1"): IPV6,
            (IPV6, 7003, "127.0.0.1", "::1"): IPV6,
        }
        for each in [start(mesh, *case) for case in cases]:
            each.wait_for_stderr("Waypost registered")
        assert {case: seen_as(*case[:2]) for case in cases} == cases

        # A port that the proxy has bound stays in use for a minute, and these calls need more.
        Path("/proc/sys/net/ipv4/ip_local_port_range").write_text("40000 40199")
        for number in range(250):
            with socket.create_connection((IPV4, 7001), TIMEOUT_S, (IPV4, 20_000 + number)) as sock:
                sock.sendall(b"?")
                assert sock.recv(100) == IPV4.encode()
            time.sleep(0.015)  # The kernel reuses a port on loopback only after a second.


if __name__ == "__main__":
    main(Path(sys.argv[1]))
