"""Render the catalog as Eureka applications, either in full or as a delta.

Every client fetches the full registry or the last three minutes of changes every 30 seconds.
Responses are therefore assembled from parts that are rendered once per service revision, and long
computations yield to the event loop. Each record's ``InstanceInfo`` and its encoded bytes are
cached until the record changes. Changing one instance out of 10,000 only requires encoding that
instance and comparing the others.

The hash code counts the instances in each status across all applications. After applying a delta, a
client computes its own hash code and fetches the full registry if the two differ. Deltas are built
from the history. If the history is too short, the delta lists every instance as added, and the hash
code makes the client detect any deletions.

A suspect instance is shown as ``DOWN`` if its service has healthy instances, and otherwise as
``UP``.
"""

import asyncio
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Final, Literal

import msgspec

from waypost._protocol.commands import Deregister
from waypost._server.api.eureka.xml import element
from waypost._server.interop.eureka.bodies import (
    PREFIX,
    Action,
    InstanceInfo,
    Status,
    fields_of,
    info_of_record,
    override_of,
    status_of,
)
from waypost._server.interop.eureka.names import app_of
from waypost._server.registry.auth.principals import is_allowed
from waypost._server.registry.chunking import cooperatively, joined
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost.model import (
    Change,
    ChangeKind,
    InstanceId,
    Record,
    Revision,
    ServiceName,
    resolvable,
    written_name,
)

Form = Literal["json", "xml"]
BATCH_SIZE: Final = 100
"""The number of instances to encode before yielding to the event loop.

Encoding a batch of this size takes a few milliseconds.
"""
_END: Final = b"</instance>"

_encode_json = msgspec.json.Encoder().encode
What = Literal["all", "delta"]
WINDOW_MS: Final = 180_000
"""The period covered by a delta response. Eureka's default is also three minutes."""
_ACTIONS: Final[dict[ChangeKind, Action]] = {
    "up": "ADDED",
    "changed": "MODIFIED",
    "down": "DELETED",
}
GZIP: Final = 31
"""The ``wbits`` value that selects the gzip format in zlib."""
_GZIP_BYTES_MIN: Final = 1_024
"""The minimum size of a response body that is compressed.

Compression runs in a worker thread. For smaller bodies, the overhead outweighs the benefit.
"""
_Change = tuple[ServiceName, InstanceId, Action, Record | None]


class ApplicationView:
    """One revision of a service, rendered as a Eureka application.

    ``infos`` and ``records`` always have the same keys, sorted by instance id.
    """

    __slots__ = ("_applications", "_encoded", "counts", "infos", "records", "revision")

    def __init__(
        self,
        revision: Revision,
        records: Mapping[InstanceId, Record],
        infos: dict[InstanceId, InstanceInfo],
        before: "ApplicationView | None",
    ) -> None:
        self.revision = revision
        self.records = records
        self.infos = infos
        self.counts = Counter[Status](info.status for info in infos.values())
        self._applications: dict[Form, bytes] = {}
        self._encoded: dict[Form, dict[InstanceId, bytes]] = {}
        if before is not None:
            for form, encoded in before._encoded.items():
                self._encoded[form] = {
                    key: shown
                    for key, shown in encoded.items()
                    if infos.get(key) is before.infos[key]
                }

    def one(self, instance_id: InstanceId, form: Form) -> bytes:
        encoded = self._encoded.setdefault(form, {})
        shown = encoded.get(instance_id)
        if shown is None:
            shown = encoded[instance_id] = encode(self.infos[instance_id], form)
        return shown

    def showing(self, form: Form) -> Iterator[None]:
        """Encode all instances that are not cached yet, yielding after each batch."""
        count = 0
        for key in self.infos:
            if key not in self._encoded.setdefault(form, {}):
                self.one(key, form)
                count += 1
                if count % BATCH_SIZE == 0:
                    yield

    def application(self, form: Form) -> bytes:
        """Return the encoded ``application`` element for the whole service."""
        shown = self._applications.get(form)
        if shown is None:
            app = next(iter(self.infos.values())).app
            shown = application(app, [self.one(key, form) for key in self.infos], form)
            self._applications[form] = shown
        return shown


