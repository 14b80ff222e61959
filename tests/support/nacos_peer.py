"""A minimal Nacos gRPC client for tests. It is light enough for the benchmark, too."""

import asyncio
import struct
from collections.abc import Iterable
from typing import Any

import msgspec
import ngh2

from waypost._base.net.protobuf import FieldValues, message

UNARY, STREAM = "/Request/request", "/BiRequestStream/requestBiStream"


def payload(kind: str, body: dict[str, Any], token: str = "", **headers: str) -> bytes:
    if token:
        headers["accessToken"] = token
    header = b"".join(
        message(7, message(1, name.encode()) + message(2, value.encode()))
        for name, value in headers.items()
    )
    metadata = message(3, kind.encode()) + header + message(8, b"127.0.0.1")
    return message(2, metadata) + message(3, message(2, msgspec.json.encode(body)))


def framed(data: bytes) -> bytes:
    return struct.pack(">BI", 0, len(data)) + data


def ports(response: dict[str, Any]) -> list[int]:
    return sorted(host["port"] for host in response["serviceInfo"]["hosts"])


class Peer(asyncio.Protocol):
    def __init__(self) -> None:
        self.http2 = ngh2.Connection(ngh2.Role.CLIENT)
        self.token = ""
        self.pushes: asyncio.Queue[bytes] = asyncio.Queue()
        self.closed = asyncio.Event()
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._unread: dict[int, bytes] = {}

    @classmethod
    async def connect(cls, address: str, *, sets_up: bool = True, **options: Any) -> Peer:
        host, _, port = address.rpartition(":")
        loop = asyncio.get_running_loop()
        _, peer = await loop.create_connection(cls, host, int(port), **options)
        await peer.request("ServerCheckRequest")
        if sets_up:
            peer.stream = peer.open(STREAM)
            peer.send_oneway("ConnectionSetupRequest")
        return peer

    def open(self, path: str) -> int:
        headers = {":method": "POST", ":scheme": "http", ":authority": "nacos", ":path": path}
        headers |= {"content-type": "application/grpc", "te": "trailers", "user-agent": "peer"}
        return self.http2.send_request([(k.encode(), v.encode()) for k, v in headers.items()])

    def send(self, stream: int, data: bytes, *, ends: bool = False) -> None:
        self.http2.send_data(stream, data, end_stream=ends)
        self.transport.write(self.http2.data_to_send())

    def send_oneway(self, kind: str, **body: Any) -> None:
        self.send(self.stream, framed(payload(kind, body)))

    async def call(self, data: bytes) -> dict[str, Any]:
        call = self.open(UNARY)
        response = self._calls[call] = asyncio.get_running_loop().create_future()
        self.send(call, framed(data), ends=True)
        return read(await response)

    async def request(self, kind: str, code: int = 0, **body: Any) -> dict[str, Any]:
        response = await self.call(payload(kind, body, self.token))
        assert response["errorCode"] == code, response
        return response

    async def register(self, name: str, port: int, code: int = 0, **fields: Any) -> None:
        host = {"ip": "127.0.0.1", "port": port, **fields}
        await self.request(
            "InstanceRequest", code, type="registerInstance", serviceName=name, instance=host
        )

    async def register_batch(self, name: str, ports: Iterable[int]) -> None:
        hosts = [{"ip": "127.0.0.1", "port": port} for port in ports]
        await self.request("BatchInstanceRequest", serviceName=name, instances=hosts)

    async def deregister(self, name: str, port: int, **fields: Any) -> None:
        host = {"ip": "127.0.0.1", "port": port, **fields}
        await self.request(
            "InstanceRequest", type="deregisterInstance", serviceName=name, instance=host
        )

    async def find(self, name: str, **fields: Any) -> list[int]:
        return ports(await self.request("ServiceQueryRequest", serviceName=name, **fields))

    async def subscribe(self, name: str) -> dict[str, Any]:
        await self.request("SubscribeServiceRequest", serviceName=name)
        return await self.pushed()

    async def pushed(self, *, acknowledges: bool = True) -> dict[str, Any]:
        push = read(await self.pushes.get())
        if acknowledges:
            self.acknowledge(push)
        return push

    def acknowledge(self, push: dict[str, Any]) -> None:
        self.send_oneway(push["kind"].replace("Request", "Response"), requestId=push["requestId"])

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.http2.initiate_connection()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        for response in self._calls.values():
            if not response.done():
                response.set_exception(ConnectionResetError())

    def data_received(self, data: bytes) -> None:
        self.http2.receive_data(data)
        for event in self.http2.events():
            if isinstance(event, ngh2.DataReceived):
                self._take(event.stream_id, self._unread.pop(event.stream_id, b"") + event.data)
        self.transport.write(self.http2.data_to_send())

    def _take(self, stream: int, data: bytes) -> None:
        while len(data) >= (end := 5 + int.from_bytes(data[1:5])):
            call = self._calls.pop(stream, None)
            (self.pushes.put_nowait if call is None else call.set_result)(data[5:end])
            data = data[end:]
        if data:
            self._unread[stream] = data


def read(data: bytes) -> dict[str, Any]:
    """Decode the body of a payload, and add its type as ``kind``."""
    fields = FieldValues(data)
    kind = FieldValues(fields.octets(2)).octets(3).decode()
    return msgspec.json.decode(FieldValues(fields.octets(3)).octets(2)) | {"kind": kind}
