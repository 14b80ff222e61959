"""Translate the well-known facts of an instance to and from the places where frameworks keep them.

The facts are the version, the zone, TLS, the protocol, the weight and the named ports. The table is
in docs/reference/apis/index.md. A field of an API takes precedence over the metadata.

When an API lists an instance, it adds facts to the metadata, and may replace the weight with an
*equivalent weight*, which makes clients follow the traffic split. This module calls that response
a *list*, and calls the values that the provider registered the instance's *own* values.

Some tools read an instance from a list, change one field and register the result. The additions
would then be stored and become outdated. A list therefore names them under ``_ADDED_KEY``, and a
registration drops them.
"""

import re
from collections.abc import Mapping
from itertools import islice
from typing import Final

from msgspec.structs import replace

from waypost._net.host_port import join_host_port
from waypost._protocol.overrides import weight_in
from waypost._protocol.schemes import SCHEMES, declares_tls, scheme_of
from waypost.model import Instance
from waypost.model._limits import PORTS_MAX, TEXT_CHARS_MAX

_ADDED_KEY: Final = "waypost-added"
"""The metadata key that lists the added keys and Consul fields, separated by commas.

If a list has replaced the weight, the last item is ``weights:LISTED:OWN``. Consul has a second
weight for instances with a warning, and appends its own value as another number.
"""
_PORT_PREFIX: Final = "port."
_TAGS = "Tags"
_URLS = "TaggedAddresses"
"""The items under ``_ADDED_KEY`` that stand for added tags and tagged addresses in Consul."""
_WEIGHTS = "weights:"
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


def additions(instance: Instance, facts: dict[str, str], *, is_own: bool) -> dict[str, str]:
    """Return the metadata to add in Consul or Nacos, which also have a field for the weight.

    ``is_own`` means that the same API registered the instance, so a weight of 1 is its default.
    """
    added = missing_facts(instance, facts)
    if "weight" in added:
        added["weight"] = str(whole_weight(instance.weight))  # Spring and Kratos parse an integer.
        if is_own and instance.weight == 1 and "weight" not in instance.meta:
            del added["weight"]

    if added:
        added[_ADDED_KEY] = ",".join(added)
    return added


def equivalent_weight(meta: Mapping[str, str | None], listed: int, *own: float) -> dict[str, str]:
    """Return the metadata that states the weight ``listed`` and records the ``own`` weights.

    ``own_weights`` recovers the own weights if a client registers the listed instance again.
    """
    weights = ":".join(map(str, (listed, *own)))
    return {"weight": str(listed)} | _note(meta, _WEIGHTS + weights)


def default_weight(meta: Mapping[str, str | None]) -> dict[str, str]:
    """Return the pairs to set in listed metadata that must state a weight of 1."""
    if "weight" in meta:
        return {}
    return {"weight": "1"} | _note(meta, "weight")


def _note(meta: Mapping[str, str | None], *items: str) -> dict[str, str]:
    """Return the ``_ADDED_KEY`` pair of ``meta``, extended by the items that are not empty."""
    notes = [meta.get(_ADDED_KEY), *items]
    return {_ADDED_KEY: ",".join(note for note in notes if note)}


def whole_weight(weight: float | None) -> int:
    """Round a weight to an integer, which is 0 only for a weight of 0."""
    if weight == 0:
        return 0
    return max(1, round(weight or 1))


def to_consul(
    instance: Instance, tagged: Mapping[str, object], *, is_own: bool
) -> tuple[dict[str, str], tuple[str, ...], Addresses]:
    """Return the metadata, the tags and the tagged addresses to add to a Consul service."""
    meta = additions(instance, facts_of(instance, has_ports=False), is_own=is_own)
    tags = added_tags(instance)
    urls: Addresses = _urls_of(instance) if tagged.keys().isdisjoint(SCHEMES) else {}
    if tags or urls:
        meta |= _note(meta, _TAGS if tags else "", _URLS if urls else "")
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
    """Fill the unset fields of an instance from its metadata and tags, ignoring invalid values."""
    listed = instance.meta
    tags = instance.tags
    if not listed and not tags:
        return instance

    meta = without_additions(listed)
    weight = _weight_of(instance, meta)

    version = instance.version or _text(listed.get("version") or _version_tag(tags))
    if _TAGS in _added_to(listed):
        tags = tuple(tag for tag in tags if not tag.startswith(_VERSION_TAGS))
    zone = instance.zone or _text(listed.get("zone"))

    ports = instance.ports
    if stated_ports := ports_in(listed):
        # The instance's own ports come first, and keep their numbers.
        merged = dict(ports)
        for name, port in stated_ports.items():
            merged.setdefault(name, port)
        ports = dict(islice(merged.items(), max(PORTS_MAX, len(ports))))

    return replace(
        instance, weight=weight, zone=zone, version=version, tags=tags, meta=meta, ports=ports
    )


def _weight_of(instance: Instance, own_meta: Mapping[str, str]) -> float | None:
    """Choose between the weight in an instance's field and the weight in its metadata."""
    replaced = own_weights(instance.weight, instance.meta)
    weight = replaced[0] if replaced else instance.weight
    # A weight that a list has added to the metadata only counts if the field is unset.
    stated = weight_in(instance.meta if weight is None else own_meta)

    # The metadata wins unless the field contradicts it. A field of 1 does not, because clients send
    # 1 by default. Neither does the rounded weight, because Consul's field has no fractions.
    if stated is not None and weight in (None, 1, whole_weight(stated)):
        return stated
    return weight


def without_additions(meta: dict[str, str]) -> dict[str, str]:
    """Return metadata without the keys that a list has added."""
    if _ADDED_KEY not in meta:
        return meta

    added = {_ADDED_KEY, *_added_to(meta)}
    if own_weights(weight_in(meta), meta):
        added.add("weight")

    # A client can name any key, but must not remove those that an API or a sync relies on.
    known = ("version", "zone", "weight", "secure", "kind", _PORT_PREFIX, _ADDED_KEY)
    removable = {key for key in added if key.startswith(known)}
    return {key: text for key, text in meta.items() if key not in removable}


def own_weights(weight: float | None, meta: Mapping[str, str | None]) -> list[float]:
    """Return the weights that a list has replaced, unless the client has sent a new ``weight``."""
    notes = meta.get(_ADDED_KEY) or ""
    _, _, note = notes.rpartition(",")
    if not note.startswith(_WEIGHTS):
        return []

    try:
        numbers = note.removeprefix(_WEIGHTS).split(":", maxsplit=2)
        listed, *own = map(float, numbers)
    except ValueError:
        return []

    is_unchanged = weight in (None, listed)
    are_valid = all(0 <= own_weight < 2**31 for own_weight in own)
    return own if is_unchanged and are_valid else []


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
    """Return the tagged addresses that no list has added, and the named ports among them."""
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