def encode(info: InstanceInfo, form: Form) -> bytes:
    """Encode an instance for inclusion in an application."""
    fields = fields_of(info)
    return element("instance", fields).encode() if form == "xml" else _encode_json(fields)


def with_action(shown: bytes, action: Action, form: Form) -> bytes:
    """Add the ``actionType`` field that a delta requires to an encoded instance."""
    if form == "xml":
        return b"%b<actionType>%b</actionType>%b" % (shown[: -len(_END)], action.encode(), _END)
    return b'%b,"actionType":"%b"}' % (shown[:-1], action.encode())


def application(app: str, instances: list[bytes], form: Form) -> bytes:
    """Wrap encoded instances in an ``application`` element."""
    if form == "xml":
        parts = b"".join(instances)
        return b"<application>%b%b</application>" % (element("name", app).encode(), parts)
    return b'{"name":%b,"instance":[%b]}' % (_encode_json(app), b",".join(instances))


def applications(
    revision: Revision, counts: Counter[Status], parts: list[bytes], form: Form
) -> list[bytes]:
    """Wrap encoded applications in an ``applications`` element and return the body as chunks.

    ``counts`` maps each status to its number of instances and is used to compute Eureka's hash
    code. The counts must cover the whole registry, even for a delta response.
    """
    code = hash_code(counts).encode()
    if form == "xml":
        head = b"<versions__delta>%d</versions__delta><apps__hashcode>%b</apps__hashcode>"
        return [b"<applications>", head % (revision, code), *parts, b"</applications>"]
    head = b'"versions__delta":"%d","apps__hashcode":"%b"' % (revision, code)
    separated = [each for part in parts for each in (b",", part)][1:]
    return [b'{"applications":{%b,"application":[' % head, *separated, b"]}}"]


def hash_code(counts: Counter[Status]) -> str:
    """Return Eureka's hash code, which lists the count of each status in alphabetical order."""
    return "".join(f"{status}_{counts[status]}_" for status in sorted(counts) if counts[status])


class _SharedResponse:
    """A cached response body.

    The lock ensures that only one request builds the body. Concurrent requests wait and reuse the
    result.
    """

    __slots__ = ("body", "lock", "revision")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.revision = -1
        self.body: list[bytes] = []


