"""Resolve a service name to instances at one or more sites.

``orders`` resolves to the local instances. If remote sites have better ones (see ``site_choice``),
the lookup falls back ("spills over") to the best sites. All equally ranked sites are included, so a
call that fails at one site can be retried at another. ``orders.b`` resolves to the instances at
site b, unless a service has that exact name.

Invariant: A cached ``Lookup`` equals the result of a fresh lookup.

"Here" is the local site. A node keeps a copy of the catalog of each remote site. A site is
*awaited* while the node still expects its first copy, and ``Site.cluster`` is empty until that copy
arrives. While a site is disconnected, its instances are not *current*, and carry ``AS_OF_KEY`` in
their metadata. A *split* is the way in which a routing rule divides the calls among instances.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import pack, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import ServiceEntry
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.registry.sites.site import Site
from waypost._server.registry.sites.site_choice import (
    BEST,
    Weights,
    is_same_split,
    rank_of,
    weights_across,
)
from waypost.model import (
    AS_OF_KEY,
    AT_SITE,
    InstanceId,
    Record,
    ServiceName,
    is_resolvable,
)

_SERVED_MAX: Final = 10_000
"""The limit for ``Lookups._served``, which keeps it below a few MiB."""


class Lookup(msgspec.Struct, frozen=True):
    """The result of resolving a name across sites."""

    service: ServiceName
    """The service name without a site suffix."""
    instances: ServiceEntry | None
    sites: Sequence[Site]
    """The other sites that the result depends on."""
    includes_here: bool
    """Whether the result depends on the local site."""
    is_plain: bool
    """True if the result contains only local data and is unaffected by remote sites."""
    version: int
    """A counter that increases with each change. Values from different nodes are not comparable."""
    rule: RoutingRule | None = None
    """The rule that applies to ``instances``."""
    weights: Weights = {}
    """The weights that ``instances`` have instead of their own, because the sites' rules differ."""


class Lookups:
    """Resolves names across sites and caches the results."""

    def __init__(
        self,
        here: Callable[[], Catalog],
        own_name: str,
        sites: dict[str, Site],
        always: Collection[str] = (),
    ) -> None:
        """Create a resolver.

        The sites in ``always`` are included in results even if the local site has healthy
        instances.
        """
        self._here = here
        self._own_name = own_name
        self.sites = sites
        self._always = always
        self._cache: dict[ServiceName, Lookup] = {}
        self._served: set[ServiceName] = set()
        """The names that have resolved to a usable instance while a site was awaited."""
        self.version = 0

    def find(self, name: ServiceName) -> Lookup:
        """Return the lookup for a name, from the cache if possible."""
        lookup = self._cache.get(name)
        if lookup is None:
            lookup = self._find(name)
            if lookup.instances:  # Don't cache unknown names, because their number is unbounded.
                self._cache[name] = lookup
                should_record = self._awaits_site() and len(self._served) < _SERVED_MAX
                if should_record and any(map(is_resolvable, lookup.instances.values())):
                    self._served.add(name)
        return lookup

    def missing(self, name: ServiceName, ages_ms: Mapping[str, int] | None = None) -> list[Site]:
        """Return the disconnected sites without which a name cannot be resolved reliably.

        If the result is not empty, the lookup should fail, so that the client keeps its cache.
        There are two such cases:

        1. The lookup has no usable instance, and a site that might have one has not been copied
           yet. This does not apply to a name in ``_served``. Clients have cached the instances that
           this node returned for that name, and an error would hide their removal.
        2. All usable instances come from disconnected sites, and the client has newer data from a
           disconnected site than this node. ``ages_ms`` has the age of the client's data by site.
        """
        down = [site for site in self.sites.values() if site.unready_reason or not site.cluster]
        if not down:
            return []

        lookup = self.find(name)
        if lookup.service != name:  # The name selects one site.
            down = [site for site in down if site in lookup.sites]
            is_incomplete = not all(site.cluster for site in down)
        else:
            is_incomplete = self._awaits_site() and name not in self._served

        usable = filter(is_resolvable, lookup.instances.values() if lookup.instances else ())
        if ages_ms and _has_newer_data(ages_ms, down):  # This is case 2.
            is_missing = all(AS_OF_KEY in record.instance.meta for record in usable)
        else:
            is_missing = is_incomplete and next(usable, None) is None
        return down if is_missing else []

    def _awaits_site(self) -> bool:
        return any(site.is_awaited for site in self.sites.values())

    def forget(self, names: Iterable[ServiceName]) -> None:
        """Drop the cached lookups of names whose data has changed, and advance ``version``."""
        self.version += 1
        if self._served and not self._awaits_site():
            self._served.clear()
        for name in names:
            self._cache.pop(name, None)

    def _find(self, name: ServiceName) -> Lookup:
        local = self._here()
        here = local.services.by_name.get(name)
        sites = [site for site in self.sites.values() if site.catalog.service(name)]

        if not here and not sites:
            qualified = self._find_qualified(name)
            if qualified is not None:
                return qualified

        # Choose the remote sites that are better than this one, and those that are always included.
        best = _spills_to(name, local, sites) if sites else []
        chosen = [site for site in sites if site in best or site.name in self._always]
        if not chosen:
            return Lookup(
                name,
                here,
                sites=[],
                includes_here=True,
                is_plain=True,
                version=self.version,
                rule=local.routing(name),
            )

        rule, weights = _split_of(name, local, chosen, is_spilled=bool(best))
        instances = _merged(name, here, sites, chosen, weights)
        return Lookup(
            name,
            instances,
            sites=chosen,
            includes_here=True,
            is_plain=False,
            version=self.version,
            rule=rule,
            weights=weights,
        )

    def _find_qualified(self, name: ServiceName) -> Lookup | None:
        """Resolve a name such as ``orders.b``, or return None if it does not select a site."""
        separator = AT_SITE if AT_SITE in name else "."
        service, _, site_name = name.rpartition(separator)
        if not service:
            return None

        if site_name == self._own_name:
            local = self._here()
            own = local.services.by_name.get(service)
            return Lookup(
                service,
                own,
                sites=(),
                includes_here=True,
                is_plain=False,
                version=self.version,
                # If the service has no instances, a client without a grant for it may resolve this
                # name. Omit the rule in that case, so that it is not revealed.
                rule=local.routing(service) if own else None,
            )

        site = self.sites.get(site_name)
        if site is None:
            return None
        return Lookup(
            service,
            _merged(service, here=None, sites=[site], chosen=[site], weights={}),
            sites=[site],
            includes_here=False,
            is_plain=False,
            version=self.version,
            rule=site.catalog.routing(service),
        )


