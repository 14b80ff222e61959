"""Render service instances and service names for Nacos clients.

Nacos calls an instance a *host*. Clients always receive the complete host list of a service. The
list is encoded once for all clients, and after a change only the affected hosts are encoded again.
Draining instances and unused versions are omitted, just as Nacos omits disabled instances.
"""

import asyncio
import itertools
import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, TypeVar
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from waypost._compat.facts import default_weight_meta, equivalent_weight_meta
from waypost._compat.nacos.instances import DEFAULT_CLUSTER, host_of, is_dubbo
from waypost._compat.nacos.names import NacosName, name_of, read_name, read_part
from waypost._compat.nacos.namespaces import namespace_for
from waypost._compat.nacos.payloads import ServiceQueryRequest, payload_of, success
from waypost._compat.nacos.registrations import owner_of
from waypost._protocol.native import wire
from waypost._protocol.routing.offers import Candidate, Offer, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.permissions import denied_lookup, may_request
from waypost._server.catalog.rows import Row, unpack
from waypost._server.registry.auth.needs import RESOLVE
from waypost._server.registry.auth.principals import Principal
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
from waypost.errors import Invalid
from waypost.model import AT_SITE, NACOS_NAME_KEY, Record, Revision, Role, ServiceName

POLL_MS: Final = 3_000
"""The interval at which HTTP clients are asked to poll for changes.

HTTP clients receive no push notifications, so the interval is short.
"""
_CHECK_MS: Final = 10_000
"""The interval at which gRPC clients are asked to poll for changes.

These clients receive push notifications, so polling is only a fallback for a missed push.
"""
_RESTAMP_MS: Final = 1_000
"""How long an encoded query response is reused before its timestamp is updated.

An unchanged host list is therefore encoded at most once per second.
"""
CACHE_BYTES_MAX: Final = 48 << 20
"""The maximum total memory for cached host lists.

Without a limit, a client could exhaust the memory by requesting one service under many different
spellings of its name.
"""
SWEEP_MS: Final = 60_000
"""How often the cached host lists of services without instances are dropped.

A sweep visits every cached list, so it should not run on every tick.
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
_T = TypeVar("_T")
push_ids: Final = map(str, itertools.count(1))
"""The source of the request ids with which clients acknowledge pushes."""


class _EncodedHost(msgspec.Struct, frozen=True, gc=False):
    clusters: tuple[str, ...]
    """The names of the Nacos clusters that this host belongs to."""
    healthy: bool
    json: bytes
    candidate: Candidate
    is_listed: bool
    """Whether the host is sent to a client that selects no clusters."""


_Variant = tuple[Row, Role, bool, float | None, bool, int | None]
"""A row, and the fields of its offer that affect the encoding."""


class _Budget:
    """Keeps the host lists alive, and limits their total memory.

    Without a limit, a client could fill the memory by requesting one service under many different
    spellings.
    """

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

    def keep(self, hosts: "HostList", size: int) -> None:
        """Record the new size of a host list, in bytes.

        If the total exceeds ``CACHE_BYTES_MAX``, clear other lists, starting with the least
        recently updated.
        """
        self._total += size - self._sizes.pop(hosts, 0)
        while self._sizes and self._total > CACHE_BYTES_MAX:
            oldest, freed = self._sizes.popitem(last=False)
            oldest.clear()
            self._total -= freed
        self._sizes[hosts] = size


class HostList:
    """The hosts of one Nacos service, with their cached encodings.

    Each row of the catalog becomes a ``Candidate``. The routing rule then gives each candidate an
    ``Offer``, which says whether it is listed and with which weight. A host is encoded from its row
    and its offer.

    Reading the hosts updates the encodings first. A large service is the exception: once it has
    been encoded, a reader gets the earlier state until ``prepare`` has been awaited.
    """

    def __init__(
        self,
        reads: ReadView,
        wall_ms: Callable[[], int],
        name: NacosName,
        services: tuple[ServiceName, ...],
        budget: _Budget,
    ) -> None:
        self._wall_ms = wall_ms
        self.name = name
        self.services = services
        self.reads = reads
        self._includes = name.includes
        self._budget = budget
        self._stamp_ms = 0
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
        self._revisions: list[int | None] = []
        """The revision of each of ``services`` when the hosts were encoded."""
        self._candidates: dict[Row, Candidate] = {}
        self._encoded: dict[_Variant, _EncodedHost | None] = {}
        """The encoding of each row, or None if the host is never sent to clients."""
        self._hosts: list[_EncodedHost] | None = None
        """The encoded hosts, or None until they have been encoded."""
        self._rule: RoutingRule | None = None
        self._hosts_bytes = 0
        self._payloads: dict[object, tuple[int, bytes]] = {}
        """The encoded responses and pushes for the current hosts.

        A query response has the key ``(clusters, healthy_only)``, and is stored with the number of
        its ``_RESTAMP_MS`` period. A push has the key ``clusters``, and is stored with its
        ``_stamp_ms``.
        """

    @property
    def is_gone(self) -> bool:
        """Whether the service has no instances."""
        return not any(map(self.reads.catalog.service_revision, self.services))

    @property
    def is_current(self) -> bool:
        """Whether the hosts reflect every change to the service."""
        return self._revisions == list(map(self.reads.catalog.service_revision, self.services))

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
        self._stamp_ms = max(self._stamp_ms, self._wall_ms())
        return {
            "name": self.name.name,
            "groupName": self.name.group,
            "clusters": clusters,
            "cacheMillis": _CHECK_MS,
            "hosts": hosts,
            "lastRefTime": self._stamp_ms,
            "checksum": "",
            "allIps": False,
            "reachProtectionThreshold": False,
            "valid": True,
        }

    def query_response(self, clusters: str, healthy_only: bool) -> bytes:
        self._refresh()
        key = (clusters, healthy_only)
        period = self._wall_ms() // _RESTAMP_MS
        made_in, payload = self._payloads.get(key, (-1, b""))

        if made_in != period:
            info = self.service_info(clusters, healthy_only)
            payload = success(ServiceQueryRequest, serviceInfo=info)
            self._keep(key, period, payload)
        return payload

    def push(self, clusters: str) -> tuple[str, bytes]:
        """Return the id and payload of a push message.

        The id stays the same until the host list changes.
        """
        self._refresh()
        push_id = f"{self._push_id}:{clusters}"

        stamp_ms, payload = self._payloads.get(clusters, (-1, b""))
        if stamp_ms != self._stamp_ms:
            body = {
                "requestId": push_id,
                "module": "naming",
                "headers": dict[str, str](),
                "serviceInfo": self.service_info(clusters),
            }
            payload = payload_of("NotifySubscriberRequest", body)
            self._keep(clusters, self._stamp_ms, payload)
        return push_id, payload

    async def records(self) -> list[Record]:
        """Return all instances of the service, including draining ones."""
        records = cooperatively(map(unpack, self._rows()))
        return [record async for record in records if self._includes(record.instance)]

    def _keep(self, key: object, time: int, payload: bytes) -> None:
        if len(self._payloads) >= _PAYLOADS_MAX:
            self._payloads.clear()
        self._payloads[key] = time, payload
        self._report_size()

    def _report_size(self) -> None:
        payloads_bytes = sum(len(payload) for _, payload in self._payloads.values())
        self._budget.keep(self, _LIST_BYTES + self._hosts_bytes + payloads_bytes)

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
        """Bring the hosts up to date, reusing the encodings of those that have not changed."""
        catalog = self.reads.catalog
        began = catalog.revision
        revision = self.reads.revision
        revisions = [catalog.service_revision(service) for service in self.services]
        rules = (catalog.routing(service) for service in self.services)
        rule = next(filter(None, rules), None)

        candidates = yield from self._read_candidates()
        offers = yield from offers_for(rule, list(candidates.values()))
        rounded = offers.rounded(candidates.values())
        encoded: dict[_Variant, _EncodedHost | None] = {}
        for batch in batches(candidates):
            for row, offer in zip(batch, rounded, strict=False):
                weights = offer.weight, offer.must_state_weight, offer.scaled_weight
                key = row, offer.role, offer.is_listed, *weights
                encoded[key] = self._encoded.get(key) or self._encode(unpack(row), offer)
            yield

        if self._catalog_revision > began:
            # A reader has stored a newer state between two steps, for example because the service
            # has become small enough to encode at once.
            return

        self._catalog_revision = began
        self.revision = revision
        self._revisions = revisions
        self._candidates = candidates
        self._encoded = encoded
        self._rule = rule

        hosts = [host for host in encoded.values() if host]
        if hosts != self._hosts:
            self._hosts = hosts
            self._push_id = next(push_ids)
            # Advance the timestamp, so that two changes in the same millisecond get different
            # timestamps.
            self._stamp_ms += 1
            self._payloads.clear()

        rows_bytes = sum(map(len, candidates)) + _ROW_BYTES * len(candidates)
        self._hosts_bytes = rows_bytes + sum(len(host.json) for host in hosts)
        self._report_size()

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

    def _encode(self, record: Record, offer: Offer) -> _EncodedHost | None:
        """Encode a host with the health and weight of its offer, or return None to omit it."""
        candidate = candidate_of(record)
        if candidate.is_drained:
            return None

        host = host_of(self.name, record)
        if offer.role == "serving" and not host.healthy:
            host = replace(host, healthy=True)

        metadata = host.metadata or {}
        if offer.is_listed and not is_dubbo(metadata):
            if offer.weight is not None:
                pairs = equivalent_weight_meta(metadata, int(offer.weight), host.weight)
                host = replace(host, weight=float(offer.weight), metadata={**metadata, **pairs})
            elif offer.scaled_weight:
                pairs = equivalent_weight_meta(metadata, offer.scaled_weight, host.weight)
                host = replace(host, metadata={**metadata, **pairs})
            elif offer.must_state_weight:
                host = replace(host, metadata={**metadata, **default_weight_meta(metadata)})

        meta = record.instance.meta
        cluster = host.cluster_name or DEFAULT_CLUSTER
        if not host.healthy and is_dubbo(meta):
            # Omit an unhealthy Dubbo host, because Dubbo 3.3 ignores the health flag and would
            # still call the host.
            return None

        # A query can also select an instance from another API by its zone.
        clusters = (
            (cluster,) if NACOS_NAME_KEY in meta else (cluster, record.instance.zone or cluster)
        )
        json = msgspec.json.encode(host)
        return _EncodedHost(clusters, host.healthy, json, candidate, offer.is_listed)


class _HostsAcrossSites(HostList):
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
        budget: _Budget,
    ) -> None:
        super().__init__(reads, wall_ms, name, services, budget)
        self._without_site, _ = _split(reads, name)

    def _rows(self) -> list[Row]:
        """Return the rows of the service with the exact name, or else those at the named site.

        This method also sets ``_includes`` to the filter that matches the returned rows.
        """
        places = {service: self.reads.locate(service) for service in self.services}
        own = [
            service
            for service, place in places.items()
            if place.service == service and place.instances
        ]
        at_site = [service for service in places if AT_SITE in service]

        name = self.name if own else self._without_site
        self._includes = name.includes
        services = own or at_site
        return [row for service in services for row in self.reads.catalog.rows(service)]


def _split(reads: ReadView, name: NacosName) -> tuple[NacosName, str]:
    """Split a name such as ``orders.b`` into the service name and the site.

    If the name does not end in a known site, return it unchanged with an empty site.
    """
    bare, _, site = name.name.rpartition(".")
    if bare.strip() and site in reads.site_names:
        return read_name(name.namespace, name.group, bare), site
    return name, ""


class CatalogView:
    """Provides the host lists and service names that a principal may see."""

    def __init__(self, reads: ReadView, wall_ms: Callable[[], int]) -> None:
        """Create the view. ``reads`` must not be filtered by permissions.

        This class checks permissions itself. A Nacos name can map to two Waypost services, one with
        a plain name and one with a hashed name, and a grant for the plain name must cover both.
        """
        self._reads = reads
        self._across = reads.across_sites()
        self._wall_ms = wall_ms
        self._in_use: WeakValueDictionary[object, HostList] = WeakValueDictionary()
        self._budget = _Budget()

    def host_list(self, name: NacosName, principal: Principal | None) -> HostList:
        """Return the host list of a service.

        Raise ``Denied`` if the principal is not allowed to resolve the service.
        """
        services = _visible(principal, name)
        kind = HostList
        if self._across is not self._reads:
            kind = _HostsAcrossSites
            bare, site = _split(self._reads, name)
            visible_at_site = _visible(principal, bare)
            if site:
                services += tuple(service + AT_SITE + site for service in visible_at_site)

        if principal is not None and not services:
            raise denied_lookup(principal.identity, name.plain or name.hashed)

        key = name, services
        hosts = self._in_use.get(key)
        if hosts is None:
            hosts = kind(self._across, self._wall_ms, name, services, self._budget)
            self._in_use[key] = hosts
        return hosts

    def sweep(self) -> None:
        """Drop the cached lists of the services without instances, if that is due."""
        self._budget.sweep(self._wall_ms())

    async def names(
        self, namespace: str | None, group: str | None, principal: Principal | None
    ) -> list[str]:
        """Return the sorted names of the services in a group."""
        if group == "*":
            raise Invalid("The groupName must not be a pattern. Name one group.", field="groupName")
        requested = read_name(namespace_for(namespace, principal), group, "any")

        names = cooperatively(await self.all_names(principal))
        place = requested.namespace, requested.group
        return sorted([name.name async for name in names if (name.namespace, name.group) == place])

    async def all_names(self, principal: Principal | None) -> set[NacosName]:
        """Return the names of the services in all namespaces and groups."""
        self._reads.admit("list")

        names = set[NacosName]()
        async for service in cooperatively(self._reads.catalog.service_names()):
            rows = self._reads.catalog.rows(service)
            if not rows:
                continue
            name = owner_of(rows) or name_of(unpack(rows[0]).instance)
            if name and service in _visible(principal, name):
                names.add(name)
        return names


def page_of(items: list[_T], number: int, size: int) -> list[_T]:
    """Return one page of items. Page numbers start at 1, and 0 is treated as 1, as in Nacos."""
    if size < 0:
        raise Invalid(f"The pageSize must not be negative, but it is {size}.", field="pageSize")
    start = max(number - 1, 0) * size
    return items[start : start + size]


def page_fields(count: int, number: int, size: int) -> dict[str, object]:
    """Return the fields that describe one page of a list with ``count`` items."""
    pages = math.ceil(count / max(size, 1))
    return {"totalCount": count, "pageNumber": number, "pagesAvailable": pages}


def _visible(principal: Principal | None, name: NacosName) -> tuple[ServiceName, ...]:
    """Return the Waypost services that a Nacos name maps to and that the principal may resolve.

    A Nacos name can map to two services, one with a plain name and one with a hashed name. A grant
    for the plain name covers both.
    """
    if principal is None or not principal.is_limited:
        return name.services
    allowed = tuple(
        service
        for service in name.services
        if may_request(principal.identity, wire.RESOLVE, service)
    )
    if name.plain in allowed:
        principal.needs.add(RESOLVE, name.plain)
        return name.services
    if allowed:
        principal.needs.add(RESOLVE, allowed[0])
    return allowed
