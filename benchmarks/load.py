"""Generate load on Waypost and etcd with ``load.c``, so that the client is not the bottleneck.

Both servers receive updates to about ten thousand instances or keys. A bulk request contains 128
updates.
"""

import json
import struct
import subprocess
import tempfile
import uuid
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import NamedTuple

from benchmarks.servers import processor_s
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import Register
from waypost._base.protocol.native.frames import encode_frame
from waypost.model import Instance

INSTANCES = 10_240
BULK = 128
_H2_FRAME_BYTES = 16_384
"""The default maximum frame size of HTTP/2 (RFC 9113, 4.2)."""


class Shape(NamedTuple):
    connections: int
    per_request: int
    window: int
    """The requests in flight per Waypost connection. Loads on etcd always use 1."""


SINGLE = Shape(500, 1, 1)
IN_BULK = Shape(8, BULK, 4)


class Loaded(NamedTuple):
    per_second: float
    p99_ms: float
    per_processor_s: float
    """Operations per CPU second of the server process, or 0 if no process id was passed."""


def registrations(
    address: str, shape: Shape, seconds: int, pid: int = 0, token: str = ""
) -> Loaded:
    """Register instances repeatedly, using one session per connection. A token enables TLS."""
    tag = uuid.uuid4().hex[:8]

    def handshake(number: int) -> bytes:
        name = f"load-{tag}-{number}"
        hello = encode_frame(wire.HELLO, 0, wire.encode(wire.Hello(1, "load", name, token)))
        attach = provider_wire.AttachSession(name, 60_000, 60_000)
        return hello + encode_frame(wire.ATTACH, 0, wire.encode(attach))

    def request(number: int, instances: list[Instance]) -> bytes:
        commands = [Register(each, f"load-{tag}-{number}") for each in instances]
        return encode_frame(wire.WRITE, 0, wire.encode(commands))

    requests = requests_of(shape, handshake, request)
    return run("native", address, shape, seconds, requests, pid, has_tls=bool(token))


def puts(address: str, shape: Shape, seconds: int) -> Loaded:
    """Write instances to etcd repeatedly over gRPC, as single puts or as transactions."""

    def request(_: int, instances: list[Instance]) -> bytes:
        if len(instances) == 1:
            return grpc_call("/etcdserverpb.KV/Put", put_request(instances[0]))
        puts = b"".join(_field(2, _field(2, put_request(i))) for i in instances)
        return grpc_call("/etcdserverpb.KV/Txn", puts)

    requests = requests_of(shape, lambda _: PREFACE, request)
    return run("grpc", address, shape._replace(window=1), seconds, requests)


def instance(n: int) -> Instance:
    service, host, port = f"bench-{n % 100}", f"127.1.{n // 100}.1", 8000 + n
    name = f"{service}-{host}-{port}"
    return Instance(
        service, name, host, port, None, "a", "v00000000", ("bench",), {"scheme": "http"}
    )


def key_and_value(given: Instance) -> tuple[bytes, bytes]:
    """Encode an instance as a key and a JSON value, as etcd users typically do."""
    fields = ("host", "port", "zone", "tags", "version", "meta")
    value = json.dumps({name: getattr(given, name) for name in fields}, separators=(",", ":"))
    return f"/services/{given.service}/{given.id}".encode(), value.encode()


def put_request(given: Instance) -> bytes:
    key, value = key_and_value(given)
    return _field(1, key) + _field(2, value)


def _field(number: int, content: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    size, length = len(content), b""
    while size > 127:
        length += bytes((size & 127 | 128,))
        size >>= 7
    return bytes((number << 3 | 2,)) + length + bytes((size,)) + content


def grpc_call(path: str, message: bytes, stream: int = 0) -> bytes:
    """Encode a gRPC call as HTTP/2 frames (RFC 9113) with literal headers (RFC 7541, 6.2.2).

    If a ``stream`` id is passed, the stream is left open.
    """
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "etcd",
        "content-type": "application/grpc",
        "te": "trailers",
    }
    block = "".join(
        f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items()
    )
    frames, body = _h2(1, 4, block.encode(), stream), struct.pack(">BI", 0, len(message)) + message
    while body:
        chunk, body = body[:_H2_FRAME_BYTES], body[_H2_FRAME_BYTES:]
        frames += _h2(0, 0 if body or stream else 1, chunk, stream)
    return frames


def _h2(kind: int, flags: int, payload: bytes, stream: int = 0) -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


_NO_LIMIT = _h2(8, 0, struct.pack(">I", 2**31 - 2**16))  # WINDOW_UPDATE
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _h2(4, 0, b"") + _NO_LIMIT


def requests_of(
    shape: Shape, handshake: Callable[[int], bytes], request: Callable[[int, list[Instance]], bytes]
) -> bytes:
    """Build the standard input of ``load.c``. Counts and sizes are 32-bit integers."""
    number = struct.Struct("I").pack
    instances = map(instance, range(INSTANCES))
    count = INSTANCES // shape.connections // shape.per_request
    parts = [number(shape.connections)]
    for connection in range(shape.connections):
        parts += number(len(handshake(connection))), handshake(connection), number(count)
        for _ in range(count):
            made = request(connection, [next(instances) for _ in range(shape.per_request)])
            parts += number(len(made)), made
    return b"".join(parts)


@cache
def _built(*, has_tls: bool) -> tempfile.TemporaryDirectory[str]:
    folder = tempfile.TemporaryDirectory()
    source = Path(__file__).with_suffix(".c")
    tls = ("-DTLS", "-lssl") if has_tls else ()
    compiler = "cc", "-std=gnu23", "-O2"
    subprocess.run([*compiler, "-o", f"{folder.name}/load", source, *tls], check=True)
    return folder


def run(
    protocol: str,
    address: str,
    shape: Shape,
    seconds: int,
    requests: bytes,
    pid: int = 0,
    *,
    has_tls: bool = False,
) -> Loaded:
    port = address.rpartition(":")[2]
    command = [
        f"{_built(has_tls=has_tls).name}/load",
        protocol,
        port,
        str(seconds),
        str(shape.window),
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(requests)
        process.stdin.close()
        process.stdout.readline()
        before = pid and processor_s(pid)
        figures = process.stdout.readline().split()
        spent = pid and processor_s(pid) - before
    if process.returncode:
        raise RuntimeError(f"The load generator failed against {address}. See its error above.")
    rate = float(figures[0]) * shape.per_request
    return Loaded(rate, float(figures[1]), spent and rate * seconds / spent)
