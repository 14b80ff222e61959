"""Convert between instances and etcd keys, in the layouts of gRPC, go-zero and Dynamo.

    grpc      SERVICE/ID                  {"Addr": "host:port", "Metadata": ...}
    go-zero   SERVICE/LEASE               host:port
    dynamo    v1/instances/NAMESPACE/COMPONENT/ENDPOINT/ID
                                          {"transport": {"tcp": "host:port/..."}, ...}

Each layout has a decoder and an encoder:

- The decoder receives the key's text before and after its last slash, and the value. It returns
  the instance.
- The encoder receives a *copy*, which is an instance that the sync brings from another registry.
  It returns the key and the value.

Keys are case-sensitive, but Waypost's service names are not. An encoder therefore prefers
``copy.spelling``, the service's name in the keys that etcd already has. If that is unknown, it uses
``instance.shown_service``, the name as the provider has capitalized it.

Sources: etcd's ``client/v3/naming/endpoints``, go-zero's ``core/discov`` and ai-dynamo-runtime 1.6.
"""

from contextlib import suppress
from typing import Any, Final

import msgspec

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
from waypost._decoding import UNDECODABLE
from waypost.errors import Invalid
from waypost.model import Instance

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
    """Decode a worker, and keep its record in the metadata for ``_to_dynamo``."""
    worker = msgspec.json.decode(value, type=_Worker)
    record = _decode_object(value)
    record.pop("waypost", None)
    address, _, _ = worker.transport.tcp.removeprefix("tcp://").partition("/")
    host, port = split_address(address)
    meta = {**worker.waypost, _DYNAMO: record}
    return read_instance(service.replace("/", "."), last_segment, host, port, meta)


def _to_dynamo(copy: BackendEntry) -> tuple[str, bytes]:
    """Encode a copy as a Dynamo worker, with the copy's metadata in the field "waypost"."""
    instance = copy.instance
    parts = copy.spelling.split("/") if copy.spelling else instance.shown_service.split(".")
    if len(parts) != 3:
        raise Invalid("Dynamo requires a service name of the form NAMESPACE.COMPONENT.ENDPOINT.")

    meta = flat_meta(instance) | {ID_KEY: instance.id}
    record = _new_worker_record(instance, parts)
    # A worker that came from Dynamo keeps its original fields, including its id.
    record |= _decode_object(meta.pop(_DYNAMO, "{}"))
    record["waypost"] = meta
    value = msgspec.json.encode(record)

    # The original fields can hold anything, so decode the value to validate the id for the key.
    worker = msgspec.json.decode(value, type=_Worker)
    service = "/".join(parts)
    return f"{service}/{worker.instance_id:x}", value


def _new_worker_record(instance: Instance, name_parts: list[str]) -> dict[str, Any]:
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
