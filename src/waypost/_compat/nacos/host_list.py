"""The cached host lists of Nacos services, and the limit on their memory.

Clients always receive the complete host list of a service, either in the response to a query or in
a push. The list is encoded once for all clients, and after a change only the affected hosts are
encoded again.
"""

import asyncio
import itertools
from collections import OrderedDict
from collections.abc import Callable
from functools import cached_property
from typing import Final

import msgspec

from waypost._compat.nacos.host_snapshot import HostSnapshot, ServiceRows, encode_hosts
from waypost._compat.nacos.names import NacosName, read_name, read_part
from waypost._compat.nacos.payloads import ServiceQueryRequest, payload_of, success
from waypost._server.catalog.rows import unpack
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import Steps, at_once, cooperatively, in_slices, is_large
from waypost.model import AT_SITE, Record, Revision, ServiceName

# The maximum total memory for cached host lists. Without a limit, a client could exhaust the memory
# by requesting one service under many different spellings of its name.
CACHE_BYTES_MAX: Final = 48 << 20

# How often the lists of services without instances are dropped. A sweep visits every cached list,
# so it should not run on every tick.
SWEEP_MS: Final = 60_000

# The interval at which gRPC clients are asked to poll for changes. These clients receive push
# notifications, so polling is only a fallback for a missed push.
_GRPC_POLL_MS: Final = 10_000

# How long an encoded query response is reused before its timestamp is updated. An unchanged host
# list is therefore encoded at most once per second.
_RESTAMP_MS: Final = 1_000

# The maximum number of cached payloads per host list. Each cluster filter needs a separate payload.
_PAYLOADS_MAX: Final = 16

_LIST_BYTES = 4_096  # The estimated overhead of a host list's Python objects.
_HOST_BYTES = 300  # The estimated overhead of a host's Python objects, without its JSON.
# The request ids with which clients acknowledge pushes.
push_ids: Final = map(str, itertools.count(1))


class CacheBudget:
    def __init__(self) -> None:
        self._sizes: OrderedDict[HostList, int] = OrderedDict()
        self._total = 0
        self._swept_ms = 0

    def sweep(self, now_ms: int) -> None:
        """Drop the lists of services without instances, at most once in ``SWEEP_MS``."""
        if abs(now_ms - self._swept_ms) >= SWEEP_MS:
            self._swept_ms = now_ms
            gone = [hosts for hosts in self._sizes if hosts.is_gone]
            for hosts in gone:
                self._total -= self._sizes.pop(hosts)

    def record_size(self, hosts: HostList, size: int) -> None:
        """Record a host list's size in bytes.

        If the total exceeds ``CACHE_BYTES_MAX``, clear other lists, starting with the least
        recently updated.
        """
        self._total += size - self._sizes.pop(hosts, 0)
        while self._sizes and self._total > CACHE_BYTES_MAX:
            oldest, freed = self._sizes.popitem(last=False)
            oldest.clear()
            self._total -= freed
        self._sizes[hosts] = size


class _CachedResponse(msgspec.Struct, frozen=True, gc=False):
    period: int  # The wall-clock time of the encoding, divided by `_RESTAMP_MS`.
    payload: bytes


class _CachedPush(msgspec.Struct, frozen=True, gc=False):
    timestamp_ms: int  # The list's timestamp, as the payload states it.
    payload: bytes


