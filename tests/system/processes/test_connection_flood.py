"""A node survives more incoming connections than its open-file limit allows."""

import socket
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.process_cluster import RawConnection
from tests.support.processes import NodeProcess
from tests.support.waiting import TIMEOUT_S
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Register
from waypost.model import Instance

FILES = 128
LOG_FILE_BYTES = 16 << 20
META = {str(key): "x" * 500 for key in range(50)}


def large_write(version: str) -> bytes:
    """Return a write of about 500 kB."""
    instances = (
        Instance("large", f"i-{number}", "127.1.0.1", 80, version=version, meta=META)
        for number in range(20)
    )
    return wire.encode([Register(instance) for instance in instances])


@pytest.mark.parametrize("protocol", ["native", "http", "dns"])
async def test_idle_connections_leave_files_for_the_log(protocol: str, tmp_path: Path) -> None:
    with NodeProcess(directory=tmp_path / "data", at=("prlimit", f"--nofile={FILES}")) as node:
        address = split_host_port(node.ready[protocol])
        with closing(await RawConnection.open(node.address)) as connection:
            for turn in range(3):  # Each turn fills one log file.
                with ExitStack() as idle:
                    for _ in range(2 * FILES):
                        idle.enter_context(socket.create_connection(address, TIMEOUT_S))
                    for number in range(LOG_FILE_BYTES // 500_000):
                        await connection.request(
                            wire.WRITE, number + 1, large_write(f"{turn}.{number}")
                        )

        assert max(file.name for file in tmp_path.rglob("wal-*.log")) > "wal-0000000000000002.log"
        assert node.stop().code == 0
