"""Sync instances to and from Consul.

Copies are registered as external services on the Consul node ``waypost-sync``. Each row of Consul's
health API describes one instance with its node and its health checks.

Consul cannot watch all instances with one query. The backend uses four blocking queries to detect
that something has changed, and then compares the modification index of each service to find out
which services to read again. A blocking query per service would not work, because Consul allows
only 200 connections per client address, and the queries of a stopped sync count toward that limit
until they time out.

Source: https://developer.hashicorp.com/consul/api-docs (catalog, health, blocking queries).
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import quote, urlencode

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.routing.weights import warning_weight, with_warning_weight
from waypost._compat.facts import from_addresses, ports_in, to_consul, whole_weight
from waypost._compat.listings import weights_to_restore
from waypost._compat.sync.entries import MARK, BackendEntry, digest, flat_meta, read_instance
from waypost._compat.sync.http_backend import HttpBackend, paced, refusal
from waypost._compat.sync.location import Location
from waypost._compat.sync.pipelining import PipelinedResponse, get_each
from waypost.errors import Invalid, Unauthenticated, Unavailable
from waypost.model import NO_PORT, Health

NODE: Final = "waypost-sync"

# The prefixes of the ids of the checks that Consul adds in maintenance mode.
_MAINTENANCE: Final = ("_service_maintenance", "_node_maintenance")

# Matches what Consul forbids in a metadata key, including the hyphen of a `consul-` prefix.
_NOT_IN_KEY: Final = re.compile(r"[^A-Za-z0-9_-]|(?<=^consul)-")

# How long Consul may hold a blocking query. A short wait quickly detects an unresponsive server.
WAIT_S: Final = 20

# The pause between blocking queries. The pause limits the request rate when Consul's catalog
# changes constantly.
PAUSE_S: Final = 0.25

# Consul's limits for the metadata of a service instance.
META_PAIRS_MAX: Final = 64
META_KEY_BYTES_MAX: Final = 128
META_VALUE_BYTES_MAX: Final = 512

_INDEX: Final = "X-Consul-Index"
_SERVICES: Final = "catalog/services"

# The three blocking queries besides `_SERVICES`. Only their index header is used.
_TABLES: Final = ("health/state/critical", "health/state/warning", "catalog/nodes")

_NO_NODE: Final = {"filter": f'Node == "{NODE}:none"'}

# A tag filter that matches nothing, for requests that only need Consul's index header. Consul
# applies a tag filter before it looks up nodes and checks, so such a query is cheap. `_NO_NODE` is
# a similar filter for nodes.
_NO_TAG: Final = {"tag": f"{NODE}:none"}

# Matches a name with an empty, `.` or `..` path segment, or with 1,000 characters or more.
_NOT_IN_PATH: Final = re.compile(r"(^|/)\.{,2}(/|$)|.{1000}")

_ODD_NAME: Final = "The service name cannot be used in a URL path."
_decode_rows = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_names = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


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
    meta = dict(service.meta or {})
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
    if service.weights:
        # A Waypost node lists other weights during a split, and records the registered ones.
        registered = weights_to_restore(service.weights.passing, meta)
        warning = int(registered[1]) if len(registered) == 2 else service.weights.warning
        instance = with_warning_weight(instance, warning)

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
        weights=_Weights(whole_weight(instance.weight) or 1, warning_weight(instance)),
        tagged_addresses=tagged or None,
    )


def check_of(copy: BackendEntry) -> Check:
    status = copy.health if copy.is_pickable else "critical"
    # Consul has no draining status, so ``_health_of`` recovers that state from the notes.
    return Check(id=_id_of(copy), status=status, notes=copy.health)


def row_of(copy: BackendEntry) -> Row:
    """Return the row that Consul would report after a copy is written."""
    return Row(Node(NODE), service_of(copy), (check_of(copy),))


class _Response(NamedTuple):
    consul_index: str
    body: bytes


class _Known(msgspec.Struct, frozen=True):
    """The Consul index and the entries of a service, as of the most recent read."""

    index: str = ""
    # The decoded entries, keyed by a hash of their JSON, so that each is decoded only once.
    entries: dict[int, BackendEntry] = {}


class ConsulBackend(HttpBackend):
    def __init__(self, location: Location) -> None:
        super().__init__(location)
        self._scope = {"dc": location.options["dc"]} if "dc" in location.options else {}
        self._known: dict[str, _Known] = {}

        # The Consul index and response body that each blocking query last returned.
        self._responses: dict[str, _Response] = {}

    async def watch(self) -> None:
        if token := self.location.token():
            self.headers["X-Consul-Token"] = token
        self.headers["Accept-Encoding"] = "identity"  # Consul compresses more slowly than it sends.

        await self._require_read_access()
        self._known = {}
        has_changed = asyncio.Event()
        queries: dict[str, dict[str, str]] = {_SERVICES: {}}
        queries |= dict.fromkeys(_TABLES, _NO_NODE)

        async with asyncio.TaskGroup() as tasks:
            for path, query in queries.items():
                self._responses[path] = await self._get(path, query)
                tasks.create_task(self._block_on(path, query, has_changed))
            while True:
                has_changed.clear()
                await paced(self._read_changes)
                await has_changed.wait()

    async def _require_read_access(self) -> None:
        """Raise ``Unauthenticated`` if Consul's ACLs do not allow reading the catalog."""
        # Consul returns an empty catalog instead of an error then. Its own servers are otherwise
        # always among the nodes.
        nodes = await self._get("catalog/nodes", {})
        if not _decode_rows(nodes.body):
            raise Unauthenticated(
                "Consul lists no nodes, so no instances are visible. Provide a token file with "
                "an ACL token that can read services and nodes."
            )

    async def _block_on(self, path: str, query: dict[str, str], has_changed: asyncio.Event) -> None:
        """Repeat one blocking query, and set ``has_changed`` whenever its index changes."""
        while True:
            index = self._responses[path].consul_index
            waiting = {"index": index, "wait": f"{WAIT_S}s"}
            self._responses[path] = await self._get(path, query | waiting)
            if self._responses[path].consul_index != index:
                has_changed.set()
            await asyncio.sleep(PAUSE_S)

    async def _read_changes(self) -> None:
        """Read the services that are new or whose index has changed, and show the differences."""
        names = self._names()
        old = list[BackendEntry]()
        new = list[BackendEntry]()

        for name in self._known.keys() - names:
            old += self._known.pop(name).entries.values()

        new_names = list(names - self._known.keys())
        changed_names = await self._changed_names()

        def store_service(name: str, index: str, body: bytearray) -> None:
            before = self._known.get(name, _Known()).entries
            current = self._entries_of(name, body, before)
            self._known[name] = _Known(index, current)
            old.extend(before[key] for key in before.keys() - current.keys())
            new.extend(current[key] for key in current.keys() - before.keys())

        await self._get_services(new_names + changed_names, {}, store_service)

        if not self.is_current:
            self.show_all(new)
        elif old or new:
            self.show(old, new)

    async def _changed_names(self) -> list[str]:
        """Fetch only the index of each known service, and return the names whose index differs."""
        changed: list[str] = []

        def compare_index(name: str, index: str, _: bytearray) -> None:
            if index != self._known[name].index:
                changed.append(name)

        await self._get_services(list(self._known), _NO_TAG, compare_index)
        return changed

    def _names(self) -> set[str]:
        """Return the names of the services to read, from the latest service list."""
        # Consul's service list is case-sensitive, but its service queries are case-insensitive.
        # Keep only one spelling of each name, so that no instance is read twice.
        body = self._responses[_SERVICES].body
        names = {name.lower(): name for name in sorted(_decode_names(body))}
        names.pop("consul", None)
        for name in list(filter(_NOT_IN_PATH.search, names)):
            self.unreadable[names.pop(name)] = _ODD_NAME
        return set(names.values())

    async def _get_services(
        self, names: list[str], query: dict[str, str], take: Callable[[str, str, bytearray], None]
    ) -> None:
        """Fetch the named services, and pass each name, index and response body to ``take``."""

        def take_response(number: int, response: PipelinedResponse) -> None:
            if response.status != 200:
                raise refusal("GET", f"/{paths[number]}", response.status, response.body)
            index = response.headers[_INDEX.lower().encode()].decode()
            take(names[number], index, response.body)

        ending = urlencode(self._scope | query)
        paths = [f"v1/health/service/{quote(name, safe='')}?{ending}" for name in names]
        await get_each(self._http.base_url, self._tls, self.headers, paths, take_response)

    def _entries_of(
        self, name: str, body: bytearray, before: dict[int, BackendEntry]
    ) -> dict[int, BackendEntry]:
        """Decode a service's rows. Reuse the entries in ``before`` for rows that are unchanged."""
        entries: dict[int, BackendEntry] = {}
        for text in _decode_rows(body):
            key = hash(bytes(text))
            if key in before:
                entries[key] = before[key]
                continue

            with self.reading(name):
                row = decode_row(text)
                # Skip service mesh proxies and gateways, because clients outside the mesh cannot
                # use them.
                if row.service.kind in ("", "typical"):
                    entries[key] = entry_of(row)
        return entries

    async def _get(self, path: str, query: dict[str, str]) -> _Response:
        response = await self.request("GET", f"/v1/{path}", params=self._scope | query)
        if _INDEX not in response.headers:
            raise Unavailable("The server does not appear to be Consul. Check the address.")

        denies_by_default = response.headers.get("X-Consul-Default-Acl-Policy") == "deny"
        has_token = "X-Consul-Token" in self.headers
        if denies_by_default and not has_token and response.content.strip() == b"{}":
            # If the token is missing, Consul 1.14 returns an empty service list instead of
            # rejecting the request.
            raise Unauthenticated(
                "Consul lists no services without an ACL token. Provide a token file."
            )

        return _Response(response.headers[_INDEX], response.content)

    def stored(self, copy: BackendEntry) -> BackendEntry:
        if copy.instance.service == "consul":
            raise Invalid("Consul reserves the service name 'consul' for its own servers.")
        if _NOT_IN_PATH.search(copy.instance.service):
            raise Invalid(_ODD_NAME)
        return entry_of(row_of(copy))

    def expected_refusal(self, copy: BackendEntry, /) -> str:
        meta = service_of(copy).meta or {}
        if len(meta) > META_PAIRS_MAX:
            return (
                f"The copy has {len(meta)} metadata keys, but Consul accepts {META_PAIRS_MAX}. "
                "Remove some keys."
            )

        for key, value in meta.items():
            if len(key) > META_KEY_BYTES_MAX or len(value.encode()) > META_VALUE_BYTES_MAX:
                return (
                    f"Consul accepts metadata keys of {META_KEY_BYTES_MAX} bytes and values of "
                    f"{META_VALUE_BYTES_MAX} bytes. Shorten {key!r} or its value."
                )
        return ""

    async def put(self, copy: BackendEntry) -> None:
        service = service_of(copy)
        check = msgspec.to_builtins(check_of(copy))
        body: dict[str, object] = {
            "Node": NODE,
            # Consul requires a node address. This placeholder is never used, because each synced
            # service specifies an address.
            "Address": "127.0.0.1",
            "Service": msgspec.to_builtins(service),
            "Check": check | {"Name": f"Health in {copy.path[0]}", "ServiceID": service.id},
        }
        await self._change("register", body)

    async def delete(self, entry: BackendEntry) -> None:
        node, service_id = entry.key.split("\n", 1)
        await self._change("deregister", {"Node": node, "ServiceID": service_id})

    async def _change(self, operation: str, body: dict[str, object]) -> None:
        datacenter = {"Datacenter": self._scope.get("dc", "")}
        await self.request("PUT", f"/v1/catalog/{operation}", json=body | datacenter)
