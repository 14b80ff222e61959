"""The cached list of one Nacos service's instances, which Nacos calls hosts.

Clients always receive the complete host list of a service, either in the response to a query or in
a *push*, which the server sends to subscribers after a change. The list is encoded once for all
clients, and after a change only the affected hosts are encoded again.
"""

import asyncio
import itertools
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._compat.nacos.cache_budget import CacheBudget
from waypost._compat.nacos.encoded_host import EncodedHost, encode_host
from waypost._compat.nacos.names import NacosName, read_name, read_part
from waypost._compat.nacos.payloads import ServiceQueryRequest, payload_of, success
from waypost._protocol.routing.offers import Candidate, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.views.interface import ReadView
from waypost._server.runtime.chunking import (
    Steps,
    at_once,
    batches,
    cooperatively,
    in_slices,
    is_large,
)
from waypost.model import AT_SITE, Record, Revision, Role, ServiceName

_GRPC_POLL_MS: Final = 10_000
"""The interval at which gRPC clients are asked to poll for changes.

These clients receive push notifications, so polling is only a fallback for a missed push.
"""
_RESTAMP_MS: Final = 1_000
"""How long an encoded query response is reused before its timestamp is updated.

An unchanged host list is therefore encoded at most once per second.
"""
_PAYLOADS_MAX: Final = 16
"""The maximum number of cached payloads per host list.

Each cluster filter needs a separate payload.
"""
_LIST_BYTES = 4_096
_ROW_BYTES = 500
"""The estimated memory overhead of a host list and of each of its rows, in bytes.

The estimates cover the Python objects but not the contents of strings.
"""
push_ids: Final = map(str, itertools.count(1))
"""The source of the request ids with which clients acknowledge pushes."""

_EncodingKey = tuple[Row, Role, bool, float | None, bool, int | None]
"""Everything that affects a host's encoding: its row, and five fields of its offer."""


class _CachedPayload(msgspec.Struct, frozen=True, gc=False):
    """An encoded query response or push."""

    time: int
    """For a response, the number of its ``_RESTAMP_MS`` period. For a push, its timestamp."""
    payload: bytes


