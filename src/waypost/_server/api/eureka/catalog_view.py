"""The catalog as clients see it: Eureka's applications, whole, and what changed of them lately.

Every client asks for all of it, or for the last three minutes, every thirty seconds.  So what is
told is put together from services that are shown once for each of their revisions, and whatever
takes long lets others have their turn.  What was made of a record is kept for as long as the record
stays the same: its ``InstanceInfo``, and its bytes in each form.  So a
change of one instance among ten thousand costs the showing of one, and a look at the others.

The hash code says how many instances have each status, over all applications.  A client that has
applied a delta counts its own, and asks for everything if they differ.  A delta comes from the
history; where that does not reach back far enough, it holds everything as added,
which together with the hash code leads to the same end.

A suspect is ``DOWN`` as long as its service has better ones, and ``UP`` when it has not.
"""

import asyncio
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Final, Literal

import msgspec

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
AT_ONCE: Final = 100
"""How many instances are encoded before other tasks get their turn: a few milliseconds."""
_END: Final = b"</instance>"

_encode_json = msgspec.json.Encoder().encode
What = Literal["all", "delta"]
WINDOW_MS: Final = 180_000
_ACTIONS: Final[dict[ChangeKind, Action]] = {
    "up": "ADDED",
    "changed": "MODIFIED",
    "down": "DELETED",
}
GZIP: Final = 31
"""The ``wbits`` of zlib for gzip."""
_GZIP_BYTES_MIN: Final = 1_024
_Change = tuple[ServiceName, InstanceId, Action, Record | None]


class ApplicationView:
    """A service; invariant: ``infos`` and ``records`` have the same keys, in order of the ids."""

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
        """Show every instance; pauses now and then."""
        count = 0
        for key in self.infos:
            if key not in self._encoded.setdefault(form, {}):
                self.one(key, form)
                count += 1
                if count % AT_ONCE == 0:
                    yield

    def application(self, form: Form) -> bytes:
        """The whole service, as one of ``applications``."""
        shown = self._applications.get(form)
        if shown is None:
            app = next(iter(self.infos.values())).app
            shown = application(app, [self.one(key, form) for key in self.infos], form)
            self._applications[form] = shown
        return shown


def encode(info: InstanceInfo, form: Form) -> bytes:
    """An instance, as one of an application."""
    fields = fields_of(info)
    return element("instance", fields).encode() if form == "xml" else _encode_json(fields)


def with_action(shown: bytes, action: Action, form: Form) -> bytes:
    """An instance in a delta."""
    if form == "xml":
        return b"%b<actionType>%b</actionType>%b" % (shown[: -len(_END)], action.encode(), _END)
    return b'%b,"actionType":"%b"}' % (shown[:-1], action.encode())


def application(app: str, instances: list[bytes], form: Form) -> bytes:
    """An application of these."""
    if form == "xml":
        parts = b"".join(instances)
        return b"<application><name>%b</name>%b</application>" % (app.encode(), parts)
    return b'{"name":"%b","instance":[%b]}' % (app.encode(), b",".join(instances))


def applications(
    revision: Revision, counts: Counter[Status], parts: list[bytes], form: Form
) -> list[bytes]:
    """Applications, as the parts of a body; ``counts`` are those of all that there are."""
    code = hash_code(counts).encode()
    if form == "xml":
        head = b"<versions__delta>%d</versions__delta><apps__hashcode>%b</apps__hashcode>"
        return [b"<applications>", head % (revision, code), *parts, b"</applications>"]
    head = b'"versions__delta":"%d","apps__hashcode":"%b"' % (revision, code)
    separated = [each for part in parts for each in (b",", part)][1:]
    return [b'{"applications":{%b,"application":[' % head, *separated, b"]}}"]


def hash_code(counts: Counter[Status]) -> str:
    """How many have each status, in order of the statuses' names."""
    return "".join(f"{status}_{counts[status]}_" for status in sorted(counts) if counts[status])


