"""A model of etcd, and a replacement for the gRPC channel through which a node reaches it.

All of Waypost's own code runs unchanged, down to the encoded messages. They travel over a virtual
TCP connection, so the faults of the network apply. The model is a single member that never compacts
its history and keeps its data across restarts. ``tests/system/etcd/`` uses the real etcd.
"""

import asyncio
import copy
import itertools
import pickle
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from waypost._base.net.protobuf import FieldValues, message, number, octets
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.channels import Channels

PORT: Final = 2379
_CLUSTER_ID: Final = 0xE7CD
_EXPIRY_S: Final = 0.5
"""The interval at which etcd looks for expired leases."""
_CONNECT_S: Final = 3.0
_KEEPALIVE_S: Final = 10.0
_KEEPALIVE_TIMEOUT_S: Final = 5.0
"""These three times are the node's options for gRPC."""


class _Entry(NamedTuple):
    """One state of a key. That of a deleted key has the version 0."""

    key: bytes
    created: int = 0
    modified: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0

    def encode(self, *, has_value: bool = True) -> bytes:
        counts = number(2, self.created) + number(3, self.modified) + number(4, self.version)
        return octets(1, self.key) + counts + octets(5, self.value if has_value else b"")


class _Refusal(Exception):
    """Has a gRPC status code and a message."""


def _covers(request: FieldValues, key: bytes) -> bool:
    first, end = request.octets(1), request.octets(2)
    return first <= key < end if end else key == first


@dataclass
class Store:
    """The data of etcd, and the calls that read or change it."""

    revision: int = 1
    raft_index: int = 1
    raft_term: int = 1
    entries: dict[bytes, _Entry] = field(default_factory=dict)
    history: list[_Entry] = field(default_factory=list)
    ttls_s: dict[int, int] = field(default_factory=dict)

    def backup(self) -> Store:
        """Return what ``etcdutl snapshot restore`` makes of a snapshot: a new Raft log."""
        lists = map(copy.copy, (self.entries, self.history, self.ttls_s))
        return Store(self.revision, 1, 1, *lists)

    def header(self) -> bytes:
        ids = number(1, _CLUSTER_ID) + number(3, self.revision) + number(4, self.raft_term)
        return message(1, ids)

    def range(self, request: FieldValues) -> bytes:
        entries = self.entries
        if revision := request.integer(4):
            if revision > self.revision:
                raise _Refusal("OUT_OF_RANGE", "required revision is a future revision")
            entries = {each.key: each for each in self.history if each.modified <= revision}
        lowest, highest = request.integer(10), request.integer(11) or self.revision + 1
        found = [
            each
            for each in self._matches(request, entries)
            if each.version and lowest <= each.modified <= highest
        ]
        limit, has_value = request.integer(3) or len(found), not request.integer(8)
        kvs = b"".join(message(2, each.encode(has_value=has_value)) for each in found[:limit])
        return self.header() + kvs + number(3, len(found) > limit)

    def txn(self, request: FieldValues) -> bytes:
        succeeds = all(self._holds(FieldValues(each)) for each in request.repeated(1))
        operations = [FieldValues(each) for each in request.repeated(2 if succeeds else 3)]
        for put in (FieldValues(put) for each in operations for put in each.repeated(2)):
            if put.integer(3) not in (0, *self.ttls_s):
                raise _Refusal("NOT_FOUND", "requested lease not found")

        results = b""
        for operation in operations:
            for read in operation.repeated(1):
                results += message(3, message(1, self.range(FieldValues(read))))
            for put in operation.repeated(2):
                self._put(FieldValues(put))
            for deletion in operation.repeated(3):
                self._delete(self._matches(FieldValues(deletion), self.entries))
        self._commit()
        return self.header() + number(2, succeeds) + results

    def revoke(self, lease: int) -> None:
        del self.ttls_s[lease]
        self._delete([each for each in self.entries.values() if each.lease == lease])
        self._commit()

    def _matches(self, request: FieldValues, entries: dict[bytes, _Entry]) -> list[_Entry]:
        first, end = request.octets(1), request.octets(2)
        if not end:
            return [entries[first]] if first in entries else []
        return sorted(each for key, each in entries.items() if first <= key < end)

    def _holds(self, comparison: FieldValues) -> bool:
        entry = self.entries.get(comparison.octets(3), _Entry(b""))
        target = comparison.integer(2)
        actual = (entry.version, entry.created, entry.modified)[target]
        wanted = comparison.integer(4 + target)
        return actual > wanted if comparison.integer(1) else actual == wanted

    def _put(self, request: FieldValues) -> None:
        key, value, revision = request.octets(1), request.octets(2), self.revision + 1
        old = self.entries.get(key, _Entry(key, created=revision))
        new = _Entry(key, old.created, revision, old.version + 1, value, request.integer(3))
        self.entries[key] = new
        self.history.append(new)

    def _delete(self, entries: list[_Entry]) -> None:
        for each in entries:
            del self.entries[each.key]
            self.history.append(_Entry(each.key, modified=self.revision + 1))

    def _commit(self) -> None:
        self.raft_index += 1
        if self.history:
            self.revision = self.history[-1].modified


