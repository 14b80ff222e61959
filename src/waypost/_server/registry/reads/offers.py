"""Decide which instances of a service get calls, in small steps, because a service can be large.

``_base.protocol.routing.offers`` makes the decision, from the service's routing rule and its
instances.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Final

from waypost._base.protocol.routing.offers import Candidate, Offers, candidate_of
from waypost._base.protocol.routing.queries import has_health, matching
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.runtime.chunking import (
    Steps,
    batches,
    cooperatively,
    in_slices,
    sorted_cooperatively,
)
from waypost.model import Query, Record, is_pickable

# The number of candidates in one step, which takes under a millisecond even if all differ.
_AT_ONCE: Final = 200


def offers_for(rule: RoutingRule | None, candidates: Sequence[Candidate]) -> Steps[Offers]:
    offers = Offers(rule)
    for start in range(0, len(candidates), _AT_ONCE):
        offers.add(candidates[start : start + _AT_ONCE])
        yield
    return offers


def offers_of(rule: RoutingRule | None, rows: Iterable[Row]) -> Steps[Offers]:
    offers = Offers(rule)
    for batch in batches(rows):
        offers.add(map(candidate_of, map(unpack, batch)))
        yield
    return offers


async def select_in_slices(
    rows: Iterable[Row], query: Query, rule: RoutingRule | None = None
) -> list[Row]:
    """Return the rows that match a query, sorted by id, like ``routing.queries.select``."""
    # The offers depend on all matching instances, so the health filter needs a second pass.
    matches = list[tuple[str, Row]]()
    candidates = list[Candidate]()
    async for batch in cooperatively(batches(rows)):
        records = matching(map(unpack, batch), query)
        matches += [(record.instance.id, pack(record)) for record in records]
        candidates += map(candidate_of, records)

    offers = await in_slices(offers_for(rule, candidates))
    chosen: list[tuple[str, Row]] = []
    async for match, candidate in cooperatively(zip(matches, candidates, strict=True)):
        if has_health(candidate, query, offers):
            chosen.append(match)

    by_id = await sorted_cooperatively(chosen)
    return [row async for _, row in cooperatively(by_id)]


def sample_of(
    rule: RoutingRule | None, rows: list[Row], tag: str, limit: int, shared_limit: int
) -> Steps[list[Record]]:
    """Return the first instances of a service that are serving.

    Args:
        rule: The service's routing rule.
        rows: The service's instances.
        tag: A lowercase tag that the instances must have, ignoring case, or empty for no filter.
        limit: The maximum number of instances in the result.
        shared_limit: The number of instances to divide among the versions that have a share of the
            calls, so that none of them is missing. With 10, a share of 30% gets up to 3 instances.
    """
    if rule is None:
        # Without a rule, all healthy ("pickable") instances are serving, so a large service need
        # not be read to its end.
        pickable = yield from _first_pickable(rows, tag, limit)
        if pickable:
            return pickable[:limit]

    matches = list[Row]()
    candidates = list[Candidate]()
    for batch in batches(rows):
        records = _tagged(batch, tag)
        matches += map(pack, records) if tag else batch
        candidates += map(candidate_of, records)
        yield

    offers = yield from offers_for(rule, candidates)
    places_left = {
        version: math.ceil(share * shared_limit) for version, share in offers.shares.items()
    }

    sample: list[Record] = []
    # ``zip`` stops at the end of a batch, and the next batch continues with this same iterator.
    remaining = iter(candidates)
    for batch in batches(matches):
        for row, candidate in zip(batch, remaining, strict=False):
            # A version without a share is bounded only by ``limit``.
            places = places_left.get(candidate.version, limit)
            has_room = places != 0 and len(sample) < limit
            if has_room and offers[candidate].role == "serving":
                places_left[candidate.version] = places - 1
                sample.append(unpack(row))
        yield
    return sample


def _first_pickable(rows: list[Row], tag: str, limit: int) -> Steps[list[Record]]:
    """Collect the pickable instances with a tag, until there are at least ``limit`` of them."""
    records: list[Record] = []
    for batch in batches(rows):
        records += filter(is_pickable, _tagged(batch, tag))
        if len(records) >= limit:
            break
        yield
    return records


def _tagged(rows: list[Row], tag: str) -> list[Record]:
    records = map(unpack, rows)
    if not tag:
        return list(records)
    return [record for record in records if tag in map(str.lower, record.instance.tags)]
