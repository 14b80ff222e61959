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

from collections.abc import Mapping
from functools import partial
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from waypost._compat.consul.cached_service import CachedService, Member
from waypost._compat.consul.call import Call, decode_json, encode_json
from waypost._compat.consul.catalog_view import CatalogView, Render, is_passing
from waypost._compat.consul.filters import Datum, Test
from waypost._compat.consul.state import ConsulState
from waypost._compat.listings import default_weight_meta
from waypost._protocol.routing.offers import Candidate, Offer, candidate_of
from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import unpack
from waypost._server.registry.reads.offers import offers_for
from waypost._server.registry.reads.own_service import OWN_SERVICE
from waypost._server.runtime.chunking import cooperatively, in_slices, json_array
from waypost.model import InstanceId, Record

_OMITTED: Final = b""
"""Stands for the JSON of an entry that is not in the response. ``json_array`` skips it."""

_SiteWeights = Mapping[tuple[str, InstanceId], int]
"""Weights by site and instance id, which apply if the sites of a service have different rules."""


class _Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encoded entry. It does not depend on the query, so all queries share it."""

    json: bytes
    is_passing: bool

    @staticmethod
    def of(entry: Datum) -> "_Entry":
        return _Entry(encode_json(entry), "Checks" not in entry or is_passing(entry))


class _EntryFilter(msgspec.Struct, frozen=True):
    """The conditions that a query puts on the entries."""

    test: Test | None
    """None if the query has no filter, which saves decoding the entries."""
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
    accepted: _Entry | None
    """The entry with the registered weights, if it was tested and has passed."""
    site_weight: int | None
    """The instance's value in ``_SiteWeights``, if it has one."""


class _Selection(NamedTuple):
    """The instances that match a query. Both lists have the same order."""

    instances: list[_Selected]
    candidates: list[Candidate]
    """The properties of each instance from which its offer is computed."""


class Lookup(msgspec.Struct, frozen=True):
    call: Call
    name: str
    sites: list[ConsulState]
    render: Render
    """Builds an instance's entry from a view, a record and a weight (None for its own weight)."""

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
                    record = unpack(member.row)
                    weighted = replace(record, instance=replace(record.instance, weight=weight))
                    candidate = candidate_of(weighted)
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
