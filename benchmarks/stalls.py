"""Measure the longest event loop iteration that each operation causes, in CPU time.

The server runs in this process, and the clients run in another thread, whose CPU time does not
count. Each shape of catalog has ``COUNT`` instances. Only iterations above ``SHOWN_MS`` are listed.
"""

import asyncio
import json
import socket
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path
from queue import SimpleQueue
from urllib.request import urlopen

import msgspec

from benchmarks.operations import ApiClients, Operations, contents
from waypost._base.extensions import apis
from waypost._base.net.event_loop import new_event_loop
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import Command, PutKey, Register
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.runtime.garbage import Collector, tune_gc
from waypost._server.runtime.scheduler import scheduler
from waypost.model import Instance, Query

COUNT = 50_000
SHOWN_MS = 25
PIPELINED = 5_000
"""The number of requests to send in one write, which is about as many as one read can return."""
_QUERIES = """
    /api/v1/services/ten?tag=http /api/v1/overview?tag=none /api/v1/history?service=ten&id=none
    /v1/health/service/ten?passing&tag=http /v1/health/service/ten?filter=Service.Port==80
    /v1/catalog/service/ten?node-meta=a:b /v1/catalog/services?filter=ServicePort==80
    /v1/catalog/nodes?filter=Node!=big /v1/catalog/node/big /v1/health/node/big
    /v1/agent/services?node=big /v1/agent/checks?node=big /v1/kv/?recurse /v1/kv/many/?keys
    /nacos/v1/ns/instance/list?serviceName=ten /nacos/v1/ns/service/list?pageNo=1&pageSize=10
    /prometheus/sd?tag=none /api/v1/search?text=none /api/v1/search?text=1&limit=1000
"""


def one_service(count: int) -> Iterator[Command]:
    """Yield commands that make ``ten``, the service that the clients read, very large."""
    yield from contents(100)
    for n in range(count):
        yield Register(Instance("ten", f"i{n}", _host(n), 80, tags=("http",)))


def many_services(count: int) -> Iterator[Command]:
    """Yield commands that add a service and a key for each instance."""
    yield from contents(100)
    for n in range(count):
        yield Register(Instance(f"many-{n}", "i", _host(n), 80, tags=("http",)))
        yield PutKey(f"/many/{n}", b"value")


SHAPES = {"even": contents, "one-service": one_service, "many-services": many_services}


def _host(number: int) -> str:
    return f"127.{2 + (number >> 16)}.{number >> 8 & 255}.{number & 255}"


def costly(clients: ApiClients, server: Server, count: int) -> Operations:
    """Yield filtered queries, and requests that arrive in large numbers at once."""
    for path in _QUERIES.split():
        yield f"GET {path}", partial(clients.http, f"GET {path}")
    yield "DNS for a tag", partial(clients.look_up, "http.ten.service.waypost SRV")
    filtered = wire.Resolve("ten", Query(tags=("http",)))
    yield "native resolve with a filter", partial(clients.native, wire.RESOLVE, filtered)
    yield "native watch that resumes", partial(_resume, server, "ten")
    yield "native watch of all that resumes", partial(_resume, server, "")
    yield "event stream that resumes", partial(_resume_stream, server)
    for protocol in ("state of the world", "delta"):
        yield f"xDS wildcard, {protocol}", partial(_subscribe, server, protocol == "delta")
    hello = encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1)))
    status = encode_frame(wire.STATUS, 2, wire.encode(None))
    frames = hello + status * min(count, PIPELINED) + encode_frame(wire.PING, 0x7F7F7F7F)
    pong = encode_frame(wire.PONG, 0)
    yield (
        "pipelined native requests",
        partial(_pipeline, server.native_address, frames, b"\x7f" * 4, keepalive=pong),
    )
    get = b"GET /v1/health/service/none HTTP/1.1\r\nHost: localhost\r\n\r\n"
    last = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
    requests = get * min(count, PIPELINED) + last
    yield "pipelined HTTP requests", partial(_pipeline, server.http_address, requests, b"alive")


def _resume(server: Server, service: str) -> None:
    """Watch from the first revision, and read until the watch has caught up."""
    host, _, port = server.native_address.rpartition(":")
    hello = encode_frame(wire.HELLO, 1, wire.encode(wire.Hello(1)))
    watch = encode_frame(wire.WATCH, 2, wire.encode(wire.Watch(service, since=1)))
    revision, last, reader = 0, server.node.revision, FrameReader(1 << 30)
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(hello + watch)
        while revision < last:
            chunk = connection.recv(1 << 20)
            assert chunk, "The server closed the connection."
            for kind, _, body in reader.feed(chunk):
                if kind in (wire.SNAPSHOT, wire.CHANGES, wire.BOOKMARK):
                    found = msgspec.msgpack.decode(body)
                    revision = found if kind == wire.BOOKMARK else found[0]


def _resume_stream(server: Server) -> None:
    last = server.node.catalog.history.revision
    with urlopen(f"http://{server.http_address}/api/v1/watch?since=1") as response:
        for line in response:
            if line.startswith(b"id: ") and int(line[4:]) >= last:
                return


