"""A Consul, by blocking queries.  Copies are external services on the node ``waypost-sync``.

Consul has no watch of all instances, and allows an address 200 connections.  So the first services
get a blocking query each.  All others are asked for their index whenever the catalog has changed.

Source: https://developer.hashicorp.com/consul/api-docs (catalog, health, blocking queries).
"""

import asyncio
import re
from typing import Final
from urllib.parse import quote, urlencode

import httpx2
import msgspec
from msgspec.structs import replace

from waypost.errors import Invalid, Unauthenticated, Unavailable
from waypost.model import NO_PORT, Health
from waypost.sync.entries import MARK, SideEntry, digest, flat_meta, read_instance
from waypost.sync.http_side import HttpSide, paced
from waypost.sync.location import Location
from waypost.sync.pipelining import header_of_each
from waypost.sync.side import for_each

NODE: Final = "waypost-sync"
WATCHES: Final = 100
WAIT_S: Final = 300
LIST_WAIT_S: Final = 20
"""Shorter, because it is how a Consul that has fallen silent is noticed."""
PAUSE_S: Final = 0.05
_INDEX: Final = "X-Consul-Index"
_NO_NODE: Final = {"node-meta": f"{NODE}:none"}
"""Matches nothing, so that an answer has only its index."""
_MAINTENANCE: Final = ("_service_maintenance", "_node_maintenance")
_NOT_IN_PATH: Final = re.compile(r"(^|/)\.{,2}(/|$)|.{1000}")
_ODD_NAME: Final = "the name of its service cannot be part of a URL's path"
_NOT_IN_KEY: Final = re.compile(r"[^A-Za-z0-9_-]|(?<=^consul)-")


