"""Build the list of a service's instances for ``health/service`` and ``catalog/service``.

Consul clients know nothing of Waypost's routing rules, such as a split of the calls between two
versions. These two endpoints therefore omit the instances that should get no calls, and adjust the
weights of the others. The other endpoints do neither, because providers such as Nomad and Spring
read their own registrations from them.

A handler first calls ``read_service``, which waits as the query demands and finds the sites to read
from. It then passes the result to ``reply_with_entries``, with a function that builds the body in
three steps:

1. Select the instances that match the query.
2. Compute an offer for each of them, which says whether it is listed and with which weight. An
   offer depends on the other selected instances (see ``_base.protocol.routing.offers``).
3. Encode each instance's entry according to its offer.

The entries are kept in the shared cache of encodings. Consul's formats show more than an instance's
row: its checks, its node, and whether it is a fallback. The cache key is built from all of that.
Whatever the views (``catalog_view``) begin to read from the catalog must be added to
``CachedService.encode``.
"""

from collections.abc import Callable, Hashable, Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec

from waypost._base.protocol.routing.offers import Candidate, Offer, Offers, candidate_of
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.weights import with_effective_weight
from waypost._compat.consul.call import JSON, Build, Call, decode_json, encode_json, read_headers
from waypost._compat.consul.catalog_view import CatalogView, Render, is_passing
from waypost._compat.consul.errors import ConsulError
from waypost._compat.consul.filters import Datum, Test
from waypost._compat.consul.names import node_of, service_id_of
from waypost._compat.consul.state import ConsulState
from waypost._compat.listings import default_weight_meta
from waypost._server.api.http_server.app import Response, response_of
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.registry.auth.principals import PRINCIPAL, identity_name
from waypost._server.registry.consumers import Consumer
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.registry.reads.shared import Version
from waypost._server.registry.restores import RECENT
from waypost._server.runtime.chunking import (
    cooperatively,
    in_slices,
    json_array,
    sorted_cooperatively,
)
from waypost.model import InstanceId, InstanceKey, Record, Revision, ServiceName

_ANY_AGE_MS: Final = -1  # The limit on staleness that accepts data of any age.

# Stands for the JSON of an entry that is not in the response. `json_array` skips it.
_OMITTED: Final = b""

# Weights by site and instance id, which apply if the sites of a service have different rules.
_SiteWeights = Mapping[tuple[str, InstanceId], int]


class Member(msgspec.Struct, frozen=True, order=True, array_like=True, gc=False):
    """An instance, with the fields that a list needs without decoding it. It sorts as in Consul."""

    node: str
    service_id: str
    row: Row
    key: InstanceKey
    site: str
    is_suspect: bool
    candidate: Candidate


def _member_of(row: Row) -> Member:
    record = unpack(row)
    instance = record.instance
    return Member(
        node_of(instance),
        service_id_of(instance),
        row,
        (instance.service, instance.id),
        record.site,
        record.suspect,
        candidate_of(record),
    )


