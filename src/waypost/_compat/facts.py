"""Translate the well-known facts of an instance to and from the places where frameworks keep them.

The facts are the version, the zone, TLS, the protocol, the weight and the named ports. The table is
in docs/reference/apis/index.md. A field of an API takes precedence over the metadata.

Spring, Kratos, Hertz and Kitex, which are named below, are frameworks whose clients read the facts.

The response in which an API shows an instance to clients is called a *listing* here. A listing adds
the facts to the metadata. It may also replace the weight that the provider registered with an
*equivalent weight*, which makes clients follow the traffic split.

Some tools read an instance from a listing, change one field and register the result. The additions
would then be stored and become outdated. A listing therefore records its changes in the metadata,
and a registration undoes them. For example::

    "waypost-added": "version,zone,Tags,weights:30:1:1"

This value says that the listing has added the keys "version" and "zone" and a Consul tag, and that
it shows the weight 30 instead of the registered weights 1 and 1.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from waypost._net.host_port import join_host_port
from waypost._protocol.overrides import weight_in
from waypost._protocol.schemes import SCHEMES, declares_tls, scheme_of
from waypost.model import Instance
from waypost.model._limits import PORTS_MAX, TEXT_CHARS_MAX

_ADDED_KEY: Final = "waypost-added"
"""The metadata key whose comma-separated items record what a listing has added."""
_TAGS: Final = "Tags"
_URLS: Final = "TaggedAddresses"
"""The items that stand for added tags and added tagged addresses in Consul."""
_WEIGHTS: Final = "weights:"
"""The prefix of the item ``weights:LISTED:REGISTERED``, which is always the last one.

Consul has a second weight for instances with a warning, whose registered value is a third number.
"""
_PORT_PREFIX: Final = "port."
_REMOVABLE_PREFIXES: Final = (
    "version",
    "zone",
    "weight",
    "secure",
    "kind",
    _PORT_PREFIX,
    _ADDED_KEY,
)
"""The prefixes of the keys that a listing can add. Nacos adds "kind", which holds the protocol."""
_VERSION_TAGS: Final = ("version=", "version:")
"""The prefixes of a tag with the version. Kratos uses the first, Hertz and Kitex the second."""
_PORT: Final = re.compile(r"[1-9][0-9]{,4}")

Addresses = Mapping[str, tuple[str, int]]
"""Consul's tagged addresses. Kratos stores the URL and the port of each server under its scheme."""


# From an instance to metadata


def facts_of(instance: Instance, *, has_ports: bool = True) -> dict[str, str]:
    """Return the facts of an instance as metadata."""
    facts: dict[str, str] = {}
    if instance.version:
        facts["version"] = instance.version
    if instance.zone:
        facts["zone"] = instance.zone
    if instance.weight is not None:
        facts["weight"] = f"{instance.weight:g}"
    if declares_tls(instance):
        facts["secure"] = "true"

    if has_ports:
        for name, port in instance.ports.items():
            facts[_PORT_PREFIX + name] = str(port)
    return facts


def missing_facts(instance: Instance, facts: dict[str, str]) -> dict[str, str]:
    """Return the facts that the metadata lacks, and the weight if the metadata has another one."""
    missing = {key: text for key, text in facts.items() if key not in instance.meta}
    if "weight" in facts and weight_in(instance.meta) not in (None, instance.weight):
        missing["weight"] = facts["weight"]
    return missing


def additions(
    instance: Instance, facts: dict[str, str], *, is_from_same_api: bool
) -> dict[str, str]:
    """Return the metadata that a Consul or Nacos listing adds, with the ``_ADDED_KEY`` record.

    ``is_from_same_api`` is True if the instance was registered through the API that lists it.
    """
    added = missing_facts(instance, facts)
    if "weight" in added:
        # These APIs give an instance the weight 1 if its provider states none.
        has_default_weight = (
            is_from_same_api and instance.weight == 1 and "weight" not in instance.meta
        )
        if has_default_weight:
            del added["weight"]
        else:
            added["weight"] = str(whole_weight(instance.weight))  # Spring and Kratos need integers.

    if added:
        added[_ADDED_KEY] = ",".join(added)
    return added


