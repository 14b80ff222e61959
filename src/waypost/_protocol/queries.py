"""Filter the instances of a service by a query.

An instance must match all conditions. The health filter runs last, so that the order of preference
considers only instances that match the other conditions.
"""

from collections.abc import Iterable
from typing import assert_never

from waypost._protocol.preference import called, without_unused_suspects
from waypost._protocol.routing import RoutingRule
from waypost.model import Query, Record


def select(
    records: Iterable[Record], query: Query, rule: RoutingRule | None = None
) -> list[Record]:
    """Return the records that match the query under a service's rule, sorted by instance id."""
    tags = frozenset(query.tags)
    chosen = [record for record in records if _matches(record, query, tags)]
    match query.health:
        case "any":
            pass
        case "resolvable":
            chosen = called(chosen, rule)
        case "starting" | "passing" | "warning" | "critical" | "draining":
            chosen = [record for record in chosen if record.health == query.health]
            chosen = without_unused_suspects(chosen, rule)
        case _:
            assert_never(query.health)
    chosen.sort(key=_id)
    return chosen


def _matches(record: Record, query: Query, tags: frozenset[str]) -> bool:
    instance = record.instance
    return (
        (not query.zone or instance.zone == query.zone)
        and (not query.version or instance.version == query.version)
        and (not tags or tags.issubset(instance.tags))
        and all(instance.meta.get(key) == value for key, value in query.meta.items())
    )


def _id(record: Record) -> str:
    return record.instance.id
