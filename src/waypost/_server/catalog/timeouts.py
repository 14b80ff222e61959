"""Decide whether an instance whose check has timed out may still get calls.

A probe cannot tell a hung instance from one whose workers are all busy. The decision therefore
depends on whether the service has a *replacement*: another healthy instance, of a version that the
routing rule has not rejected.

- With a replacement, the timeout counts as a failed check, and the calls go elsewhere.
- Without one, a call that waits is better than a call that fails. The check is marked as *silent*,
  so the instance is only suspect and still gets calls, until ``eviction`` gives up on it.

The decision is made again in every log entry that changes the service. The entry that removes the
last healthy instance thus also gives the timed-out ones back to the consumers.
"""

from msgspec.structs import replace

from waypost._protocol.routing.preference import REJECTED, tier_of
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.catalog.check_effects import set_checked
from waypost._server.catalog.history import Author
from waypost._server.catalog.state import Catalog
from waypost.model import ServiceName, is_pickable


def review_timeouts(catalog: Catalog) -> None:
    """Decide again for the services that the current log entry has changed."""
    # The history attributes each change to the current author, who is still that of the entry's
    # last write. The changes below are the registry's own, which an empty author stands for.
    catalog.services.author = Author()

    for name in catalog.applied.changed | catalog.applied.rechecked:
        if name in catalog.checks.timed_out:
            _set_silent(catalog, name, is_silent=not _has_replacement(catalog, name))


def _has_replacement(catalog: Catalog, name: ServiceName) -> bool:
    service = catalog.services.by_name[name]
    rule = catalog.routing(name)
    timed_out = catalog.checks.timed_out[name]
    for instance_id in service:
        if instance_id in timed_out:
            continue

        record = service[instance_id]
        if tier_of(rule, record.instance.version) == REJECTED:
            continue

        # After a restore from a backup, the healthy instances are *unconfirmed* until their
        # providers return. Consumers prefer a suspect instance to an unconfirmed one, so a
        # timed-out instance that stayed suspect would get all calls. An unconfirmed instance
        # therefore counts as a replacement too.
        if is_pickable(record) or is_unconfirmed(record):
            return True
    return False


def _set_silent(catalog: Catalog, name: ServiceName, *, is_silent: bool) -> None:
    """Mark all timed-out checks of a service as silent, or as failed."""
    # All nodes must make the same changes in the same order. The ids are sorted because a node that
    # has loaded a snapshot has them in ``timed_out`` in another order.
    for instance_id in sorted(catalog.checks.timed_out[name]):
        checked = catalog.checks.instances[name, instance_id]
        states = list(checked.checks)
        for position, state in enumerate(states):
            if state.has_timed_out and state.is_silent != is_silent:
                states[position] = replace(state, is_silent=is_silent, revision=catalog.revision)

        if tuple(states) != checked.checks and not checked.is_evicted:
            record = catalog.services.record((name, instance_id))
            set_checked(catalog, record, replace(checked, checks=tuple(states)))