class CachedService:
    """One service at one site, as a principal sees it. Create a new object for each request."""

    def __init__(self, site: ConsulState, name: ServiceName, namespace: str) -> None:
        self._site = site
        self._name = name
        self._namespace = namespace
        self._servers = site.servers()
        self._cache = encodings()
        self._context = pack((site.datacenter, self._servers, site.service_key(name, namespace)))
        # Decides which suspect instances are fallbacks. `members` sets it if there are any.
        self.offers = Offers(None)

    async def members(self) -> list[Member]:
        """Return the sorted instances. Raise ``Denied`` if the principal may not see them."""
        catalog = self._site.reads.catalog
        rule = catalog.routing(self._name)
        unsorted = (self._cache.call(_member_of, row) for row in catalog.rows(self._name))
        members = list[Member]()
        candidates = list[Candidate]()
        has_suspect = False
        async for member in cooperatively(await sorted_cooperatively(unsorted)):
            members.append(member)
            candidates.append(member.candidate)
            has_suspect |= member.is_suspect

        if has_suspect:
            self.offers = await in_slices(offers_for(rule, candidates))
        return members

    def is_fallback(self, member: Member) -> bool:
        return member.is_suspect and self.offers[member.candidate].role == "serving"

    def encode[*Options, T](
        self,
        member: Member,
        encode: Callable[[CatalogView, Record, *Options], T],
        *options: *Options,
    ) -> T:
        """Return the cached result of ``encode`` for a view, the instance and the options."""
        # Hiding the secrets of checks is slow. The key has the whole checks instead, and the
        # context has the grants that decide what is hidden.
        whole = self._site.whole.catalog
        node = member.node
        own_checks = whole.checks.own(member.key)
        node_checks = whole.checks.of_node(node)
        entry = whole.nodes.entries.get(node)

        surroundings = b""
        if own_checks or node_checks or entry:
            is_node_visible = node in self._site.reads.catalog.nodes.entries
            declared = whole.declared(unpack(member.row))  # Without checks, the row has it.
            surroundings = pack((own_checks, node_checks, declared, entry, is_node_visible))

        is_fallback = member.is_suspect and self.is_fallback(member)
        key = encode, self._context, member.row, surroundings, is_fallback, *options
        return self._cache.get(key, self._encode_afresh, member, encode, options)

    def _encode_afresh[T](
        self, member: Member, encode: Callable[..., T], options: tuple[object, ...]
    ) -> T:
        # A view from an earlier time slice could show older data than the key has.
        site = self._site
        view = CatalogView(site.reads.catalog, self._servers, site.datacenter, self._namespace)
        view.checks.offers[self._name] = self.offers
        return encode(view, unpack(member.row), *options)


class ServiceRead(msgspec.Struct, frozen=True):
    """What a handler needs to respond to a query for a service."""

    index: Revision
    service: str  # The service that the requested name resolves to.
    sites: list[ConsulState]
    # The age of the data that was replicated from other sites, or 0 if only one site is read.
    replica_age_ms: int = 0


class _ServiceLane(NamedTuple):
    """Identifies the responses that are built one at a time, which limits their memory."""

    service: str
    # Stands for the principal of a filtered query. It is None for all unfiltered queries.
    audience: Hashable


async def read_service(call: Call, name: str) -> ServiceRead:
    """Wait until the consistency mode and the blocking index of a query are satisfied."""
    # A query that names a datacenter reads only that site.
    names_datacenter = bool(call.query.datacenter)
    view = call.reads if names_datacenter else call.reads.across_sites()

    # Just after a restore from a backup, a service's providers may not have returned yet, so the
    # list that a client already has is better than this node's. Consul's clients recognize the
    # first words of this error as temporary, and keep their lists. The built-in service consists
    # of the servers, so it has no providers to wait for.
    if name != OWN_SERVICE and view.awaits_providers(name):
        raise ConsulError(500, f"No cluster leader: {RECENT}")

    is_wanted_but_absent = (
        not names_datacenter and view.catalog.shows(name) and not view.catalog.service(name)
    )
    if is_wanted_but_absent:
        return await _read_as_consumer(call, name)
    return await _read_here_or_across_sites(call, name)


async def _read_as_consumer(call: Call, name: str) -> ServiceRead:
    """Read a visible service that has no instances, and record that the client wants it."""
    consumers = call.features.registry.node.observers.consumers
    account = identity_name(PRINCIPAL.get())
    consumers.note_lookup(name, account)

    # A blocking query may last for minutes, so count it as a consumer for all of that time.
    # The node cannot ask a Consul client which instances it picks, so ``request_sample`` is empty.
    consumer = Consumer(account, name=lambda: account or "consul", request_sample=lambda: None)
    consumers.add(name, consumer)
    try:
        return await _read_here_or_across_sites(call, name)
    finally:
        consumers.remove(name, consumer)


async def _read_here_or_across_sites(call: Call, name: str) -> ServiceRead:
    """Read a service from all sites if other sites may provide it, and otherwise from one."""
    has_sites = bool(call.reads.site_names)
    names_datacenter = bool(call.query.datacenter)
    is_built_in = name == OWN_SERVICE
    if has_sites and not names_datacenter and not is_built_in:
        return await _read_across_sites(call, name)

    index = await call.read(call.state.topic_at_site(name, call.query.index, call.grants_revision))
    return ServiceRead(index, name, [call.state])


