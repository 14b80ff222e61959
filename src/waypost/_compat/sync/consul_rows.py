"""Convert instances to and from the rows of Consul's health API.

A *row* describes one service instance with its node and its health checks. A *copy* is an instance
that the sync has written. All copies belong to the Consul node ``waypost-sync``.
"""

import re
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._compat.facts import from_addresses, ports_in, to_consul, whole_weight
from waypost._compat.sync.entries import MARK, BackendEntry, digest, flat_meta, read_instance
from waypost.model import NO_PORT, Health

NODE: Final = "waypost-sync"
_MAINTENANCE: Final = ("_service_maintenance", "_node_maintenance")
"""The prefixes of the ids of the checks that Consul adds in maintenance mode."""
_NOT_IN_KEY: Final = re.compile(r"[^A-Za-z0-9_-]|(?<=^consul)-")
"""Matches what Consul forbids in a metadata key, including the hyphen of a ``consul-`` prefix."""


class _Weights(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    passing: int = 1
    warning: int = 1


class _Locality(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    zone: str = ""


class _Address(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    address: str = ""
    port: int = 0


class _Port(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    name: str
    port: int


class Node(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    node: str
    address: str = ""
    locality: _Locality | None = None


class Service(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True, gc=False):
    id: str = msgspec.field(name="ID")
    service: str
    address: str = ""
    port: int = 0
    tags: tuple[str, ...] | None = None
    meta: dict[str, str] | None = None
    weights: _Weights | None = None
    locality: _Locality | None = None
    kind: str = ""
    tagged_addresses: dict[str, _Address] | None = None
    ports: tuple[_Port, ...] | None = None


class Check(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    id: str = msgspec.field(name="CheckID")
    status: str
    notes: str = ""


class Row(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    node: Node
    service: Service
    checks: tuple[Check, ...] | None = None


decode_row = msgspec.json.Decoder(Row).decode


def entry_of(row: Row) -> BackendEntry:
    service = row.service
    node = row.node
    meta = dict(row.service.meta or {})
    is_copy = node.node == NODE and MARK in meta

    if is_copy:
        _, _, instance_id = service.id.rpartition("~")  # See ``_id_of``.
        # A copy has its ports in the metadata, because Consul has no ``Ports`` before version 1.22.
        ports = ports_in(meta, "port_")
    else:
        instance_id = f"{service.id}@{node.node}"
        addresses = service.tagged_addresses or {}
        tagged = {name: (address.address, address.port) for name, address in addresses.items()}
        _, ports = from_addresses(tagged, meta)
    locality = service.locality or node.locality

    instance = read_instance(
        service.service,
        instance_id,
        service.address or node.address,
        service.port or NO_PORT,
        meta,
        weight=float(service.weights.passing if service.weights else 1),
        zone=locality.zone if locality else "",
        tags=service.tags or (),
        ports=ports | {port.name: port.port for port in service.ports or ()},
    )

    key = f"{node.node}\n{service.id}"
    return BackendEntry(key, instance, _health_of(row.checks or ()), service.service)


def _health_of(checks: tuple[Check, ...]) -> Health:
    failing = [check for check in checks if check.status != "passing"]
    if not failing:
        return "passing"
    if any(check.id.startswith(_MAINTENANCE) or check.notes == "draining" for check in failing):
        return "draining"
    return "warning" if all(check.status == "warning" for check in failing) else "critical"


def _id_of(copy: BackendEntry) -> str:
    """Return a unique Consul service id for a synced instance.

    The id is normally prefixed with the service name. Consul ids are case-insensitive, so if the
    instance's key is not lowercase, a hash is used as the prefix to avoid collisions.
    """
    name = copy.instance.service
    prefix = name if copy.key.islower() else digest(name + copy.key)
    return f"{prefix}~{copy.key}"


def service_of(copy: BackendEntry) -> Service:
    instance = copy.instance
    meta = flat_meta(replace(instance, tags=()))
    added_meta, added_tags, addresses = to_consul(
        replace(instance, meta=meta), tagged={}, is_from_same_api=False
    )
    pairs = sorted((meta | added_meta).items())
    tagged = {name: _Address(*address) for name, address in addresses.items()}

    return Service(
        id=_id_of(copy),
        service=copy.written_service,
        address=instance.host,
        port=instance.port,
        tags=instance.tags + added_tags,
        meta={_NOT_IN_KEY.sub("_", key): value for key, value in pairs},
        weights=_Weights(passing=whole_weight(instance.weight) or 1),
        tagged_addresses=tagged or None,
    )


def check_of(copy: BackendEntry) -> Check:
    status = copy.health if copy.is_pickable else "critical"
    # Consul has no draining status, so ``_health_of`` recovers that state from the notes.
    return Check(id=_id_of(copy), status=status, notes=copy.health)


def row_of(copy: BackendEntry) -> Row:
    """Return the row that Consul would report after a copy is written."""
    return Row(Node(NODE), service_of(copy), (check_of(copy),))
