"""Sync instances to and from the keys under an etcd prefix.

Each key holds one instance, in the layout of gRPC, go-zero or Dynamo. Clients of these frameworks
send requests to every listed address, so only healthy instances are written.

A copy's ``source`` names the registry from which it was copied. The sync must never overwrite or
delete an original.

The keys and values are:

    grpc      SERVICE/ID                  {"Addr": "host:port", "Metadata": ...}
    go-zero   SERVICE/LEASE               host:port
    dynamo    v1/instances/NAMESPACE/COMPONENT/ENDPOINT/ID
                                          {"transport": {"tcp": "host:port/..."}, ...}

Each layout has a decoder and an encoder:

- The decoder receives the key's text before and after its last slash, and the value. It returns the
  instance.
- The encoder receives a copy, and returns the key and the value.

Keys are case-sensitive, but Waypost's service names are not. An encoder therefore prefers
``copy.spelling``, the service's name in the keys that etcd already has. If that is unknown, it uses
``instance.shown_service``, the name as the provider has capitalized it.

Sources: etcd's ``client/v3/naming/endpoints``, go-zero's ``core/discov`` and ai-dynamo-runtime 1.6.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec

from waypost._base.decoding import UNDECODABLE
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
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient, load_grpc
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid, Rejected
from waypost.model import Instance

# The metadata key under which the original etcd value of a Dynamo worker is stored.
_DYNAMO: Final = "dynamo"

_decode_object = msgspec.json.Decoder(dict[str, Any]).decode

# The number of keys per range request in the initial read. Paging keeps the responses small.
KEYS_PER_PAGE: Final = 2_000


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


def _from_grpc(service: str, last_segment: str, value: bytes) -> Instance:
    if not value.lstrip().startswith(b"{"):
        raise Invalid(
            "The value is not JSON. If the values are plain addresses, add ?layout=go-zero "
            "to the URL."
        )

    endpoint = msgspec.json.decode(value, type=_Endpoint)
    meta = endpoint.metadata
    if isinstance(meta, str):
        with suppress(*UNDECODABLE):
            meta = _decode_object(meta)
    if not isinstance(meta, dict):
        meta = {} if meta is None else {"metadata": meta}

    return read_instance(service, last_segment, *split_address(endpoint.addr), meta)


def _to_grpc(copy: BackendEntry) -> tuple[str, bytes]:
    instance = copy.instance
    # Write the metadata as a string, because grpc-go compares metadata values and Go cannot compare
    # maps.
    endpoint = _Endpoint(address_of(instance), msgspec.json.encode(flat_meta(instance)).decode())
    return f"{copy.spelling or instance.shown_service}/{instance.id}", msgspec.json.encode(endpoint)


def _from_go_zero(service: str, last_segment: str, value: bytes) -> Instance:
    """Decode an original, whose key ends in ``LEASE``, or a copy (see ``_to_go_zero``)."""
    instance_id, _, registries = last_segment.partition(f";{MARK}=")
    host, port = split_address(value.decode())
    return read_instance(service, instance_id, host, port, {MARK: registries} if registries else {})


def _to_go_zero(copy: BackendEntry) -> tuple[str, bytes]:
    """Encode a copy under the key ``SERVICE/ID;waypost-sync=REGISTRIES``.

    A copy is recognized by its metadata key ``MARK`` ("waypost-sync"), which lists the registries
    that it has passed through. A go-zero value can only be an address, so the key carries the list.
    """
    instance = copy.instance
    # ``written_service`` chooses the spelling, and turns a namespace into a dotted suffix.
    key = f"{copy.written_service}/{instance.id};{MARK}={instance.meta[MARK]}"
    return key, address_of(instance).encode()


def _from_dynamo(service: str, last_segment: str, value: bytes) -> Instance:
    """Decode a worker, and keep its fields in the metadata for ``_to_dynamo``."""
    worker = msgspec.json.decode(value, type=_Worker)
    fields = _decode_object(value)
    fields.pop("waypost", None)
    address, _, _ = worker.transport.tcp.removeprefix("tcp://").partition("/")
    host, port = split_address(address)
    meta = {**worker.waypost, _DYNAMO: fields}
    return read_instance(service.replace("/", "."), last_segment, host, port, meta)


def _to_dynamo(copy: BackendEntry) -> tuple[str, bytes]:
    """Encode a copy as a Dynamo worker, with the copy's metadata in the field "waypost"."""
    instance = copy.instance
    parts = copy.spelling.split("/") if copy.spelling else instance.shown_service.split(".")
    if len(parts) != 3:
        raise Invalid("Dynamo requires a service name of the form NAMESPACE.COMPONENT.ENDPOINT.")

    meta = flat_meta(instance) | {ID_KEY: instance.id}
    fields = _new_worker_fields(instance, parts)
    # A worker that came from Dynamo keeps its original fields, including its id.
    fields |= _decode_object(meta.pop(_DYNAMO, "{}"))
    fields["waypost"] = meta
    value = msgspec.json.encode(fields)

    # The original fields can hold anything, so decode the value to validate the id for the key.
    worker = msgspec.json.decode(value, type=_Worker)
    service = "/".join(parts)
    return f"{service}/{worker.instance_id:x}", value


