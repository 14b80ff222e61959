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

A *spare* is a healthy instance that gets no calls because of a traffic split. Consumers call every
instance that is ``UP``, so the lists must show a spare with another status. They use ``UNKNOWN``,
because a Spring provider reports its listed status as its own health, and ``DOWN`` or
``OUT_OF_SERVICE`` would fail its liveness probe. A response about one instance has the instance's
own status.

A *variant* of a view shows one default namespace and one set of sites, which Eureka calls regions.
"""

import asyncio
import math
import zlib
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from waypost._compat.eureka.bodies import (
    SPARE_KEY,
    Action,
    InstanceInfo,
    Status,
    fields_of,
    info_of_record,
    override_of,
    status_of,
)
from waypost._compat.eureka.names import app_of
from waypost._compat.eureka.vip_addresses import (
    addresses_of,
    full_address,
    short_address,
    with_addresses,
)
from waypost._compat.eureka.xml import element
from waypost._protocol.native.commands import Deregister
from waypost._protocol.routing.offers import Candidate, Offers, candidate_of
from waypost._server.catalog.permissions import sees_one_namespace
from waypost._server.catalog.rows import Row, unpack
from waypost._server.catalog.rows import pack as pack_row
from waypost._server.catalog.tables.services import key_of
from waypost._server.registry.auth.principals import PRINCIPAL, is_allowed
from waypost._server.registry.namespaces import full_name, is_listed, short_name
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.reads.shared import SharedResponses, Version
from waypost._server.registry.views.instance_index import InstanceIndex
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import (
    cooperatively,
    in_slices,
    joined,
    json_array,
    list_cooperatively,
    sorted_cooperatively,
)
from waypost.model import (
    Change,
    ChangeKind,
    InstanceId,
    Record,
    Revision,
    ServiceName,
    written_name,
)

Form = Literal["json", "xml"]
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
_VARIANTS_MAX: Final = 1_024
"""The number of cached variants of a view. Each namespace that ever existed would leave one."""
_Change = tuple[ServiceName, InstanceId, Action, Row | None]
"""An entry of a delta, with the instance's last record if the entry comes from the history."""


class ApplicationView:
    """One revision of a service, rendered as a Eureka application.

    ``infos`` and ``records`` always have the same keys, sorted by instance id.
    """

    __slots__ = (
        "_applications",
        "_encoded",
        "counts",
        "infos",
        "records",
        "revision",
        "whole_until_ms",
    )

    def __init__(self, revision: Revision) -> None:
        self.revision = revision
        self.records: dict[InstanceId, Record] = {}
        self.infos: dict[InstanceId, InstanceInfo] = {}
        self.counts = Counter[Status]()
        self.whole_until_ms = 0.0
        """The cluster time until which a delta lists all instances, because of spares.

        A split changes statuses without changing any instance, so the history does not show it. The
        time is infinite while the service has a spare, and ends ``WINDOW_MS`` after the last one.
        A client that misses this period finds a different hash code, and fetches the full registry.
        """
        self._applications: dict[Form, list[bytes]] = {}
        self._encoded: dict[Form, dict[InstanceId, bytes]] = {}

    def add(self, record: Record, info: InstanceInfo, before: "ApplicationView | None") -> None:
        """Add an instance, and reuse its encodings if ``before`` has the same ``info``."""
        key = record.instance.id
        self.records[key] = record
        self.infos[key] = info
        self.counts[info.status] += 1
        if before is not None and before.infos.get(key) is info:
            for form, encoded in before._encoded.items():
                if key in encoded:
                    self._encoded.setdefault(form, {})[key] = encoded[key]

    def one(self, instance_id: InstanceId, form: Form) -> bytes:
        """Return one encoded instance, and cache the encoding."""
        encoded = self._encoded.setdefault(form, {})
        shown = encoded.get(instance_id)
        if shown is None:
            shown = encoded[instance_id] = encode(self.infos[instance_id], form)
        return shown

    async def application(self, form: Form) -> list[bytes]:
        """Return the encoded ``application`` element for the whole service."""
        shown = self._applications.get(form)
        if shown is None:
            app = next(iter(self.infos.values())).app
            instances = [self.one(key, form) async for key in cooperatively(self.infos)]
            shown = self._applications[form] = await application(app, instances, form)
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


