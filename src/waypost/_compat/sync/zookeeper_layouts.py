"""Convert instances to and from the znodes in which Curator, Spring Cloud and Dubbo store them.

Curator and Spring Cloud store an instance as JSON in the data of ``/services/SERVICE/ID``. Dubbo
stores it as a URL in the name of ``/dubbo/INTERFACE/providers/URL``. A *copy* is an instance that
the sync writes.

A Dubbo interface gets the service name that Dubbo would use in Nacos, so that consumers can find it
through the Nacos API.

Sources: Curator's ``JsonInstanceSerializer``, and Dubbo's ``ZookeeperRegistry`` and
``NacosServiceName``.
"""

import re
from typing import Any, Final
from urllib.parse import quote_plus, unquote_plus

import msgspec
from msgspec.structs import replace

from waypost._compat.nacos.names import DEFAULT_GROUP, NAME_KEYS, PUBLIC, name_of, read_name
from waypost._compat.sync.entries import (
    ID_KEY,
    BackendEntry,
    address_of,
    flat_meta,
    read_instance,
    split_address,
)
from waypost._protocol.schemes import declares_tls
from waypost.errors import Invalid
from waypost.model import NO_PORT, Instance, dotted_name

_SPRING_CLASS: Final = "org.springframework.cloud.zookeeper.discovery.ZookeeperInstance"
_URI_PARTS: Final = [
    {"value": part, "variable": part.isalpha()}
    for part in ("scheme", "://", "address", ":", "port")
]
_SERVICE_KEY: Final = "waypost-service"
"""The Dubbo URL parameter that stores the name of a service that is not a Dubbo interface."""
_URL: Final = re.compile(r"([\w+-]+)://(?:[^/?]*@)?([^/?]+)/?([^?]*)\??(.*)", re.DOTALL)
"""Matches ``protocol://user@address/path?query``, and captures all parts except the user."""


class _ServiceInstance(msgspec.Struct, frozen=True, rename="camel"):
    address: str
    port: int | None = None
    ssl_port: int | None = None
    enabled: bool = True
    payload: dict[str, Any] | list[Any] | str | float | bool | None = None
    waypost: dict[str, str] = {}
    """The metadata of a synced instance.

    The metadata is stored outside ``payload``, because Curator ignores unknown fields but rejects a
    payload of an unknown class.
    """


def from_curator(path: str, data: bytes) -> BackendEntry:
    node = msgspec.json.decode(data, type=_ServiceInstance)
    payload = node.payload if isinstance(node.payload, dict) else {}
    # Spring Cloud nests the metadata in the payload. Otherwise, the payload is the metadata.
    pairs: object = payload.get("metadata", payload) or {}
    meta = msgspec.convert(pairs, dict[str, Any]) | node.waypost
    meta.pop("@class", None)
    is_up = meta.pop("instance_status", "UP") == "UP" and node.enabled

    _, name, instance_id = path.rsplit("/", 2)
    port = node.port or node.ssl_port or NO_PORT
    instance = read_instance(name, instance_id, node.address, port, meta)
    if node.ssl_port:
        instance = replace(instance, ports=instance.ports | {"secure": node.ssl_port})
    return BackendEntry(path, instance, "passing" if is_up else "draining", name)


def to_curator(copy: BackendEntry, *, is_for_spring: bool) -> bytes:
    instance = copy.instance
    names = {"name": copy.written_service, "id": instance.id}
    meta = flat_meta(instance)
    fields: dict[str, object] = {
        **names,
        "address": instance.host,
        "port": instance.port,
        "sslPort": instance.port if declares_tls(instance) else None,
        "registrationTimeUTC": 0,
        "serviceType": "PERMANENT",
        "uriSpec": {"parts": _URI_PARTS},
    }

    if is_for_spring:
        fields["payload"] = {"@class": _SPRING_CLASS, **names, "metadata": meta}
    else:
        fields |= {"payload": None, "waypost": meta}
    return msgspec.json.encode(fields)


def from_dubbo(path: str) -> BackendEntry:
    _, interface, _, url = map(unquote_plus, path.rsplit("/", 3))
    match = _URL.fullmatch(url)
    if match is None:
        raise Invalid("The znode name is not a URL.")

    protocol, address, location, query = match.groups()
    # Do not URL-decode the individual parameters. Dubbo encodes the URL as a whole, and the code
    # above has already decoded the URL.
    meta: dict[str, str] = {}
    for pair in query.split("&"):
        key, _, value = pair.partition("=")
        if key:
            meta[key] = value

    service = meta.pop(_SERVICE_KEY, "")
    if not service:
        # This is a real Dubbo provider, so derive the service name that it would have in Nacos.
        version = meta.get("version", "")
        group = meta.get("group", "")
        name = read_name(PUBLIC, DEFAULT_GROUP, f"providers:{interface}:{version}:{group}")
        # The colons are not valid in DNS, so the Waypost name is a simplified form with a hash.
        service = name.hashed
        meta |= {"protocol": protocol, "path": location, "category": "providers"}
        meta |= name.meta_in(service)  # Record the exact Nacos name in the metadata.

    instance = read_instance(service, f"{protocol}:{address}", *split_address(address), meta)
    is_off = meta.get("enabled") == "false" or meta.get("disabled") == "true"
    return BackendEntry(path, instance, "draining" if is_off else "passing")


def to_dubbo(instance: Instance) -> list[str]:
    name = name_of(instance)
    if name is not None and name.name.startswith("providers:"):
        # The instance is a Dubbo provider, so write only its original parameters. In particular,
        # omit the Nacos weight, which uses a different scale than Dubbo's weight.
        interface = name.name.split(":")[1]
        meta = {key: value for key, value in instance.meta.items() if key not in NAME_KEYS}
    else:
        interface = dotted_name(instance.shown_service)
        meta = flat_meta(instance) | {_SERVICE_KEY: interface}

    protocol = meta.pop("protocol", "http")
    location = meta.pop("path", interface)
    pairs = sorted((meta | {ID_KEY: instance.id}).items())
    query = "&".join(f"{key}={value}".replace("&", "%26") for key, value in pairs)
    url = f"{protocol}://{address_of(instance)}/{location}?{query}"
    return [quote_plus(interface), "providers", quote_plus(url)]