class HostList:
    """The hosts of one Nacos service, with their cached encodings.

    The catalog stores each instance as an encoded *row*. A row is reduced to a ``Candidate``, which
    has the fields that routing needs. The service's routing rule then gives each candidate an
    ``Offer``, which says whether the host is listed and with which weight. Finally, the row and its
    offer are encoded as an ``EncodedHost``.

    Reading the hosts normally brings the encodings up to date first. For a large service that would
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
        self.services = services
        """The Waypost services that hold the hosts."""
        self.reads = reads
        self._includes = name.includes
        """Tests whether an instance of one of those services belongs to this Nacos service."""
        self._budget = budget
        self._timestamp_ms = 0
        """The ``lastRefTime`` of the list. It never decreases, and grows with each change."""
        self._push_id = next(push_ids)
        self._preparing = asyncio.Lock()
        self.revision: Revision = 0
        """The revision of the log that the hosts reflect."""
        self.clear()

    def clear(self) -> None:
        """Drop all cached encodings. The next request rebuilds them."""
        self._catalog_revision: int = -1
        """The catalog's revision when the hosts were last known to be current, or -1 if never."""
        self._service_revisions: list[int | None] = []
        """The revision of each of ``services`` when the hosts were encoded."""
        self._candidates: dict[Row, Candidate] = {}
        self._encoded: dict[_EncodingKey, EncodedHost | None] = {}
        """The encoding of each row, or None if the host is never sent to clients."""
        self._hosts: list[EncodedHost] | None = None
        """The encoded hosts, or None until they have been encoded."""
        self._rule: RoutingRule | None = None
        self._hosts_bytes = 0
        self._payloads: dict[object, _CachedPayload] = {}
        """Query responses by ``(clusters, healthy_only)``, and pushes by ``clusters``."""

    @property
    def is_gone(self) -> bool:
        """Whether the service has no instances."""
        return not any(map(self.reads.catalog.service_revision, self.services))

    @property
    def is_current(self) -> bool:
        """Whether the hosts reflect every change to the service."""
        return self._service_revisions == list(
            map(self.reads.catalog.service_revision, self.services)
        )

    @property
    def is_costly(self) -> bool:
        """Whether ``prepare`` must be awaited before the hosts are read."""
        return not self.is_current and is_large(self._rows())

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
                if self._catalog_revision < needed:
                    await in_slices(self._encode_changes())

    def hosts(self, clusters: str, healthy_only: bool = False) -> list[bytes]:
        """Return the JSON of each host.

        ``clusters`` is a comma-separated list of the clusters to include. An empty string includes
        all clusters.
        """
        self._refresh()
        hosts = self._hosts or []
        wanted: set[str] = set()
        if clusters:
            wanted = set(read_part("clusters", clusters, 1_024).split(","))
            hosts = [host for host in hosts if wanted.intersection(host.clusters)]
        listed = [host for host in hosts if host.is_listed]

        if wanted and not any(host.healthy for host in listed):
            # The selected clusters have no healthy listed host. Apply the routing rule to their
            # hosts alone, which may list hosts that the whole service keeps in reserve.
            offers = at_once(offers_for(self._rule, [host.candidate for host in hosts]))
            listed = [host for host in hosts if offers[host.candidate].is_listed]
        return [host.json for host in listed if host.healthy or not healthy_only]

    def service_info(self, clusters: str, healthy_only: bool = False) -> dict[str, object]:
        hosts = b",".join(self.hosts(clusters, healthy_only))
        return self.info_with(clusters, msgspec.Raw(b"[%b]" % hosts))

    def info_with(self, clusters: str, hosts: object) -> dict[str, object]:
        """Return the service info for hosts that were just read."""
        # A client only accepts a host list that has a newer timestamp than its current list. The
        # current list may have come from another node, so use the wall clock, which is comparable
        # across nodes.
        self._timestamp_ms = max(self._timestamp_ms, self._wall_ms())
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
        """Return the encoded gRPC response to a query for the service."""
        self._refresh()
        key = (clusters, healthy_only)
        period = self._wall_ms() // _RESTAMP_MS
        cached = self._payloads.get(key)
        if cached is not None and cached.time == period:
            return cached.payload

        info = self.service_info(clusters, healthy_only)
        payload = success(ServiceQueryRequest, serviceInfo=info)
        self._cache_payload(key, period, payload)
        return payload

    def push(self, clusters: str) -> tuple[str, bytes]:
        """Return the id and payload of a push message.

        The id stays the same until the host list changes.
        """
        self._refresh()
        push_id = f"{self._push_id}:{clusters}"

        cached = self._payloads.get(clusters)
        if cached is not None and cached.time == self._timestamp_ms:
            return push_id, cached.payload

        body = {
            "requestId": push_id,
            "module": "naming",
            "headers": dict[str, str](),
            "serviceInfo": self.service_info(clusters),
        }
        payload = payload_of("NotifySubscriberRequest", body)
        self._cache_payload(clusters, self._timestamp_ms, payload)
        return push_id, payload

    async def records(self) -> list[Record]:
        """Return all instances of the service, including draining ones."""
        records = cooperatively(map(unpack, self._rows()))
        return [record async for record in records if self._includes(record.instance)]

    def _cache_payload(self, key: object, time: int, payload: bytes) -> None:
        if len(self._payloads) >= _PAYLOADS_MAX:
            self._payloads.clear()
        self._payloads[key] = _CachedPayload(time, payload)
        self._report_size()

    def _report_size(self) -> None:
        payloads_bytes = sum(len(cached.payload) for cached in self._payloads.values())
        self._budget.record_size(self, _LIST_BYTES + self._hosts_bytes + payloads_bytes)

    def _rows(self) -> list[Row]:
        return [row for service in self.services for row in self.reads.catalog.rows(service)]

    def _refresh(self) -> None:
        """Update the encodings, unless that would take long and earlier ones exist."""
        if self.reads.catalog.revision == self._catalog_revision:
            return
        if self.is_current:
            self._catalog_revision = self.reads.catalog.revision
            self.revision = self.reads.revision
        elif self._hosts is None or not is_large(self._rows()):
            at_once(self._encode_changes())

    def _encode_changes(self) -> Steps[None]:
        """Bring the hosts up to date, reusing the encodings of those that have not changed.

        Other tasks may run at each ``yield``, so the new state is only stored at the end.
        """
        catalog = self.reads.catalog
        catalog_revision = catalog.revision
        revision = self.reads.revision
        service_revisions = [catalog.service_revision(service) for service in self.services]
        rules = (catalog.routing(service) for service in self.services)
        rule = next(filter(None, rules), None)  # Use the first service that has a rule.

        candidates = yield from self._read_candidates()
        encoded = yield from self._encode_candidates(candidates, rule)

        if self._catalog_revision > catalog_revision:
            # A reader has stored a newer state between two steps, for example because the service
            # has become small enough to encode at once.
            return

        self._catalog_revision = catalog_revision
        self.revision = revision
        self._service_revisions = service_revisions
        self._candidates = candidates
        self._encoded = encoded
        self._rule = rule

        hosts = [host for host in encoded.values() if host]
        if hosts != self._hosts:
            self._hosts = hosts
            self._push_id = next(push_ids)
            # Advance the timestamp, so that two changes in the same millisecond get different
            # timestamps.
            self._timestamp_ms += 1
            self._payloads.clear()

        rows_bytes = sum(map(len, candidates)) + _ROW_BYTES * len(candidates)
        self._hosts_bytes = rows_bytes + sum(len(host.json) for host in hosts)
        self._report_size()

    def _encode_candidates(
        self, candidates: dict[Row, Candidate], rule: RoutingRule | None
    ) -> Steps[dict[_EncodingKey, EncodedHost | None]]:
        """Apply the routing rule, and encode the hosts whose row or offer has changed."""
        offers = yield from offers_for(rule, list(candidates.values()))
        remaining_offers = offers.rounded(candidates.values())  # Each batch consumes its part.

        encoded: dict[_EncodingKey, EncodedHost | None] = {}
        for batch in batches(candidates):
            for row, offer in zip(batch, remaining_offers, strict=False):
                key = (
                    row,
                    offer.role,
                    offer.is_listed,
                    offer.weight,
                    offer.must_state_weight,
                    offer.scaled_weight,
                )
                encoded[key] = self._encoded.get(key) or encode_host(self.name, unpack(row), offer)
            yield
        return encoded

    def _read_candidates(self) -> Steps[dict[Row, Candidate]]:
        """Return the candidate of each row that belongs to this service. Decode only new rows."""
        candidates: dict[Row, Candidate] = {}
        for batch in batches(self._rows()):
            for row in batch:
                if known := self._candidates.get(row):
                    candidates[row] = known
                    continue
                record = unpack(row)
                if self._includes(record.instance):
                    candidates[row] = candidate_of(record)
            yield
        return candidates