class _Weights(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    passing: int = 1
    warning: int = 1


class _Locality(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    zone: str = ""


class _Node(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    node: str
    address: str = ""
    locality: _Locality | None = None


class _Service(msgspec.Struct, frozen=True, rename="pascal", omit_defaults=True, gc=False):
    id: str = msgspec.field(name="ID")
    service: str
    address: str = ""
    port: int = 0
    tags: tuple[str, ...] | None = None
    meta: dict[str, str] | None = None
    weights: _Weights | None = None
    locality: _Locality | None = None
    kind: str = ""


class _Check(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    id: str = msgspec.field(name="CheckID")
    status: str
    notes: str = ""


class _Row(msgspec.Struct, frozen=True, rename="pascal", gc=False):
    node: _Node
    service: _Service
    checks: tuple[_Check, ...] | None = None


_decode_rows = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_row = msgspec.json.Decoder(_Row).decode
_decode_names = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class _Known(msgspec.Struct):
    """A service as it was last read."""

    index: str = ""
    entries: dict[int, SideEntry] = {}
    """By the hash of their JSON: after one change, the other rows need not be decoded again."""
    watch: "asyncio.Task[None] | None" = None


class ConsulSide(HttpSide):
    def __init__(self, location: Location) -> None:
        super().__init__(location)
        watches = location.options.get("watches", str(WATCHES))
        if not watches.isdecimal():
            raise Invalid(f"watches: give a number, such as {WATCHES}", field="watches")
        self._watches_max = int(watches)
        self._scope = {"dc": location.options["dc"]} if "dc" in location.options else {}
        self._known: dict[str, _Known] = {}

    async def watch(self) -> None:
        if token := self.location.token():
            self.headers["X-Consul-Token"] = token
        self.headers["Accept-Encoding"] = "identity"  # compressing takes Consul longer than sending
        await self._require_sight()
        self._known, index, has_changed = {}, "", asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._poll_unwatched(has_changed))
            for path in ("health/state/critical", "catalog/nodes"):
                first, _ = await self._get(path, _NO_NODE)
                tasks.create_task(self._poll_table(path, first, has_changed))
            while True:
                before = index
                index, body = await self._get("catalog/services", _after(index, LIST_WAIT_S))
                # Consul lists each spelling of a name, and answers for all of them together.
                names = {name.lower(): name for name in sorted(_decode_names(body))}
                names.pop("consul", None)
                for name in list(filter(_NOT_IN_PATH.search, names)):
                    self.unreadable[names.pop(name)] = _ODD_NAME
                await self._follow_names(set(names.values()), tasks)
                if before and index != before:
                    has_changed.set()
                await asyncio.sleep(PAUSE_S)

    async def _require_sight(self) -> None:
        """Consul refuses no list.  It leaves out what is not allowed, and then looks empty."""
        _, nodes = await self._get("catalog/nodes", {})
        if not _decode_rows(nodes):  # it always has those of its servers
            raise Unauthenticated(
                "it shows no node, and so no instance: name a token file, with an ACL token that "
                "may read services and nodes"
            )

    async def _follow_names(self, names: set[str], tasks: asyncio.TaskGroup) -> None:
        new = {name: _Known() for name in sorted(names - self._known.keys())}
        await for_each(new, lambda name: self._read(name, new[name], {}))
        gone = [self._known.pop(name) for name in self._known.keys() - names]
        self._known |= new
        entries = [entry for known in new.values() for entry in known.entries.values()]
        if not self.is_current:
            self.show_all(entries)
        elif new or gone:
            self.show([entry for known in gone for entry in known.entries.values()], entries)
        for known in gone:
            if known.watch is not None:
                known.watch.cancel()
        for name, known in list(self._known.items())[: self._watches_max]:
            known.watch = known.watch or tasks.create_task(self._watch_service(name, known))

    async def _watch_service(self, name: str, known: _Known) -> None:
        # A client of its own, since each request costs a pool as much as it has connections.
        async with self.new_client(WAIT_S) as client:
            while True:
                await self._read(name, known, _after(known.index, WAIT_S), client)
                await asyncio.sleep(PAUSE_S)

    async def _poll_table(self, path: str, index: str, has_changed: asyncio.Event) -> None:
        while True:
            if self.is_current and len(self._known) > self._watches_max:
                before = index
                index, _ = await self._get(path, _NO_NODE)
                if index != before:
                    has_changed.set()
            await asyncio.sleep(1)

    async def _poll_unwatched(self, has_changed: asyncio.Event) -> None:
        async def poll() -> None:
            polled = {name: known for name, known in self._known.items() if known.watch is None}
            paths = [f"v1/{_path_of(name)}?{query}" for name in polled]
            indexes = await header_of_each(
                self._http.base_url, self._tls, self.headers, paths, _INDEX
            )
            # A refusal has no index, so its service is read, which raises the proper error.
            changed = [
                n for n, index in zip(polled, indexes, strict=True) if index != polled[n].index
            ]
            await for_each(changed, lambda name: self._read(name, polled[name], {}))

        query = urlencode(self._scope | _NO_NODE)
        while True:
            await has_changed.wait()
            has_changed.clear()
            await paced(poll)

    async def _read(
        self,
        name: str,
        known: _Known,
        query: dict[str, str],
        client: httpx2.AsyncClient | None = None,
    ) -> None:
        asked_at = known.index
        index, body = await self._get(_path_of(name), query, client)
        if known.index != asked_at:  # another read was faster, and may be newer
            return
        old, new = known.entries, dict[int, SideEntry]()
        for text in _decode_rows(body):
            key = hash(bytes(text))
            if key in old:
                new[key] = old[key]
                continue
            with self.reading(name):
                row = _decode_row(text)
                if row.service.kind in ("", "typical"):  # proxies are of no use outside the mesh
                    new[key] = _entry_of(row)
        known.index, known.entries = index, new
        if self._known.get(name) is known:
            self.show(
                [old[key] for key in old.keys() - new.keys()],
                [new[key] for key in new.keys() - old.keys()],
            )

    async def _get(
        self, path: str, query: dict[str, str], client: httpx2.AsyncClient | None = None
    ) -> tuple[str, bytes]:
        answer = await self.ask("GET", f"/v1/{path}", params=self._scope | query, client=client)
        if _INDEX not in answer.headers:
            raise Unavailable("it does not answer like a Consul: check the address")
        denies = answer.headers.get("X-Consul-Default-Acl-Policy") == "deny"
        if denies and "X-Consul-Token" not in self.headers and answer.content.strip() == b"{}":
            # Consul 1.14 does not refuse such a request, but lists no service.
            raise Unauthenticated("it shows nothing without an ACL token: name a token file")
        return answer.headers[_INDEX], answer.content

    def stored(self, copy: SideEntry) -> SideEntry:
        if copy.instance.service == "consul":
            raise Invalid("Consul keeps the name 'consul' for its own servers")
        if _NOT_IN_PATH.search(copy.instance.service):
            raise Invalid(_ODD_NAME)
        return _entry_of(_Row(_Node(NODE), _service_of(copy), (_check_of(copy),)))

    async def put(self, copy: SideEntry) -> None:
        service, check = _service_of(copy), msgspec.to_builtins(_check_of(copy))
        body: dict[str, object] = {
            "Node": NODE,
            "Address": "127.0.0.1",  # a node needs one, and each service has its own
            "Service": msgspec.to_builtins(service),
            "Check": check | {"Name": f"Health in {copy.path[0]}", "ServiceID": service.id},
        }
        await self._change("register", body)

    async def delete(self, entry: SideEntry) -> None:
        node, service_id = entry.key.split("\n", 1)
        await self._change("deregister", {"Node": node, "ServiceID": service_id})

    async def _change(self, verb: str, body: dict[str, object]) -> None:
        datacenter = {"Datacenter": self._scope.get("dc", "")}
        await self.ask("PUT", f"/v1/catalog/{verb}", json=body | datacenter)


def _after(index: str, wait_s: int) -> dict[str, str]:
    return {"index": index, "wait": f"{wait_s}s"} if index else {}


def _path_of(name: str) -> str:
    return f"health/service/{quote(name, safe='')}"


def _entry_of(row: _Row) -> SideEntry:
    service, node, meta = row.service, row.node, row.service.meta or {}
    is_copy = node.node == NODE and MARK in meta
    instance = read_instance(
        service.service,
        service.id.rpartition("~")[2] if is_copy else f"{service.id}@{node.node}",
        service.address or node.address,
        service.port or NO_PORT,
        meta,
    )
    weight, locality = instance.weight, service.locality or node.locality
    # 1 is also what Consul shows if no weight was given.
    if (
        service.weights
        and service.weights.passing != _whole(weight)
        and service.weights.passing > 1
    ):
        weight = float(service.weights.passing)
    elif weight is None:
        weight = 1.0
    zone = (locality.zone if locality else "") or instance.zone
    instance = replace(instance, weight=weight, zone=zone, tags=service.tags or ())
    key = f"{node.node}\n{service.id}"
    return SideEntry(key, instance, _health_of(row.checks or ()), service.service)


def _health_of(checks: tuple[_Check, ...]) -> Health:
    failing = [check for check in checks if check.status != "passing"]
    if not failing:
        return "passing"
    if any(check.id.startswith(_MAINTENANCE) or check.notes == "draining" for check in failing):
        return "draining"
    return "warning" if all(check.status == "warning" for check in failing) else "critical"


def _whole(weight: float | None) -> int:
    return max(1, round(weight or 1))


def _id_of(copy: SideEntry) -> str:
    """Unique on the node, even though Consul compares ids without regard to case."""
    name = copy.instance.service
    return f"{name if copy.key.islower() else digest(name + copy.key)}~{copy.key}"


def _service_of(copy: SideEntry) -> _Service:
    instance = copy.instance
    weight = _whole(instance.weight)
    rest = replace(instance, tags=(), weight=None if weight == instance.weight else instance.weight)
    return _Service(
        _id_of(copy),
        copy.written_service,
        instance.host,
        instance.port,
        instance.tags,
        {_NOT_IN_KEY.sub("_", key): value for key, value in sorted(flat_meta(rest).items())},
        _Weights(weight),
    )


def _check_of(copy: SideEntry) -> _Check:
    return _Check(_id_of(copy), copy.health if copy.is_pickable else "critical", copy.health)
