"""Merges watch events into the records of a view, and computes the changes to report.

A view accepts snapshots and changes from any node and any number of connections. It reports each
change once and in order, as if there had been one uninterrupted watch. Duplicate and outdated
changes are ignored.

The view also hides a loss of the registry's data, as after the restart of an in-memory registry:

1. A snapshot arrives with a new cluster id. The view holds the instances that the snapshot lacks:
   it keeps its own records of them, and reports no removal.
2. The providers register again. That releases each such instance from the hold.
3. ``LiveView``, which has the timer, calls ``end_hold``. That removes the instances that are still
   held.

If the registry was restored from a backup, the snapshot in step 1 also lists instances whose
providers have not reconnected yet. If such an instance is callable (``is_awaited``), its record
does not release it, because that is older than the view's own record. It is set aside, and replaces
the view's record in step 3.

Invariants: Within one cluster, only ``roll_back`` decreases ``revision``. ``held`` is a subset of
the keys of ``records``.
"""

from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from waypost._base.protocol.routing.unconfirmed import is_awaited
from waypost.model import Change, ChangeKind, InstanceId, Record, Revision, ServiceName, Source

Key = tuple[ServiceName, InstanceId]

# The source of a view whose watch is connected. Such a view is a replica of the registry.
FROM_WATCH: Final[Source] = "follower"

# How long a view holds its instances after the registry has lost its data. It exceeds the maximum
# reconnection backoff, so providers have time to register again.
HOLD_S: Final = 5.0


class View:
    __slots__ = ("_set_aside", "cluster", "held", "records", "revision", "source")

    def __init__(self) -> None:
        self.records: dict[Key, Record] = {}
        self.cluster = ""
        self.revision: Revision = 0

        # The origin of the records, or None before the view is loaded.
        self.source: Source | None = None

        self.held: set[Key] = set()
        # The restored records that the last snapshot has set aside for `end_hold`. An entry stays
        # when its instance is released, so it counts only if its key is in `held`.
        self._set_aside: dict[Key, Record] = {}

    @property
    def awaits_providers(self) -> bool:
        """Whether a restored registry still waits for the provider of a usable instance."""
        is_held_instance_awaited = not self.held.isdisjoint(self._set_aside)
        return is_held_instance_awaited or any(map(is_awaited, self.records.values()))

    def resume_at(self, cluster: str) -> Revision:
        """Return the revision to resume a watch from, or 0 to request a snapshot."""
        return self.revision if cluster == self.cluster else 0

    def load(self, cluster: str, records: Sequence[Record], source: Source) -> list[Change]:
        """Fill a view that has not been loaded with cached records."""
        changes = self._set_records(records, revision=0)
        # Leave the revision at 0 so that the next watch starts with a full snapshot. The cached
        # records may be incomplete, because they can omit unhealthy instances.
        self.cluster = cluster
        self.source = source
        return changes

    def replace(self, cluster: str, revision: Revision, records: Sequence[Record]) -> list[Change]:
        """Apply a snapshot that is not older than ``resume_at``, and return the changes."""
        is_new_cluster = bool(self.cluster) and self.cluster != cluster
        if is_new_cluster:
            self.held = set(self.records)

        self._set_aside = {}
        if self.held:
            self._release_listed(records)

        changes = self._set_records(records, revision)
        self.cluster = cluster
        self.revision = revision
        self.source = FROM_WATCH
        return changes

    def _release_listed(self, records: Sequence[Record]) -> None:
        """Release the held instances that a snapshot lists, unless ``is_awaited`` is true."""
        for record in records:
            key = _key(record)
            if key not in self.held:
                continue

            if is_awaited(record):
                self._set_aside[key] = record
            else:
                self.held.remove(key)

    def apply(self, revision: Revision, changes: Iterable[Change]) -> list[Change]:
        """Apply the changes up to and including ``revision``.

        Return the changes that subscribers should receive, which excludes duplicates.
        """
        reported: list[Change] = []
        for change in changes:
            if change.revision <= self.revision:
                continue

            key = _key(change.record)
            before = self.records.get(key)
            was_held = key in self.held
            self.held.discard(key)

            if change.kind == "down":
                if before is not None:
                    del self.records[key]
                    reported.append(change)
                continue

            self.records[key] = change.record
            if was_held and before is not None and _is_same(before, change.record):
                continue  # The subscribers never learned that the registry had lost the instance.

            kind: ChangeKind = "up" if before is None else "changed"
            if change.kind == kind:
                reported.append(change)
            else:
                reported.append(msgspec.structs.replace(change, kind=kind))

        self.revision = max(self.revision, revision)
        self.source = FROM_WATCH
        return reported

    def mark_disconnected(self) -> None:
        if self.source == FROM_WATCH:
            self.source = "cache"

    def roll_back(self) -> None:
        """Accept any snapshot next, because the registry has lost the revision of this view."""
        self.revision = 0
        self.held = set(self.records)

    def keep_only(self, records: Sequence[Record]) -> list[Change]:
        """Keep only ``records``, even at the expense of held instances, and return the changes.

        This is for records that turn out, outside of a watch, not to apply, for example because the
        view now follows another service. The revision does not change.
        """
        self.held = set()
        return self._set_records(records, self.revision)

    def end_hold(self) -> list[Change]:
        """Remove the instances that are still held, and return the changes.

        If a restored record of an instance was set aside, the instance stays, with that record.
        """
        held = self.held
        set_aside = self._set_aside
        self.held = set()
        self._set_aside = {}

        remaining: list[Record] = []
        for key, record in self.records.items():
            if key not in held:
                remaining.append(record)
            elif key in set_aside:
                remaining.append(set_aside[key])
        return self._set_records(remaining, self.revision)

    def _set_records(self, records: Sequence[Record], revision: Revision) -> list[Change]:
        """Replace the records except the held ones, and return the changes.

        The removals are reported with ``revision``.
        """
        before = self.records
        after = {_key(record): record for record in records}
        for key in before:
            if key in self.held:
                after[key] = before[key]
        self.records = after
        return diff(before, after, revision)


def diff(before: dict[Key, Record], after: dict[Key, Record], revision: Revision) -> list[Change]:
    """Return the changes between two states, with additions and updates in revision order.

    Removals come last. A consumer that applies the changes in order therefore learns about new
    instances before it loses the old ones.
    """
    changes: list[Change] = []
    for key, record in after.items():
        old = before.get(key)
        if old is None:
            changes.append(Change(record.revision, "up", record, record.since_ms))
        elif old is not record and not _is_same(old, record):
            changes.append(Change(record.revision, "changed", record, record.since_ms))

    changes.sort(key=lambda change: change.revision)
    changes += [_down(record, revision) for key, record in before.items() if key not in after]
    return changes


def _down(record: Record, revision: Revision) -> Change:
    last = msgspec.structs.replace(record, why="no longer registered", cause="")
    return Change(revision, "down", last, at_ms=0)


def _is_same(old: Record, new: Record) -> bool:
    """Return True if two records differ only in bookkeeping fields, such as the revision."""
    return (
        old.instance == new.instance
        and old.health == new.health
        and (old.why, old.cause, old.has_failed_check) == (new.why, new.cause, new.has_failed_check)
        and old.suspect == new.suspect
        and old.silence == new.silence
    )


def _key(record: Record) -> Key:
    return record.instance.service, record.instance.id
