"""Decide whether a check that has timed out is a failure or a silence.

A probe cannot tell a hung instance from one whose workers are all busy. If a healthy instance of an
unrejected version can take the calls, the timeout is a failure. Otherwise, a call that waits is
better than one that fails, so the timeout is a silence, about which ``eviction`` decides.

The decision follows every change to the service within the same log entry, so consumers always have
an instance when the last healthy one leaves.
"""

from msgspec.structs import replace

from waypost._protocol.routing.preference import REJECTED, tier_of
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.catalog.checks import set_checked
from waypost._server.catalog.history import Author
from waypost._server.catalog.state import Catalog
from waypost.model import ServiceName, is_pickable


def review(catalog: Catalog) -> None:
    """Decide again for the services that the current log entry has changed."""
    catalog.services.author = Author()  # The entry's last write may be unrelated.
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
        is_rejected = tier_of(rule, record.instance.version) == REJECTED
        # After a restore, a suspect would take all calls from the instances that were healthy.
        if not is_rejected and (is_pickable(record) or is_unconfirmed(record)):
            return True
    return False


def _set_silent(catalog: Catalog, name: ServiceName, *, is_silent: bool) -> None:
    # Sort the index, because a node that has loaded a snapshot has it in another order.
    for instance_id in sorted(catalog.checks.timed_out[name]):
        checked = catalog.checks.instances[name, instance_id]
        states = list(checked.checks)
        for position, state in enumerate(states):
            if state.has_timed_out and state.is_silent != is_silent:
                states[position] = replace(state, is_silent=is_silent, revision=catalog.revision)

        if tuple(states) != checked.checks and not checked.is_evicted:
            record = catalog.services.record((name, instance_id))
            set_checked(catalog, record, replace(checked, checks=tuple(states)))
