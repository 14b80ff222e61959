"""Services: the records of their instances, and those that wait for eviction."""

from waypost.catalog.capture import Capture
from waypost.catalog.eviction import Bucket, draw
from waypost.commands import Refused
from waypost.errors import UnknownService
from waypost.model import Change, ChangeKind, InstanceId, InstanceKey, Record, Revision, ServiceName


class ServiceEntry:
    """What the catalog holds under one name.

    Invariants: ``orphans`` are exactly the records for which ``is_orphan`` holds, the one that has
    waited longest first; ``records`` is never empty between two entries of the log.  Both orders
    are part of the state: a snapshot keeps them.
    """

    __slots__ = ("bucket", "name", "orphans", "records", "revision")

    def __init__(self, name: ServiceName) -> None:
        self.name = name
        self.records: dict[InstanceId, Record] = {}
        self.revision: Revision = 0
        """Of the latest change of any of its instances, one that is gone included."""
        self.orphans: dict[InstanceId, None] = {}
        self.bucket: Bucket | None = None
        """How many instances it may still lose to eviction."""

    def copy(self) -> "ServiceEntry":
        """Copy it: its records and its bucket are immutable."""
        copy = ServiceEntry(self.name)
        copy.records, copy.revision = self.records.copy(), self.revision
        copy.orphans, copy.bucket = self.orphans.copy(), self.bucket
        return copy


class ServiceTable:
    """All services that have an instance.

    Invariants: ``instance_count`` and ``orphan_count`` count the instances and orphans of all
    services; ``orphaned`` has exactly the services with orphans.
    """

    __slots__ = (
        "by_name",
        "captures",
        "changed",
        "changed_by",
        "instance_count",
        "orphan_count",
        "orphaned",
    )

    def __init__(self, by_name: dict[ServiceName, ServiceEntry] | None = None) -> None:
        self.by_name = by_name = {} if by_name is None else by_name
        self.orphaned = {name: each for name, each in by_name.items() if each.orphans}
        self.orphan_count = sum(len(each.orphans) for each in self.orphaned.values())
        self.instance_count = sum(len(each.records) for each in by_name.values())
        self.captures: list[Capture[ServiceName, ServiceEntry]] = []
        self.changed: dict[ServiceName, list[Change]] = {}
        """What the entry of the log that is being applied changed: what watchers are told."""
        self.changed_by = ""
        """The identity whose write is being applied, if it has one."""

    def __len__(self) -> int:
        return len(self.by_name)

    def record(self, key: InstanceKey) -> Record:
        """Look up an instance that is there."""
        return self.by_name[key[0]].records[key[1]]

    def put(
        self, service: ServiceEntry, before: Record | None, record: Record, now_ms: int
    ) -> None:
        """Add a record to a service, which may be new, or replace the one ``before``."""
        if self.captures:
            self._keep(service)
        instance_id = record.instance.id
        kind: ChangeKind = "changed"
        if before is None:
            kind = "up"
            if not service.records:
                self.by_name[service.name] = service
            self.instance_count += 1
        elif before.suspect or record.suspect:
            was_orphan = is_orphan(before)
            if was_orphan != is_orphan(record):
                (self._drop_orphan if was_orphan else self._add_orphan)(service, instance_id)
        service.records[instance_id] = record
        service.revision = record.revision
        change = Change(record.revision, kind, record, now_ms, self.changed_by)
        self.changed.setdefault(service.name, []).append(change)

    def remove(self, service: ServiceEntry, last: Record, now_ms: int) -> None:
        """Remove an instance; ``last`` is its record with the reason why it went."""
        self._keep(service)
        before = service.records.pop(last.instance.id)
        if is_orphan(before):
            self._drop_orphan(service, last.instance.id)
        self.instance_count -= 1
        if not service.records:
            del self.by_name[service.name]
        service.revision = last.revision
        change = Change(last.revision, "down", last, now_ms, self.changed_by)
        self.changed.setdefault(service.name, []).append(change)

    def draw(self, service: ServiceEntry, wanted: int, now_ms: int) -> int:
        """Tell how many of the ``wanted`` evictions may happen now, and take them into account."""
        self._keep(service)
        granted, service.bucket = draw(service.bucket, len(service.records), wanted, now_ms)
        return granted

    def _keep(self, service: ServiceEntry) -> None:
        """A service is about to change: let whoever reads a capture have it as it was."""
        for capture in self.captures:
            capture.keep(service.name)

    def _add_orphan(self, service: ServiceEntry, instance_id: InstanceId) -> None:
        service.orphans[instance_id] = None
        self.orphaned[service.name] = service
        self.orphan_count += 1

    def _drop_orphan(self, service: ServiceEntry, instance_id: InstanceId) -> None:
        del service.orphans[instance_id]
        if not service.orphans:
            del self.orphaned[service.name]
        self.orphan_count -= 1


def is_orphan(record: Record) -> bool:
    """Whether its session is over and only the eviction guard keeps it.

    Only a session makes a suspect, so one without a session has lost it.
    """
    return record.suspect and not record.session


def key_of(record: Record) -> InstanceKey:
    """Which instance it is, over all of its incarnations."""
    return record.instance.service, record.instance.id


def unknown_service(name: ServiceName) -> Refused:
    """Refuse what names a service without instances."""
    return Refused(
        UnknownService.code,
        f"service: {name!r} has no instance: register one first, or check the name",
    )