class _SharedResponse:
    """An answer that takes long to make: all who ask for it meanwhile are given the same one."""

    __slots__ = ("body", "lock", "revision")

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.revision = -1
        self.body: list[bytes] = []


class CatalogView:
    """The catalog as clients of this door see it."""

    def __init__(
        self,
        reads: ReadView,
        whole: "CatalogView | None" = None,
        regions: frozenset[str] = frozenset(),
    ) -> None:
        """``whole`` is the view of everything, if ``reads`` shows only a part."""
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
        """The same with all instances of these other sites."""
        if regions not in self._with_regions:
            self._with_regions[regions] = CatalogView(self._reads, self, regions)
        return self._with_regions[regions]

    async def encoded(self, what: What, form: Form, *, gzip: bool) -> list[bytes]:
        """Every application, or the delta: the same to all who ask at one revision."""
        requested_at = self._reads.catalog.revision
        cached = self._cache.setdefault((what, form, gzip), _SharedResponse())
        async with cached.lock:  # those who waited here get what was made meanwhile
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
            pass  # so that what follows, all at one revision, finds most of it shown already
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
                assert last is not None, "it is told by its last change"
                one = encode(self._info(last, is_resolvable=True), form)
            else:
                one = shown.one(instance_id, form)
            by_app.setdefault(app_of(service), []).append(with_action(one, action, form))
            if number % AT_ONCE == 0:
                await asyncio.sleep(0)
        parts = [
            application(app, by_app.pop(app), form) async for app in cooperatively(list(by_app))
        ]
        return applications(revision, counts, parts, form)

    async def application(self, service: ServiceName, form: Form) -> bytes | None:
        """One application; None if it has no instance."""
        shown = self._service(service)
        if shown is None:
            return None
        for _ in shown.showing(form):
            await asyncio.sleep(0)
        encoded = shown.application(form)
        return encoded if form == "xml" else b'{"application":%b}' % encoded

    def instance(self, service: ServiceName, instance_id: InstanceId, form: Form) -> bytes | None:
        """One instance, by its id of ours; None if there is none."""
        record = (self._reads.catalog.service(service) or {}).get(instance_id)
        if record is None:
            return None
        # Only a suspect depends on its siblings.
        among = self._reads.catalog.records(service) if record.suspect else [record]
        encoded = encode(self._info(record, is_resolvable=record in resolvable(among)), form)
        return encoded if form == "xml" else b'{"instance":%b}' % encoded

    async def anywhere(self, instance_id: InstanceId, form: Form) -> bytes | None:
        """The instance with that id of ours, in whichever service; None if there is none."""
        for service in filter(self._reads.catalog.shows, await _services(self._by_id, instance_id)):
            if found := self.instance(service, instance_id, form):
                return found
        return None

    async def with_address(self, field: str, address: str, form: Form) -> list[bytes]:
        """The instances that have an address among those of ``vipAddress``, or the secure one.

        If there is none, that is an empty list: at an error, clients keep what they had.
        """
        revision, counts, parts = self._reads.catalog.revision, Counter[Status](), list[bytes]()
        names = set(await _services(self._by_address, address))
        # What came by another door has the name of its service for an address.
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
        """These services, or all; other tasks get their turn in between."""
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
        """A service as it is now; None if it has no instance."""
        for _ in self._building(service):
            pass
        return self._shown.get(service)

    def _building(self, service: ServiceName) -> Iterator[None]:
        """Bring a service up to its revision; pauses now and then, and may be older by then."""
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
            if count % AT_ONCE == 0:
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
    """The last thing that happened to each instance.

    How a suspect is shown depends on its siblings: so it changes with them.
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
    """Compress an answer in a thread."""
    return await asyncio.to_thread(_packed, body)


def is_worth_packing(body: list[bytes]) -> bool:
    """Whether it becomes much smaller by that."""
    return sum(map(len, body)) >= _GZIP_BYTES_MIN


def _packed(body: list[bytes]) -> list[bytes]:
    packer = zlib.compressobj(1, wbits=GZIP)
    return [*map(packer.compress, joined(body)), packer.flush()]
