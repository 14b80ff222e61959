"""Filter the instances of a service by a query.

An instance must match all conditions. The health filter runs last, as ``offers`` requires.
"""

from collections.abc import Iterable

from waypost._base.protocol.routing.offers import Candidate, Offers, candidate_of, serving
from waypost._base.protocol.routing.rules import RoutingRule
from waypost.model import Query, Record


def select(
    records: Iterable[Record], query: Query, rule: RoutingRule | None = None
) -> list[Record]:
    """Return the records that match the query under a service's rule, sorted by instance id."""
    chosen = matching(records, query)
    if query.health == "resolvable":
        chosen = serving(chosen, rule)
    elif query.health != "any":
        offers = Offers(rule, chosen)
        chosen = [record for record in chosen if has_health(candidate_of(record), query, offers)]

    chosen.sort(key=lambda record: record.instance.id)
    return chosen


def matching(records: Iterable[Record], query: Query) -> list[Record]:
    """Return the records that match all conditions except the health filter."""
    tags = frozenset(query.tags)
    return [record for record in records if _matches(record, query, tags)]


def has_health(candidate: Candidate, query: Query, offers: Offers) -> bool:
    """Apply a query's health filter. A suspect spare matches only the filter "any"."""
    if query.health == "any":
        return True
    role = offers[candidate].role
    if query.health == "resolvable":
        return role == "serving"
    return candidate.health == query.health and not (candidate.is_suspect and role == "spare")


def _matches(record: Record, query: Query, tags: frozenset[str]) -> bool:
    instance = record.instance
    return (
        (not query.zone or instance.zone == query.zone)
        and (not query.version or instance.version == query.version)
        and (not tags or tags.issubset(instance.tags))
        and all(instance.meta.get(key) == value for key, value in query.meta.items())
    )
