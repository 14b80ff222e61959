"""Decide which restored instances a good result of a health check confirms.

A backup may list instances that have stopped since. After a restore, an instance is therefore
*unconfirmed* until something shows that it still runs. ``restores`` lists all ways to confirm one.
"""

from typing import Final

from waypost._protocol.health_checks import (
    DIALLED_KINDS,
    CheckState,
    is_agent_session,
)
from waypost._protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.catalog.state import Catalog
from waypost.model import InstanceKey, Record

SIGNS_OF_LIFE: Final = frozenset(("ttl", "script", *DIALLED_KINDS))
"""The kinds of checks whose results show whether their target is running."""


def confirmed_by(catalog: Catalog, state: CheckState) -> list[Record]:
    """Return the unconfirmed instances that a good result of a check confirms."""
    was_ever_restored = bool(catalog.restored_as)
    if not was_ever_restored or state.check.kind not in SIGNS_OF_LIFE:
        return []

    # The TTL check that a machine's agent renews shows only that the agent runs. The agent confirms
    # the instances that still exist by registering them again.
    if is_agent_session(state):
        return []

    if state.node:  # A machine's check confirms the instances that cannot confirm themselves.
        keys = [key for key in catalog.nodes.on(state.node) if not _has_sign_of_life(catalog, key)]
    else:
        keys = [(state.service, state.id)]

    # ``record.session`` is the lease or connection that keeps an instance registered. If there is
    # one, the instance's provider has to confirm the instance.
    records = map(catalog.services.record, keys)
    return [record for record in records if is_unconfirmed(record) and not record.session]


def _has_sign_of_life(catalog: Catalog, key: InstanceKey) -> bool:
    """Return True if one of an instance's own checks shows whether it is running."""
    return any(state.check.kind in SIGNS_OF_LIFE for state in catalog.checks.own(key))
