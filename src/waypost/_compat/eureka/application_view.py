"""Render one service as a Eureka application, and decide the status of each instance.

Eureka consumers call every instance that is ``UP``, so the status must express Waypost's routing:

- A *suspect* instance is one that may have failed. It is shown as ``DOWN`` if its service has
  healthy instances, and otherwise as ``UP``.
- A *spare* is a healthy instance that gets no calls because of a traffic split. It is shown as
  ``UNKNOWN``, because a Spring provider reports its listed status as its own health, and ``DOWN``
  or ``OUT_OF_SERVICE`` would fail its liveness probe.

Each instance's ``InstanceInfo`` and encoded bytes are reused until the instance changes. Changing
one instance out of 10,000 only requires encoding that instance and comparing the others.
"""

import math
from collections import Counter
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from waypost._compat.eureka.bodies import SPARE_KEY, InstanceInfo, Status
from waypost._compat.eureka.encoding import Form, encode_application, encode_instance
from waypost._compat.eureka.instances import info_of_record
from waypost._compat.eureka.statuses import override_of, status_of
from waypost._compat.eureka.vip_addresses import short_address, with_addresses
from waypost._protocol.routing.offers import Candidate, candidate_of
from waypost._server.registry.namespaces import is_listed, short_name
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.model import InstanceId, Record, Revision, Role, ServiceName

WINDOW_MS: Final = 180_000
"""The period covered by a delta, the response with the recent changes. It is Eureka's default."""


class ApplicationView:
    """One revision of a service, rendered as a Eureka application.

    ``infos`` and ``records`` always have the same keys, sorted by instance id.
    """

    __slots__ = (
        "_applications",
        "_encoded",
        "counts",
        "infos",
        "list_all_until_ms",
        "records",
        "revision",
    )

    def __init__(self, revision: Revision) -> None:
        self.revision = revision
        self.records: dict[InstanceId, Record] = {}
        self.infos: dict[InstanceId, InstanceInfo] = {}
        self.counts = Counter[Status]()
        self.list_all_until_ms = 0.0
        """The cluster time until which a delta lists all instances, because of spares.

        A split changes statuses without changing any instance, so the history does not show it. The
        time is infinite while the service has a spare, and ends ``WINDOW_MS`` after the last one.
        A client that misses this period finds a different hash code, and fetches the full registry.
        """
        self._applications: dict[Form, list[bytes]] = {}
        self._encoded: dict[Form, dict[InstanceId, bytes]] = {}

    def add(self, record: Record, info: InstanceInfo) -> None:
        key = record.instance.id
        self.records[key] = record
        self.infos[key] = info
        self.counts[info.status] += 1

    def add_unchanged(self, key: InstanceId, before: "ApplicationView") -> None:
        """Copy an instance, with its cached encodings, from the service's previous view."""
        info = before.infos[key]
        self.records[key] = before.records[key]
        self.infos[key] = info
        self.counts[info.status] += 1
        for form, encodings in before._encoded.items():
            if key in encodings:
                self._encoded.setdefault(form, {})[key] = encodings[key]

    def instance(self, instance_id: InstanceId, form: Form) -> bytes:
        """Return one encoded instance, and cache the encoding."""
        encodings = self._encoded.setdefault(form, {})
        encoded = encodings.get(instance_id)
        if encoded is None:
            encoded = encode_instance(self.infos[instance_id], form)
            encodings[instance_id] = encoded
        return encoded

    async def application(self, form: Form) -> list[bytes]:
        """Return the encoded ``application`` element for the whole service."""
        chunks = self._applications.get(form)
        if chunks is None:
            app = next(iter(self.infos.values())).app
            instances = [self.instance(key, form) async for key in cooperatively(self.infos)]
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
        """Return True if the service is shown without its namespace."""
        return bool(self._omitted_namespace) and is_listed(service, self._listed_namespace)

    async def render(
        self, service: ServiceName, revision: Revision, before: ApplicationView | None
    ) -> ApplicationView:
        """Render a service, and reuse the unchanged instances of its previous view."""
        catalog = self._reads.catalog
        rule = catalog.routing(service)
        weights_across_sites: Mapping[tuple[str, InstanceId], int] = {}
        if catalog.spans_sites:
            weights_across_sites = self._reads.locate(service).weights

        # Apply the routing rule. The resulting offers say which instances get calls.
        records = dict[InstanceId, Record]()
        candidates = list[Candidate]()
        async for record in cooperatively(catalog.records(service)):
            records[record.instance.id] = record
            candidates.append(candidate_of(record))
        offers = await in_slices(offers_for(rule, candidates))

        view = ApplicationView(revision)
        if before is not None:
            # Assume that the last spare is gone. The loop below corrects this if it finds one.
            view.list_all_until_ms = min(before.list_all_until_ms, catalog.now_ms + WINDOW_MS)

        async for key in cooperatively(await sorted_cooperatively(records)):
            record = records.pop(key)
            role = offers.of(record).role
            gets_calls = role == "serving"
            status = status_of(record, is_resolvable=gets_calls)

            is_spare = _is_spare(record, role, weights_across_sites)
            if is_spare:
                status = "UNKNOWN"
                view.list_all_until_ms = math.inf

            if before and before.records.get(key) == record and before.infos[key].status == status:
                view.add_unchanged(key, before)
                continue

            info = self.info_of(record, is_resolvable=gets_calls)
            if is_spare:
                info = replace(info, status=status, metadata=info.metadata | {SPARE_KEY: "true"})
            view.add(record, info)

        return view

    def info_of(self, record: Record, *, is_resolvable: bool) -> InstanceInfo:
        """Render one instance. ``is_resolvable`` is False if it should get no calls."""
        catalog = self._reads.catalog
        shown = record
        service = record.instance.service
        if self.omits_namespace(service):
            namespace = self._omitted_namespace
            instance = replace(record.instance, service=short_name(service, namespace))
            instance = with_addresses(instance, short_address, namespace)
            shown = replace(record, instance=instance)

        return info_of_record(
            shown,
            status=status_of(record, is_resolvable=is_resolvable),
            override=override_of(record),
            ttl_ms=catalog.ttl_ms_of(record),
        )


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