class CatalogView:
    """Renders the catalog in Eureka's format and caches the results."""

    def __init__(
        self,
        reads: ReadView,
        whole: "CatalogView | None" = None,
        regions: frozenset[str] = frozenset(),
    ) -> None:
        """Create a view. If ``reads`` is filtered, pass the unfiltered view as ``whole``.

        The two views then share their indexes.
        """
        sites = [reads, *map(reads.at_site, reads.site_names[1:])]
        self._by_id: list[InstanceIndex[str]] = (
            whole._by_id if whole else [InstanceIndex(each, _id_of) for each in sites]
        )
        self._by_address: list[InstanceIndex[str]] = (
            whole._by_address if whole else [InstanceIndex(each, _addresses_of) for each in sites]
        )
        self._reads = reads.across_sites(regions)
        self._with_regions: dict[frozenset[str], CatalogView] = {regions: self}
        self._shown: dict[ServiceName, ApplicationView] = {}
        self._cache: dict[tuple[What, Form, bool], _SharedResponse] = {}

    def with_regions(self, regions: frozenset[str]) -> "CatalogView":
        """Return a view that also includes all instances of the given sites."""
        if regions not in self._with_regions:
            self._with_regions[regions] = CatalogView(self._reads, self, regions)
        return self._with_regions[regions]

    async def encoded(self, what: What, form: Form, *, gzip: bool) -> list[bytes]:
        """Return the encoded response with either the full registry or the recent changes.

        Each response is encoded at most once per catalog revision.
        """
        requested_at = self._reads.catalog.revision
        cached = self._cache.setdefault((what, form, gzip), _SharedResponse())
        # Concurrent requests wait here and then reuse the first request's result.
        async with cached.lock:
            if cached.revision < requested_at:
                revision = self._reads.catalog.revision
                body = await (self._all(form) if what == "all" else self._delta(form))
                cached.body = await pack(body) if gzip else body
                cached.revision = revision
            return cached.body

    async def _all(self, form: Form) -> list[bytes]:
        revision, counts, parts = self._reads.catalog.revision, Counter[Status](), list[bytes]()
        async for shown in self._each():
            for _ in shown.showing(form):
                await asyncio.sleep(0)
            counts.update(shown.counts)
            parts.append(shown.application(form))
        return applications(revision, counts, parts, form)

    async def _delta(self, form: Form) -> list[bytes]:
        async for _ in self._each():
            # This loop only fills the cache, so that the code below can read all services without
            # yielding to the event loop.
            pass
        catalog, counts = self._reads.catalog, Counter[Status]()
        revision = catalog.revision
        everything = {name: self._service(name) for name in catalog.service_names()}
        for shown in everything.values():
            counts.update({} if shown is None else shown.counts)
        changes = catalog.history.at_or_after(catalog.now_ms - WINDOW_MS)
        by_app: dict[str, list[bytes]] = {}
        changed = _as_added(everything) if changes is None else await _latest(changes, everything)
        for number, (service, instance_id, action, last) in enumerate(changed, 1):
            shown = everything.get(service)
            if action == "DELETED" or shown is None:
                assert last is not None, (
                    "A deleted instance must have a last change in the history."
                )
                one = encode(self._info(last, is_resolvable=True), form)
            else:
                one = shown.one(instance_id, form)
            by_app.setdefault(app_of(service), []).append(with_action(one, action, form))
            if number % BATCH_SIZE == 0:
                await asyncio.sleep(0)
        parts = [
            application(app, by_app.pop(app), form) async for app in cooperatively(list(by_app))
        ]
        return applications(revision, counts, parts, form)

    async def application(self, service: ServiceName, form: Form) -> bytes | None:
        """Encode one application, or return None if it has no instances."""
        shown = self._service(service)
        if shown is None:
            return None
        for _ in shown.showing(form):
            await asyncio.sleep(0)
        encoded = shown.application(form)
        return encoded if form == "xml" else b'{"application":%b}' % encoded

    def instance(self, service: ServiceName, instance_id: InstanceId, form: Form) -> bytes | None:
        """Encode the instance with this Waypost id, or return None if it does not exist."""
        record = (self._reads.catalog.service(service) or {}).get(instance_id)
        if record is None:
            return None
        # A suspect instance is reported as UP only if its service has no healthy instance. The
        # service's other instances therefore only need to be loaded if this instance is suspect.
        among = self._reads.catalog.records(service) if record.suspect else [record]
        encoded = encode(self._info(record, is_resolvable=record in resolvable(among)), form)
        return encoded if form == "xml" else b'{"instance":%b}' % encoded

    async def anywhere(self, instance_id: InstanceId, form: Form) -> bytes | None:
        """Find an instance by its Waypost id in any service, and return it encoded.

        Several services can use the same id, so the services that the client may change come first.
        Return None if no visible service has such an instance.
        """
        services, catalog = await _services(self._by_id, instance_id), self._reads.catalog
        services.sort(key=lambda service: not is_allowed(Deregister(service, instance_id)))
        for service in filter(catalog.shows, services):
            if found := self.instance(service, instance_id, form):
                return found
        return None

    async def with_address(self, field: str, address: str, form: Form) -> list[bytes]:
        """Encode the instances that have ``address`` as a virtual IP (VIP) address.

        ``field`` is either ``vipAddress`` or ``secureVipAddress``. If no instance matches, encode
        an empty list, because an error response would cause clients to keep their outdated list.
        """
        revision, counts, parts = self._reads.catalog.revision, Counter[Status](), list[bytes]()
        names = set(await _services(self._by_address, address))
        # Instances registered through other APIs use their service name as the VIP address.
        names |= {written_name(address), address}
        async for shown in self._each(sorted(filter(self._reads.catalog.shows, names))):
            found = {
                key: info
                for key, info in shown.infos.items()
                if address in info.texts.get(field, "").split(",")
            }
            if found:
                counts.update(info.status for info in found.values())
                app = next(iter(found.values())).app
                parts.append(application(app, [shown.one(key, form) for key in found], form))
        return applications(revision, counts, parts, form)

    async def _each(self, names: list[ServiceName] | None = None) -> AsyncIterator[ApplicationView]:
        """Yield an up-to-date view of each named service, or of every service if ``names`` is None.

        The event loop gets a chance to run other tasks between batches.
        """
        if names is None:
            names = self._reads.catalog.service_names()
            for gone in self._shown.keys() - set(names):
                del self._shown[gone]
        async for service in cooperatively(names):
            for _ in self._building(service):
                await asyncio.sleep(0)
            shown = self._shown.get(service)
            if shown is not None:
                yield shown

    def _service(self, service: ServiceName) -> ApplicationView | None:
        """Return the current view of a service, or None if it has no instances."""
        for _ in self._building(service):
            pass
        return self._shown.get(service)

    def _building(self, service: ServiceName) -> Iterator[None]:
        """Rebuild a service's cached view, yielding after each batch of instances.

        If the caller awaits between batches, the view may be outdated by the time it is complete.
        """
        catalog = self._reads.catalog
        found, revision = catalog.service(service), catalog.service_revision(service)
        before = self._shown.get(service)
        if found is None or revision is None:
            self._shown.pop(service, None)
            return
        if before is not None and before.revision >= revision:
            return
        records = {key: found[key] for key in sorted(found)}
        usable = {record.instance.id for record in resolvable(records.values())}
        infos: dict[InstanceId, InstanceInfo] = {}
        count = 0
        for key, record in records.items():
            if before is not None and before.records.get(key) == record:
                info = before.infos[key]
                if info.status == status_of(record, is_resolvable=key in usable):
                    infos[key] = info
                    continue
            infos[key] = self._info(record, is_resolvable=key in usable)
            count += 1
            if count % BATCH_SIZE == 0:
                yield
        now = self._shown.get(service)
        if now is None or now.revision < revision:
            self._shown[service] = ApplicationView(revision, records, infos, before)

    def _info(self, record: Record, *, is_resolvable: bool) -> InstanceInfo:
        catalog = self._reads.catalog
        return info_of_record(
            record,
            status=status_of(record, is_resolvable=is_resolvable),
            override=override_of(*catalog.declared(record)),
            ttl_ms=catalog.ttl_ms_of(record),
        )


