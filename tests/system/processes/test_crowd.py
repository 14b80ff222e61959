"""A node survives more incoming connections than its open-file limit allows."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.system.processes.cluster import Session
from tests.system.processes.programs import RegistryProcess
from waypost._protocol import wire
from waypost._protocol.commands import Register
from waypost.model import Instance

FILES = 128
LOG_FILE_BYTES = 16 << 20
META = {str(key): "x" * 500 for key in range(50)}


@pytest.mark.parametrize("protocol", ["native", "http", "dns"])
async def test_idle_connections_that_take_every_file_end_no_registry(
    protocol: str, tmp_path: Path
) -> None:
    registry = RegistryProcess(tmp_path, files_max=FILES).start()
    host, port = registry.addresses[protocol].rsplit(":", 1)

    async def write_files_of_the_log() -> None:
        session = await Session.open(registry.native)
        for turn in range(3):  # clients come again and again
            with ExitStack() as crowd:
                for _ in range(2 * FILES):
                    crowd.enter_context(socket.create_connection((host, int(port)), 10))
                for number in range(LOG_FILE_BYTES // 500_000):
                    batch = [
                        Register(
                            Instance(
                                "large",
                                f"i-{n}",
                                "127.1.0.1",
                                80,
                                version=f"{turn}.{number}",
                                meta=META,
                            )
                        )
                        for n in range(20)
                    ]
                    await session.request(wire.WRITE, number + 1, wire.encode(batch))
        session.close()

    try:
        await write_files_of_the_log()
        assert max(file.name for file in tmp_path.rglob("wal-*.log")) > "wal-0000000000000002.log"
    finally:
        assert registry.stop() == 0