async def _read_across_sites(call: Call, name: str) -> ServiceRead:
    """Wait for a service at all sites, and then find the sites that provide its instances."""
    here = call.state
    query = call.query
    across = call.reads.across_sites()
    topic = here.topic_across_sites(name, query.index, call.grants_revision)
    if query.consistency == "consistent":
        await across.catch_up(name)
    index = await call.read(topic)

    max_stale_ms = query.max_stale_ms if query.consistency == "stale" else _ANY_AGE_MS
    age_ms = across.age_ms_of(name, max_stale_ms)

    # If this node lacks a site's data, it may wrongly conclude that the service has no usable
    # instances. ``require_sites`` raises an error in that case. A query that also accepts unhealthy
    # instances is exempt, as long as some instances are known.
    location = across.locate(name)
    accepts_partial_list = not query.is_set("passing") and bool(location.instances)
    if not accepts_partial_list:
        across.require_sites(name)

    sites = [here] if location.includes_here else []
    sites += [here.sites[site.name] for site in location.sites]
    if not location.instances:
        sites = []
    return ServiceRead(index, location.service, sites, age_ms)


async def reply_with_entries(
    call: Call, result: ServiceRead, endpoint: str, build: Build
) -> Response:
    """Respond with an endpoint's list for one service.

    The body is cached, so that it is built once for all principals with the same access to the
    service. It is reused until the service changes at any of the sites.
    """
    name = result.service
    sites = result.sites

    def current_version() -> Version:
        if sites == [call.state]:
            return call.state.service_version(name)
        # The revisions of several sites cannot be combined into one. List them in
        # ``Version.state`` instead, which the cache compares for equality.
        by_site = [(site.datacenter, site.service_version(name)) for site in sites]
        return Version(revision=0, state=by_site)

    # Each principal's filtered queries have their own lane, so they cannot delay the usual query.
    audience = call.state.audience if call.query.is_narrowed else None
    lane = _ServiceLane(name, audience)
    while True:
        cache_key = _cache_key(call, result, endpoint)
        parts = await call.cached_body(cache_key, current_version, build, lane)
        # If a node has appeared meanwhile, another principal's build may have revealed it.
        if cache_key == _cache_key(call, result, endpoint):
            break

    headers = read_headers(call.reads, result.index, call.query, result.replica_age_ms)
    return response_of(parts, JSON, headers)


def _cache_key(call: Call, result: ServiceRead, endpoint: str) -> Hashable:
    """Return a key with everything that affects the body, including the principal's access."""
    query = call.query
    service_keys = [site.body_key(result.service, call.namespace) for site in result.sites]
    if query.is_narrowed:
        return endpoint, query.selection, *service_keys

    # Without filters, only ``passing`` affects the body. ``health.cached_entries`` looks up the
    # body by the same key, so the two must stay alike.
    return endpoint, query.is_set("passing"), *service_keys


class _Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encoded entry. It does not depend on the query, so all queries share it."""

    json: bytes
    is_passing: bool

    @staticmethod
    def of(entry: Datum) -> _Entry:
        return _Entry(encode_json(entry), "Checks" not in entry or is_passing(entry))


class _EntryFilter(msgspec.Struct, frozen=True):
    """The conditions that a query puts on the entries."""

    # The query's filter, or None if it has none, which saves decoding the entries.
    test: Test | None

    only_passing: bool

    def apply(self, entry: _Entry, accepted: _Entry | None = None) -> bytes:
        """Return an entry's JSON, or ``_OMITTED``. ``accepted`` is known to pass the test."""
        if self.only_passing and not entry.is_passing:
            return _OMITTED
        is_wanted = self.test is None or entry is accepted or self.test(decode_json(entry.json))
        return entry.json if is_wanted else _OMITTED


class _Selected(msgspec.Struct, frozen=True, gc=False):
    """An instance in encoded form, because freeing many decoded ones blocks the event loop."""

    service: CachedService
    member: Member
    # The entry with the registered weights, if it was tested and has passed.
    accepted: _Entry | None
    site_weight: int | None  # The instance's value in `_SiteWeights`, if it has one.


class _Selection(NamedTuple):
    """The instances that match a query. Both lists have the same order."""

    instances: list[_Selected]
    candidates: list[Candidate]  # The properties of each instance from which its offer is computed.


