"""Store the instance records of each service."""

from collections.abc import Iterator, Mapping, ValuesView
from typing import Any

from waypost._base.protocol.native.commands import Refused
from waypost._server.catalog.history import Author
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.tables.copy_on_write import Capture, overlay
from waypost.errors import UnknownInstance, UnknownService
from waypost.model import ChangeKind, InstanceId, InstanceKey, Record, Revision, ServiceName
from waypost.model._limits import COMMANDS_PER_WRITE_MAX


class ServiceEntry(Mapping[InstanceId, Record]):
    """The records of one service by instance id. A record is decoded each time it is read.

    ``rows`` has the encoded records, and is never empty between log entries. Its order is part of
    the state, and snapshots preserve it.
    """

    __slots__ = ("name", "revision", "rows")

    def __init__(self, name: ServiceName) -> None:
        self.name = name
        self.rows: dict[InstanceId, Row] = {}

        # The revision of the latest change to the instances or the rule, including removals.
        self.revision: Revision = 0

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
        return {instance_id: unpack(row) for instance_id, row in self.rows.items()}.values()

    def copy(self) -> ServiceEntry:
        """Return a copy. The rows are immutable, so they can be shared."""
        copy = ServiceEntry(self.name)
        copy.rows = self.rows.copy()
        copy.revision = self.revision
        return copy

    def overlaid(self) -> ServiceEntry:
        copy = ServiceEntry(self.name)
        copy.rows = overlay(self.rows)
        return copy


class ServiceTable:
    """All services that have at least one instance."""

    __slots__ = (
        "author",
        "by_name",
        "captures",
        "changed",
        "changes",
        "instance_count",
        "suspects",
    )

    def __init__(self, by_name: dict[ServiceName, ServiceEntry] | None = None) -> None:
        self.by_name = {} if by_name is None else by_name

        # The instances that `Record.suspect` marks. Used as a set.
        self.suspects: dict[InstanceKey, None] = {}

        self.instance_count = sum(map(len, self.by_name.values()))

        # The snapshots in progress, which need a copy of a service before it changes.
        self.captures: list[Capture[ServiceName, ServiceEntry]] = []

        # The changes of the log entry being applied.
        self.changes: list[tuple[ServiceName, ChangeKind, Author, Row]] = []

        self.changed: dict[ServiceName, None] = {}  # The services affected by `changes`.
        self.author = Author()  # The author of the current write. Each write has its own object.

    def overlaid(self) -> ServiceTable:
        """Return a copy-on-write view of the table for the dry run of a transaction."""
        copy = ServiceTable()
        copy.by_name = overlay(self.by_name, ServiceEntry.overlaid)
        return copy

    def __len__(self) -> int:
        return len(self.by_name)

    def record(self, key: InstanceKey) -> Record:
        """Return the record of an instance, which must exist."""
        name, instance_id = key
        return unpack(self.by_name[name].rows[instance_id])

    def put(self, service: ServiceEntry, before: Record | None, record: Record) -> None:
        """Store an instance's record, replacing ``before`` if it is not None.

        If this is the service's first instance, also add the service to the table.
        """
        if service.revision != record.revision:
            self._begin_change(service, record.revision)

        instance_id = record.instance.id
        kind: ChangeKind = "changed"
        if before is None:
            kind = "up"
            if not service.rows:
                self.by_name[service.name] = service
            self.instance_count += 1

        if record.suspect:
            self.suspects[service.name, instance_id] = None
        elif self.suspects:
            self.suspects.pop((service.name, instance_id), None)

        row = pack(record)
        service.rows[instance_id] = row
        self.changes.append((service.name, kind, self.author, row))

    def merge_change(self, before: Record) -> None:
        """Hide the intermediate record ``before``, which the latest change has just replaced.

        For example, if one write has recorded "up: A" and then "changed: B", the two changes become
        "up: B". Watchers and the history then never see A. Nothing is merged if the record is
        unchanged, or if ``before`` is not among the recent changes of the current write.
        """
        changes = self.changes
        instance = before.instance
        row = pack(before)
        latest = self.by_name[instance.service].rows[instance.id]
        if row == latest:
            return

        # Limit the search, because a node's check can change any number of instances in one write.
        newest_first = range(len(changes) - 2, -1, -1)  # The last change has replaced ``before``.
        for index in newest_first[:COMMANDS_PER_WRITE_MAX]:
            name, kind, author, earlier = changes[index]
            if author is not self.author:  # This change belongs to an earlier write.
                return
            if earlier == row:
                changes.pop()
                changes[index] = name, kind, author, latest
                return

    def remove(self, service: ServiceEntry, last: Record) -> None:
        """Remove an instance. ``last`` is its final record, with the reason for the removal."""
        self._begin_change(service, last.revision)
        del service.rows[last.instance.id]
        self.suspects.pop((service.name, last.instance.id), None)
        self.instance_count -= 1
        if not service.rows:
            del self.by_name[service.name]
        self.changes.append((service.name, "down", self.author, pack(last)))

    def touch(self, name: ServiceName, revision: Revision) -> None:
        """Record a change that affects a service but none of its records."""
        service = self.by_name.get(name)
        if service is not None:
            self._begin_change(service, revision)
        self.changed[name] = None

    def _begin_change(self, service: ServiceEntry, revision: Revision) -> None:
        """Prepare a service for modification by the current log entry."""
        if self.captures:
            for capture in self.captures:
                capture.keep(service.name)
        service.revision = revision
        self.changed[service.name] = None


def key_of(record: Record) -> InstanceKey:
    return record.instance.service, record.instance.id


def not_registered(services: ServiceTable, name: ServiceName, instance_id: InstanceId) -> Refused:
    if name in services.by_name:
        return Refused(
            UnknownInstance.code,
            f"The service {name!r} has no instance {instance_id!r}. The instance was removed or "
            "never registered.",
        )
    return Refused(
        UnknownService.code,
        f"The service {name!r} has no instances. Check the name, or register an instance first.",
    )
