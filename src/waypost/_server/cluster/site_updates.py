"""Apply the events of a watch on a remote site to the local replica of that site.

A watch delivers a snapshot in several parts, and then changes. The routing rules arrive separately,
just before the event that they belong to.

If the remote site was recreated or restored from a backup, its snapshot may lack instances that are
still running, or list them as unconfirmed. The replica then holds on to the old state of those
instances for a while, so that their providers have time to register again. The held updates are
applied when the hold ends.

``Updates`` has the new row of each instance, by service name and instance id. None instead of a row
removes the instance.
"""

import asyncio
import itertools
import logging
import math
import time
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native import wire
from waypost._base.protocol.routing.rules import RoutingRule, validate_rule
from waypost._base.protocol.routing.unconfirmed import HOLD_MAX_S, is_awaited
from waypost._client.consumer.view import HOLD_S
from waypost._server.registry.sites.site import Rules, Site, Updates
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid
from waypost.model import InstanceKey, Record, Revision, ServiceName, validate_instance

log = logging.getLogger("waypost.cluster.sites")

# The number of instances to apply before yielding to the event loop. Yielding regularly prevents a
# large snapshot from stalling the node.
_ROWS_AT_ONCE: Final = 5_000


class SiteUpdater:
    """Collects the events of a watch, and writes them to the replica ``site``."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.changed_at_s = 0.0
        self._snapshot: Updates = {}  # The instances of a snapshot that is still arriving.

        # The rules that take effect with the next event of the watch.
        self._rules: dict[ServiceName, RoutingRule | None] = {}

        self._held: Updates = {}  # The updates that are held back until the hold ends.
        self._held_since_s = -math.inf

        # The usable instances that the remote site lists as unconfirmed.
        self._unconfirmed: set[InstanceKey] = set()

    def begin_watch(self) -> None:
        """Forget the incomplete events and the unconfirmed instances of the previous watch."""
        self.discard_snapshot()
        self._unconfirmed = set()

    # Snapshots

    @property
    def is_receiving_snapshot(self) -> bool:
        """True if some instances of a snapshot have arrived, but are not being applied yet."""
        return bool(self._snapshot)

    def add_snapshot_part(self, records: Iterable[Record]) -> None:
        if not self.is_receiving_snapshot:
            # A watch that lags gets another snapshot, which may lack some of these instances.
            self._unconfirmed = set()
        for record in records:
            self._add_record(self._snapshot, record)

    def discard_snapshot(self) -> None:
        self._snapshot = {}
        self._rules = {}

    async def apply_snapshot(self, revision: Revision) -> None:
        """Replace the replica with the snapshot whose parts have all arrived."""
        updates = self._snapshot
        self._snapshot = {}
        rules = self._take_rules(updates)

        self._held = {}  # The snapshot decides again which updates are due.
        # Removals and unconfirmed instances wait during a hold. Otherwise, they are applied now,
        # after the other instances of their service.
        target = self._held if self._is_holding() else updates
        await self._add_removals(target, snapshot=updates)
        await self._move_unconfirmed(target, snapshot=updates)

        await self._update(revision, updates, rules)

    async def _add_removals(self, target: Updates, *, snapshot: Updates) -> None:
        """Add a removal to ``target`` for each instance of the replica that a snapshot lacks."""
        async for name, service in cooperatively(self._site.catalog.services.by_name.items()):
            removed = service.rows.keys() - snapshot.get(name, {}).keys()
            for instance_id in removed:
                target.setdefault(name, {})[instance_id] = None

    async def _move_unconfirmed(self, target: Updates, *, snapshot: Updates) -> None:
        """Move the unconfirmed instances that the replica has from a snapshot to ``target``."""
        # ``_add_record`` filled ``_unconfirmed`` while it collected the snapshot's instances.
        async for name, instance_id in cooperatively(list(self._unconfirmed)):
            is_in_replica = instance_id in (self._site.catalog.service(name) or ())
            if is_in_replica:
                target.setdefault(name, {})[instance_id] = snapshot[name].pop(instance_id)

    # Changes

    def add_rules(self, rules: Rules) -> None:
        """Collect routing rules, which take effect with the next event."""
        for name, rule in rules.items():
            try:
                self._rules[name] = None if rule is None else validate_rule(rule)
            except Invalid as error:
                log.debug("Skipping an invalid split from site %s: %s", self._site.name, error)

    async def apply_changes(self, changes: wire.Changes) -> None:
        updates = Updates()
        for change in changes.changes:
            self._add_record(updates, change.record, is_gone=change.kind == "down")
        await self._update(changes.revision, updates, self._take_rules(updates))

    async def advance_to(self, revision: Revision) -> None:
        """Apply the collected rules and a new revision in which no instance has changed."""
        await self._update(revision, {}, self._take_rules({}))

    # The hold

    def begin_hold(self) -> None:
        """Start the period during which snapshots do not remove instances."""
        self._held_since_s = time.monotonic()

    def are_held_updates_due(self) -> bool:
        return bool(self._held) and not self._is_holding()

    async def apply_held(self) -> None:
        held = self._held
        self._held = {}
        await self._update(self._site.revision, held, {})

    def _is_holding(self) -> bool:
        # A hold lasts longer while the site still expects the providers of unconfirmed instances.
        hold_s = HOLD_MAX_S if self._unconfirmed else HOLD_S
        return time.monotonic() - self._held_since_s < hold_s

    # Writing to the replica

    def _take_rules(self, updates: Updates) -> Rules:
        """Return the rules that have arrived since the previous event, and clear them.

        A service in ``updates`` for which no rule has arrived maps to None, which means no rule.
        """
        rules = self._rules
        self._rules = {}
        return dict.fromkeys(updates) | rules

    def _add_record(self, updates: Updates, record: Record, *, is_gone: bool = False) -> None:
        """Add a record to ``updates``, and update ``_held`` and ``_unconfirmed`` to match."""
        try:
            instance = validate_instance(record.instance)
        except Invalid as error:
            # Skip an invalid instance instead of failing. The remote site may run a newer Waypost
            # version that accepts values that this version rejects.
            log.debug("Skipping an invalid instance from site %s: %s", self._site.name, error)
            return

        row = None if is_gone else self._site.row_of(replace(record, instance=instance))
        updates.setdefault(instance.service, {})[instance.id] = row
        # This record is newer than a held update of the same instance.
        self._held.get(instance.service, {}).pop(instance.id, None)

        is_unconfirmed = not is_gone and is_awaited(record)
        if is_unconfirmed:
            self._unconfirmed.add((instance.service, instance.id))
        elif self._unconfirmed:
            self._unconfirmed.discard((instance.service, instance.id))

    async def _update(self, revision: Revision, updates: Updates, rules: Rules) -> None:
        """Apply updates in chunks of whole services. Only the last chunk advances the revision.

        ``Site.update`` ignores the rules of services outside its chunk, so each call gets them all.
        """
        self.changed_at_s = time.monotonic()
        chunk = Updates()
        count = 0
        for name in dict.fromkeys(itertools.chain(updates, rules)):
            if count >= _ROWS_AT_ONCE:
                self._site.update(self._site.revision, chunk, rules)
                chunk = Updates()
                count = 0
                await asyncio.sleep(0)
            rows = updates.get(name, {})
            chunk[name] = rows
            count += len(rows)

        self._site.update(revision, chunk, rules)