class Lookup(msgspec.Struct, frozen=True):
    call: Call
    name: str
    sites: list[ConsulState]
    # Builds an instance's entry from a view, a record and a weight (None for its own weight).
    render: Render

    async def encode(self, test: Test, *, only_passing: bool = False) -> list[bytes]:
        """Return the JSON array of the listed instances that pass ``test``."""
        entry_filter = _EntryFilter(test if self.call.query.is_narrowed else None, only_passing)
        if self.name == OWN_SERVICE:  # Its instances are the registry servers, which have no rule.
            entries = await self.call.view().entries(self.name, self.render)
            return await json_array(map(entry_filter.apply, map(_Entry.of, entries)))

        rule, site_weights = self._routing()
        services = [CachedService(site, self.name, self.call.namespace) for site in self.sites]
        instances, candidates = await self._select(services, entry_filter.test, site_weights)

        offers = await in_slices(offers_for(rule, candidates))
        for service in services:
            # A suspect instance is rendered as passing if it gets calls. From now on, that must be
            # decided among the selected instances, and not among all of them.
            service.offers = offers

        offers_with_whole_weights = offers.rounded(candidates)
        encode_instance = partial(self._encode_instance, entry_filter)
        return await json_array(map(encode_instance, instances, offers_with_whole_weights))

    def _routing(self) -> tuple[RoutingRule | None, _SiteWeights]:
        """Return the service's routing rule, and its weights if it has several sites."""
        rule = self.sites[0].reads.catalog.routing(self.name) if self.sites else None
        if len(self.sites) <= 1:
            return rule, {}
        location = self.call.reads.across_sites().locate(self.name)
        return location.rule, location.weights

    async def _select(
        self, services: list[CachedService], test: Test | None, site_weights: _SiteWeights
    ) -> _Selection:
        """Return the instances that match the query, or that would match if they were healthy."""
        instances = list[_Selected]()
        candidates = list[Candidate]()
        for service in services:
            async for member in cooperatively(await service.members()):
                accepted = None
                if test is not None:
                    entry = service.encode(member, _encode_entry, self.render, None, False)
                    decoded = decode_json(entry.json)
                    if test(decoded):
                        accepted = entry
                    elif entry.is_passing or not _matches_if_healthy(decoded, test):
                        continue

                candidate = member.candidate
                weight = site_weights.get((member.site, member.key[1])) if site_weights else None
                if weight is not None:
                    candidate = candidate_of(with_effective_weight(unpack(member.row), weight))
                candidates.append(candidate)
                instances.append(_Selected(service, member, accepted, weight))
        return _Selection(instances, candidates)

    def _encode_instance(
        self, entry_filter: _EntryFilter, instance: _Selected, offer: Offer
    ) -> bytes:
        """Return an instance's entry as JSON, or ``_OMITTED``."""
        if not offer.is_listed:
            return _OMITTED

        weight = _adjusted_weight(instance, offer)
        entry = instance.service.encode(
            instance.member, _encode_entry, self.render, weight, offer.must_state_weight
        )
        return entry_filter.apply(entry, instance.accepted)


def _encode_entry(
    view: CatalogView, record: Record, render: Render, weight: float | None, must_state_weight: bool
) -> _Entry:
    entry = render(view, record, weight)
    if must_state_weight and "Service" in entry:
        # The framework Kratos would count a missing weight as 100, instead of the default of 1.
        service = entry["Service"]
        service["Meta"] = service["Meta"] | default_weight_meta(service["Meta"])
    return _Entry.of(entry)


def _adjusted_weight(instance: _Selected, offer: Offer) -> float | None:
    """Return the weight to show instead of an instance's registered weight, or None."""
    if offer.weight is not None:
        return offer.weight  # The calls are split, and this weight includes the version's share.
    if offer.scaled_weight is not None:
        return offer.scaled_weight  # Some weights are fractions, but Consul allows only integers.
    return instance.site_weight


def _matches_if_healthy(entry: Datum, test: Test) -> bool:
    """Return True if an entry with a failing check would pass the test if its checks passed.

    Such an instance must still count when the offers are computed. Otherwise, a health filter
    would move its calls to a spare, which is an instance that should get none.
    """
    passing_checks = [check | {"Status": "passing"} for check in entry["Checks"]]
    return test({**entry, "Checks": passing_checks})
