"""Encode the instances of a service through the shared cache, ``registry.reads.encodings``.

Consul's formats show more than an instance's row: its checks, its node, and whether it is a
fallback. This module builds the cache key from all of that. Whatever the views (``catalog_view``)
begin to read from the catalog must be added to ``CachedService.encode``.
"""

from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

import msgspec

from waypost._compat.consul.catalog_view import CatalogView
from waypost._compat.consul.names import node_of, service_id_of
from waypost._compat.consul.state import ConsulState
from waypost._protocol.routing.offers import Candidate, Offers, candidate_of
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.registry.reads.encodings import encodings
from waypost._server.registry.reads.offers import offers_for
from waypost._server.runtime.chunking import cooperatively, in_slices, sorted_cooperatively
from waypost.model import InstanceKey, Record, ServiceName

_T = TypeVar("_T")
_Options = TypeVarTuple("_Options")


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
        self.offers = Offers(None)
        """Decides which suspect instances are fallbacks. ``members`` sets it if there are any."""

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

    def encode(
        self,
        member: Member,
        encode: Callable[[CatalogView, Record, *_Options], _T],
        *options: *_Options,
    ) -> _T:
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

    def _encode_afresh(
        self, member: Member, encode: Callable[..., _T], options: tuple[object, ...]
    ) -> _T:
        # A view from an earlier time slice could show older data than the key has.
        site = self._site
        view = CatalogView(site.reads.catalog, self._servers, site.datacenter, self._namespace)
        view.checks.offers[self._name] = self.offers
        return encode(view, unpack(member.row), *options)
