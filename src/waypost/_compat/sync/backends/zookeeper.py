"""Sync instances to and from ZooKeeper, in the layout of Curator, Spring Cloud or Dubbo.

    curator, spring   /services/SERVICE/ID              JSON (the payload field differs)
    dubbo             /dubbo/INTERFACE/providers/URL    no data

Clients of these frameworks send requests to every listed address, so only healthy instances are
written.

A Dubbo interface gets the service name that Dubbo would use in Nacos, so that consumers can find it
through the Nacos API.

Sources: Curator's ``JsonInstanceSerializer``, and Dubbo's ``ZookeeperRegistry`` and
``NacosServiceName``.
"""

import asyncio
import logging
import re
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, Final
from urllib.parse import quote_plus, unquote_plus

import msgspec
from msgspec.structs import replace

from waypost._base.net.host_names import lookup_allowance_s
from waypost._base.protocol.schemes import declares_tls
from waypost._compat.nacos.names import DEFAULT_GROUP, NAME_KEYS, PUBLIC, name_of, read_name
from waypost._compat.sync.backend import NOT_A_COPY, TIMEOUT_S, SingleWrites, for_each
from waypost._compat.sync.entries import (
    ID_KEY,
    UNREADABLE,
    BackendEntry,
    address_of,
    digest,
    flat_meta,
    read_instance,
    split_address,
)
from waypost._compat.sync.location import Location
from waypost.errors import Invalid, Rejected, Unavailable
from waypost.model import NO_PORT, Instance, dotted_name

_SPRING_CLASS: Final = "org.springframework.cloud.zookeeper.discovery.ZookeeperInstance"
_URI_PARTS: Final = [
    {"value": part, "variable": part.isalpha()}
    for part in ("scheme", "://", "address", ":", "port")
]

# The Dubbo URL parameter that stores the name of a service that is not a Dubbo interface.
_SERVICE_KEY: Final = "waypost-service"

# Matches `protocol://user@address/path?query`, and captures all parts except the user.
_URL: Final = re.compile(r"([\w+-]+)://(?:[^/?]*@)?([^/?]+)/?([^?]*)\??(.*)", re.DOTALL)

kazoo = import_module("kazoo.client")  # kazoo has no type annotations.
errors = import_module("kazoo.exceptions")


class _ServiceInstance(msgspec.Struct, frozen=True, rename="camel"):
    address: str
    port: int | None = None
    ssl_port: int | None = None
    enabled: bool = True
    payload: dict[str, Any] | list[Any] | str | float | bool | None = None
    # The metadata of a copy. It is outside `payload`, because Curator ignores unknown fields but
    # rejects a payload of an unknown class.
    waypost: dict[str, str] = {}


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


# Silence kazoo, which would otherwise log every connection attempt.
logging.getLogger("kazoo").setLevel(logging.CRITICAL)

# The connection timeout. The value is shorter than kazoo's default of 15 s, so that outages are
# reported sooner.
CONNECT_S: Final = 5.0

# The maximum combined size of a znode's path and data. ZooKeeper closes the connection if a request
# exceeds 1 MB, so this limit is well below that size.
NODE_BYTES_MAX: Final = 100_000

# The depth of `SERVICE/ID`, and of Dubbo's `INTERFACE/providers`, below the root.
_INSTANCES_DEPTH: Final = 2

# The znode whose children map each Dubbo interface to its applications.
_MAPPING: Final = "/dubbo/mapping"


