"""Adapt a catalog from a backup, which lacks the writes that came later.

The command that restores calls ``renumber`` once, and all nodes start from the resulting snapshot.
A backup cannot tell how far the lost log went, or how often the backup was restored before. The
clock can: it counts faster than a log grows, so its count is above the revisions of every earlier
history.

The nodes then write ``MarkRestored``. It pauses the running rollouts, which may have ended since
the backup, and marks each usable instance as unconfirmed. These events confirm an instance:

- A registration confirms any instance.
- A renewal confirms an instance with a lease. Attaching a connection's session does not, because
  its process may have deregistered the instance since the backup.
- A check result confirms an instance without a session (see ``confirmed_by``).

An instance with neither a session nor a suitable check would stay unconfirmed, so it is marked only
if it is already suspect.
"""

from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native.commands import (
    CloseLockSession,
    MarkRestored,
    Outcome,
    SetRouting,
)
from waypost._server.catalog.clock_counts import count_at
from waypost._server.catalog.configuration.due_runs import forget_due_times
from waypost._server.catalog.instances.checks import SIGNS_OF_LIFE, set_silence
from waypost._server.catalog.keys.lock_sessions import close_lock_session
from waypost._server.catalog.routing.rollouts import in_state
from waypost._server.catalog.routing.rules import set_routing
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import key_of
from waypost.model import TTL_MS_DEFAULT, Record, Revision, Silence, is_resolvable

# The number of revisions to skip if the clock is behind the catalog, and therefore of no use.
_FALLBACK_GAP: Final = 1 << 30

WHY_PAUSED: Final = (
    "The registry was restored, so this rollout may already have ended. Resume it or abort it."
)


def unused_revision(last: Revision, now_s: float) -> Revision:
    """Return a revision above ``last`` that no log has reached by the Unix time ``now_s``."""
    by_clock = count_at(now_s)
    return by_clock if by_clock > last else last + _FALLBACK_GAP


def renumber(catalog: Catalog, revision: Revision) -> None:
    """Move the catalog to ``revision``, as if everything that clients wait for had changed there.

    A client with an earlier revision may have seen writes that were lost, so it must read again.
    """
    assert revision > catalog.revision, (revision, catalog.revision)
    catalog.revision = revision
    catalog.history.skip_to(revision)
    for service in catalog.services.by_name.values():
        service.revision = revision
    catalog.checks.revision = revision
    catalog.nodes.revision = revision
    catalog.lock_sessions.revision = revision

    keys = catalog.keys
    for pair in list(keys.under("")):
        # Consul's clients may compare lock indexes, so these must exceed those of the lost locks.
        lock_index = revision if pair.lock_index else 0
        keys.put(replace(pair, revision=revision, lock_index=lock_index))
    keys.revision = revision


def mark_restored(catalog: Catalog, command: MarkRestored) -> Outcome:
    """End native locks, mark the instances and pause the rollouts. Return the number marked."""
    if catalog.restored_as == command.cluster:  # This restore has already been applied.
        return 0

    catalog.restored_as = command.cluster
    catalog.restored_ms = catalog.now_ms
    forget_due_times(catalog)

    # A native lock may have passed to another holder since the backup.
    for lock_session in catalog.lock_sessions.all():
        if lock_session.key:
            close_lock_session(catalog, CloseLockSession(lock_session.id))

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