def _new_worker_fields(instance: Instance, name_parts: list[str]) -> dict[str, Any]:
    """Return the fields that Dynamo requires, with a numeric id derived from the instance's id."""
    namespace, component, endpoint = name_parts
    worker_id = int(digest(instance.id), 16) >> 1  # A positive number that fits in 63 bits.
    route = f"{worker_id:x}/{namespace}/{component}/{endpoint}"
    return {
        "type": "Endpoint",
        "namespace": namespace,
        "component": component,
        "endpoint": endpoint,
        "instance_id": worker_id,
        "transport": {"tcp": f"{address_of(instance)}/{route}"},
    }


LAYOUTS: Final = {
    "grpc": (_from_grpc, _to_grpc),
    "go-zero": (_from_go_zero, _to_go_zero),
    "dynamo": (_from_dynamo, _to_dynamo),
}


class EtcdBackend(SingleWrites):
    """Watches the keys under a prefix, and writes one key for each copy."""

    def __init__(self, location: Location) -> None:
        super().__init__(location)
        # Fail early if the gRPC library is missing or the token file is malformed.
        load_grpc()
        location.login()

        layout = location.layout(*LAYOUTS)
        self._decode, self._encode = LAYOUTS[layout]
        default_prefix = "v1/instances" if layout == "dynamo" else ""
        prefix = location.path[1:] or default_prefix
        self._prefix = f"{prefix}/" if prefix else ""
        self._client: EtcdClient

    async def follow(self) -> None:
        urls = self.location.urls
        user, password = self.location.login()
        first = self.attempts % len(urls)  # Each failed attempt moves on to the next server.
        options = self.location.options
        self._client = EtcdClient(
            EtcdSettings(
                endpoints=urls[first:] + urls[:first],
                user=user,
                password=password,
                renewed_password=lambda: self.location.login()[1],
                ca=options.get("ca", ""),
                cert=options.get("cert", ""),
                key=options.get("key", ""),
            )
        )

        try:
            await self._watch()
        finally:
            self._client.close()

    async def _watch(self) -> None:
        """Read all keys page by page, and then apply every later change."""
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
        entries: list[BackendEntry] = []
        # ``reading`` suppresses a parse error, and records it under the key in ``self.unreadable``.
        with self.reading(pair.key.decode(errors="replace")):
            entries.append(self._entry_of(pair.key.decode().removeprefix(self._prefix), pair.value))
        return entries

    def _entry_of(self, key: str, value: bytes) -> BackendEntry:
        service, _, last_segment = key.rpartition("/")
        return BackendEntry(key, self._decode(service, last_segment, value), spelling=service)

    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """Return the entry that the watch would report after a write, or None to omit the copy."""
        return self._entry_of(*self._encode(copy)) if copy.is_pickable else None

    async def put(self, copy: BackendEntry) -> None:
        key, value = self._encode(copy)
        await self._change(key, copy.source, value)

    async def delete(self, entry: BackendEntry) -> None:
        await self._change(entry.key, entry.source, None)

    async def _change(self, relative_key: str, source: str, value: bytes | None) -> None:
        """Put or delete a key, provided that it is absent or holds a copy from ``source``.

        A ``value`` of None deletes the key. The watch may not have reported an original yet, so
        each write is a compare-and-swap. The first attempt assumes that the key is absent. A failed
        attempt returns the present value, and the next attempt expects that value's revision.
        """
        key = (self._prefix + relative_key).encode()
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
