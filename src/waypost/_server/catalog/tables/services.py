"""Store the instance records of each service.

An *orphan* is an instance whose session has expired, but whose eviction was delayed by the rate
limit.
"""

from collections.abc import Iterator, Mapping, ValuesView
from typing import Any

from msgspec.structs import replace

from waypost._protocol.commands import Refused
from waypost._protocol.unconfirmed import is_unconfirmed, with_mark
from waypost._server.catalog.capture import Capture
from waypost._server.catalog.eviction import Bucket, take_budget
from waypost._server.catalog.history import Author, EntryChanges
from waypost._server.catalog.overlay import overlay
from waypost._server.catalog.rows import Row, pack, unpack
from waypost.errors import UnknownService
from waypost.model import (
    ChangeKind,
    InstanceId,
    InstanceKey,
    Record,
    Revision,
    ServiceName,
    split_lane,
)
from waypost.model._limits import COMMANDS_PER_WRITE_MAX


class ServiceEntry(Mapping[InstanceId, Record]):
    """The records of one service by instance id. A record is decoded each time it is read.

    The order of ``rows`` and of ``orphans`` is part of the state, and snapshots preserve it.

    Invariants:

    - ``orphans`` contains exactly the instances whose session has expired, but whose eviction the
      rate limit delays, oldest first. Their records are suspect and have no session.
    - ``rows`` is never empty between log entries.
    """

    __slots__ = ("bucket", "name", "orphans", "revision", "rows")

    def __init__(self, name: ServiceName) -> None:
        self.name = name
        self.rows: dict[InstanceId, Row] = {}
        self.revision: Revision = 0
        """The revision of the latest change to the instances or the rule, including removals."""
        self.orphans: dict[InstanceId, bool] = {}
        self.bucket: Bucket | None = None
        """The service's remaining eviction budget. None means a full budget."""

    def __getitem__(self, instance_id: InstanceId) -> Record:
        return unpack(self.rows[instance_id])

    def __contains__(self, instance_id: object) -> bool:
        return instance_id in self.rows

    def __iter__(self) -> Iterator[InstanceId]:
        return iter(self.rows)

    def __len__(self) -> int:
        return len(self.rows)

    def get(self, key: InstanceId, default: Any = None) -> Record | Any:
        row = self.rows.get(key)
        return default if row is None else unpack(row)

    def values(self) -> ValuesView[Record]:
        """Decode all records once, so that the result can be iterated repeatedly."""
        return dict(enumerate(map(unpack, self.rows.values()))).values()

    def copy(self) -> "ServiceEntry":
        """Return a copy. The rows and the bucket are immutable, so they can be shared."""
        copy = ServiceEntry(self.name)
        copy.rows, copy.revision = self.rows.copy(), self.revision
        copy.orphans, copy.bucket = self.orphans.copy(), self.bucket
        return copy

    def overlaid(self) -> "ServiceEntry":
        copy = ServiceEntry(self.name)
        copy.rows, copy.orphans = overlay(self.rows), overlay(self.orphans)
        return copy