class HostList:
    """The hosts of one Nacos service, and the encoded messages that contain them.

    The encoded hosts are kept in a ``HostSnapshot``, which is replaced when the service changes.

    Reading the hosts normally brings the snapshot up to date first. For a large service that would
    block the event loop, so await ``prepare`` before reading. Otherwise, a large list that has been
    encoded before returns its earlier state.
    """

    def __init__(
        self,
        reads: ReadView,
        wall_ms: Callable[[], int],
        name: NacosName,
        services: tuple[ServiceName, ...],
        budget: CacheBudget,
    ) -> None:
        self._wall_ms = wall_ms
        self.name = name
        self.services = services  # The Waypost services that hold the hosts.
        self.reads = reads
        self._budget = budget

        # The `lastRefTime` of the list. It never decreases, and grows with each change.
        self._timestamp_ms = 0

        self._push_id = next(push_ids)
        self._preparing = asyncio.Lock()
        # The position in this site's log that the hosts reflect, which subscriptions confirm. The
        # snapshot uses the catalog's revision instead, which also counts changes at other sites.
        self.revision: Revision = 0
        self.clear()

    def clear(self) -> None:
        """Drop all cached encodings. The next request rebuilds them."""
        self._snapshot = HostSnapshot()
        # By (clusters, healthy_only).
        self._responses: dict[tuple[str, bool], _CachedResponse] = {}
        self._pushes: dict[str, _CachedPush] = {}  # By clusters.

    @property
    def is_gone(self) -> bool:
        return not any(map(self.reads.catalog.service_revision, self.services))

    @property
    def is_current(self) -> bool:
        return self._snapshot.service_revisions == list(
            map(self.reads.catalog.service_revision, self.services)
        )

    @property
    def is_costly(self) -> bool:
        """Whether ``prepare`` must be awaited before the hosts are read."""
        return not self.is_current and is_large(self._read_rows().rows)

    def require_complete(self) -> None:
        """Raise ``Unavailable`` if a restore or a missing site may hide the only usable hosts."""
        self.reads.require_providers(*self.services)
        self.reads.require_sites(*self.services)

    async def prepare(self) -> None:
        """Encode the changed hosts of a large service in time slices.

        Afterwards, the hosts are at least as recent as the call. Smaller services are encoded when
        they are read.
        """
        if self.is_costly:
            needed = self.reads.catalog.revision
            async with self._preparing:
                if self._snapshot.catalog_revision < needed:
                    await in_slices(self._replace_snapshot())

    def hosts(self, clusters: str, healthy_only: bool = False) -> list[bytes]:
        """Return the JSON of each host in the comma-separated ``clusters`` (empty for all)."""
        self._refresh()
        hosts = self._snapshot.hosts or []
        wanted: set[str] = set()
        if clusters:
            wanted = set(read_part("clusters", clusters, 1_024).split(","))
            hosts = [host for host in hosts if wanted.intersection(host.clusters)]
        listed = [host for host in hosts if host.is_listed]

        if wanted and not any(host.healthy for host in listed):
            # The selected clusters have no healthy listed host. Apply the routing rule to their
            # hosts alone, which may list hosts that the whole service keeps in reserve.
            candidates = [host.candidate for host in hosts]
            offers = at_once(offers_for(self._snapshot.rule, candidates))
            listed = [host for host in hosts if offers[host.candidate].is_listed]
        return [host.json for host in listed if host.healthy or not healthy_only]

    def service_info(self, clusters: str, healthy_only: bool = False) -> dict[str, object]:
        """Advance the timestamp, and return Nacos's ``ServiceInfo`` with the selected hosts."""
        hosts = b",".join(self.hosts(clusters, healthy_only))
        self.advance_timestamp()
        return self.info_with(clusters, msgspec.Raw(b"[%b]" % hosts))

    def advance_timestamp(self) -> None:
        """Move the list's timestamp to the current time, before the list is sent to a client.

        A client only accepts a host list that has a newer timestamp than its current list. That
        list may have come from another node, so the timestamp is based on the wall clock.
        """
        self._timestamp_ms = max(self._timestamp_ms, self._wall_ms())

    def info_with(self, clusters: str, hosts: object) -> dict[str, object]:
        """Return Nacos's ``ServiceInfo`` with the given hosts and the list's timestamp."""
        return {
            "name": self.name.name,
            "groupName": self.name.group,
            "clusters": clusters,
            "cacheMillis": _GRPC_POLL_MS,
            "hosts": hosts,
            "lastRefTime": self._timestamp_ms,
            "checksum": "",
            "allIps": False,
            "reachProtectionThreshold": False,
            "valid": True,
        }

    def query_response(self, clusters: str, healthy_only: bool) -> bytes:
        self._refresh()
        key = (clusters, healthy_only)
        period = self._wall_ms() // _RESTAMP_MS
        cached = self._responses.get(key)
        if cached is not None and cached.period == period:
            return cached.payload

        info = self.service_info(clusters, healthy_only)
        payload = success(ServiceQueryRequest, serviceInfo=info)
        self._make_room_for_payload()
        self._responses[key] = _CachedResponse(period, payload)
        self._report_size()
        return payload

    def push(self, clusters: str) -> tuple[str, bytes]:
        """Return the id and payload of a push. The id stays the same until the list changes."""
        self._refresh()
        push_id = f"{self._push_id}:{clusters}"

        # A query may have advanced the timestamp since the push was cached. The cached push would
        # then look older than the response to that query, so it is encoded again.
        cached = self._pushes.get(clusters)
        if cached is not None and cached.timestamp_ms == self._timestamp_ms:
            return push_id, cached.payload

        body = {
            "requestId": push_id,
            "module": "naming",
            "headers": dict[str, str](),
            "serviceInfo": self.service_info(clusters),
        }
        payload = payload_of("NotifySubscriberRequest", body)
        self._make_room_for_payload()
        self._pushes[clusters] = _CachedPush(self._timestamp_ms, payload)
        self._report_size()
        return push_id, payload

    async def records(self) -> list[Record]:
        """Return all instances of the service, including draining ones."""
        stored = self._read_rows()
        records = cooperatively(map(unpack, stored.rows))
        return [record async for record in records if stored.wanted.includes(record.instance)]

    def _make_room_for_payload(self) -> None:
        if len(self._responses) + len(self._pushes) >= _PAYLOADS_MAX:
            self._drop_payloads()

    def _drop_payloads(self) -> None:
        self._responses.clear()
        self._pushes.clear()

    def _report_size(self) -> None:
        size = _LIST_BYTES + self._snapshot.size_bytes
        size += sum(len(response.payload) for response in self._responses.values())
        size += sum(len(push.payload) for push in self._pushes.values())
        self._budget.record_size(self, size)

    def _read_rows(self) -> ServiceRows:
        rows = [row for service in self.services for row in self.reads.catalog.rows(service)]
        return ServiceRows(rows, wanted=self.name)

    def _refresh(self) -> None:
        """Update the snapshot, unless that would take long and an earlier one exists."""
        snapshot = self._snapshot
        if self.reads.catalog.revision == snapshot.catalog_revision:
            return  # Nothing at all has changed.

        if self.is_current:  # Only other parts of the catalog have changed.
            snapshot.catalog_revision = self.reads.catalog.revision
            self.revision = self.reads.revision
        elif snapshot.hosts is None or not is_large(self._read_rows().rows):
            at_once(self._replace_snapshot())

    def _replace_snapshot(self) -> Steps[None]:
        """Build a snapshot of the service's current state, in steps, and store it at the end."""
        catalog = self.reads.catalog
        catalog_revision = catalog.revision
        revision = self.reads.revision
        service_revisions = [catalog.service_revision(service) for service in self.services]
        rules = (catalog.routing(service) for service in self.services)
        rule = next(filter(None, rules), None)  # Use the first service that has a rule.

        hosts = yield from encode_hosts(self.name, self._read_rows(), rule)

        if self._snapshot.catalog_revision > catalog_revision:
            # A reader has stored a newer snapshot between two steps, for example because the
            # service has become small enough to encode at once.
            return

        if hosts != self._snapshot.hosts:
            self._push_id = next(push_ids)
            self._timestamp_ms += 1  # Two changes in one millisecond need different timestamps.
            self._drop_payloads()

        self._snapshot = HostSnapshot(
            catalog_revision=catalog_revision,
            service_revisions=service_revisions,
            rule=rule,
            hosts=hosts,
            size_bytes=_HOST_BYTES * len(hosts) + sum(len(host.json) for host in hosts),
        )
        self.revision = revision
        self._report_size()


class HostsAcrossSites(HostList):
    """A host list that includes instances from other sites.

    The name ``orders.b`` refers to ``orders`` at site b, unless a service with that exact name
    exists.
    """

    @cached_property
    def _without_site(self) -> NacosName:
        name, _ = split_site(self.reads, self.name)
        return name

    def _read_rows(self) -> ServiceRows:
        """Return the rows of the service with the exact name, or else those at the named site."""
        places = {service: self.reads.locate(service) for service in self.services}
        with_exact_name = [
            service
            for service, place in places.items()
            if place.service == service and place.instances
        ]
        at_site = [service for service in places if AT_SITE in service]

        services = with_exact_name or at_site
        rows = [row for service in services for row in self.reads.catalog.rows(service)]
        return ServiceRows(rows, wanted=self.name if with_exact_name else self._without_site)


def split_site(reads: ReadView, name: NacosName) -> tuple[NacosName, str]:
    """Split a name such as ``orders.b`` into the service name and the site.

    If the name does not end in a known site, return it unchanged with an empty site.
    """
    without_site, _, site = name.name.rpartition(".")
    if without_site.strip() and site in reads.site_names:
        return read_name(name.namespace, name.group, without_site), site
    return name, ""
