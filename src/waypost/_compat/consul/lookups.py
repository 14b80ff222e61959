"""Encode the offers of a service for ``health/service`` and ``catalog/service``.

An *offer* is the decision whether an instance is listed, and with which weight. An *equivalent
weight* includes the share of the instance's version (see ``_protocol.routing.offers``).

Only these two endpoints omit instances and show equivalent weights. Providers such as Nomad and
Spring read their own state from the others.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._compat.consul.call import Call, encode_json
from waypost._compat.consul.catalog_view import CatalogView, Render, is_passing
from waypost._compat.consul.filters import Datum, Test
from waypost._compat.consul.state import ConsulState
from waypost._compat.facts import default_weight_meta
from waypost._protocol.routing.offers import Candidate, Offer, candidate_of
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


class _Selected(msgspec.Struct, frozen=True, gc=False):
    """An instance in encoded form, because freeing many decoded ones blocks the event loop."""

    view: CatalogView
    row: Row
    json: bytes
    """The entry with the instance's own weights, or b"" if the health filter rejects it."""
    is_suspect: bool
    weight: int | None
    """The weight that the instance has among sites with different rules."""


class Lookup(msgspec.Struct, frozen=True):
    """A request for the instances of one service."""

    call: Call
    name: str
    sites: list[ConsulState]
    render: Render
    """Builds an instance's entry from a view, a record and a weight (None for its own weight)."""

    async def encode(self, test: Test, *, only_passing: bool = False) -> list[bytes]:
        """Return the JSON array of the listed instances that pass ``test``."""
        call = self.call
        name = self.name
        sites = self.sites

        def encoded(entry: Datum) -> bytes:
            """Return an entry as JSON, or b"" if the query rejects it."""
            is_wanted = (not only_passing or is_passing(entry)) and test(entry)
            return encode_json(entry) if is_wanted else b""

        if name == OWN_SERVICE:
            return await json_array(map(encoded, await call.view().entries(name, self.render)))

        rule = sites[0].reads.catalog.routing(name) if sites else None
        weights: Mapping[tuple[str, InstanceId], int] = {}
        if len(sites) > 1:
            location = call.reads.across_sites().locate(name)
            rule = location.rule
            weights = location.weights

        # First collect the instances that the query selects, because the offers depend on them.
        views = [site.view(call.namespace) for site in sites]
        selected = list[_Selected]()
        candidates = list[Candidate]()
        for site, view in zip(sites, views, strict=True):
            async for record, entry in cooperatively(await self._entries(site, view)):
                json = encoded(entry)
                if not json and not _lacks_only_health(entry, test):
                    continue

                weighted = record
                weight = weights.get((record.site, record.instance.id))
                if weight is not None:
                    weighted = replace(record, instance=replace(record.instance, weight=weight))
                candidates.append(candidate_of(weighted))
                selected.append(_Selected(view, pack(record), json, record.suspect, weight))

        offers = await in_slices(offers_for(rule, candidates))
        for view in views:
            view.offers[name] = offers

        def listed(instance: _Selected, offer: Offer) -> bytes:
            """Return an instance's entry, which is rendered again only if its offer changes it."""
            if not offer.is_listed:
                return b""

            weight = offer.weight
            if weight is None:
                weight = offer.scaled_weight or instance.weight
            if weight is None and not instance.is_suspect and not offer.must_state_weight:
                return instance.json

            entry = self.render(instance.view, unpack(instance.row), weight)
            if offer.must_state_weight and (service := entry.get("Service")):
                service["Meta"] = service["Meta"] | default_weight_meta(service["Meta"])
            return encoded(entry)

        return await json_array(map(listed, selected, offers.rounded(candidates)))

    async def _entries(
        self, site: ConsulState, view: CatalogView
    ) -> Iterable[tuple[Record, Datum]]:
        """Render the instances at one site. Filtered queries share those of a small service."""
        name = self.name
        rows = site.reads.catalog.rows(self.name)

        async def rendered() -> Iterable[tuple[Record, Datum]]:
            return (
                (record, self.render(view, record, None)) for record in await view.records(name)
            )

        async def build() -> tuple[list[tuple[Record, Datum]], int]:
            entries = await list_cooperatively(await rendered())
            # The second value estimates the memory that the entries use.
            return entries, len(entries) * _RENDERED_BYTES + 4 * sum(map(len, rows))

        if len(rows) > _RENDERED_MAX or not self.call.query.is_narrowed:
            return await rendered()
        key = "rendered", self.render, site.service_key(name, self.call.namespace)
        return await site.responses.get(key, lambda: site.service_version(name), build, key)


def _lacks_only_health(entry: Datum, test: Test) -> bool:
    """Return True if a query has rejected an entry only because of the status of its checks.

    Such an instance must still count when the offers are computed. Otherwise, a health filter
    would move its calls to a spare, which is an instance that should get none.
    """
    if "Checks" not in entry or is_passing(entry):
        return False
    passing_checks = [check | {"Status": "passing"} for check in entry["Checks"]]
    return test({**entry, "Checks": passing_checks})