class ServiceTable:
    """All services that have at least one instance.

    Invariants:

    - ``instance_count`` and ``orphan_count`` are the totals over all services.
    - ``orphaned`` contains exactly the services that have orphans.
    """

    __slots__ = (
        "author",
        "by_name",
        "captures",
        "changed",
        "changes",
        "instance_count",
        "lanes",
        "orphan_count",
        "orphaned",
    )

    def __init__(self, by_name: dict[ServiceName, ServiceEntry] | None = None) -> None:
        self.by_name = by_name = {} if by_name is None else by_name
        self.orphaned = {name: each for name, each in by_name.items() if each.orphans}
        self.orphan_count = sum(len(each.orphans) for each in self.orphaned.values())
        self.instance_count = sum(map(len, by_name.values()))
        self.lanes: dict[ServiceName, tuple[str, ...]] = {}
        """The sorted lanes that have instances, for each service that has such a lane."""
        for name in by_name:
            self._index_lane(name)
        self.captures: list[Capture[ServiceName, ServiceEntry]] = []
        self.changes = EntryChanges().changes
        """The changes made so far by the log entry being applied."""
        self.changed: dict[ServiceName, None] = {}
        """The services affected by ``changes``."""
        self.author = Author()
        """The author of the write being applied. Each write has its own object."""

    def overlaid(self) -> "ServiceTable":
        copy = ServiceTable()
        copy.by_name = overlay(self.by_name, ServiceEntry.overlaid)
        copy.orphaned = overlay(self.orphaned)
        copy.lanes = overlay(self.lanes)
        return copy

    def __len__(self) -> int:
        return len(self.by_name)

    def record(self, key: InstanceKey) -> Record:
        """Return the record of an instance, which must exist."""
        return unpack(self.by_name[key[0]].rows[key[1]])

    def put(self, service: ServiceEntry, before: Record | None, record: Record) -> None:
        """Store an instance's record, replacing ``before`` if it is not None.

        If this is the service's first instance, also add the service to the table. An unconfirmed
        instance stays unconfirmed for as long as it is suspect.
        """
        if service.revision != record.revision:
            self._begin_change(service, record.revision)
        instance_id = record.instance.id
        kind: ChangeKind = "changed"
        if before is None:
            kind = "up"
            if not service.rows:
                self.by_name[service.name] = service
                self._index_lane(service.name)
            self.instance_count += 1
        elif before.suspect or record.suspect:
            if record.suspect and is_unconfirmed(before):
                record = replace(record, why=with_mark(record.why))
            # The instances of a silent agent are also suspect without a session, but never had one.
            was_orphan = instance_id in service.orphans
            had_session = was_orphan or bool(before.session)
            if was_orphan != (had_session and record.suspect and not record.session):
                (self._drop_orphan if was_orphan else self._add_orphan)(service, instance_id)
        service.rows[instance_id] = row = pack(record)
        self.changes.append((service.name, kind, self.author, row))

    def merge_change(self, before: Record) -> None:
        """Merge the change that has just replaced ``before`` into the change that stored it.

        Watchers and the history then never see ``before``. Nothing is merged if the record is
        unchanged, or if ``before`` is not among the recent changes of the current write.
        """
        changes, instance = self.changes, before.instance
        row, latest = pack(before), self.by_name[instance.service].rows[instance.id]
        if row == latest:
            return
        # Limit the search, because a node's check can change any number of instances in one write.
        for index in range(len(changes) - 2, -1, -1)[:COMMANDS_PER_WRITE_MAX]:
            name, kind, author, earlier = changes[index]
            if author is not self.author:
                return
            if earlier == row:
                changes.pop()
                changes[index] = name, kind, author, latest
                return

    def remove(self, service: ServiceEntry, last: Record) -> None:
        """Remove an instance.

        ``last`` is the instance's final record, which contains the reason for the removal.
        """
        self._begin_change(service, last.revision)
        del service.rows[last.instance.id]
        if last.instance.id in service.orphans:
            self._drop_orphan(service, last.instance.id)
        self.instance_count -= 1
        if not service.rows:
            del self.by_name[service.name]
            self._index_lane(service.name)
        self.changes.append((service.name, "down", self.author, pack(last)))

    def touch(self, name: ServiceName, revision: Revision) -> None:
        """Record a change that affects a service but none of its records."""
        if (service := self.by_name.get(name)) is not None:
            self._begin_change(service, revision)
        self.changed[name] = None

    def take_evictions(self, service: ServiceEntry, wanted: int, now_ms: int) -> int:
        """Return how many of the ``wanted`` evictions the service's rate limit allows now.

        The allowed evictions are deducted from the service's token bucket.
        """
        self.keep(service)
        granted, service.bucket = take_budget(service.bucket, len(service.rows), wanted, now_ms)
        return granted

    def _begin_change(self, service: ServiceEntry, revision: Revision) -> None:
        """Prepare a service for modification by the current log entry."""
        if self.captures:
            self.keep(service)
        service.revision = revision
        self.changed[service.name] = None

    def keep(self, service: ServiceEntry) -> None:
        """Save a copy of a service for all snapshots in progress.

        Call this method before modifying the service.
        """
        for capture in self.captures:
            capture.keep(service.name)

    def _index_lane(self, name: ServiceName) -> None:
        """Update ``lanes`` after a name has been added to the table or removed from it."""
        service, lane = split_lane(name)
        if lane:
            others = [each for each in self.lanes.get(service, ()) if each != lane]
            if lanes := ([*others, lane] if name in self.by_name else others):
                self.lanes[service] = tuple(sorted(lanes))
            else:
                del self.lanes[service]

    def _add_orphan(self, service: ServiceEntry, instance_id: InstanceId) -> None:
        service.orphans[instance_id] = True
        self.orphaned[service.name] = service
        self.orphan_count += 1

    def _drop_orphan(self, service: ServiceEntry, instance_id: InstanceId) -> None:
        del service.orphans[instance_id]
        if not service.orphans:
            del self.orphaned[service.name]
        self.orphan_count -= 1


def key_of(record: Record) -> InstanceKey:
    """Return the (service, id) key of a record's instance."""
    return record.instance.service, record.instance.id


def unknown_service(name: ServiceName) -> Refused:
    """Build the error for a command that refers to a service that has no instances."""
    return Refused(
        UnknownService.code,
        f"The service {name!r} has no instances. Check the name, or register an instance first.",
    )
