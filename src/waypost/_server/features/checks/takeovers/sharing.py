"""Read from the catalog's history whether two services share an address on purpose.

The history is part of every snapshot, so all nodes give the same answer, also after a restart.
"""

from itertools import takewhile
from operator import attrgetter
from typing import Final, NamedTuple

from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.checks.takeovers.places import is_at
from waypost._server.runtime.chunking import Steps
from waypost.model import InstanceKey, Record, Revision, ServiceName

HOLD_DELAY_MS: Final = 1_500
"""The time within which a hold follows a takeover."""


class Past(NamedTuple):
    """What the history says about a service at an address."""

    has_shared: bool
    """Whether it was passing while the other service was there."""
    first_passed: Revision | None
    """The revision at which it first passed, or None if it never has."""
    registered_ms: int
    """The cluster time of its latest new instance, or 0 if that is unknown."""


class _Event(NamedTuple):
    """The state of an instance after a change."""

    revision: Revision
    key: InstanceKey
    is_up: bool
    """Whether the instance is at the address, and passing. The other service may be starting."""
    at_ms: int = 0
    is_new: bool = False
    is_critical: bool = False


def read_past(
    catalog: Catalog, record: Record, other: ServiceName, before: Revision
) -> Steps[Past]:
    """Return the past of an instance's service and another one at its address, up to a revision."""
    own = record.instance.service
    events = yield from _events_of(catalog, own, record)
    events += yield from _events_of(catalog, other, record)
    events.sort(key=attrgetter("revision"))

    up = {own: set[InstanceKey](), other: set[InstanceKey]()}
    failed_before = set[InstanceKey]()
    together_since_ms: int | None = None
    has_shared = False
    first_passed = None
    registered_ms = 0
    for event in takewhile(lambda event: event.revision < before, events):
        keys = up[event.key[0]]
        has_failed = event.is_critical and event.key in keys
        if event.is_up:
            keys.add(event.key)
        else:
            keys.discard(event.key)

        if event.is_new and event.key == key_of(record):
            registered_ms = event.at_ms
        if up[own] and first_passed is None:
            first_passed = event.revision

        if up[own] and up[other]:
            if together_since_ms is None:
                together_since_ms = event.at_ms
        elif together_since_ms is not None:
            # A dead instance can pass for a moment between a takeover and its hold.
            is_brief = event.at_ms - together_since_ms < HOLD_DELAY_MS
            was_takeover = is_brief and has_failed and event.key in failed_before
            has_shared = has_shared or not was_takeover
            together_since_ms = None
        if has_failed:
            failed_before.add(event.key)
        yield
    return Past(has_shared or together_since_ms is not None, first_passed, registered_ms)


def _events_of(catalog: Catalog, service: ServiceName, record: Record) -> Steps[list[_Event]]:
    """Return the changes of a service's instances that have had the address of ``record``."""
    is_own = service == record.instance.service
    events = list[_Event]()
    seen = set[InstanceKey]()
    at_address = set[InstanceKey]()
    current = catalog.records(service)

    for entry in catalog.history.entries(0, service):
        for name, kind, _, row in entry.changes:
            if name != service:
                continue
            changed = unpack(row)
            key = key_of(changed)
            is_there = is_at(changed, record)
            if is_there:
                at_address.add(key)
                if kind != "up" and key not in seen:
                    events.append(_Event(0, key, is_up=True))  # It is older than the history.
            seen.add(key)
            if key in at_address:
                is_up = is_there and kind != "down" and _is_up(changed, is_own=is_own)
                is_critical = changed.health == "critical"
                events.append(
                    _Event(entry.revision, key, is_up, entry.at_ms, kind == "up", is_critical)
                )
            yield
        yield

    for unchanged in current:
        if key_of(unchanged) not in seen and is_at(unchanged, record):
            events.append(_Event(0, key_of(unchanged), is_up=True))
        yield
    return events


def _is_up(record: Record, *, is_own: bool) -> bool:
    if is_own:
        return record.health in ("passing", "warning") and not record.suspect
    return record.health != "critical"