@dataclass
class _Watch:
    request: FieldValues
    position: int
    """How much of the history it has seen."""


class Server:
    """Serves a store until its process ends."""

    def __init__(self, store: Store) -> None:
        self._store, self._loop = store, asyncio.get_running_loop()
        store.raft_term += 1
        self._renewed_s = dict.fromkeys(store.ttls_s, self._loop.time())
        self._watches: dict[tuple[asyncio.StreamWriter, int], _Watch] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        await asyncio.start_server(self._serve, "0.0.0.0", PORT)
        self._expire()
        yield

    def _expire(self) -> None:
        self._loop.call_later(_EXPIRY_S, self._expire)
        for lease in list(self._store.ttls_s):
            if not self._is_live(lease):
                self._store.revoke(lease)
        self._notify()

    def _is_live(self, lease: int) -> bool:
        ttl_s = self._store.ttls_s.get(lease)
        return ttl_s is not None and self._loop.time() < self._renewed_s[lease] + ttl_s

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, EOFError):
            while True:
                # The delay stands for etcd's own log, and lets concurrent calls overtake.
                call = await _receive(reader)
                self._loop.call_later(self._loop.disk_delay_s(), self._handle, writer, *call)

    def _handle(
        self, writer: asyncio.StreamWriter, call: int, method: str, body: bytes, has_token: bool
    ) -> None:
        request = FieldValues(body)
        try:
            if not has_token and method != rpc.AUTHENTICATE:
                raise _Refusal("INVALID_ARGUMENT", "user name is empty")
            if method == rpc.WATCH:
                create = FieldValues(request.octets(1))
                position = 0 if create.integer(3) else len(self._store.history)
                self._watches[writer, call] = _Watch(create, position)
                _send(writer, call, "", self._store.header())
            elif method == "cancel":
                self._watches.pop((writer, call), None)
            else:
                _send(writer, call, "OK", self._respond(method, request, body))
        except _Refusal as refusal:
            _send(writer, call, *refusal.args)
        self._notify()

    def _respond(self, method: str, request: FieldValues, body: bytes) -> bytes:
        store, lease = self._store, request.integer(1) if "Lease" in method else 0
        match method:
            case rpc.TXN:
                return store.txn(request)
            case rpc.RANGE:
                return store.range(request)
            case rpc.DELETE:
                return store.txn(FieldValues(rpc.txn([], [message(3, body)], [])))
            case rpc.GRANT:
                lease = self._loop.rng.getrandbits(62)
                store.ttls_s[lease], self._renewed_s[lease] = request.integer(1), self._loop.time()
                return number(2, lease) + number(3, store.ttls_s[lease])
            case rpc.KEEP_ALIVE if self._is_live(lease):
                self._renewed_s[lease] = self._loop.time()
                return number(2, lease) + number(3, store.ttls_s[lease])
            case rpc.REVOKE if lease in store.ttls_s:
                store.revoke(lease)
            case rpc.REVOKE:
                raise _Refusal("NOT_FOUND", "requested lease not found")
            case rpc.STATUS:
                return store.header() + number(5, store.raft_index)
            case rpc.AUTHENTICATE:
                return octets(2, b"token")
        return store.header()

    def _notify(self) -> None:
        history = self._store.history
        for (writer, call), watch in list(self._watches.items()):
            request = watch.request
            events = b"".join(
                message(11, number(1, not each.version) + message(2, each.encode()))
                for each in history[watch.position :]
                if each.modified >= request.integer(3) and _covers(request, each.key)
                if each.version or not request.integer(5)
            )
            watch.position = len(history)
            if writer.is_closing():
                del self._watches[writer, call]
            elif events:
                _send(writer, call, "", self._store.header() + events)


