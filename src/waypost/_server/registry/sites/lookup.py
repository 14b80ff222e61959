"""Resolve a service name to instances at one or more sites.

``orders`` resolves to the local instances. A site has the rank of its best instance, and if remote
sites rank better, the lookup falls back ("spills over") to the best ones. All equally ranked sites
are included, so a call that fails at one site can be retried at another. ``orders.b`` resolves to
the instances at site b, unless a service has that exact name.

A split applies only to the instances of its own site, but a consumer follows one rule per name. If
the splits of several sites differ, they are therefore converted to weights of the instances.

Invariant: A cached ``Lookup`` equals the result of a fresh lookup.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._base.protocol.routing.offers import HEAVIEST, Offers
from waypost._base.protocol.routing.preference import (
    EXCLUDED,
    REJECTED,
    UNLISTED,
    is_intended,
    tier_of,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._base.protocol.routing.weights import effective_weight, with_effective_weight
from waypost._server.catalog.rows import pack, unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import ServiceEntry
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.registry.sites.site import Site
from waypost.model import AS_OF_KEY, AT_SITE, InstanceId, Record, ServiceName, is_resolvable

Rank = tuple[int, int]  # The standing of an instance's version, and its health. Lower is better.

# The weights that replace those of instances, by site ("" for the local site) and id.
Weights = Mapping[tuple[str, InstanceId], int]

# The standings, from best to worst.
_VERSION_INTENDED: Final = 0  # The rule intends the instance's version to get calls.
_VERSION_UNLISTED: Final = 1  # The rule's split does not list the version.
_LAST_KNOWN: Final = 2  # The standing would be better, but the link to the site is down.
_VERSION_EXCLUDED: Final = 3  # The split gives the version a share of 0.
_VERSION_REJECTED: Final = 4  # The rule rejects the version.
_UNCONFIRMED: Final = 5  # The instance comes from a backup, and its provider has not returned.
_UNUSABLE: Final = 6  # The instance's health allows no calls.
_ABSENT: Final = 7  # The site has no instance.
_STANDING_BY_TIER: Final = {
    UNLISTED: _VERSION_UNLISTED,
    EXCLUDED: _VERSION_EXCLUDED,
    REJECTED: _VERSION_REJECTED,
}

# The levels of health, from best to worst. The health is unknown while a site's link is down.
_HEALTHY, _SUSPECT, _UNKNOWN_HEALTH = range(3)

BEST: Final[Rank] = (_VERSION_INTENDED, _HEALTHY)

_SERVED_MAX: Final = 10_000  # The limit for `Lookups._served`, which keeps it below a few MiB.


class Lookup(msgspec.Struct, frozen=True):
    service: ServiceName  # The service name without a site suffix.
    instances: ServiceEntry | None
    sites: Sequence[Site]  # The other sites that the result depends on.
    includes_here: bool  # Whether the result depends on the local site.
    is_plain: bool  # True if the result contains only local data and is unaffected by remote sites.

    # A counter that increases with each change. Values from different nodes are not comparable.
    version: int

    rule: RoutingRule | None = None  # The rule that applies to `instances`.

    # The weights that `instances` have instead of their own, because the sites' rules differ.
    weights: Weights = {}


class Lookups:
    def __init__(
        self,
        local_catalog: Callable[[], Catalog],
        own_name: str,
        sites: dict[str, Site],
        always: Collection[str] = (),
    ) -> None:
        """Set up the lookups.

        The sites in ``always`` are included even if the local site has healthy instances.
        """
        self._local_catalog = local_catalog
        self._own_name = own_name
        self.sites = sites
        self._always = always
        self._cache: dict[ServiceName, Lookup] = {}
        # The names that have had a resolvable instance while a site was awaited. Clients have
        # cached those instances, and an error would hide their removal. These names therefore do
        # not fail because of an awaited site.
        self._served: set[ServiceName] = set()
        self.version = 0

    def find(self, name: ServiceName) -> Lookup:
        lookup = self._cache.get(name)
        if lookup is None:
            lookup = self._find(name)
            if lookup.instances:  # Don't cache unknown names, because their number is unbounded.
                self._cache[name] = lookup
                should_record = self._awaits_site() and len(self._served) < _SERVED_MAX
                if should_record and _has_resolvable_instance(lookup):
                    self._served.add(name)
        return lookup

    def missing(self, name: ServiceName, ages_ms: Mapping[str, int] | None = None) -> list[Site]:
        """Return the disconnected sites without which a name cannot be resolved reliably.

        If the result is not empty, the lookup should fail, so that the client keeps its cache.
        ``ages_ms`` has the age of the client's cached data by site.
        """
        # These sites are disconnected, or have not been copied yet.
        down = [site for site in self.sites.values() if site.unready_reason or not site.cluster]
        if not down:
            return []

        lookup = self.find(name)
        selects_one_site = lookup.service != name
        if selects_one_site:
            down = [site for site in down if site in lookup.sites]

        if ages_ms and _has_newer_data(ages_ms, down):
            # Stale instances must not replace the client's newer ones.
            return [] if _has_fresh_instance(lookup) else down

        # An empty result is unreliable if a site that might have instances has not been copied.
        if selects_one_site:
            lacks_copy = not all(site.is_copied for site in down)
        else:
            lacks_copy = self._awaits_site() and name not in self._served
        return down if lacks_copy and not _has_resolvable_instance(lookup) else []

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
        local = self._local_catalog()
        local_instances = local.services.by_name.get(name)
        hosting = [site for site in self.sites.values() if site.catalog.service(name)]

        if not local_instances and not hosting:
            qualified = self._find_qualified(name)
            if qualified is not None:
                return qualified

        # Choose the remote sites that are better than this one, and those that are always included.
        better = _spills_to(name, local, hosting) if hosting else []
        chosen = [site for site in hosting if site in better or site.name in self._always]
        if not chosen:
            return Lookup(
                name,
                local_instances,
                sites=[],
                includes_here=True,
                is_plain=True,
                version=self.version,
                rule=local.routing(name),
            )

        rule, weights = _split_of(name, local, chosen, is_spilled=bool(better))
        instances = _merged(name, local_instances, hosting, chosen, weights)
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
            local = self._local_catalog()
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
            _merged(service, local_instances=None, hosting=[site], chosen=[site], weights={}),
            sites=[site],
            includes_here=False,
            is_plain=False,
            version=self.version,
            rule=site.catalog.routing(service),
        )


def _has_resolvable_instance(lookup: Lookup) -> bool:
    if not lookup.instances:
        return False
    return any(map(is_resolvable, lookup.instances.values()))


def _has_fresh_instance(lookup: Lookup) -> bool:
    """Return True if a lookup has a resolvable instance that is not from a disconnected site."""
    if not lookup.instances:
        return False
    resolvable = filter(is_resolvable, lookup.instances.values())
    return any(AS_OF_KEY not in record.instance.meta for record in resolvable)


def _has_newer_data(client_ages_ms: Mapping[str, int], sites: list[Site]) -> bool:
    """Return True if a client's data from one of the sites is newer than this node's."""
    for site in sites:
        if site.name in client_ages_ms:
            # A client learns that a link is down only after a delay, so it underestimates the age.
            client_age_ms = client_ages_ms[site.name] + CUT_OFF_MS
            if client_age_ms < site.age_ms:
                return True
    return False


def names_at(service: ServiceName, site: str) -> set[ServiceName]:
    """Return all names that can refer to a service at a specific site."""
    return {f"{service}.{site}", service + AT_SITE + site}


def _spills_to(name: ServiceName, local: Catalog, sites: list[Site]) -> list[Site]:
    """Return the best remote sites for a service, if they are better than the local site."""
    local_rank = rank_of(local.records(name), local.routing(name), is_current=True)
    if local_rank == BEST:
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
    best_rank = min(ranks.values())
    if best_rank >= local_rank:
        return []
    return [site for site in sites if ranks[site] == best_rank]


def _split_of(
    name: ServiceName, local: Catalog, chosen: list[Site], *, is_spilled: bool
) -> tuple[RoutingRule | None, Weights]:
    """Return the rule and the weights with which each site's instances follow their own split.

    If all serving sites have the same split, its rule applies. Otherwise, no single rule is right.
    For example, site a may send 10% of its calls to version 2, and site b 50%. The result then has
    no rule, and the weights give version 2 those shares of each site's calls.

    ``is_spilled`` means that the remote sites serve instead of the local one.
    """
    serving = [site.catalog for site in chosen]
    if not is_spilled:
        serving.insert(0, local)

    rule = serving[0].routing(name)
    weights = dict[tuple[str, InstanceId], int]()

    if not all(is_same_split(rule, catalog.routing(name)) for catalog in serving):
        rule = None
        splits = [(list(catalog.records(name)), catalog.routing(name)) for catalog in serving]
        weights |= weights_across(splits)

    if is_spilled and not is_same_split(rule, local.routing(name)):
        # The result still lists the local instances, but not the local rule. A version that this
        # rule excludes could then receive calls, so the local instances get the weight 0.
        local_split = list(local.records(name)), local.routing(name)
        local_keys = weights_across([local_split]).keys()
        weights |= dict.fromkeys(local_keys, 0)
    return rule, weights


def _reweighted(record: Record, weights: Weights) -> Record:
    weight = weights.get((record.site, record.instance.id))
    return record if weight is None else with_effective_weight(record, weight)


def _merged(
    name: ServiceName,
    local_instances: ServiceEntry | None,
    hosting: list[Site],
    chosen: list[Site],
    weights: Weights,
) -> ServiceEntry | None:
    """Merge the instances of the chosen sites, appending ``@SITE`` to duplicate ids.

    Instances at the remaining sites also count when duplicates are detected, so that an id always
    refers to the same instance. Otherwise, after a failover to another site, a retrying client
    could mistake a healthy instance for the instance that has just failed.

    ``hosting`` are the remote sites that have the service, and ``chosen`` are those among them
    whose instances are included.
    """
    merged = ServiceEntry(name) if local_instances is None else local_instances.copy()
    taken_ids = set(merged)
    if weights:
        merged.rows = {key: pack(_reweighted(record, weights)) for key, record in merged.items()}

    for site in hosting:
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


def rank_of(records: Iterable[Record], rule: RoutingRule | None, *, is_current: bool) -> Rank:
    """Return the rank of a site's best instance. ``is_current`` is False if its link is down."""
    best: Rank = (_ABSENT, _HEALTHY)
    for record in records:
        best = min(best, _rank_of_instance(record, rule, is_current=is_current))
        if best == BEST:
            break
    return best


