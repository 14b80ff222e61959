"""Mark the catalog's instances and rollouts as uncertain after a restore has lost writes.

A restored catalog may list instances that have stopped since the backup. Each usable instance is
therefore marked as *unconfirmed*, a kind of suspect (see ``routing.unconfirmed``), until it shows
that it is still running. These events confirm an instance:

- A registration confirms any instance.
- A renewal confirms an instance with a lease. Attaching a connection's session does not, because
  its process may have deregistered the instance since the backup.
- A check result confirms an instance without a session (see ``confirmations``).

An instance with neither a session nor a suitable check would stay unconfirmed, so it is marked only
if it is already suspect. Running rollouts are paused, because they may have ended since the backup.
"""

from typing import Final

from waypost._protocol.native.commands import MarkRestored, Outcome, SetRouting
from waypost._server.catalog.check_effects import set_silence
from waypost._server.catalog.confirmations import SIGNS_OF_LIFE
from waypost._server.catalog.rollouts import in_state
from waypost._server.catalog.routing import set_routing
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import key_of
from waypost.model import TTL_MS_DEFAULT, Record, Silence, is_resolvable

WHY_PAUSED: Final = (
    "The registry was restored, so this rollout may already have ended. Resume it or abort it."
)


def mark_restored(catalog: Catalog, command: MarkRestored) -> Outcome:
    """Mark the instances and pause the rollouts, and return the number of marked instances."""
    if catalog.restored_as == command.cluster:  # This restore has already been applied.
        return 0

    catalog.restored_as = command.cluster
    catalog.restored_ms = catalog.now_ms

    count = 0
    for name in catalog.service_names():
        service = catalog.services.by_name[name]
        for record in service.values():
            if is_resolvable(record) and (record.suspect or _can_be_confirmed(catalog, record)):
                session = catalog.sessions.find(record.session)
                lease_ms = TTL_MS_DEFAULT if session is None else session.ttl_ms
                set_silence(catalog, record, Silence("restore", catalog.now_ms, lease_ms))
                count += 1

    for name, rule in sorted(catalog.routing_rules.items()):
        if rule.rollout is not None and rule.rollout.state == "running":
            paused = in_state(rule, "paused", WHY_PAUSED, catalog.now_ms)
            set_routing(catalog, SetRouting(name, paused, rule.revision))
    return count


def _can_be_confirmed(catalog: Catalog, record: Record) -> bool:
    """Return True if an instance has a session, or a check that shows whether it is running."""
    states = catalog.checks.own(key_of(record)) + catalog.checks.of_node(record.instance.node)
    return bool(record.session) or any(state.check.kind in SIGNS_OF_LIFE for state in states)
