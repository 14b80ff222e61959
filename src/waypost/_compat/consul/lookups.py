"""Build the list of a service's instances for ``health/service`` and ``catalog/service``.

Consul clients know nothing of Waypost's routing rules, such as a split of the calls between two
versions. These two endpoints therefore omit the instances that should get no calls, and adjust the
weights of the others. The other endpoints do neither, because providers such as Nomad and Spring
read their own registrations from them.

A lookup has three steps:

1. Select the instances that match the query.
2. Compute an *offer* for each of them, which says whether it is listed and with which weight. An
   offer depends on the other selected instances (see ``_protocol.routing.offers``).
3. Encode each instance's *entry*, its element of the JSON array, according to its offer.
"""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._compat.consul.call import Call, encode_json
from waypost._compat.consul.catalog_view import CatalogView, Render, is_passing
from waypost._compat.consul.filters import Datum, Test
from waypost._compat.consul.state import ConsulState
from waypost._compat.listings import default_weight_meta
from waypost._protocol.routing.offers import Candidate, Offer, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import (
    cooperatively,
    in_slices,
    json_array,
    list_cooperatively,
)
from waypost.model import InstanceId, Record

_RENDERED_MAX: Final = 2_000
"""The size of the largest service whose rendered entries are cached for use by other filters.

Rendered entries take much memory, and freeing them cannot be done in slices.
"""
_RENDERED_BYTES: Final = 3_000
"""The approximate memory overhead of a rendered entry."""
_RENDERED_GROWTH: Final = 4
"""An estimate of how many times more memory an instance's data takes rendered than encoded."""
_OMITTED: Final = b""
"""Stands for the JSON of an entry that is not in the response. ``json_array`` skips it."""

_SiteWeights = Mapping[tuple[str, InstanceId], int]
"""Weights by site and instance id, which apply if the sites of a service have different rules."""


class _EntryFilter(msgspec.Struct, frozen=True):
    """The conditions that a query puts on the entries."""

    test: Test
    only_passing: bool

    def encode(self, entry: Datum) -> bytes:
        """Return an entry as JSON, or ``_OMITTED`` if the query rejects it."""
        is_wanted = (not self.only_passing or is_passing(entry)) and self.test(entry)
        return encode_json(entry) if is_wanted else _OMITTED


class _Selected(msgspec.Struct, frozen=True, gc=False):
    """An instance in encoded form, because freeing many decoded ones blocks the event loop."""

    view: CatalogView
    row: Row
    json: bytes
    """The entry with the registered weights, or ``_OMITTED`` if it fails the health filter."""
    is_suspect: bool
    site_weight: int | None
    """The instance's value in ``_SiteWeights``, if it has one."""


class _Selection(NamedTuple):
    """The instances that match a query. Both lists have the same order."""

    instances: list[_Selected]
    candidates: list[Candidate]
    """The properties of each instance from which its offer is computed."""


class Lookup(msgspec.Struct, frozen=True):
    """A request for the instances of one service."""

    call: Call
    name: str
    sites: list[ConsulState]
    render: Render
    """Builds an instance's entry from a view, a record and a weight (None for its own weight)."""

    async def encode(self, test: Test, *, only_passing: bool = False) -> list[bytes]:
        """Return the JSON array of the listed instances that pass ``test``."""
        entry_filter = _EntryFilter(test, only_passing)
        if self.name == OWN_SERVICE:  # Its instances are the registry servers, which have no rule.
            entries = await self.call.view().entries(self.name, self.render)
            return await json_array(map(entry_filter.encode, entries))

        rule, site_weights = self._routing()
        views = [site.view(self.call.namespace) for site in self.sites]
        instances, candidates = await self._select(views, entry_filter, site_weights)

        offers = await in_slices(offers_for(rule, candidates))
        for view in views:
            # A suspect instance is rendered as passing if it gets calls. From now on, the views
            # must decide that among the selected instances, and not among all of them.
            view.checks.offers[self.name] = offers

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
        self, views: list[CatalogView], entry_filter: _EntryFilter, site_weights: _SiteWeights
    ) -> _Selection:
        """Return the instances that match the query, or that would match if they were healthy."""
        instances = list[_Selected]()
        candidates = list[Candidate]()
        for site, view in zip(self.sites, views, strict=True):
            async for record, entry in cooperatively(await self._entries(site, view)):
                json = entry_filter.encode(entry)
                if json == _OMITTED and not _lacks_only_health(entry, entry_filter.test):
                    continue

                weighted = record
                weight = site_weights.get((record.site, record.instance.id))
                if weight is not None:
                    weighted = replace(record, instance=replace(record.instance, weight=weight))
                candidates.append(candidate_of(weighted))
                instances.append(_Selected(view, pack(record), json, record.suspect, weight))
        return _Selection(instances, candidates)

    def _encode_instance(
        self, entry_filter: _EntryFilter, instance: _Selected, offer: Offer
    ) -> bytes:
        """Return an instance's entry as JSON, or ``_OMITTED``."""
        if not offer.is_listed:
            return _OMITTED

        # Render the entry again only if the offer may change its weight, checks or metadata.
        weight = _adjusted_weight(instance, offer)
        if weight is None and not instance.is_suspect and not offer.must_state_weight:
            return instance.json

        entry = self.render(instance.view, unpack(instance.row), weight)
        if offer.must_state_weight and "Service" in entry:
            # The framework Kratos would count a missing weight as 100, instead of the default of 1.
            service = entry["Service"]
            service["Meta"] = service["Meta"] | default_weight_meta(service["Meta"])
        return entry_filter.encode(entry)

    async def _entries(
        self, site: ConsulState, view: CatalogView
    ) -> Iterable[tuple[Record, Datum]]:
        """Return the instances at one site, each with its entry.

        The filtered queries for a small service share the entries through a cache.
        """
        name = self.name
        rows = site.reads.catalog.rows(name)
        if len(rows) > _RENDERED_MAX or not self.call.query.is_narrowed:
            return await self._render_entries(view)

        async def build_with_size() -> tuple[list[tuple[Record, Datum]], int]:
            entries = await list_cooperatively(await self._render_entries(view))
            size = len(entries) * _RENDERED_BYTES + _RENDERED_GROWTH * sum(map(len, rows))
            return entries, size

        key = "rendered", self.render, site.service_key(name, self.call.namespace)
        version = partial(site.service_version, name)
        # The values in one lane are built one at a time. With a lane of its own, this value does
        # not wait for the response that it is a part of.
        return await site.responses.get(key, version, build_with_size, lane=key)

    async def _render_entries(self, view: CatalogView) -> Iterable[tuple[Record, Datum]]:
        records = await view.records(self.name)
        return ((record, self.render(view, record, None)) for record in records)


def _adjusted_weight(instance: _Selected, offer: Offer) -> float | None:
    """Return the weight to show instead of an instance's registered weight, or None."""
    if offer.weight is not None:
        return offer.weight  # The calls are split, and this weight includes the version's share.
    if offer.scaled_weight is not None:
        return offer.scaled_weight  # Some weights are fractions, but Consul allows only integers.
    return instance.site_weight


def _lacks_only_health(entry: Datum, test: Test) -> bool:
    """Return True if a query has rejected an entry only because of the status of its checks.

    Such an instance must still count when the offers are computed. Otherwise, a health filter
    would move its calls to a spare, which is an instance that should get none.
    """
    if "Checks" not in entry or is_passing(entry):
        return False
    passing_checks = [check | {"Status": "passing"} for check in entry["Checks"]]
    return test({**entry, "Checks": passing_checks})
