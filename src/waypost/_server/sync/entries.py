"""An instance in any registry, and the mark that tells a copy from an original.

The mark lists the registries that a copy has come through, like the AS path of BGP (RFC 4271,
9.1.2).  Nothing is copied to a registry on its own path, so no arrangement of syncs has a loop.
"""

import hashlib
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._protocol.host_port import join_host_port, parse_host_port
from waypost.errors import Invalid
from waypost.model import (
    ID_CHARS_MAX,
    NOTES_KEY,
    WEIGHT_MAX,
    Health,
    Instance,
    ServiceName,
    dotted_name,
    validate_service,
    written_name,
)

UNREADABLE: Final = (Invalid, ValueError, RecursionError, msgspec.MsgspecError)
"""What translating one odd entry may raise."""
MARK: Final = "waypost-sync"
"""The key in a copy's meta for its path: names with commas between them, the original's first."""
ID_KEY: Final = "waypost-id"
"""The key for a copy's id, in a registry that has no ids."""
_NOT_IN_ID: Final = re.compile(r"^[^A-Za-z0-9]|[^A-Za-z0-9._:@-]")


class BackendEntry(msgspec.Struct, frozen=True, gc=False):
    """An instance as one registry has it.  It may be beyond Waypost's limits."""

    key: str
    """What that registry finds it by, within its service."""
    instance: Instance
    health: Health = "passing"
    spelling: str = ""
    """The name of its service as that registry has it, if it can write one name in several ways."""

    @property
    def path(self) -> list[str]:
        """The registries that it has come through; empty for an original."""
        mark = self.instance.meta.get(MARK)
        return mark.split(",") if mark else []

    @property
    def source(self) -> str:
        """The last of them."""
        return self.instance.meta.get(MARK, "").rpartition(",")[2]

    @property
    def written_service(self) -> str:
        """The name under which a copy is written, in a registry without namespaces."""
        return self.spelling or dotted_name(self.instance.shown_service)

    @property
    def is_pickable(self) -> bool:
        return self.health in ("passing", "warning") and self.instance.weight != 0


Entries = dict[str, BackendEntry]
"""Those of one service, by key."""
Services = dict[ServiceName, Entries]


def copy_of(entry: BackendEntry, source: str, spelling: str) -> BackendEntry:
    """Mark an entry of the registry ``source``, for one that spells its service so.

    A copy never has the id of its original.  A provider that moves takes its id along, and a late
    write of the sync would overwrite or delete its new registration.
    """
    instance = entry.instance
    copy_id = f"{instance.id}@{source}"
    if len(copy_id) > ID_CHARS_MAX or _NOT_IN_ID.search(copy_id):
        copy_id = f"{_NOT_IN_ID.sub('x', copy_id)[:100]}-{digest(copy_id)}"
    meta = {**instance.meta, MARK: ",".join([*entry.path, source])}
    meta.pop(NOTES_KEY, None)  # it has the original's id and node
    return BackendEntry(copy_id, replace(instance, id=copy_id, meta=meta), entry.health, spelling)


def digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def flat_meta(instance: Instance) -> dict[str, str]:
    """Its meta with weight, zone, version, tags and ports, for a registry without such fields."""
    fields = {
        "weight": "" if instance.weight is None else f"{instance.weight:g}",
        "zone": instance.zone,
        "version": instance.version,
        "tags": ",".join(instance.tags),
        **{f"port.{name}": str(port) for name, port in instance.ports.items()},
    }
    return instance.meta | {key: text for key, text in fields.items() if text}


def read_instance(
    name: str, instance_id: str, host: str, port: int, pairs: Mapping[str, object]
) -> Instance:
    """Make an instance whose weight, zone, version and tags are in its meta, if anywhere."""
    meta = {
        key: value if isinstance(value, str) else msgspec.json.encode(value).decode()
        for key, value in pairs.items()
    }
    service, shown = validate_service(name), written_name(name)
    return Instance(
        service,
        meta.pop(ID_KEY, instance_id) if MARK in meta else instance_id,
        host,
        port,
        read_weight(meta),
        meta.get("zone", ""),
        meta.get("version", ""),
        read_tags(meta),
        meta,
        name="" if shown == service else shown,
    )


def read_weight(meta: Mapping[str, str]) -> float | None:
    if "weight" in meta:
        with suppress(ValueError):
            if 0 <= (weight := float(meta["weight"])) <= WEIGHT_MAX:
                return weight
    return None


def read_tags(meta: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(meta["tags"].split(",")) if meta.get("tags") else ()


def address_of(instance: Instance) -> str:
    return join_host_port(instance.host, instance.port)


def split_address(address: str) -> tuple[str, int]:
    try:
        return parse_host_port(address)
    except ValueError:  # the text is not shown: it may be any value of a key-value store
        raise Invalid("its address is not of the form host:port") from None