def _send(writer: asyncio.StreamWriter, *fields: object) -> None:
    if not writer.is_closing():
        data = pickle.dumps(fields)
        writer.write(len(data).to_bytes(4) + data)


async def _receive(reader: asyncio.StreamReader) -> Any:
    return pickle.loads(await reader.readexactly(int.from_bytes(await reader.readexactly(4))))


class _Call:
    """The part of ``grpc.Call`` and ``grpc.Future`` that a node uses."""

    def __init__(self, on_cancel: Callable[[], None]) -> None:
        self._on_cancel = on_cancel
        self.status: asyncio.Future[tuple[str, Any]] = asyncio.get_running_loop().create_future()
        self.add_done_callback = self.status.add_done_callback
        self.messages: asyncio.Queue[bytes | None] = asyncio.Queue()

    def end(self, code: str, body: bytes | str = "") -> None:
        if not self.status.done():
            self.status.set_result((code, body))
            self.messages.put_nowait(None)

    def cancel(self) -> None:
        self._on_cancel()
        self.end("CANCELLED")

    def code(self) -> SimpleNamespace:
        return SimpleNamespace(name=self.status.result()[0])

    def result(self) -> Any:
        return self.status.result()[1]

    def details(self) -> str:
        return "" if self.code().name == "OK" else self.result()


class _Channel:
    """The part of ``grpc.Channel`` that a node uses. A node replaces a channel that has failed."""

    def __init__(self, host: str) -> None:
        self._calls: dict[int, _Call] = {}
        self._ids = itertools.count()
        self._unsent: list[tuple[object, ...]] = []
        self._writer: asyncio.StreamWriter | None = None
        self.task = asyncio.create_task(self._run(host))
        self.task.add_done_callback(self._fail_calls)
        self.close = self.task.cancel

    def unary_unary(self, method: str) -> SimpleNamespace:
        return SimpleNamespace(future=self.unary_stream(method))

    def unary_stream(self, method: str) -> Callable[..., _Call]:
        def start(request: bytes, metadata: Any, timeout: float | None = None) -> _Call:
            call_id = next(self._ids)
            call = self._calls[call_id] = _Call(lambda: self._send(call_id, "cancel", b"", True))
            call.add_done_callback(lambda _: self._calls.pop(call_id))
            if timeout is not None:
                timer = self.task.get_loop().call_later(timeout, call.end, "DEADLINE_EXCEEDED")
                call.add_done_callback(lambda _: timer.cancel())
            self._send(call_id, method, request, "token" in dict(metadata))
            return call

        return start

    def _send(self, *fields: object) -> None:
        if self._writer is None:
            self._unsent.append(fields)
        else:
            _send(self._writer, *fields)

    async def _run(self, host: str) -> None:
        with suppress(OSError, EOFError):
            async with asyncio.timeout(_CONNECT_S):
                reader, self._writer = await asyncio.open_connection(host, PORT)
            with closing(self._writer):
                for fields in self._unsent:
                    self._send(*fields)
                while True:
                    await self._read(reader)

    async def _read(self, reader: asyncio.StreamReader) -> None:
        loop = asyncio.get_running_loop()
        ping = loop.call_later(_KEEPALIVE_S, self._send, -1, rpc.MEMBER_LIST, b"", True)
        async with asyncio.timeout(_KEEPALIVE_S + _KEEPALIVE_TIMEOUT_S):
            call_id, code, body = await _receive(reader)
        ping.cancel()
        if call := self._calls.get(call_id):
            if code:
                call.end(code, body)
            else:
                call.messages.put_nowait(body)

    def _fail_calls(self, _task: object) -> None:
        for call in self._calls.values():
            call.end("UNAVAILABLE")


async def open_channel(_process: object, channels: Channels, index: int) -> _Channel:
    """Replace ``Channels._channel``."""
    if index not in channels._open or channels._open[index].task.done():
        channels._open[index] = _Channel(channels._targets[index].host)
    return channels._open[index]


async def messages_of(_process: object, call: _Call) -> AsyncIterator[bytes]:
    """Replace the function with this name, which starts a thread."""
    while (body := await call.messages.get()) is not None:
        yield body
