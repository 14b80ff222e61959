"""The proxy's memory does not depend on the size of a transfer, and it carries many streams."""

import asyncio
import random
import re
import resource
import ssl
import sys
import time
import zlib
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from itertools import repeat
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest

from tests.support.certificates import Certificates
from tests.support.http_messages import CHUNKED, UPGRADE, chunk, length, request, response
from tests.support.processes import Cli
from tests.system.proxy.wire import Peer, listen, on_both_loops, proxy_process, static_registry
from waypost._base.os.open_files import files_max, raise_files_max

pytestmark = [on_both_loops, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

MIB = 1 << 20
STREAMS = 2_000


def peak_mib(process: psutil.Process) -> float:
    """Return the kernel's record of the highest resident memory, which misses no short peak."""
    (kib,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(kib) / 1024


def transfer(sender: Peer, received: Iterator[bytes], mib: int, *, is_chunked: bool) -> None:
    """Send data as fast as possible, and read it with pauses in which all buffers fill up."""

    def send() -> int:
        block, checksum = random.Random(0).randbytes(MIB), 0
        for _ in range(mib):
            sender.send(chunk(block) if is_chunked else block)
            checksum = zlib.crc32(block, checksum)
        sender.send(chunk(b"") if is_chunked else b"")
        return checksum

    with ThreadPoolExecutor(1) as thread:
        sending, size, checksum, next_pause = thread.submit(send), 0, 0, 0
        while size < mib * MIB:
            if size >= next_pause:
                time.sleep(0.02 if size else 0.3)
                next_pause += 16 * MIB
            data = next(received)
            size, checksum = size + len(data), zlib.crc32(data, checksum)
        assert checksum == sending.result()


@pytest.mark.parametrize(
    ("kind", "mib"), [("http", 1024), ("chunks", 64), ("https", 64), ("upgrade", 64), ("tcp", 64)]
)
def test_transfer_to_a_slow_reader_adds_at_most_10_mib(
    tmp_path: Path, loop: str, kind: str, mib: int
) -> None:
    is_tunnel, is_chunked = kind in ("upgrade", "tcp"), kind == "chunks"
    lines = UPGRADE if is_tunnel else [CHUNKED if is_chunked else length(mib * MIB)]
    with ExitStack() as stack:
        listener = stack.enter_context(listen())
        arguments = ["tcp://orders:0" if kind == "tcp" else "orders:0"]
        if kind == "https":
            files = Certificates(tmp_path / "tls", host="orders.waypost")
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files.path("server.crt"), files.path("server.key"))
            listener = stack.enter_context(context.wrap_socket(listener, server_side=True))
            arguments = ["https://orders:0", "--upstream-ca", files.path("ca.crt")]
        running = proxy_process(tmp_path, loop, static_registry([listener]), *arguments)
        address, proxy = stack.enter_context(running)
        caller = stack.enter_context(Peer.to(address))
        caller.send(request(b"PUT /", *lines))
        instance = stack.enter_context(Peer(listener.accept()[0]))
        head, before_mib = instance.read_head(), proxy.memory_info().rss / MIB
        if is_tunnel:
            instance.send(response(b"101 Switching Protocols", *lines))
            caller.read_head(b"PUT")
            for sender, reader in (caller, instance), (instance, caller):
                transfer(sender, iter(reader.receive, b""), mib, is_chunked=False)
        else:
            transfer(caller, instance.stream(head), mib, is_chunked=is_chunked)
            instance.send(response(b"200 OK", *lines))
            transfer(instance, caller.stream(caller.read_head(b"PUT")), mib, is_chunked=is_chunked)
        added_mib = peak_mib(proxy) - before_mib
    print(f"{loop}, {kind}: {mib} MiB each way added {added_mib:.1f} to {before_mib:.1f} MiB")
    assert added_mib <= 10


@pytest.mark.parametrize("scheme", ["http", "tcp"])
def test_2000_streams_work_from_a_soft_limit_of_1024_files(
    tmp_path: Path, loop: str, scheme: str
) -> None:
    raise_files_max()
    if files_max() < 2 * STREAMS + 90:
        pytest.skip("The hard limit on open files is too low.")
    with ExitStack() as stack:
        listener = stack.enter_context(listen())
        running = proxy_process(tmp_path, loop, static_registry([listener]), f"{scheme}://orders:0")
        address, proxy = stack.enter_context(running)
        before_mib, streams = peak_mib(proxy), []
        for _ in range(STREAMS):
            (caller := stack.enter_context(Peer.to(address))).send(request())
            (instance := stack.enter_context(Peer(listener.accept()[0]))).read_request()
            instance.send(response(b"200 OK", b"Content-Type: text/event-stream", CHUNKED))
            streams.append((instance, caller.stream(caller.read_head(b"GET"))))
        for event in b"data: first %d\n\n", b"data: second %d\n\n":
            for number, (instance, _) in enumerate(streams):
                instance.send(chunk(event % number))
            for number, (_, events) in enumerate(streams):
                assert next(events) == event % number
        print(f"{loop}, {scheme}: {STREAMS} streams added {peak_mib(proxy) - before_mib:.1f} MiB")


@asynccontextmanager
async def grpc_echo(tmp_path: Path, loop: str) -> AsyncIterator[tuple[Any, psutil.Process]]:
    """Yield a method that echoes a stream, on a server that allows 100 streams per connection."""

    async def echo(requests: Any, _: Any) -> AsyncIterator[bytes]:
        async for each in requests:
            yield each

    methods = {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    server = grpc.aio.server(
        handlers=[grpc.method_handlers_generic_handler("t.T", methods)],
        # By default, grpcio cancels some calls while over 1,000 wait for their handlers.
        options=[
            ("grpc.max_concurrent_streams", 100),
            ("grpc.server.max_pending_requests", STREAMS),
        ],
    )
    registry = f"static:orders=127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        with proxy_process(tmp_path, loop, registry, "orders:0") as (address, proxy):
            async with grpc.aio.insecure_channel(address) as channel:
                method = channel.stream_stream("/t.T/Echo")
                assert [each async for each in method(iter([b"first"]))] == [b"first"]
                yield method, proxy
    finally:
        await server.stop(0)


async def test_grpc_stream_to_a_slow_reader_adds_at_most_10_mib(tmp_path: Path, loop: str) -> None:
    async with grpc_echo(tmp_path, loop) as (echo, proxy):
        before_mib, block, count = proxy.memory_info().rss / MIB, random.randbytes(MIB), 0
        async for message in echo(repeat(block, 1024)):
            assert message == block
            if count % 64 == 0:  # All buffers fill up, and another call must still pass.
                await asyncio.sleep(0.3)
                assert [each async for each in echo(iter([b"other"]))] == [b"other"]
            count += 1
        added_mib = peak_mib(proxy) - before_mib
    print(f"{loop}, grpc: {count} MiB each way added {added_mib:.1f} to {before_mib:.1f} MiB")
    assert (count, added_mib <= 10) == (1024, True)


async def test_2000_grpc_streams_work_on_one_connection(tmp_path: Path, loop: str) -> None:
    async with grpc_echo(tmp_path, loop) as (echo, proxy):
        before_mib, streams = peak_mib(proxy), [echo() for _ in range(STREAMS)]
        for event in b"first %d", b"second %d":
            for number, stream in enumerate(streams):
                await stream.write(event % number)
            for number, stream in enumerate(streams):
                assert await stream.read() == event % number
        print(f"{loop}, grpc: {STREAMS} streams added {peak_mib(proxy) - before_mib:.1f} MiB")


def test_running_out_of_files_logs_no_traceback(tmp_path: Path, loop: str) -> None:
    """The standard event loop logs a traceback for each connection that its backlog could hold."""
    choice = "import uvloop" if loop == "uvloop" else "import sys; sys.modules['uvloop'] = None"
    program = f"{choice}; from waypost._cli.main import main; main()"
    command = "sh", "-c", 'ulimit -n 40 && exec "$@"', "sh", sys.executable, "-c", program
    with ExitStack() as stack:
        registry = static_registry([stack.enter_context(listen())])
        running = Cli(tmp_path).start("proxy", "orders:0", server=registry, command=command)
        address = (process := stack.enter_context(running)).wait_for_event("listening")["address"]
        first, *_, last = [stack.enter_context(Peer.to(address)) for _ in range(50)]
        if loop == "uvloop":  # libuv closes the connections that it cannot accept.
            assert not last.receive()
        else:
            process.wait_for_stderr("cannot accept connections")
        # Another thread may have had a file open meanwhile. Its descriptor would let the call pass.
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (3, 40))
        first.send(request())
        assert first.read_response().get(b"proxy-status").endswith(b"connection_limit_reached")
        assert "Traceback" not in process.err
