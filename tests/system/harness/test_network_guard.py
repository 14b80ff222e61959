"""The network guard blocks traffic to other machines and fails the test that caused it.

The probes are harmless even if the guard is broken: they use addresses and names that are reserved
for documentation (RFC 5737, RFC 3849, RFC 2606).
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.network_guard.plugin import allow_downloads
from tests.support.network_guard.sitecustomize import LOG_VARIABLE
from tests.support.paths import ROOT
from tests.support.processes import run_process

PROGRAM = """
import asyncio, socket, uvloop
tcp, udp = socket.socket(), socket.socket(type=socket.SOCK_DGRAM)
tcp.settimeout(1)
loop = uvloop.new_event_loop()
run = lambda call: loop.run_until_complete(asyncio.wait_for(call, 1))
try:
    {}
except OSError as error:
    print(error)
"""
REMOTE = ("192.0.2.1", 80)
BLOCKED = "Tests may only connect to this machine"


def run(statement: str, log: Path) -> tuple[str, str]:
    """Run a statement in a guarded subprocess. Return its error message and the guard's log."""
    log.touch()
    output = subprocess.check_output(
        [sys.executable, "-c", PROGRAM.format(statement)],
        env=os.environ | {LOG_VARIABLE: str(log)},
        text=True,
    )
    return output, log.read_text()


@pytest.mark.parametrize(
    "statement",
    [
        f"tcp.connect({REMOTE})",
        f"udp.connect({REMOTE})",
        f"udp.sendto(b'', {REMOTE})",
        f"udp.sendmsg([b''], [], 0, {REMOTE})",
        f"asyncio.run(asyncio.wait_for(asyncio.open_connection(*{REMOTE}), 1))",
        f"run(asyncio.open_connection(*{REMOTE}))",
        "run(asyncio.open_connection('2001:db8::1', 80))",
        f"run(loop.sock_connect(tcp, {REMOTE}))",
        f"run(loop.create_datagram_endpoint(asyncio.DatagramProtocol, remote_addr={REMOTE}))",
    ],
)
def test_remote_traffic_is_blocked_and_logged(statement: str, tmp_path: Path) -> None:
    error, log = run(statement, tmp_path / "log")
    assert BLOCKED in error
    assert log.startswith(("traffic to 192.0.2.1 port 80", "traffic to 2001:db8::1 port 80"))


@pytest.mark.parametrize(
    "statement",
    ["socket.getaddrinfo('a.example', 80)", "run(loop.getaddrinfo('a.example', 80))"],
)
def test_remote_lookup_is_blocked_and_logged(statement: str, tmp_path: Path) -> None:
    error, log = run(statement, tmp_path / "log")
    assert "not known" in error
    assert log.startswith("lookup of a.example")


@pytest.mark.parametrize(
    "statement",
    [
        "tcp.connect(('127.1.0.1', 9))",
        "run(asyncio.open_connection('localhost', 9))",
        "socket.getaddrinfo('nowhere.invalid', 80)",
        "udp.connect(('192.0.2.1', 9))",
    ],
)
def test_local_traffic_and_route_lookups_are_not_logged(statement: str, tmp_path: Path) -> None:
    error, log = run(statement, tmp_path / "log")
    assert BLOCKED not in error
    assert not log


def test_caught_error_still_fails_the_test(tmp_path: Path) -> None:
    (tmp_path / "test_remote.py").write_text(
        "import contextlib, socket\n"
        "def test_remote():\n"
        "    with contextlib.suppress(OSError):\n"
        f"        socket.create_connection({REMOTE}, 1)\n"
        "def test_next(): pass\n"
    )
    with allow_downloads():  # Only the plugin may install the guard in the subprocess.
        result = run_process(
            [
                sys.executable,
                "-m",
                "pytest",
                "-p",
                "tests.support.network_guard.plugin",
                str(tmp_path),
            ],
            cwd=ROOT,
            env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
        )
    assert "traffic to 192.0.2.1 port 80" in result.out
    assert "2 passed, 1 error" in result.out