def _subscribe(server: Server, is_delta: bool) -> None:
    """Request all clusters and then their endpoints, and acknowledge each response, like Envoy."""
    import grpc
    from envoy.service.discovery.v3 import ads_pb2_grpc, discovery_pb2

    from waypost._compat.xds.limits import NAMES_MAX
    from waypost._compat.xds.resources import CDS, EDS

    names = server.node.catalog.service_names()[:NAMES_MAX]
    make = discovery_pb2.DeltaDiscoveryRequest if is_delta else discovery_pb2.DiscoveryRequest
    requests: SimpleQueue[object] = SimpleQueue()
    options = [("grpc.max_receive_message_length", -1)]
    with grpc.insecure_channel(server.addresses["xds"], options) as channel:
        stub = ads_pb2_grpc.AggregatedDiscoveryServiceStub(channel)
        method = stub.DeltaAggregatedResources if is_delta else stub.StreamAggregatedResources
        responses = method(iter(requests.get, None))
        for kind, wanted in ((CDS, []), (EDS, names)):
            field = {"resource_names_subscribe" if is_delta else "resource_names": wanted}
            requests.put(make(type_url=kind, **field))
            left = len(names)
            while left > 0:
                response = next(responses)
                left -= len(response.resources) if response.type_url == kind else 0
                repeated = {} if is_delta or response.type_url == CDS else field
                requests.put(
                    make(type_url=response.type_url, response_nonce=response.nonce, **repeated)
                )
    requests.put(None)


def _pipeline(address: str, requests: bytes, end: bytes, keepalive: bytes = b"") -> None:
    """Send requests in one write, and read until ``end``. Send ``keepalive`` once a second."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port))) as connection:
        connection.sendall(requests)
        received, sent_s = b"", time.monotonic()
        while end not in received[-64:]:
            chunk = connection.recv(1 << 20)
            assert chunk, "The server closed the connection."
            received = received[-64:] + chunk
            if time.monotonic() - sent_s > 1:
                connection.sendall(keepalive)
                sent_s = time.monotonic()


async def longest_stall_ms(operation: Callable[[], object]) -> float:
    """Run an operation in a thread, and return the longest iteration of this thread's loop."""
    slices = scheduler()
    await asyncio.sleep(0)
    slices.stall_meter.reset()
    done = asyncio.ensure_future(asyncio.to_thread(operation))
    while not done.done():
        slices.has_time()  # This makes the scheduler measure, even if the server does not use it.
        await asyncio.sleep(0.001)
    await asyncio.sleep(0.005)
    slices.has_time()
    await asyncio.sleep(0)
    await done
    return slices.stall_meter.longest_s * 1000


async def stalls(
    shape: str,
    count: int,
    measure: Callable[[Callable[[], object]], Awaitable[float]],
    only: str = "",
) -> dict[str, float]:
    """Return the longest iteration of each operation whose name contains ``only``."""
    server = Server(
        ServerConfig(node=NodeConfig(), native_port=0, http_port=0, dns_port=0, apis=tuple(apis()))
    )
    await server.start()
    try:
        commands = chain(SHAPES[shape](count), [PutKey("/many/first", b"value")])
        while batch := list(islice(commands, 500)):
            await server.registry.write_as_node(batch)
        addresses = server.addresses["dns"], server.addresses["xds"]
        clients = ApiClients(server.native_address, server.http_address, *addresses)
        await asyncio.to_thread(clients.__enter__)
        found: dict[str, float] = {}
        for name, operation in chain(
            clients.short(), clients.long(), costly(clients, server, count)
        ):
            if only in name:
                # A native connection that stays idle during long operations would be closed.
                if name in ("native list", "native resolve with a filter"):
                    clients.__exit__()
                    await asyncio.to_thread(clients.__enter__)
                found[name] = await measure(operation)
        clients.__exit__()
        return found
    finally:
        await server.stop()


async def audit_stall_ms(data_dir: Path) -> float:
    """Return the longest iteration while a node lists 200 long lines of its audit log."""
    did = [{"what": "register", "service": "web", "id": f"i{n}", "port": n} for n in range(2_000)]
    line = json.dumps({"time": "2999", "revision": 1, "did": did}, separators=(",", ":"))
    node = NodeConfig(data_dir=str(data_dir))
    server = Server(ServerConfig(node=node, native_port=0, http_port=0, dns_port=0))
    await server.start()
    try:
        (data_dir / "audit").mkdir(exist_ok=True)
        (data_dir / "audit" / f"{1:020}.jsonl").write_text(f"{line}\n" * 200)

        def read() -> None:
            with urlopen(f"http://{server.http_address}/api/v1/audit") as response:
                assert len(response.read()) > 200 * len(line)

        return await longest_stall_ms(read)
    finally:
        await server.stop()


def main(*shapes: str) -> None:
    tune_gc()
    with (
        tempfile.TemporaryDirectory() as name,
        asyncio.Runner(loop_factory=new_event_loop) as runner,
    ):
        print(f"audit log: the longest iteration {runner.run(audit_stall_ms(Path(name))):.0f} ms")
    for shape in shapes or SHAPES:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.get_loop().call_soon(lambda: Collector(lambda: 0).start())
            found = runner.run(stalls(shape, COUNT, longest_stall_ms))
        print(
            f"{shape}: {len(found)} operations, the longest iteration {max(found.values()):.0f} ms"
        )
        for name, stall_ms in found.items():
            if stall_ms > SHOWN_MS:
                print(f"  {stall_ms:6.0f} ms  {name}")


if __name__ == "__main__":
    main(*sys.argv[1:])
