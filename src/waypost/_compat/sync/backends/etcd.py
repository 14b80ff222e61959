"""Sync instances to and from an etcd prefix, in the key layout of gRPC, go-zero or Dynamo.

    grpc      SERVICE/ID                  {"Addr": "host:port", "Metadata": ...}
    go-zero   SERVICE/LEASE               host:port
    dynamo    v1/instances/NAMESPACE/COMPONENT/ENDPOINT/ID
                                          {"transport": {"tcp": "host:port/..."}, ...}

Clients of these frameworks send requests to every listed address, so only healthy instances are
written. An instance that the sync has written is a *copy*, and any other is an *original*.

A copy's key has the service name as the target already spells it (``spelling``), if that is known.
Otherwise, it has the name as the provider has capitalized it (``shown_service``). For go-zero,
``written_service`` makes this choice, and also turns a namespace into a dotted suffix.

Sources: etcd's ``client/v3/naming/endpoints``, go-zero's ``core/discov`` and ai-dynamo-runtime 1.6.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec

from waypost._compat.sync.backend import NOT_A_COPY, SingleWrites
from waypost._compat.sync.entries import (
    ID_KEY,
    MARK,
    BackendEntry,
    address_of,
    digest,
    flat_meta,
    read_instance,
    split_address,
)
from waypost._compat.sync.location import Location
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient, load_grpc
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import Invalid, Rejected
from waypost.model import Instance

KEYS_PER_PAGE: Final = 2_000
"""The number of keys per range request in the initial read. Paging keeps the responses small."""
_DYNAMO: Final = "dynamo"
"""The metadata key under which the original etcd value of a Dynamo worker is stored."""
_decode_object = msgspec.json.Decoder(dict[str, Any]).decode


class _Endpoint(msgspec.Struct, frozen=True, rename="pascal"):
    addr: str
    metadata: dict[str, Any] | list[Any] | str | float | bool | None = None
    op: int = 0


class _WorkerAddress(msgspec.Struct, frozen=True):
    tcp: str


class _Worker(msgspec.Struct, frozen=True):
    instance_id: int
    transport: _WorkerAddress
    waypost: dict[str, str] = {}


class EtcdBackend(SingleWrites):
    """Watches the keys under a prefix, and writes one key for each copy."""

    def __init__(self, location: Location) -> None:
        super().__init__(location)
        # Fail early if the gRPC library is missing or the token file is malformed.
        load_grpc()
        location.login()

        layout = location.layout(*_LAYOUTS)
        self._decode, self._encode = _LAYOUTS[layout]
        default_prefix = "v1/instances" if layout == "dynamo" else ""
        prefix = location.path[1:] or default_prefix
        self._prefix = f"{prefix}/" if prefix else ""
        self._client: EtcdClient

    async def follow(self) -> None:
        urls = self.location.urls
        user, password = self.location.login()
        first = self.attempts % len(urls)
        files = {name: self.location.options.get(name, "") for name in ("ca", "cert", "key")}
        self._client = EtcdClient(
            EtcdSettings(
                endpoints=urls[first:] + urls[:first], user=user, password=password, **files
            )
        )

        try:
            await self._watch()
        finally:
            self._client.close()

    async def _watch(self) -> None:
        prefix = self._prefix.encode()
        # The prefix ends with "/", and "0" is the next ASCII character, so this range covers
        # exactly the keys with the prefix. Without a prefix, the special range ("\0", "\0") covers
        # all keys.
        if prefix:
            start = prefix
            end = prefix[:-1] + b"0"
        else:
            start = b"\0"
            end = b"\0"

        known: dict[bytes, list[BackendEntry]] = {}
        page_start = start
        revision = 0
        while True:
            request = rpc.range_request(page_start, end, limit=KEYS_PER_PAGE, revision=revision)
            page = await self._client.range(request)
            # Revision 0 requests the latest state. Read all pages at the first page's revision.
            revision = revision or page.header.revision
            known |= {pair.key: self._read(pair) for pair in page.kvs}
            if not page.more:
                break
            page_start = page.kvs[-1].key + b"\0"  # The smallest key that follows this page.

        self.show_all(entry for entries in known.values() for entry in entries)

        async for response in self._client.watch(rpc.watch_request(start, end, revision + 1)):
            for event in response.events:
                key = event.kv.key
                old = known.pop(key, [])
                if event.is_delete:
                    self.unreadable.pop(key.decode(errors="replace"), None)
                else:
                    known[key] = self._read(event.kv)
                self.show(old, known.get(key, []))

    def _read(self, pair: rpc.KeyValue) -> list[BackendEntry]:
        """Return a list with a key's entry, or an empty list if the key is unreadable."""
        entries: list[BackendEntry] = []
        with self.reading(pair.key.decode(errors="replace")):
            entries.append(self._entry_of(pair.key.decode().removeprefix(self._prefix), pair.value))
        return entries

    def _entry_of(self, key: str, value: bytes) -> BackendEntry:
        name, _, last_segment = key.rpartition("/")
        return BackendEntry(key, self._decode(name, last_segment, value), spelling=name)

    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """Return the entry that the watch would report after a write, or None to omit the copy."""
        return self._entry_of(*self._encode(copy)) if copy.is_pickable else None

    async def put(self, copy: BackendEntry) -> None:
        key, value = self._encode(copy)
        await self._change(key, copy.source, value)

    async def delete(self, entry: BackendEntry) -> None:
        await self._change(entry.key, entry.source, None)

    async def _change(self, name: str, source: str, value: bytes | None) -> None:
        """Put or delete a key, provided that it is absent or holds a copy from ``source``.

        A ``value`` of None deletes the key. The watch may not have reported an original yet, so
        each write is a compare-and-swap. The first attempt assumes that the key is absent. A failed
        attempt returns the present value, and the next attempt expects that value's revision.
        """
        key = (self._prefix + name).encode()
        present = rpc.ABSENT
        operation = rpc.delete(key) if value is None else rpc.put(key, value)

        try:
            while True:
                is_unchanged = rpc.modified_at(key, present.mod_revision)
                response = await self._client.txn([is_unchanged], [operation], [rpc.get(key)])
                if response.succeeded:
                    return
                present = response.ranges[0].one
                if not present.mod_revision:
                    continue  # The key has been deleted meanwhile.
                sources = [entry.source for entry in self._read(present)]
                if sources != [source]:
                    raise Rejected(NOT_A_COPY)
        except Invalid as error:
            raise Rejected(error.message) from None