async def application(app: str, instances: list[bytes], form: Form) -> list[bytes]:
    """Wrap encoded instances in an ``application`` element, and return it as chunks."""
    if form == "xml":
        parts = [b"<application>", element("name", app).encode(), *instances, b"</application>"]
        return await list_cooperatively(joined(parts))
    return await json_array(instances, b'{"name":%b,"instance":[' % _encode_json(app), b"]}")


async def applications(
    revision: Revision, counts: Counter[Status], parts: list[list[bytes]], form: Form
) -> list[bytes]:
    """Wrap encoded applications in an ``applications`` element and return the body as chunks.

    ``counts`` maps each status to its number of instances and is used to compute Eureka's hash
    code. The counts must cover the whole registry, even for a delta response.
    """
    code = hash_code(counts).encode()
    if form == "xml":
        head = b"<versions__delta>%d</versions__delta><apps__hashcode>%b</apps__hashcode>"
        return [b"<applications>", head % (revision, code), *chain(*parts), b"</applications>"]

    head = b'"versions__delta":"%d","apps__hashcode":"%b"' % (revision, code)
    body = [b'{"applications":{%b,"application":[' % head]
    async for number, part in cooperatively(enumerate(parts)):
        if number > 0:
            body.append(b",")
        body += part
    body.append(b"]}}")
    return body


def hash_code(counts: Counter[Status]) -> str:
    """Return Eureka's hash code, which lists the count of each status in alphabetical order."""
    return "".join(f"{status}_{counts[status]}_" for status in sorted(counts) if counts[status])


class _Cache:
    """The rendered applications and responses, which all views of one node share."""

    def __init__(self, unfiltered: ReadView) -> None:
        self.responses = SharedResponses()
        self._unfiltered = unfiltered
        self._shown: dict[tuple[frozenset[str], bool], dict[ServiceName, ApplicationView]] = {}

    def applications(
        self, regions: frozenset[str], is_short: bool
    ) -> dict[ServiceName, ApplicationView]:
        """Return the cache of applications for some sites, with short or with full names."""
        if (shown := self._shown.get((regions, is_short))) is None:
            shown = self._shown[regions, is_short] = {}
            self._unfiltered.across_sites(regions).on_removal(shown, shown.pop)
        return shown


