"""Restore an instance when another connection replaces it and later deregisters it.

Several connections can register the same address, for example workers that share a port, or the old
and the new process during a restart. Nacos stores a separate instance for each connection. Waypost
stores one record, which belongs to the most recent connection. The other connections remain on
standby and register the instance again when that record is removed or becomes suspect.
"""

from collections.abc import Callable

from msgspec.structs import replace

from waypost._compat.nacos.names import NacosName, name_of
from waypost._compat.nacos.registrations import BATCH_MAX
from waypost._protocol.native.commands import Register
from waypost._server.catalog.rows import Records
from waypost._server.registry.reads.watcher import ChangeBatch
from waypost._server.registry.views.interface import ReadView
from waypost.model import InstanceId, Record, ServiceName


class Standby:
    """Tracks the instances that a connection registered and another connection has replaced.

    This class watches the services of those instances and calls ``on_change`` when an instance may
    need to be registered again. The caller then gets the registration commands from ``take_due``.
    """

    is_slow = False
    """Part of the watcher interface, like the ``send_*`` methods. This class has no buffer."""

    def __init__(self, reads: ReadView, on_change: Callable[[], None]) -> None:
        self._reads = reads
        self._on_change = on_change
        self._records: dict[InstanceId, Record] = {}
        self._stop_watch: dict[ServiceName, Callable[[], None]] = {}
        self._is_notification_pending = False
        """Whether ``on_change`` has been called since the last ``take_due``."""

    def add(self, record: Record) -> None:
        if len(self._records) < BATCH_MAX:
            self._records[record.instance.id] = record
            self._changed()

    def forget(self, instance_id: InstanceId) -> bool:
        """Stop tracking an instance. Return True if the instance was being tracked."""
        return self._records.pop(instance_id, None) is not None

    def forget_service(self, name: NacosName, but: set[InstanceId]) -> None:
        """Stop tracking the instances of a service, except for those in ``but``."""
        for instance_id in self._records.keys() - but:
            if name_of(self._records[instance_id].instance) == name:
                self.forget(instance_id)

    def close(self) -> None:
        self._records.clear()
        self._update_watches()

    def take_due(self) -> list[Register]:
        """Return registration commands for the tracked instances that no connection holds."""
        self._is_notification_pending = False
        due: list[Register] = []
        for instance_id, own in list(self._records.items()):
            current = self._reads.catalog.find(own.instance.service, instance_id)
            if current is None or current.suspect:
                instance = replace(own.instance, incarnation=0)
                due.append(Register(instance, own.session, own.health, own.why, own.cause))
                self.forget(instance_id)
            elif current.session == own.session:
                self.forget(instance_id)
            elif _was_drained_by_others(own) and current.health != "draining":
                # The instance is no longer draining in the catalog. Update the saved record, so
                # that a later re-registration does not put the instance back into the draining
                # state.
                self._records[instance_id] = replace(own, health="passing", why="", cause="")

        self._update_watches()
        return due

    def _update_watches(self) -> None:
        services = {record.instance.service for record in self._records.values()}
        for service in self._stop_watch.keys() - services:
            stop = self._stop_watch.pop(service)
            stop()
        for service in services - self._stop_watch.keys():
            self._stop_watch[service] = self._reads.listen(service, self)

    def _changed(self) -> None:
        if not self._is_notification_pending:
            self._is_notification_pending = True
            self._on_change()

    def send_snapshot(self, revision: int, records: Records) -> None:  # noqa: ARG002
        self._changed()

    def send_changes(self, batch: ChangeBatch) -> None:
        if any(change.record.instance.id in self._records for change in batch.changes):
            self._changed()

    def send_bookmark(self, revision: int) -> None:
        pass


def _was_drained_by_others(record: Record) -> bool:
    """Return True if an instance is draining although its own client has not disabled it."""
    return record.health == "draining" and record.cause != "nacos_disabled"