class HostsAcrossSites(HostList):
    """A host list that includes instances from other sites.

    The name ``orders.b`` refers to ``orders`` at site b, unless a service with that exact name
    exists.
    """

    def __init__(
        self,
        reads: ReadView,
        wall_ms: Callable[[], int],
        name: NacosName,
        services: tuple[ServiceName, ...],
        budget: CacheBudget,
    ) -> None:
        super().__init__(reads, wall_ms, name, services, budget)
        self._without_site, _ = split_site(reads, name)

    def _rows(self) -> list[Row]:
        """Return the rows of the service with the exact name, or else those at the named site.

        This method also sets ``_includes`` to the filter that matches the returned rows.
        """
        places = {service: self.reads.locate(service) for service in self.services}
        with_exact_name = [
            service
            for service, place in places.items()
            if place.service == service and place.instances
        ]
        at_site = [service for service in places if AT_SITE in service]

        name = self.name if with_exact_name else self._without_site
        self._includes = name.includes
        services = with_exact_name or at_site
        return [row for service in services for row in self.reads.catalog.rows(service)]


def split_site(reads: ReadView, name: NacosName) -> tuple[NacosName, str]:
    """Split a name such as ``orders.b`` into the service name and the site.

    If the name does not end in a known site, return it unchanged with an empty site.
    """
    without_site, _, site = name.name.rpartition(".")
    if without_site.strip() and site in reads.site_names:
        return read_name(name.namespace, name.group, without_site), site
    return name, ""