def _from_grpc(name: str, last_segment: str, value: bytes) -> Instance:
    if not value.lstrip().startswith(b"{"):
        raise Invalid(
            "The value is not JSON. If the values are plain addresses, add ?layout=go-zero "
            "to the URL."
        )

    endpoint = msgspec.json.decode(value, type=_Endpoint)
    meta = endpoint.metadata
    if isinstance(meta, str):
        with suppress(msgspec.DecodeError):
            meta = _decode_object(meta)
    if not isinstance(meta, dict):
        meta = {} if meta is None else {"metadata": meta}

    return read_instance(name, last_segment, *split_address(endpoint.addr), meta)


def _to_grpc(copy: BackendEntry) -> tuple[str, bytes]:
    instance = copy.instance
    # Write the metadata as a string, because grpc-go compares metadata values and Go cannot compare
    # maps.
    endpoint = _Endpoint(address_of(instance), msgspec.json.encode(flat_meta(instance)).decode())
    return f"{copy.spelling or instance.shown_service}/{instance.id}", msgspec.json.encode(endpoint)


def _from_go_zero(name: str, last_segment: str, value: bytes) -> Instance:
    instance_id, _, path = last_segment.partition(f";{MARK}=")
    host, port = split_address(value.decode())
    return read_instance(name, instance_id, host, port, {MARK: path} if path else {})


def _to_go_zero(copy: BackendEntry) -> tuple[str, bytes]:
    instance = copy.instance
    # The value can only be an address, so the key carries the mark that identifies a copy.
    key = f"{copy.written_service}/{instance.id};{MARK}={instance.meta[MARK]}"
    return key, address_of(instance).encode()


def _from_dynamo(name: str, last_segment: str, value: bytes) -> Instance:
    worker = msgspec.json.decode(value, type=_Worker)
    record = _decode_object(value)
    record.pop("waypost", None)
    address, _, _ = worker.transport.tcp.removeprefix("tcp://").partition("/")
    host, port = split_address(address)
    meta = {**worker.waypost, _DYNAMO: record}
    return read_instance(name.replace("/", "."), last_segment, host, port, meta)


def _to_dynamo(copy: BackendEntry) -> tuple[str, bytes]:
    instance = copy.instance
    parts = copy.spelling.split("/") if copy.spelling else instance.shown_service.split(".")
    if len(parts) != 3:
        raise Invalid("Dynamo requires a service name of the form NAMESPACE.COMPONENT.ENDPOINT.")

    meta = flat_meta(instance) | {ID_KEY: instance.id}
    path = "/".join(parts)
    number = int(digest(instance.id), 16) >> 1  # A positive number that fits in 63 bits.
    record: dict[str, Any] = {
        "type": "Endpoint",
        **dict(zip(("namespace", "component", "endpoint"), parts, strict=True)),
        "instance_id": number,
        "transport": {"tcp": f"{address_of(instance)}/{number:x}/{path}"},
    }

    # A worker that came from Dynamo keeps its original fields, including its id.
    original = _decode_object(meta.pop(_DYNAMO, "{}"))
    value = msgspec.json.encode(record | original | {"waypost": meta})
    worker = msgspec.json.decode(value, type=_Worker)
    return f"{path}/{worker.instance_id:x}", value


_LAYOUTS: Final = {
    "grpc": (_from_grpc, _to_grpc),
    "go-zero": (_from_go_zero, _to_go_zero),
    "dynamo": (_from_dynamo, _to_dynamo),
}
"""The decoder and the encoder of each layout.

A decoder receives a key's text before and after its last slash, and the value. An encoder returns
the key and the value.
"""
