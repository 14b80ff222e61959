"""Admit instances to lanes, and notify a service's consumers when its lanes change."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

from waypost._protocol.native.commands import Refused
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.routing import RuleChange
from waypost.errors import Invalid, Rejected
from waypost.model import ServiceName, is_lane, lane_name, split_lane

LANES_PER_SERVICE_MAX: Final = 128
"""The maximum number of lanes of one service. Every consumer receives the list of lanes."""


def refusal_of_lane(catalog: Catalog, name: ServiceName) -> Refused | None:
    """Return the reason why no instance may register under a name that has a lane, if any."""
    service, lane = split_lane(name)
    if not lane:
        return None
    if is_lane(service):
        return Refused(Invalid.code, f"The name {name!r} has two lanes. Remove one of them.")
    if not catalog.declarations.allows_lanes(service):
        return Refused(
            Rejected.code,
            f"The service {service!r} does not allow lanes. Set 'lanes = true' for the service or "
            "its namespace, and run 'waypost apply'.",
        )
    lanes = catalog.services.lanes.get(service, ())
    if len(lanes) >= LANES_PER_SERVICE_MAX and lane not in lanes:
        return Refused(
            Rejected.code,
            f"The service {service!r} already has {LANES_PER_SERVICE_MAX} lanes. Stop the "
            "instances of an unused lane.",
        )
    return None


def announce_changed_lanes(catalog: Catalog) -> None:
    """Announce the services that may have gained or lost a lane in the current log entry."""
    names = [name for name, kind, *_ in catalog.services.changes if kind != "changed"]
    for service in sorted({split_lane(name)[0] for name in names if is_lane(name)}):
        announce(catalog, service)


@contextmanager
def announcing_call_settings(catalog: Catalog, service: ServiceName) -> Generator[None]:
    """Record a change of the call settings in the ``with`` block, and announce it to the lanes."""
    before = catalog.call_settings(service)
    yield
    if (calls := catalog.call_settings(service)) == before:
        return
    time_ms, author = catalog.applied.entry.wall_ms or catalog.now_ms, catalog.services.author
    catalog.rule_history.add(RuleChange(catalog.revision, time_ms, service, author, None, calls))
    for lane in catalog.services.lanes.get(service, ()):
        announce(catalog, lane_name(service, lane))


def announce(catalog: Catalog, service: ServiceName) -> None:
    """Make the watchers of a service read its lanes and settings again."""
    catalog.services.touch(service, catalog.revision)
    catalog.applied.rerouted.append(service)
