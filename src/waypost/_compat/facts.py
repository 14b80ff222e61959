"""Translate the well-known facts of an instance to and from the places where frameworks keep them.

These facts are the version, the zone, TLS, the protocol, the weight and the named ports. The table
is in docs/reference/apis/index.md. A field of an API takes precedence over the metadata.

Spring, Kratos, Hertz and Kitex, which are named below, are frameworks whose clients read the facts.

A listing adds the facts to the metadata, and records that it has done so. A registration removes
these additions again, in case the client has copied the instance from a listing (see ``listings``).
"""

import re
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.overrides import weight_in
from waypost._base.protocol.schemes import SCHEMES, declares_tls, scheme_of
from waypost._compat.listings import (
    ADDED_KEY,
    PORT_PREFIX,
    TAGS_ITEM,
    URLS_ITEM,
    added_items,
    record_additions,
    weights_to_restore,
    without_additions,
)
from waypost.model import Instance
from waypost.model._limits import PORTS_MAX, TEXT_CHARS_MAX

# The prefixes of a tag with the version. Kratos uses the first, and Hertz and Kitex the second.
_VERSION_TAGS: Final = ("version=", "version:")

_PORT: Final = re.compile(r"[1-9][0-9]{,4}")

# Consul's tagged addresses. Kratos stores the URL and the port of each server under its scheme.
Addresses = Mapping[str, tuple[str, int]]


# From an instance to metadata


def facts_of(instance: Instance, *, has_ports: bool = True) -> dict[str, str]:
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
            facts[PORT_PREFIX + name] = str(port)
    return facts


def facts_to_add(instance: Instance, facts: dict[str, str]) -> dict[str, str]:
    """Return the facts that the instance's metadata lacks, or has with an outdated value.

    Only the weight counts as outdated. That happens if an operator has changed it.
    """
    to_add = {key: text for key, text in facts.items() if key not in instance.meta}
    if "weight" in facts and weight_in(instance.meta) not in (None, instance.weight):
        to_add["weight"] = facts["weight"]
    return to_add


def additions(
    instance: Instance, facts: dict[str, str], *, is_from_same_api: bool
) -> dict[str, str]:
    """Return the metadata that a Consul or Nacos listing adds, with the ``ADDED_KEY`` record.

    ``is_from_same_api`` is True if the instance was registered through the API that lists it.
    """
    shown = facts.copy()
    if "weight" in shown:
        # These APIs give an instance the weight 1 if its provider states none.
        if is_from_same_api and instance.weight == 1 and "weight" not in instance.meta:
            del shown["weight"]
        else:
            shown["weight"] = str(whole_weight(instance.weight))  # Spring and Kratos need integers.

    added = facts_to_add(instance, shown)
    if added:
        added[ADDED_KEY] = ",".join(added)
    return added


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
        meta |= record_additions(meta, TAGS_ITEM if tags else "", URLS_ITEM if urls else "")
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

    own_meta = without_additions(sent_meta)
    if TAGS_ITEM in added_items(sent_meta):
        tags = tuple(tag for tag in tags if not tag.startswith(_VERSION_TAGS))
    weight = _weight_of(instance, own_meta)

    return replace(
        instance, weight=weight, zone=zone, version=version, tags=tags, meta=own_meta, ports=ports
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


def _weight_of(instance: Instance, own_meta: Mapping[str, str]) -> float | None:
    """Choose between the weight in an instance's field and the weight in its metadata.

    ``instance`` is as the client has sent it, and ``own_meta`` is its metadata without a listing's
    additions. For example::

        Field  Metadata  Result
        unset  5         5       Even a weight that a listing has added is used.
        7      none      7
        1      5         5       Clients send 1 in the field by default.
        2      2.4       2.4     Consul's field can hold only a rounded weight.
        7      5         7       The field wins a real conflict.
    """
    # If the field was copied from a listing, start from the weight that was registered.
    registered = weights_to_restore(instance.weight, instance.meta)
    in_field = registered[0] if registered else instance.weight
    if in_field is None:
        return weight_in(instance.meta)

    in_meta = weight_in(own_meta)
    if in_meta is None:
        return in_field

    field_agrees = in_field in (1, whole_weight(in_meta))
    return in_meta if field_agrees else in_field


def ports_in(meta: Mapping[str, str], prefix: str = PORT_PREFIX) -> dict[str, int]:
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
    if URLS_ITEM in added_items(meta):
        # Take no ports from added URLs. They can include the main port, which has no name.
        return {name: address for name, address in tagged.items() if name not in SCHEMES}, {}

    ports: dict[str, int] = {}
    for name, (url, port) in tagged.items():
        is_server_url = name in SCHEMES and url.startswith(f"{name}://")
        if is_server_url and 1 <= port <= 65_535:
            ports[name] = port
    return tagged, ports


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