def equivalent_weight_meta(
    meta: Mapping[str, str | None], listed_weight: int, *registered_weights: float
) -> dict[str, str]:
    """Return the metadata to add to a listing that shows another weight than the registered one.

    ``own_weights`` recovers the registered weights if a client registers the listed instance again.
    """
    weights = ":".join(map(str, (listed_weight, *registered_weights)))
    return {"weight": str(listed_weight)} | _record_additions(meta, _WEIGHTS + weights)


def default_weight_meta(meta: Mapping[str, str | None]) -> dict[str, str]:
    """Return the metadata to add to a listing that must state a weight, which is 1 by default."""
    if "weight" in meta:
        return {}
    return {"weight": "1"} | _record_additions(meta, "weight")


def _record_additions(meta: Mapping[str, str | None], *new_items: str) -> dict[str, str]:
    """Return a dict with only ``_ADDED_KEY``: its value in ``meta``, plus the non-empty items."""
    items = [meta.get(_ADDED_KEY), *new_items]
    return {_ADDED_KEY: ",".join(item for item in items if item)}


def whole_weight(weight: float | None) -> int:
    """Round a weight to an integer, which is 0 only for a weight of 0."""
    if weight == 0:
        return 0
    return max(1, round(weight or 1))


def to_consul(
    instance: Instance, tagged: Mapping[str, object], *, is_from_same_api: bool
) -> tuple[dict[str, str], tuple[str, ...], Addresses]:
    """Return the metadata, the tags and the tagged addresses to add to a Consul service."""
    meta = additions(
        instance, facts_of(instance, has_ports=False), is_from_same_api=is_from_same_api
    )
    tags = added_tags(instance)
    urls: Addresses = _urls_of(instance) if tagged.keys().isdisjoint(SCHEMES) else {}
    if tags or urls:
        meta |= _record_additions(meta, _TAGS if tags else "", _URLS if urls else "")
    return meta, tags, urls


def added_tags(instance: Instance) -> tuple[str, ...]:
    """Return the tag for the version, unless the instance has one."""
    needs_tag = instance.version and _version_tag(instance.tags) is None
    return (f"version={instance.version}",) if needs_tag else ()


def _urls_of(instance: Instance) -> Addresses:
    ports = {name: port for name, port in instance.ports.items() if name in SCHEMES}
    scheme = scheme_of(instance) or "http"
    if scheme in SCHEMES:
        ports.setdefault(scheme, instance.port)

    if ports == {"http": instance.port}:  # Kratos assumes this without tagged addresses.
        return {}
    return {
        name: (f"{name}://{join_host_port(instance.host, port)}", port)
        for name, port in ports.items()
    }


# From metadata to an instance


def with_facts(instance: Instance) -> Instance:
    """Fill the unset fields of an instance from its metadata and tags, ignoring invalid values.

    The keys that a listing has added are removed from the metadata. Their values still fill the
    fields, so an instance that was copied from a listing keeps its version, zone and ports.
    """
    sent_meta = instance.meta
    tags = instance.tags
    if not sent_meta and not tags:
        return instance

    version = instance.version or _text(sent_meta.get("version") or _version_tag(tags))
    zone = instance.zone or _text(sent_meta.get("zone"))
    ports = _merge_ports(instance.ports, ports_in(sent_meta))

    stored_meta = without_additions(sent_meta)
    if _TAGS in _added_to(sent_meta):
        tags = tuple(tag for tag in tags if not tag.startswith(_VERSION_TAGS))
    weight = _weight_of(instance, stored_meta)

    return replace(
        instance,
        weight=weight,
        zone=zone,
        version=version,
        tags=tags,
        meta=stored_meta,
        ports=ports,
    )


def _merge_ports(from_field: dict[str, int], from_meta: dict[str, int]) -> dict[str, int]:
    """Return all ports from the instance's field, and those from the metadata that still fit."""
    if not from_meta:
        return from_field

    merged = dict(from_field)
    for name, port in from_meta.items():
        if len(merged) < PORTS_MAX:
            merged.setdefault(name, port)
    return merged


