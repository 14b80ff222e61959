"""Render one service as a Eureka application, and decide the status of each instance.

Eureka consumers call every instance that is ``UP``, so the status must express Waypost's routing:

- A suspect instance is shown as ``DOWN`` if its service has healthy instances, and otherwise as
  ``UP``.
- A healthy instance that gets no calls because of a traffic split is shown as ``UNKNOWN``, because
  a Spring provider reports its listed status as its own health, and ``DOWN`` or ``OUT_OF_SERVICE``
  would fail its liveness probe.

The encoded instances are kept in the shared cache, ``registry.reads.encodings``. Changing one
instance out of 10,000 only requires encoding that instance.

Clients also look up instances by Eureka's VIP address (virtual IP). It is usually the application's
name, and an instance can have several, separated by commas. Like a service name, an address is
stored with its namespace. The grants then apply to it, and a client in another namespace cannot
mistake it for its own.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.routing.offers import Candidate, candidate_of
from waypost._compat.eureka.bodies import SPARE_KEY, InstanceInfo, Status
from waypost._compat.eureka.encoding import Form, encode_application, encode_instance
from waypost._compat.eureka.instances import PREFIX, info_of_record
from waypost._compat.eureka.statuses import override_of, status_of
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.registry.namespaces import full_name, is_listed, short_name
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.model import (
    Instance,
    InstanceId,
    Record,
    Revision,
    Role,
    ServiceName,
    dotted_name,
    written_name,
)

_KEYS: Final = (PREFIX + "vipAddress", PREFIX + "secureVipAddress")

# The period covered by a delta, the response with the recent changes. It is Eureka's default.
WINDOW_MS: Final = 180_000


def addresses_of(record: Record) -> list[str]:
    addresses: list[str] = []
    for key in _KEYS:
        if text := record.instance.meta.get(key):
            addresses += text.split(",")
    return addresses


def full_address(address: str, namespace: str) -> str:
    """Return the form in which a client's address is stored."""
    full = full_name(address, namespace)
    return address if full == address else dotted_name(full)


def short_address(address: str, namespace: str) -> str:
    """Return a client's form of a stored address. This is the inverse of ``full_address``."""
    name = written_name(address)
    return short_name(name, namespace) if is_listed(name, namespace) else address


def with_addresses(
    instance: Instance, convert: Callable[[str, str], str], namespace: str
) -> Instance:
    """Return an instance whose addresses have been converted, if there is a namespace."""
    if not namespace:
        return instance

    converted: dict[str, str] = {}
    for key in _KEYS:
        if key in instance.meta:
            addresses = instance.meta[key].split(",")
            converted[key] = ",".join(convert(address, namespace) for address in addresses)
    return replace(instance, meta=instance.meta | converted)