class CatalogView:
    """Renders the catalog in Eureka's format and caches the results."""

    def __init__(
        self,
        reads: ReadView,
        whole: "CatalogView | None" = None,
        regions: frozenset[str] = frozenset(),
        namespace: str = "",
    ) -> None:
        """Create a view. If ``reads`` is filtered, pass the unfiltered view as ``whole``.

        The two views then share their indexes and caches, so the memory does not grow with the
        number of identities.
        """
        self._by_id: list[InstanceIndex[str]]
        self._by_address: list[InstanceIndex[str]]
        sites = [reads, *map(reads.at_site, reads.site_names[1:])]
        if whole:
            self._by_id = whole._by_id
            self._by_address = whole._by_address
        else:
            self._by_id = [InstanceIndex(site, _id_of) for site in sites]
            self._by_address = [InstanceIndex(site, addresses_of) for site in sites]

        self._reads = reads.across_sites(regions)
        self._variants: dict[tuple[frozenset[str], str], CatalogView] = {(regions, namespace): self}
        self._cache: _Cache = whole._cache if whole else _Cache(reads)
        self._regions = regions
        self._namespace = namespace.removeprefix("/")
        """The default namespace, which is omitted from the names in responses."""
        self._listed = namespace
        """The namespace of the lists. The value "/" selects the services without a namespace."""
        self._whole = whole
        self._audience = object()
        """The part of a response's key that stands for this view's permissions and variant."""

    def most_shared(self, regions: frozenset[str], namespace: str) -> "CatalogView":
        """Return the variant on which to call ``encoded``, so that many clients share responses.

        That is a variant of the unfiltered view if the client may see everything in it. A client's
        grants for health checks do not matter, because Eureka responses contain no checks.
        """
        # The name "" tests whether the client may see all services.
        if self._whole and self._reads.catalog.shows(""):
            return self._whole.variant(regions, namespace)
        if self._whole and (principal := PRINCIPAL.get()):
            grants = principal.identity.grants
            if grants.namespace == namespace and sees_one_namespace(grants):
                return self._whole.variant(regions, namespace or "/")
        return self.variant(regions, namespace)

    def variant(self, regions: frozenset[str], namespace: str) -> "CatalogView":
        """Return the view for a default namespace, with all instances of the given sites."""
        if (view := self._variants.get((regions, namespace))) is None:
            if len(self._variants) >= _VARIANTS_MAX:
                self._variants.clear()
            view = CatalogView(self._reads, self, regions, namespace)
            self._variants[regions, namespace] = view
        return view

    async def encoded(self, what: What, form: Form, *, gzip: bool) -> list[bytes]:
        """Return the encoded response with either the full registry or the recent changes.

        Requests at the same catalog revision share one response.
        """
        self._reads.require_providers()

        async def build() -> tuple[list[bytes], int]:
            body = await (self._all(form) if what == "all" else self._delta(form))
            body = await pack(body) if gzip else body
            return body, sum(map(len, body))

        def version() -> Version:
            return Version(self._reads.catalog.revision)

        key = self._audience, what, form, gzip
        return await self._cache.responses.get(key, version, build, key)

    async def _all(self, form: Form) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        parts = list[list[bytes]]()
        async for _, shown in self._each():
            counts.update(shown.counts)
            parts.append(await shown.application(form))
        return await applications(revision, counts, parts, form)

    async def _delta(self, form: Form) -> list[bytes]:
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        everything: dict[ServiceName, ApplicationView] = {}
        async for service, view in self._each():
            everything[service] = view
            counts.update(view.counts)

        catalog = self._reads.catalog
        changes = catalog.history.at_or_after(catalog.now_ms - WINDOW_MS)
        by_app: dict[str, list[bytes]] = {}
        if changes is None:  # The history does not cover the whole window.
            changed: Iterable[_Change] = _as_added(everything)
        else:
            changed = await _latest(changes, everything, catalog.now_ms)

        async for service, instance_id, action, last in cooperatively(changed):
            if not is_listed(service, self._listed):
                continue
            # The history may be newer than the views. The views decide whether an instance exists,
            # so that the delta agrees with the hash code.
            shown = everything.get(service)
            if shown is not None and instance_id in shown.infos:
                encoded = shown.one(instance_id, form)
                shown_action = "MODIFIED" if action == "DELETED" else action
                encoded = with_action(encoded, shown_action, form)
            else:
                assert last is not None, "An instance without a view must be in the history."
                info = self._info(unpack(last), is_resolvable=True)
                encoded = with_action(encode(info, form), "DELETED", form)

            app = app_of(short_name(service, self._namespace))
            by_app.setdefault(app, []).append(encoded)

        parts = [
            await application(app, by_app.pop(app), form)
            async for app in cooperatively(list(by_app))
        ]
        return await applications(revision, counts, parts, form)

    async def application(self, service: ServiceName, form: Form) -> list[bytes] | None:
        """Encode one application, or return None if it has no instances."""
        self._reads.require_providers(service)
        shown = await self._service(service)
        if shown is None:
            self._reads.require_sites(service)
            return None

        encoded = await shown.application(form)
        return encoded if form == "xml" else [b'{"application":', *encoded, b"}"]

    def instance(self, service: ServiceName, instance_id: InstanceId, form: Form) -> bytes | None:
        """Encode the instance with this Waypost id, or return None if it does not exist."""
        record = self._reads.catalog.find(service, instance_id)
        if record is None:
            return None

        # Only the status of a suspect instance depends on the other instances. A spare is shown as
        # UP here, unlike in the lists.
        catalog = self._reads.catalog
        others = catalog.records(service) if record.suspect else ()
        is_used = Offers(catalog.routing(service), others).serves(record)
        encoded = encode(self._info(record, is_resolvable=is_used), form)
        return encoded if form == "xml" else b'{"instance":%b}' % encoded

    async def anywhere(self, instance_id: InstanceId, form: Form) -> bytes | None:
        """Find an instance by its Waypost id in any service, and return it encoded.

        Several services can use the same id, so the services that the client may change come first.
        Return None if no visible service has such an instance.
        """
        services = await _services(self._by_id, instance_id)
        services.sort(key=lambda service: not is_allowed(Deregister(service, instance_id)))
        for service in filter(self._lists, services):
            if found := self.instance(service, instance_id, form):
                return found
        return None

    async def with_address(self, field: str, address: str, form: Form) -> list[bytes]:
        """Encode the instances that have ``address`` as a virtual IP (VIP) address.

        ``field`` is either ``vipAddress`` or ``secureVipAddress``. If no instance matches, encode
        an empty list, because an error response would cause clients to keep their outdated list.
        """
        self._reads.require_providers()
        revision = self._reads.catalog.revision
        counts = Counter[Status]()
        parts = list[list[bytes]]()

        names = set(await _services(self._by_address, full_address(address, self._namespace)))
        # Instances registered through other APIs use their service name as the VIP address.
        names |= {full_name(name, self._namespace) for name in (written_name(address), address)}

        async for _, shown in self._each(sorted(filter(self._reads.catalog.shows, names))):
            instances = list[bytes]()
            app = ""
            async for key, info in cooperatively(shown.infos.items()):
                if address in info.texts.get(field, "").split(","):
                    counts[info.status] += 1
                    app = app or info.app
                    instances.append(shown.one(key, form))
            if instances:
                parts.append(await application(app, instances, form))

        if not parts:
            self._reads.require_sites(*filter(self._reads.catalog.shows, sorted(names)))
        return await applications(revision, counts, parts, form)

    async def _each(
        self, names: list[ServiceName] | None = None
    ) -> AsyncIterator[tuple[ServiceName, ApplicationView]]:
        """Yield an up-to-date view of each named service, or of every service."""
        if names is None:
            names = self._reads.catalog.service_names()
        async for service in cooperatively(names):
            if is_listed(service, self._listed) and (shown := await self._service(service)):
                yield service, shown

    def _lists(self, service: ServiceName) -> bool:
        return is_listed(service, self._listed) and self._reads.catalog.shows(service)

    def _is_short(self, service: ServiceName) -> bool:
        """Return True if the service is shown without its namespace."""
        return bool(self._namespace) and is_listed(service, self._listed)

    async def _service(self, service: ServiceName) -> ApplicationView | None:
        """Return a view that is at least as recent as this call, or None without instances."""
        catalog = self._reads.catalog
        shown = self._cache.applications(self._regions, self._is_short(service))
        revision = catalog.service_revision(service)
        before = shown.get(service)
        if revision is None:
            return None
        if before is not None and before.revision >= revision:
            return before

        view = await self._render(service, revision, before)

        # Other tasks may have stored a newer view or removed the service meanwhile.
        latest = shown.get(service)
        is_gone = self._reads.catalog.service(service) is None
        if not is_gone and (latest is None or latest.revision < revision):
            shown[service] = view
        return view

    async def _render(
        self, service: ServiceName, revision: Revision, before: ApplicationView | None
    ) -> ApplicationView:
        """Render a service, and reuse the unchanged instances of its previous view."""
        catalog = self._reads.catalog
        rule = catalog.routing(service)
        weights: Mapping[tuple[str, InstanceId], int] = {}
        if catalog.spans_sites:
            weights = self._reads.locate(service).weights

        records = dict[InstanceId, Record]()
        candidates = list[Candidate]()
        async for record in cooperatively(catalog.records(service)):
            records[record.instance.id] = record
            candidates.append(candidate_of(record))
        offers = await in_slices(offers_for(rule, candidates))

        view = ApplicationView(revision)
        if before is not None:
            # Assume that the last spare is gone. The loop below corrects this if it finds one.
            view.whole_until_ms = min(before.whole_until_ms, catalog.now_ms + WINDOW_MS)

        async for key in cooperatively(await sorted_cooperatively(records)):
            record = records.pop(key)
            role = offers.of(record).role
            is_used = role == "serving"
            status = status_of(record, is_resolvable=is_used)

            # If the sites have different splits, a spare appears as a healthy instance whose
            # weight is 0, both in its record and in the weights across the sites.
            is_weightless = record.instance.weight == 0 and weights.get((record.site, key)) == 0
            is_healthy = record.health in ("passing", "warning")
            is_spare = (is_weightless and is_healthy) or (role == "spare" and not record.suspect)
            if is_spare:
                status = "UNKNOWN"
                view.whole_until_ms = math.inf

            if before and before.records.get(key) == record and before.infos[key].status == status:
                view.add(before.records[key], before.infos[key], before)  # It is unchanged.
                continue

            info = self._info(record, is_resolvable=is_used)
            if is_spare:
                info = replace(info, status=status, metadata=info.metadata | {SPARE_KEY: "true"})
            view.add(record, info, before=None)

        return view

    def _info(self, record: Record, *, is_resolvable: bool) -> InstanceInfo:
        catalog = self._reads.catalog
        shown = record
        service = record.instance.service
        if self._is_short(service):
            instance = replace(record.instance, service=short_name(service, self._namespace))
            instance = with_addresses(instance, short_address, self._namespace)
            shown = replace(record, instance=instance)
        return info_of_record(
            shown,
            status=status_of(record, is_resolvable=is_resolvable),
            override=override_of(record),
            ttl_ms=catalog.ttl_ms_of(record),
        )


