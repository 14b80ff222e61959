"""Keep calls away from the new versions of services that roll out automatically.

A version that a rule does not list gets no calls while a version with a share is usable. The
catalog therefore *adopts* the versions that get the calls: it gives them the shares, if no other
version has any. This happens in the entry that switches ``automatic`` on or brings a new version,
so no consumer sees the new version before the rule. The rollout itself is started by
``features/traffic/rollouts/automatic.py``.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import islice

from msgspec.structs import replace

from waypost._protocol.commands import SetRouting
from waypost._protocol.preference import tiers_of
from waypost._protocol.routing import RoutingRule
from waypost._server.catalog.history import Author
from waypost._server.catalog.routing import set_routing
from waypost._server.catalog.rows import unpack, version_of
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.releases import Releases
from waypost.model import ServiceName, is_resolvable
from waypost.model._limits import RULE_ITEMS_MAX


def note_declared(catalog: Catalog, name: ServiceName) -> None:
    """Follow a declaration that the current write has added, changed or removed."""
    declarations, rule = catalog.declarations, catalog.routing_rules.get(name)
    releases = catalog.releases.get(name) or Releases(retired_ms=catalog.now_ms)
    if declarations.has_rollouts(name):
        releases = replace(releases, declarer=catalog.services.author.name)
        catalog.releases[name] = releases.knowing(rule.shares if rule else ())
    elif rule is None:
        catalog.releases.pop(name, None)
    if declarations.is_automatic(name):
        if rule is None or not rule.has_shares:
            records = filter(is_resolvable, catalog.records(name))
            _adopt(catalog, name, Counter(record.instance.version for record in records))
    elif rule is not None and releases.is_adopted:
        # No operator has chosen these shares, and they would keep later versions without calls.
        retired = {version: 0.0 for version, share in rule.shares.items() if not share}
        if retired != rule.shares:
            _store(catalog, name, replace(rule, shares=retired) if retired else None)
    elif rule is not None and rule.held:
        _store(catalog, name, replace(rule, held=()))


def hold_new_versions(catalog: Catalog) -> None:
    """Adopt the running versions, if a version of the current entry would take their calls."""
    arrived: dict[ServiceName, dict[str, None]] = {}
    for name, kind, _, row in catalog.services.changes:
        if kind == "down" or not catalog.declarations.is_automatic(name):
            continue
        rule, version = catalog.routing_rules.get(name), version_of(row)
        if rule is not None and rule.rollout is not None and rule.rollout.is_active:
            continue
        is_first = rule is None or not rule.has_shares
        if (is_first or catalog.releases[name].is_new(version)) and is_resolvable(unpack(row)):
            arrived.setdefault(name, {})[version] = None
    for name, versions in arrived.items():
        _adopt_predecessors(catalog, name, versions)


def _adopt_predecessors(catalog: Catalog, name: ServiceName, arrived: Mapping[str, None]) -> None:
    rule, service = catalog.routing_rules.get(name), catalog.services.by_name.get(name)
    earlier, fresh = Counter[str](), Counter[str]()
    for record in filter(is_resolvable, map(unpack, service.rows.values() if service else ())):
        version = record.instance.version
        if rule is not None and rule.shares.get(version):
            return
        is_fresh = (record.revision, record.since_ms) == (catalog.revision, catalog.now_ms)
        (fresh if is_fresh and version in arrived else earlier)[version] += 1
    # Holding back the only version would leave the consumers without an instance.
    _adopt(catalog, name, earlier or dict(islice(fresh.items(), 1)))


def adopted(rule: RoutingRule | None, usable: Mapping[str, int]) -> RoutingRule:
    """Return the rule that shares the calls among the preferred ones of some versions.

    ``usable`` has their numbers of instances, and must not be empty. The versions that the rule
    has listed so far become the last resort.
    """
    rule = rule or RoutingRule({})
    # One place stays free for the version of the next rollout.
    best = sorted(tiers_of(rule, usable)[0], key=lambda each: -usable[each])[: RULE_ITEMS_MAX - 1]
    total = sum(usable[version] for version in best)
    shares = {version: 100 * usable[version] / total for version in best}
    retired = (version for version in rule.shares if version not in shares)
    shares |= dict.fromkeys(islice(retired, RULE_ITEMS_MAX - len(shares)), 0.0)
    return replace(rule, shares=shares, rollout=None)


def _adopt(catalog: Catalog, name: ServiceName, usable: Mapping[str, int]) -> None:
    if usable:
        _store(catalog, name, adopted(catalog.routing_rules.get(name), usable))


def _store(catalog: Catalog, name: ServiceName, rule: RoutingRule | None) -> None:
    """Store a rule with the registry as its author."""
    author, catalog.services.author = catalog.services.author, Author()
    set_routing(catalog, SetRouting(name, rule))
    catalog.services.author = author