class ListedInstance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An instance, with everything else that decides how Eureka shows it."""

    row: Row
    omitted_namespace: str  # The namespace to remove from the instance's names, if any.
    ttl_ms: int
    status: Status
    is_spare: bool
    is_suspect: bool

    def info(self) -> InstanceInfo:
        record = unpack(self.row)
        if namespace := self.omitted_namespace:
            service = short_name(record.instance.service, namespace)
            instance = replace(record.instance, service=service)
            record = replace(record, instance=with_addresses(instance, short_address, namespace))

        info = info_of_record(
            record, status=self.status, override=override_of(record), ttl_ms=self.ttl_ms
        )
        if self.is_spare:
            return replace(info, status="UNKNOWN", metadata=info.metadata | {SPARE_KEY: "true"})
        return info

    @property
    def shown_status(self) -> Status:
        return "UNKNOWN" if self.is_spare else self.status

    def encoded(self, form: Form) -> bytes:
        return encodings().call(_encode, self, form)

    def app(self) -> str:
        return encodings().call(_app_of, self)

    def addresses(self, field: str) -> tuple[str, ...]:
        """Return the addresses in the field ``vipAddress`` or ``secureVipAddress``."""
        return encodings().call(_addresses_in, self, field)


def _encode(instance: ListedInstance, form: Form) -> bytes:
    return encode_instance(instance.info(), form)


def _app_of(instance: ListedInstance) -> str:
    return instance.info().app


def _addresses_in(instance: ListedInstance, field: str) -> tuple[str, ...]:
    return tuple(instance.info().texts.get(field, "").split(","))


class ApplicationView:
    """One revision of a service, rendered as a Eureka application."""

    __slots__ = ("_applications", "counts", "instances", "list_all_until_ms", "revision")

    def __init__(self, revision: Revision) -> None:
        self.revision = revision
        self.instances: dict[InstanceId, ListedInstance] = {}  # Sorted by id.
        self.counts = Counter[Status]()

        # The cluster time until which a delta lists all instances, because of spares. A split
        # changes statuses without changing any instance, so the history does not show it. The time
        # is infinite while the service has a spare, and ends `WINDOW_MS` after the last spare is
        # gone. A client that misses this period finds a different hash code, and fetches the full
        # registry.
        self.list_all_until_ms = 0.0

        self._applications: dict[Form, list[bytes]] = {}

    async def application(self, form: Form) -> list[bytes]:
        chunks = self._applications.get(form)
        if chunks is None:
            listed = self.instances.values()
            app = next(iter(listed)).app()
            instances = [instance.encoded(form) async for instance in cooperatively(listed)]
            chunks = await encode_application(app, instances, form)
            self._applications[form] = chunks
        return chunks


class Renderer:
    """Renders services for the clients that have one default namespace."""

    def __init__(self, reads: ReadView, namespace: str) -> None:
        """Create a renderer. The namespace "" lists all services, and "/" those without one."""
        self._reads = reads
        self._listed_namespace = namespace
        self._omitted_namespace = namespace.removeprefix("/")

    def omits_namespace(self, service: ServiceName) -> bool:
        return bool(self._omitted_namespace) and is_listed(service, self._listed_namespace)

    async def render(
        self, service: ServiceName, revision: Revision, before: ApplicationView | None
    ) -> ApplicationView:
        """Render a service. ``before`` is its previous view, which may have had spares."""
        catalog = self._reads.catalog
        rule = catalog.routing(service)
        weights_across_sites: Mapping[tuple[str, InstanceId], int] = {}
        if catalog.spans_sites:
            weights_across_sites = self._reads.locate(service).weights

        # Apply the routing rule. The resulting offers say which instances get calls.
        rows = dict[InstanceId, Row]()
        candidates = list[Candidate]()
        async for row in cooperatively(catalog.rows(service)):
            record = unpack(row)
            rows[record.instance.id] = row
            candidates.append(candidate_of(record))
        offers = await in_slices(offers_for(rule, candidates))

        view = ApplicationView(revision)
        if before is not None:
            # Assume that the last spare is gone. The loop below corrects this if it finds one.
            view.list_all_until_ms = min(before.list_all_until_ms, catalog.now_ms + WINDOW_MS)

        namespace = self._namespace_to_omit(service)
        async for key in cooperatively(await sorted_cooperatively(rows)):
            row = rows[key]
            record = unpack(row)
            role = offers.of(record).role
            is_spare = _is_spare(record, role, weights_across_sites)
            if is_spare:
                view.list_all_until_ms = math.inf

            status = status_of(record, is_resolvable=role == "serving")
            ttl_ms = catalog.ttl_ms_of(record)
            instance = ListedInstance(row, namespace, ttl_ms, status, is_spare, record.suspect)
            view.instances[key] = instance
            view.counts[instance.shown_status] += 1

        return view

    def render_alone(self, record: Record, *, is_resolvable: bool) -> ListedInstance:
        """Render one instance. ``is_resolvable`` is False if it should get no calls."""
        return ListedInstance(
            pack(record),
            self._namespace_to_omit(record.instance.service),
            self._reads.catalog.ttl_ms_of(record),
            status_of(record, is_resolvable=is_resolvable),
            is_spare=False,
            is_suspect=record.suspect,
        )

    def _namespace_to_omit(self, service: ServiceName) -> str:
        return self._omitted_namespace if self.omits_namespace(service) else ""


def _is_spare(
    record: Record, role: Role, weights_across_sites: Mapping[tuple[str, InstanceId], int]
) -> bool:
    """Return True if an instance is healthy, but gets no calls because of a traffic split."""
    if role == "spare" and not record.suspect:
        return True
    # If the sites have different splits, these are converted to weights, and a spare gets the
    # weight 0. A provider can also register that weight, so check that the splits have set it.
    return (
        record.instance.weight == 0
        and weights_across_sites.get((record.site, record.instance.id)) == 0
        and record.health in ("passing", "warning")
    )
