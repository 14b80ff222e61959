"""Tests for the scans of processes and listening sockets, with each source that Linux may offer."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.waiting import poll_until
from waypost._client.lifecycle import sockets
from waypost._client.lifecycle.sockets import Listening

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Other systems use psutil.")


@pytest.mark.parametrize("has_sock_diag", [True, False])
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_listener_is_found_with_its_queue_and_user(
    monkeypatch: pytest.MonkeyPatch, host: str, has_sock_diag: bool
) -> None:
    if not has_sock_diag:
        monkeypatch.setattr(socket, "AF_NETLINK", socket.AF_UNSPEC)

    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family) as listener:
        port = listener.getsockname()[1]
        assert Listening(host, port) in sockets.listeners_of([os.getpid()])
        assert Listening(host, port) not in sockets.listeners_of([os.getppid()])
        assert sockets.loopback_users(port) == {os.getuid()}
        assert sockets.count_waiting(port) == 0

        with socket.create_connection((host, port)):
            poll_until(lambda: sockets.count_waiting(port) == 1, "the connection waits")

    assert sockets.loopback_users(port) == set()


def test_descendants_include_the_grandchild_of_another_thread() -> None:
    line = ["sh", "-c", "exec 3<&0; cat <&3 & echo $!; wait"]
    with ThreadPoolExecutor(1) as thread:
        starting = thread.submit(
            lambda: subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        with starting.result() as child:
            assert child.stdout is not None
            grandchild = int(child.stdout.readline())

            assert {child.pid, grandchild} <= set(sockets.descendants())