class ZookeeperBackend(SingleWrites):
    def __init__(self, location: Location) -> None:
        if location.path == "/dubbo":  # The first layout is the default.
            self._layout = location.layout("dubbo", "spring", "curator")
        else:
            self._layout = location.layout("curator", "spring", "dubbo")
        self._is_dubbo = self._layout == "dubbo"
        default_root = "/dubbo" if self._is_dubbo else "/services"
        self._root = location.path or default_root
        super().__init__(replace(location, path=self._root))
        location.login()
        self._client: Any = None

        # ``_watch`` sets these attributes anew for each connection.
        self._on_event: Callable[[object], None]
        # The paths of the children of each znode that has been listed and has any.
        self._children: dict[str, set[str]]

        # The entry of each instance, by the path of its znode.
        self._entries: dict[str, BackendEntry]

    async def follow(self) -> None:
        location = self.location
        token = location.token()
        client = kazoo.KazooClient(
            ",".join(location.addresses),
            auth_data=[("digest", token)] if token else None,
            use_ssl=location.has_tls,
            check_hostname=location.has_tls,
            ca=location.options.get("ca"),
            certfile=location.options.get("cert"),
            keyfile=location.options.get("key"),
        )
        self._client = client

        def disconnect() -> None:
            client.stop()
            client.close()

        try:
            lookups_s = sum(lookup_allowance_s(host) for host, _ in client.hosts)
            await asyncio.to_thread(client.start, CONNECT_S + lookups_s)
            await self._watch()
        finally:
            await asyncio.to_thread(disconnect)

    async def _watch(self) -> None:
        """Read all znodes, and then reread each changed znode until the connection is lost."""
        loop = asyncio.get_running_loop()
        # The paths of the changed znodes. A change of the connection's state has no path, so it
        # adds None, which ends the watch.
        changed_paths = asyncio.Queue[str | None]()

        def notify(event: object) -> None:
            with suppress(RuntimeError):  # The event loop may already be closed.
                loop.call_soon_threadsafe(changed_paths.put_nowait, getattr(event, "path", None))

        self._on_event = notify
        self._client.add_listener(notify)
        self._children = {}
        self._entries = {}

        await self._read(self._root)
        self.show_all(self._entries.values())

        while True:
            path = await changed_paths.get()
            if not path:
                raise Unavailable("The connection to ZooKeeper was lost.")
            await self._read(path)

    async def _read(self, path: str) -> None:
        try:
            await self._read_node(path)
        # ZooKeeper ACLs apply per znode, so skip this znode and keep reading the others.
        except Rejected as error:
            if path == self._root:
                raise
            self._update_entry(path, data=None)
            self.unreadable[path] = error.message

    async def _read_node(self, path: str) -> None:
        """Read and watch a znode, and everything below it that is new."""
        depth = path.removeprefix(self._root).count("/")
        if depth == 0 and self._is_dubbo:
            # Only the providers of a Dubbo interface matter, so skip the interface's own znode.
            await self._read_children(path, suffix="/providers")
        elif depth != _INSTANCES_DEPTH:
            await self._read_children(path)
        elif self._is_dubbo:
            await self._read_dubbo_providers(path)
        else:
            self._update_entry(path, await self._data_of(path))

    async def _read_children(self, path: str, suffix: str = "") -> None:
        """List the root or a service, and read each new child, with ``suffix`` after its path."""
        children = {f"{path}/{name}{suffix}" for name in await self._list(path)}
        self._replace_children(path, children)

        # The existing children are already being watched, so their deletion is detected separately.
        new_children = children - self._entries.keys() - self._children.keys()
        await for_each(new_children, self._read)

    async def _read_dubbo_providers(self, path: str) -> None:
        """List the providers of a Dubbo interface, and update their entries."""
        children = {f"{path}/{name}" for name in await self._list(path)}
        before = self._replace_children(path, children)

        # A Dubbo provider's URL is the name of its znode, so there is no data to read.
        for child in children - before:
            self._update_entry(child, data=b"")
        for child in before - children:
            self._update_entry(child, data=None)

    def _replace_children(self, path: str, children: set[str]) -> set[str]:
        """Record the children of a znode, and return the previous ones."""
        before = self._children.pop(path, set[str]())
        if children:
            self._children[path] = children
        return before

    async def _data_of(self, path: str) -> bytes | None:
        """Read and watch a znode's data. Return None if the znode does not exist."""
        try:
            data, _ = await _call(self._client.get_async, path, self._on_event)
        except errors.NoNodeError:
            return None
        return data or b""

    async def _list(self, path: str) -> list[str]:
        """List and watch a znode's children. If the znode is missing, watch for its creation."""
        while True:
            with suppress(errors.NoNodeError):
                return list(await _call(self._client.get_children_async, path, self._on_event))
            if not await _call(self._client.exists_async, path, self._on_event):
                return []

    def _update_entry(self, path: str, data: bytes | None) -> None:
        """Update the entry of a znode from its data, or remove the entry if ``data`` is None."""
        old = [self._entries.pop(path)] if path in self._entries else []
        with self.reading(_shown(path)):
            if data is not None:
                self._entries[path] = self._entry_of(path, data)
        if self.is_current:
            new = [self._entries[path]] if path in self._entries else []
            self.show(old, new)

    def _entry_of(self, path: str, data: bytes) -> BackendEntry:
        return from_dubbo(path) if self._is_dubbo else from_curator(path, data)

    def _node_of(self, copy: BackendEntry) -> tuple[str, bytes]:
        if self._is_dubbo:
            parts = to_dubbo(copy.instance)
            data = b""
        else:
            parts = [copy.written_service, copy.instance.id]
            data = to_curator(copy, is_for_spring=self._layout == "spring")

        service_part = parts[0]
        if "/" in service_part or not service_part.strip("."):
            raise Invalid("The service name is not a valid znode name.")

        path = "/".join((self._root, *parts))
        if len(path) + len(data) > NODE_BYTES_MAX:
            raise Invalid(f"The znode would be larger than {NODE_BYTES_MAX} bytes.")
        return path, data

    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        return self._entry_of(*self._node_of(copy)) if copy.is_pickable else None

    async def put(self, copy: BackendEntry) -> None:
        path, data = self._node_of(copy)
        try:
            await _call(self._client.create_async, path, data, makepath=True)
        except errors.NodeExistsError:
            version = await self._version_of_copy(path, copy.source)
            await _call(self._client.set_async, path, data, version)

    async def delete(self, entry: BackendEntry) -> None:
        with suppress(errors.NoNodeError):
            version = await self._version_of_copy(entry.key, entry.source)
            await _call(self._client.delete_async, entry.key, version)

    async def _version_of_copy(self, path: str, source: str) -> int:
        """Fetch a znode's version, or raise ``Rejected`` if it is not a copy from ``source``."""
        data, stat = await _call(self._client.get_async, path)
        with suppress(*UNREADABLE):
            if self._entry_of(path, data or b"").source == source:
                return int(stat.version)
        raise Rejected(NOT_A_COPY)

    async def dubbo_mapping(self, _namespace: str, /) -> dict[str, str]:
        mapping: dict[str, str] = {}

        async def read(interface: str) -> None:
            with suppress(errors.NoNodeError):
                data, _ = await _call(self._client.get_async, f"{_MAPPING}/{interface}")
                mapping[interface] = (data or b"").decode(errors="replace")

        with suppress(errors.NoNodeError):
            await for_each(await _call(self._client.get_children_async, _MAPPING), read)
        return mapping


async def _call(method: Callable[..., Any], path: str, *more: object, **options: object) -> Any:
    """Call an asynchronous kazoo method and await its result, which arrives on a kazoo thread."""
    loop = asyncio.get_running_loop()
    is_done = asyncio.Event()

    def notify(_: object) -> None:
        with suppress(RuntimeError):  # The event loop may already be closed.
            loop.call_soon_threadsafe(is_done.set)

    result = method(path, *more, **options)
    result.rawlink(notify)
    async with asyncio.timeout(TIMEOUT_S):
        await is_done.wait()

    try:
        return result.get()
    except (errors.NoAuthError, errors.BadArgumentsError, errors.NotEmptyError) as error:
        raise Rejected(f"ZooKeeper returned {type(error).__name__} for {_shown(path)}.") from None


def _shown(path: str) -> str:
    """Return a znode path that is safe to log.

    Dubbo URLs may contain credentials, so any URL in the path is replaced with a hash.
    """
    parent, providers, url = path.partition("/providers/")
    return parent + providers + (digest(url) if url else "")