async def _services(indexes: list[InstanceIndex[str]], key: str) -> list[ServiceName]:
    return [record.instance.service for index in indexes for record in await index.find(key)]


def _id_of(record: Record) -> list[InstanceId]:
    return [record.instance.id]


def _addresses_of(record: Record) -> list[str]:
    meta = record.instance.meta
    texts = (meta.get(PREFIX + field) for field in ("vipAddress", "secureVipAddress"))
    return [address for text in texts if text for address in text.split(",")]


async def _latest(
    changes: Iterator[Change], everything: dict[ServiceName, ApplicationView | None]
) -> list[_Change]:
    """Return the most recent change to each instance.

    The status of a suspect instance depends on the other instances of its service. A suspect
    instance is therefore reported as modified whenever any instance of that service changes.
    """
    last = {
        (change.record.instance.service, change.record.instance.id): change
        async for change in cooperatively(changes)
    }
    encoded: list[_Change] = [
        (*key, _ACTIONS[change.kind], change.record) for key, change in last.items()
    ]
    async for service in cooperatively(dict.fromkeys(service for service, _ in last)):
        shown = everything.get(service)
        if shown is not None:
            encoded.extend(
                (service, instance_id, "MODIFIED", record)
                for instance_id, record in shown.records.items()
                if record.suspect and (service, instance_id) not in last
            )
    return encoded


def _as_added(everything: dict[ServiceName, ApplicationView | None]) -> Iterator[_Change]:
    return (
        (service, instance_id, "ADDED", None)
        for service, shown in everything.items()
        if shown is not None
        for instance_id in shown.infos
    )


async def pack(body: list[bytes]) -> list[bytes]:
    """Compress a response body with gzip in a worker thread."""
    return await asyncio.to_thread(_packed, body)


def is_worth_packing(body: list[bytes]) -> bool:
    """Return True if the body is large enough to benefit from compression."""
    return sum(map(len, body)) >= _GZIP_BYTES_MIN


def _packed(body: list[bytes]) -> list[bytes]:
    packer = zlib.compressobj(1, wbits=GZIP)
    return [*map(packer.compress, joined(body)), packer.flush()]