def _weight_of(instance: Instance, stored_meta: Mapping[str, str]) -> float | None:
    """Choose between the weight in an instance's field and the weight in its metadata.

    1. If the field has a weight that was copied from a listing, restore the registered weight.
    2. If the field is unset, use the metadata, even a weight that a listing has added.
    3. Otherwise, use the provider's own metadata unless the field contradicts it.
    """
    registered = own_weights(instance.weight, instance.meta)
    in_field = registered[0] if registered else instance.weight
    if in_field is None:
        return weight_in(instance.meta)

    in_meta = weight_in(stored_meta)
    if in_meta is None:
        return in_field

    # Clients send 1 by default, and Consul's field can hold only a rounded weight.
    field_agrees = in_field in (1, whole_weight(in_meta))
    return in_meta if field_agrees else in_field


def without_additions(meta: dict[str, str]) -> dict[str, str]:
    """Return metadata without the keys that a listing has added."""
    if _ADDED_KEY not in meta:
        return meta

    added = {_ADDED_KEY, *_added_to(meta)}
    has_listed_weight = bool(own_weights(weight_in(meta), meta))
    if has_listed_weight:
        added.add("weight")

    # A client can name any key as added, but must not remove those that an API or a sync relies on.
    removable = {key for key in added if key.startswith(_REMOVABLE_PREFIXES)}
    return {key: text for key, text in meta.items() if key not in removable}


def own_weights(weight: float | None, meta: Mapping[str, str | None]) -> list[float]:
    """Return the registered weights to restore for an instance that was copied from a listing.

    ``weight`` is the weight that the client has sent. If the client has changed it, or the metadata
    has no valid record of replaced weights, there is nothing to restore and the result is empty.
    """
    record = _recorded_weights(meta)
    if record is None:
        return []
    is_unchanged = weight in (None, record.listed)
    return record.registered if is_unchanged else []


class _RecordedWeights(NamedTuple):
    listed: float
    registered: list[float]


def _recorded_weights(meta: Mapping[str, str | None]) -> _RecordedWeights | None:
    """Parse the item ``weights:LISTED:REGISTERED``. Return None if it is missing or invalid."""
    items = meta.get(_ADDED_KEY) or ""
    _, _, last_item = items.rpartition(",")
    if not last_item.startswith(_WEIGHTS):
        return None

    try:
        numbers = last_item.removeprefix(_WEIGHTS).split(":", maxsplit=2)
        listed, *registered = map(float, numbers)
    except ValueError:
        return None

    are_valid = all(0 <= weight < 2**31 for weight in registered)
    return _RecordedWeights(listed, registered) if are_valid else None


def ports_in(meta: Mapping[str, str], prefix: str = _PORT_PREFIX) -> dict[str, int]:
    """Return the valid named ports in the metadata."""
    ports: dict[str, int] = {}
    for key, text in meta.items():
        if not key.startswith(prefix):
            continue
        name = _text(key.removeprefix(prefix))
        if name and _PORT.fullmatch(text) and int(text) <= 65_535:
            ports[name] = int(text)
    return ports


def from_addresses(tagged: Addresses, meta: Mapping[str, str]) -> tuple[Addresses, dict[str, int]]:
    """Return the tagged addresses that no listing has added, and the named ports among them."""
    if _URLS in _added_to(meta):
        return {name: address for name, address in tagged.items() if name not in SCHEMES}, {}

    ports: dict[str, int] = {}
    for name, (url, port) in tagged.items():
        is_server_url = name in SCHEMES and url.startswith(f"{name}://")
        if is_server_url and 1 <= port <= 65_535:
            ports[name] = port
    return tagged, ports


def _added_to(meta: Mapping[str, str]) -> list[str]:
    """Return the items under ``_ADDED_KEY``."""
    # The limit bounds the work for a value that has not been validated.
    return meta.get(_ADDED_KEY, "").split(",", 2 * PORTS_MAX)


def _version_tag(tags: tuple[str, ...]) -> str | None:
    for tag in tags:
        if tag.startswith(_VERSION_TAGS):
            return tag[len("version=") :]  # Both prefixes have the same length.
    return None


def _text(text: str | None) -> str:
    """Return the text, or "" if it is not valid for a field of an instance."""
    if text and len(text) <= TEXT_CHARS_MAX and text.isprintable():
        return text
    return ""