def _rank_of_instance(record: Record, rule: RoutingRule | None, *, is_current: bool) -> Rank:
    if not is_resolvable(record):
        return _UNUSABLE, _HEALTHY

    version = record.instance.version
    if is_unconfirmed(record):
        standing = _UNCONFIRMED
    elif is_intended(rule, version):
        standing = _VERSION_INTENDED
    else:
        standing = _STANDING_BY_TIER[tier_of(rule, version)]

    if not is_current:
        return max(standing, _LAST_KNOWN), _UNKNOWN_HEALTH
    return standing, _SUSPECT if record.suspect else _HEALTHY


def is_same_split(a: RoutingRule | None, b: RoutingRule | None) -> bool:
    """Return True if two rules send the same calls to each version."""
    return (a or RoutingRule()).effect == (b or RoutingRule()).effect


def weights_across(sites: Iterable[tuple[Sequence[Record], RoutingRule | None]]) -> Weights:
    """Return the weights with which each site's resolvable instances follow that site's rule."""
    exact: dict[tuple[str, InstanceId], float] = {}
    for records, rule in sites:
        offers = Offers(rule, records)
        # A site keeps the sum of its weights, so that a larger site gets more calls.
        total = sum(effective_weight(record) for record in records if offers.serves(record))
        for record in records:
            offer = offers.of(record)
            # A failed instance that lookups still show keeps its own weight. Any other instance
            # gets its part of the calls, which is 0 unless it is serving.
            keeps_own_weight = offer.role == "down" and offer.is_listed
            if not keeps_own_weight:
                exact[record.site, record.instance.id] = offer.fraction * total

    # Scale the weights to integers, of which the largest is ``HEAVIEST``.
    heaviest = max(exact.values(), default=0.0) or 1.0
    scale = HEAVIEST / heaviest
    return {key: _rounded(weight * scale) for key, weight in exact.items()}


def _rounded(weight: float) -> int:
    """Round a weight, but never down to 0, which would exclude the instance."""
    return max(1, round(weight)) if weight else 0
