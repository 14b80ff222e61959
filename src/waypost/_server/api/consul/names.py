"""The names: what Consul calls services, nodes and ids, and what Waypost does.

A service in a namespace, ``team-a/orders``, is ``orders.team-a``.
In Consul a service's id is unique only on its agent, so on another node it may stand for another
service.  Here an id is unique within a service.  So an instance that was registered through this
door is ``ID@NODE``; only while a registry has a single server, that one's own services keep their
ids as they are (there is nobody whose they could be).  What does not fit into an id is hashed, and
kept beside it, in ``Extras``.

The rule looks at nothing but the id and the node, so two servers that register the same id at the
same moment never overwrite each other.
"""

import functools
import hashlib
import re
from collections.abc import Iterable
from typing import Final

import msgspec

from waypost.errors import Invalid
from waypost.model import (
    NOTES_KEY,
    Instance,
    Record,
    ServiceName,
    dotted_name,
    registered_name,
    validate_service,
)

KEY: Final = NOTES_KEY
_encode = msgspec.json.Encoder().encode
_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")


class ServiceAddress(msgspec.Struct, frozen=True, omit_defaults=True):
    """One of a service's further addresses."""

    address: str = msgspec.field(default="", name="Address")
    port: int = msgspec.field(default=0, name="Port")


class Extras(msgspec.Struct, frozen=True, omit_defaults=True):
    """What Consul knows of a service and Waypost has no field for: kept in its meta, as JSON.

    Only what differs from what the other fields say, so most instances have none; and only under
    ``KEY``, which Consul's clients do not see.
    """

    id: str = ""
    """The service's id, where the instance's does not tell it."""
    address: str = ""
    """The address given, where it is that of the node."""
    no_port: bool = False
    """Whether no port was given; the instance's is then ``NO_PORT``."""
    warning: int = 1
    """Its weight in DNS while it warns."""
    enable_tag_override: bool = False
    kind: str = ""
    tagged: dict[str, ServiceAddress] = {}
    """Its tagged addresses."""
    region: str = ""
    """Of its locality, whose zone is the instance's."""
    socket_path: str = ""


NONE: Final = Extras()


def extras_of(instance: Instance) -> Extras:
    """Read them from an instance."""
    stored = instance.meta.get(KEY)
    return NONE if stored is None else _decoded(stored)


def with_extras(meta: dict[str, str], extras: Extras) -> dict[str, str]:
    """Add them to an instance's meta."""
    if extras == NONE:
        return meta
    return {**meta, KEY: _encode(extras).decode()}


def without_extras(meta: dict[str, str]) -> dict[str, str]:
    """Meta as its user gave it."""
    return {key: value for key, value in meta.items() if key != KEY} if KEY in meta else meta


@functools.lru_cache(4096)
def _decoded(stored: str) -> Extras:
    try:
        return msgspec.json.decode(stored, type=Extras)
    except (msgspec.DecodeError, msgspec.ValidationError):
        return NONE  # a user's own key has the same name


def shown_name(instance: Instance) -> str:
    """The name of an instance's service as Consul's clients see it: as it was registered."""
    return dotted_name(instance.shown_service)


def listed_name(service: ServiceName, records: Iterable[Record]) -> str:
    """The one name that a service is listed by, however its instances write it."""
    return dotted_name(registered_name(records) or service)


def service_of(text: str) -> ServiceName:
    """The service that a client means, even if there can be none of that name."""
    try:
        return validate_service(text)
    except Invalid:
        return text


def node_of(instance: Instance) -> str:
    """The node that an instance is on: the one it names, or else its host."""
    return instance.node or instance.host


def service_id_of(instance: Instance) -> str:
    """The id that the service has on its node."""
    return extras_of(instance).id or instance.id.removesuffix(f"@{instance.node}")


def qualified_id(service_id: str, node: str) -> str:
    """The id of an instance on a node, unique within the service."""
    qualified = f"{service_id}@{node}"
    if _ID.fullmatch(qualified) and "@" not in node:  # otherwise two ids could become the same
        return qualified
    return f"id-{hashlib.blake2b(qualified.encode(), digest_size=12).hexdigest()}"


def is_plain_id(service_id: str) -> bool:
    """Whether it may be an instance's id as it is, and is no other's with its node."""
    return _ID.fullmatch(service_id) is not None and "@" not in service_id
