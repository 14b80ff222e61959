"""A connection tells a reset from a normal end, and large reads reuse their memory."""

import asyncio
import platform
import socket
import subprocess
import sys

import pytest
import uvloop

from tests.support.tcp import reset_on_close
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.net.connection import Connections
from waypost._base.net.tunnel import TunnelEnd

COUNT_PAGE_FAULTS = """
import resource
from waypost._base.net.connection import keep_freed_buffers

keep_freed_buffers()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(100):
    copies = [b"x" * 256_000 for _ in range(4)]
    del copies
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.parametrize("is_reset", [False, True])
def test_end_that_arrives_together_with_data_keeps_its_kind(is_reset: bool) -> None:
    async def receive(sock: socket.socket) -> TunnelEnd:
        end = TunnelEnd(Connections())
        end.on_input = lambda: end.set_reading(True)
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: end, sock=sock)
        await wait_until(lambda: end.has_eof or end.is_lost)
        transport.close()
        return end

    with socket.create_server(("127.0.0.1", 0)) as listener:
        sock = socket.create_connection(listener.getsockname())
        with listener.accept()[0] as peer:
            peer.sendall(b"last")
            if is_reset:
                reset_on_close(peer)

    end = uvloop.run(receive(sock))

    assert (end.input, end.is_broken) == (b"last", is_reset)


@pytest.mark.skipif(sys.platform != "linux", reason="has_hung_up needs Linux.")
@pytest.mark.parametrize("is_reset", [False, True])
async def test_reset_that_the_transport_has_not_seen_is_detected(is_reset: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        transport, end = await asyncio.get_running_loop().create_connection(
            lambda: TunnelEnd(Connections()), *listener.getsockname()
        )
        end.set_reading(False)
        with listener.accept()[0] as peer:
            if is_reset:
                reset_on_close(peer)
    await wait_until(end.has_hung_up)

    assert end.was_reset() == is_reset
    transport.close()


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="The limit is that of glibc.")
def test_copies_of_large_reads_fault_in_their_pages_only_once() -> None:
    output = subprocess.check_output([sys.executable, "-c", COUNT_PAGE_FAULTS], timeout=TIMEOUT_S)

    assert int(output) < 1_000  # One round has 250 pages.