def _has_newer_data(ages_ms: Mapping[str, int], sites: list[Site]) -> bool:
    """Return True if a client's data from one of the sites is newer than this node's."""
    # A client learns only after a delay that a link is down, so it underestimates the age.
    return any(site.age_ms > ages_ms.get(site.name, site.age_ms) + CUT_OFF_MS for site in sites)


def names_at(service: ServiceName, site: str) -> set[ServiceName]:
    """Return all names that can refer to a service at a specific site."""
    return {f"{service}.{site}", service + AT_SITE + site}


def _spills_to(name: ServiceName, here: Catalog, sites: list[Site]) -> list[Site]:
    """Return the best remote sites for a service, if they are better than the local site."""
    own = rank_of(here.records(name), here.routing(name), is_current=True)
    if own == BEST:
        return []

    ranks = {
        site: rank_of(
            site.catalog.records(name),
            site.catalog.routing(name),
            is_current=not site.unready_reason,
        )
        for site in sites
    }

    # A lower rank is better.
    best = min(ranks.values())
    if best >= own:
        return []
    return [site for site in sites if ranks[site] == best]


def _split_of(
    name: ServiceName, here: Catalog, chosen: list[Site], *, is_spilled: bool
) -> tuple[RoutingRule | None, Weights]:
    """Return the rule and the weights with which each site's instances follow their own split.

    If all serving sites have the same split, its rule applies. Otherwise there is no rule, and
    weights express the splits. ``is_spilled`` means that the remote sites serve instead of the
    local one.
    """
    serving = [site.catalog for site in chosen]
    if not is_spilled:
        serving.insert(0, here)

    rule = serving[0].routing(name)
    weights = dict[tuple[str, InstanceId], int]()

    if not all(is_same_split(rule, catalog.routing(name)) for catalog in serving):
        rule = None
        splits = [(list(catalog.records(name)), catalog.routing(name)) for catalog in serving]
        weights |= weights_across(splits)

    if is_spilled and not is_same_split(rule, here.routing(name)):
        # The result still lists the local instances, but not the local rule. A version that this
        # rule excludes could then receive calls, so the local instances get the weight 0.
        local_weights = weights_across([(list(here.records(name)), here.routing(name))])
        weights |= dict.fromkeys(local_weights, 0)
    return rule, weights


def _reweighted(record: Record, weights: Weights) -> Record:
    weight = weights.get((record.site, record.instance.id))
    if weight is None:
        return record
    return replace(record, instance=replace(record.instance, weight=float(weight)))


def _merged(
    name: ServiceName,
    here: ServiceEntry | None,
    sites: list[Site],
    chosen: list[Site],
    weights: Weights,
) -> ServiceEntry | None:
    """Merge the instances of the chosen sites, appending ``@SITE`` to duplicate ids.

    Instances at the remaining sites also count when duplicates are detected, so that an id always
    refers to the same instance. Otherwise, after a failover to another site, a retrying client
    could mistake a healthy instance for the instance that has just failed.

    ``here`` has the local instances. ``sites`` are the remote sites whose ids count, and ``chosen``
    are those among them whose instances are included.
    """
    merged = ServiceEntry(name) if here is None else here.copy()
    taken_ids = set(merged)
    if weights:
        merged.rows = {key: pack(_reweighted(record, weights)) for key, record in merged.items()}

    for site in sites:
        remote = site.catalog.services.by_name.get(name)
        if not remote:
            continue

        as_of = {AS_OF_KEY: str(site.as_of_ms)} if site.unready_reason else {}
        for original_id, row in remote.rows.items():
            unique_id = original_id
            while unique_id in taken_ids:
                unique_id += f"@{site.name}"
            taken_ids.add(unique_id)
            if site not in chosen:
                continue

            # Decoding a row is slow, so reuse it unless the record must be modified.
            if as_of or weights or unique_id != original_id:
                record = _reweighted(unpack(row), weights)
                instance = replace(record.instance, id=unique_id, meta=record.instance.meta | as_of)
                merged.rows[unique_id] = pack(replace(record, instance=instance))
            else:
                merged.rows[unique_id] = row

    return merged or None
