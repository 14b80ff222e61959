"""The entries of any type of registry, and the steps that the reconciler plans for them.

A copy's metadata contains a marker with its path, like the AS path in BGP (RFC 4271, section
9.1.2). An instance is never synced to a registry that is already in this path, so syncs cannot form
a loop.
"""

import hashlib
import re
from collections.abc import Mapping
from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from waypost._base.net.host_port import join_host_port, parse_host_port
from waypost._base.protocol.routing.weights import warning_weight, with_warning_weight
from waypost._compat.facts import facts_of, with_facts
from waypost.errors import Invalid
from waypost.model import (
    MTLS_KEY,
    NOTES_KEY,
    Health,
    Instance,
    ServiceName,
    dotted_name,
    validate_service,
    written_name,
)
from waypost.model._limits import ID_CHARS_MAX

# The exceptions that translating a malformed entry can raise.
UNREADABLE: Final = (Invalid, ValueError, RecursionError, msgspec.MsgspecError)

# The metadata key that marks an instance as synced from another registry. The value is a
# comma-separated list of the registries that the instance has passed through, starting with the one
# where it was first registered.
MARK: Final = "waypost-sync"

# The metadata key that stores a synced instance's id in registries without instance ids.
ID_KEY: Final = "waypost-id"

_NOT_IN_ID: Final = re.compile(r"^[^A-Za-z0-9]|[^A-Za-z0-9._:@-]")


class BackendEntry(msgspec.Struct, frozen=True, gc=False):
    """A service instance as stored in one registry.

    The fields are not validated and may exceed Waypost's size limits.
    """

    # The key that identifies the instance within its service, in the registry that stores it.
    key: str
    instance: Instance
    health: Health = "passing"
    # The service name exactly as the registry stores it, if several spellings are possible.
    spelling: str = ""
    # The reason why the instance cannot be copied to any registry, or "" if it can be copied.
    problem: str = ""
    # Whether the registry withholds calls from the instance while other instances can serve. Copies
    # of a spare are written as critical. The spare's own `health` is left as the registry stores
    # it, because the spare may itself be a copy, whose sync would rewrite a differing health.
    is_spare: bool = False

    @property
    def path(self) -> list[str]:
        """The registries that this instance was synced through, or an empty list if not synced."""
        mark = self.instance.meta.get(MARK)
        return mark.split(",") if mark else []

    @property
    def origin(self) -> str:
        """The registry in which a synced instance was first registered."""
        return self.path[0]

    @property
    def source(self) -> str:
        """The registry that this instance was last synced from, or "" if it was not synced."""
        return self.instance.meta.get(MARK, "").rpartition(",")[2]

    @property
    def written_service(self) -> str:
        """The service name to use when writing this instance to a registry without namespaces."""
        return self.spelling or dotted_name(self.instance.shown_service)

    @property
    def is_pickable(self) -> bool:
        """Whether the health and the weight allow a consumer to call this instance."""
        return self.health in ("passing", "warning") and self.instance.weight != 0


Entries = dict[str, BackendEntry]  # The entries of one service, by key.
Services = dict[ServiceName, Entries]


def copy_of(entry: BackendEntry, source: str, spelling: str) -> BackendEntry:
    """Return a copy of ``entry`` with a new id and a marker that names the ``source`` registry.

    ``spelling`` is the target registry's spelling of the service name.

    A provider that migrates to the target registry keeps its original id. If the copy also used
    that id, a delayed write by the sync could overwrite or delete the provider's new registration.
    """
    instance = entry.instance
    copy_id = f"{instance.id}@{source}"
    if len(copy_id) > ID_CHARS_MAX or _NOT_IN_ID.search(copy_id):
        copy_id = f"{_NOT_IN_ID.sub('x', copy_id)[:100]}-{digest(copy_id)}"

    meta = {**instance.meta, MARK: ",".join([*entry.path, source])}
    meta.pop(MTLS_KEY, None)  # The other registry's certificates mean nothing in this one.
    meta.pop(NOTES_KEY, None)  # It has the original's id and node, which are wrong for the copy.
    copy = with_warning_weight(replace(instance, id=copy_id, meta=meta), warning_weight(instance))

    health = "critical" if entry.is_spare else entry.health
    return BackendEntry(copy_id, copy, health, spelling)


def digest(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def flat_meta(instance: Instance) -> dict[str, str]:
    """Return the metadata, with additional keys for the tags and the facts."""
    tags = ",".join(instance.tags)
    meta = {key: value for key, value in instance.meta.items() if key != NOTES_KEY}
    return meta | facts_of(instance) | ({"tags": tags} if tags else {})


def read_instance(
    name: str, instance_id: str, host: str, port: int, pairs: Mapping[str, object], **fields: Any
) -> Instance:
    """Build an instance, taking the facts and tags that ``fields`` lacks from ``pairs``."""
    meta = {
        key: value if isinstance(value, str) else msgspec.json.encode(value).decode()
        for key, value in pairs.items()
    }

    if MARK in meta:
        # In a registry without instance ids, a copy carries its id in the metadata.
        instance_id = meta.pop(ID_KEY, instance_id)

    service = validate_service(name)  # The normalized name, in lowercase.
    shown = written_name(name)  # The name with its original capitalization.
    instance = Instance(
        service,
        instance_id,
        host,
        port,
        tags=read_tags(meta),
        meta=meta,
        name="" if shown == service else shown,
    )
    return with_facts(replace(instance, **fields))


def read_tags(meta: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(meta["tags"].split(",")) if meta.get("tags") else ()


def address_of(instance: Instance) -> str:
    return join_host_port(instance.host, instance.port)


def split_address(address: str) -> tuple[str, int]:
    try:
        return parse_host_port(address)
    # Do not include the address in the error message. The value comes from a key-value store and
    # could be a secret.
    except ValueError:
        raise Invalid("The address is not in host:port format.") from None


class SyncStep(msgspec.Struct, frozen=True, gc=False):
    """A difference between the source and target registries, and the action that resolves it."""

    # `add`, `update` and `remove` are writes. The other two actions only report a difference:
    # `hold` is a removal that is delayed, and `skip` is a write that is not possible.
    action: Literal["add", "update", "remove", "hold", "skip"]
    # The entry that the target registry currently stores, or will store after the write.
    entry: BackendEntry
    why: str
    # The entry to write to the target registry. Only `add` and `update` steps have one.
    copy: BackendEntry | None = None

    @property
    def is_put(self) -> bool:
        return self.copy is not None

    def __str__(self) -> str:
        instance = self.entry.instance
        return f"{self.action} {instance.service} at {address_of(instance)}: {self.why}"