async def _services(indexes: list[InstanceIndex[str]], key: str) -> list[ServiceName]:
    services: list[ServiceName] = []
    for index in indexes:
        services += [record.instance.service for record in await index.find(key)]
    return services


def _id_of(record: Record) -> list[InstanceId]:
    return [record.instance.id]


async def _latest(
    changes: Iterator[Change], everything: dict[ServiceName, ApplicationView], now_ms: int
) -> list[_Change]:
    """Return the most recent change to each instance.

    The status of a suspect instance depends on the other instances of its service. A suspect
    instance is therefore reported as modified whenever any instance of that service changes. All
    instances of a service are reported while it has spares.
    """
    # Records are stored encoded, because freeing many decoded records at once blocks the loop.
    last: dict[tuple[ServiceName, InstanceId], tuple[ChangeKind, Row]] = {
        key_of(change.record): (change.kind, pack_row(change.record))
        async for change in cooperatively(changes)
    }
    encoded: list[_Change] = [
        (*key, _ACTIONS[kind], row) async for key, (kind, row) in cooperatively(last.items())
    ]

    changed = {service for service, _ in last}
    async for service, shown in cooperatively(everything.items()):
        is_whole = now_ms < shown.whole_until_ms
        if is_whole or service in changed:
            async for instance_id, record in cooperatively(shown.records.items()):
                if (is_whole or record.suspect) and (service, instance_id) not in last:
                    encoded.append((service, instance_id, "MODIFIED", None))
    return encoded


def _as_added(everything: dict[ServiceName, ApplicationView]) -> Iterator[_Change]:
    for service, shown in everything.items():
        for instance_id in shown.infos:
            yield service, instance_id, "ADDED", None


async def pack(body: list[bytes]) -> list[bytes]:
    """Compress a response body with gzip in a worker thread."""
    return await asyncio.to_thread(_packed, body)


def is_worth_packing(body: list[bytes]) -> bool:
    """Return True if the body is large enough to benefit from compression."""
    return sum(map(len, body)) >= _GZIP_BYTES_MIN


def _packed(body: list[bytes]) -> list[bytes]:
    packer = zlib.compressobj(1, wbits=GZIP)
    return [*map(packer.compress, joined(body)), packer.flush()]
