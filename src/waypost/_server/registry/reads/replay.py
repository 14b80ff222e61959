"""Decide how a watcher catches up on the changes that it has missed.

The node can *replay* the latest change of each instance from the catalog's history, or send a
snapshot of all watched instances. A long replay is divided into steps, so that it does not block
the event loop. The module ``watches`` does the sending.
"""

from bisect import bisect
from itertools import accumulate
from typing import Final, NamedTuple

from waypost._server.catalog.state import Catalog
from waypost._server.registry.reads.watcher import ALL, Watcher
from waypost.model import Change, Revision, ServiceName

_REPLAYED_BYTES: Final = 128 << 10
"""The amount of history to send to a watcher in one step.

This is about 1,000 changes, which the slowest API decodes and encodes in about 15 ms.
"""
_FEW_CHANGES: Final = 64
"""Up to this many missed changes are cheap to send, even if a snapshot would be shorter."""


class ReplayStep(NamedTuple):
    """The missed changes that a watcher is sent at one time."""

    until: Revision
    """The last revision that the step covers."""
    changes: list[Change]
    rerouted: set[ServiceName]
    """All services, watched or not, whose rules have changed since the watcher's revision."""


def next_replay_step(catalog: Catalog, watcher: Watcher) -> ReplayStep | None:
    """Return the next changes to send to a watcher, or None if it should get a snapshot."""
    service = watcher.service
    until = catalog.revision

    blocks = catalog.history.blocks_after(watcher.sent, service)
    running_bytes = list(accumulate(block.size for block in blocks))
    needs_several_steps = bool(running_bytes) and running_bytes[-1] > _REPLAYED_BYTES
    if needs_several_steps:
        if watcher.is_internal or not watcher.is_active:
            return None  # Only the active watch of a client can wait between two steps.
        if sum(block.count for block in blocks) > _instance_count(catalog, service):
            return None  # A snapshot is shorter.
        last_block = blocks[bisect(running_bytes, _REPLAYED_BYTES)]
        until = last_block.revision

    changes = catalog.since(service, watcher.sent, until)
    rerouted = catalog.rule_history.services_after(watcher.sent)
    if changes is None or rerouted is None:
        return None  # A history does not reach back far enough.

    latest = _coalesced(changes)
    if len(latest) > _FEW_CHANGES and len(latest) > _instance_count(catalog, service):
        return None  # A snapshot is shorter.
    return ReplayStep(until, latest, rerouted)


def _instance_count(catalog: Catalog, service: str) -> int:
    if service == ALL:
        return catalog.services.instance_count
    return len(catalog.service(service) or ())


def _coalesced(changes: list[Change]) -> list[Change]:
    """Return the latest change of each instance, in chronological order."""
    latest: dict[tuple[str, str], Change] = {}
    for change in changes:
        instance = change.record.instance
        key = (instance.service, instance.id)
        latest.pop(key, None)
        latest[key] = change
    return list(latest.values())
