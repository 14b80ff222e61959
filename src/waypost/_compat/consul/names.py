"""Map Consul's service names, nodes and ids to Waypost's.

The service ``team-a/orders`` is called ``orders.service.team-a.ns`` in Consul, or ``orders``
for a client whose default namespace is ``team-a``.

A Consul service id is unique only within its agent, but a Waypost instance id must be unique within
its service. An instance registered through this API therefore gets the id ``ID@NODE``. The
exception is a single-server registry, where services on the server's own node keep their plain ids.
An id that is not a valid instance id is hashed, and the original is stored in ``Extras``.

The qualified id depends only on the service id and the node. Two nodes can therefore register the
same service id concurrently without overwriting each other.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.net.name_caches import name_cache
from waypost._server.registry.namespaces import service_in, short_name
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost.errors import Invalid
from waypost.model import (
    NOTES_KEY,
    Instance,
    Record,
    ServiceName,
    dotted_name,
    registered_name,
)

KEY: Final = NOTES_KEY

# A number that fits in an `int` of Consul's Go and Java clients. These clients reject a whole
# response if one number in it is too large.
Int = Annotated[int, msgspec.Meta(ge=-(2**31), lt=2**31)]

_encode = msgspec.json.Encoder().encode
_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:@-]{0,127}")


class ServiceAddress(msgspec.Struct, frozen=True, omit_defaults=True):
    address: str = msgspec.field(default="", name="Address")
    port: Int = msgspec.field(default=0, name="Port")


class Extras(msgspec.Struct, frozen=True, omit_defaults=True):
    """Consul service fields that have no equivalent in a Waypost instance.

    They are stored as JSON in the instance's metadata under ``KEY``, which is hidden from Consul
    clients. Default values are omitted, so most instances have no extras.
    """

    id: str = ""  # The Consul service id, if it cannot be derived from the instance id.
    # The service address, if it was set explicitly and equals the node's address.
    address: str = ""

    # True if the service was registered without a port. The instance then uses the placeholder port
    # `NO_PORT`.
    no_port: bool = False

    # The service's weight while it is in the warning state. `routing.weights` reads it too.
    warning: Int = 1
    enable_tag_override: bool = False
    kind: str = ""
    tagged: dict[str, ServiceAddress] = {}

    # The region of the service's locality. The zone is stored in the instance itself.
    region: str = ""

    socket_path: str = ""


NONE: Final = Extras()


def extras_of(instance: Instance) -> Extras:
    stored = instance.meta.get(KEY)
    return NONE if stored is None else _decoded(stored)


def with_extras(meta: dict[str, str], extras: Extras) -> dict[str, str]:
    """Return the metadata with ``extras`` added as JSON, unless all of them are defaults."""
    if extras == NONE:
        return meta
    return {**meta, KEY: _encode(extras).decode()}


def without_extras(meta: dict[str, str]) -> dict[str, str]:
    return {key: value for key, value in meta.items() if key != KEY} if KEY in meta else meta


@name_cache(4096)
def _decoded(stored: str) -> Extras:
    try:
        return msgspec.json.decode(stored, type=Extras)
    except UNDECODABLE:
        return NONE  # A user has probably set this metadata key.


def shown_name(instance: Instance, namespace: str = "") -> str:
    """Return an instance's service name in Consul's dotted form, with its original case."""
    return dotted_name(short_name(instance.shown_service, namespace))


def listed_name(service: ServiceName, records: Iterable[Record]) -> str:
    """Return the spelling of a service's name to show in service lists.

    Instances may spell the name with different letter case, but a list shows only one name.
    """
    return dotted_name(registered_name(records) or service)


def service_of(text: str, namespace: str) -> ServiceName:
    """Return the service that a client's name refers to, or the text if it is invalid."""
    try:
        return service_in(text, "" if text.lower() == OWN_SERVICE else namespace)
    except Invalid:
        return text


def node_of(instance: Instance) -> str:
    """Return the name of an instance's node, which defaults to its host."""
    return instance.node or instance.host


def service_id_of(instance: Instance) -> str:
    own = extras_of(instance).id if KEY in instance.meta else ""
    return own or instance.id.removesuffix(f"@{instance.node}")


def qualified_id(service_id: str, node: str) -> str:
    """Combine a Consul service id and a node into an id that is unique within the service."""
    qualified = f"{service_id}@{node}"
    # Use a hash if the node name contains "@". Otherwise, id "a@b" on node "c" would collide with
    # id "a" on node "b@c".
    if _ID.fullmatch(qualified) and "@" not in node:
        return qualified
    return f"id-{hashlib.blake2b(qualified.encode(), digest_size=12).hexdigest()}"


def is_plain_id(service_id: str) -> bool:
    """Return True if a service id is a valid instance id that cannot collide with ``ID@NODE``."""
    return _ID.fullmatch(service_id) is not None and "@" not in service_id
