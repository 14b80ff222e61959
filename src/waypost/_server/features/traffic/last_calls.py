"""Remember the last call to each instance, and tell an idle instance from an unmeasured one.

A client without calls sends no reports, so silence alone proves nothing. An instance counts as idle
only if someone would have reported a call: its own provider, or callers that go on reporting their
calls to other instances.
"""

from collections.abc import Callable
from math import inf
from typing import Final

import msgspec

from waypost._base.protocol.native.diagnostics import LastCall, Witness
from waypost._base.protocol.reports.traffic import InstanceCounts, TrafficSource
from waypost._server.catalog.state import Catalog
from waypost._server.features.traffic.slots import SLOT_S, WINDOW_SLOTS, TrafficClock
from waypost._server.runtime.chunking import Steps
from waypost.model import InstanceId, Record, Revision, ServiceName

# How long a caller's report counts as evidence of what the callers can see. The interval between
# reports is added to it.
_RECENT_S: Final = WINDOW_SLOTS * SLOT_S

# The time between two searches for the entries of removed instances.
_EXPIRY_INTERVAL_S: Final = 60


class _Instance(msgspec.Struct, gc=False):
    called_s: float = -inf  # The time of the latest report with an attempt.
    # The incarnation that has reported its own requests. The next one may have no server hook.
    provider: int | None = None
    # The service's revision when `provider` was set. Until it changes, no record is decoded.
    checked_revision: Revision | None = None
    # Whether a TCP proxy has connected. Such a connection can carry unseen calls for days.
    has_connections: bool = False


class _Service(msgspec.Struct, gc=False):
    instances: dict[InstanceId, _Instance] = {}

    # The time of the latest report of a caller that sees which instance gets each call.
    named_s: float = -inf

    # The time of the latest report of a caller that does not see which instance gets each call.
    unnamed_s: float = -inf

    # The time of the latest partial or dropped report, which may hide calls to any instance.
    missed_s: float = -inf


class LastCalls:
    """The last call to each instance, for as long as it is registered."""

    def __init__(
        self, catalog: Callable[[], Catalog], clock: TrafficClock, is_cut_off: Callable[[], bool]
    ) -> None:
        self._is_cut_off = is_cut_off
        self._catalog = catalog
        self._clock = clock
        self._services: dict[ServiceName, _Service] = {}
        # The time since which this node has been running and receiving its peers' reports.
        self._connected_s = clock.now_s()
        self._last_expiry_s = self._connected_s

    def tick(self) -> None:
        """Restart the quiet period of every instance while the node has no quorum."""
        if self._is_cut_off():
            self._connected_s = self._clock.now_s()

    def note_missed(self, name: ServiceName, at_s: float) -> None:
        """Restart the quiet period of a service's instances, because calls were not reported."""
        if self._catalog().service(name):
            service = self._services.setdefault(name, _Service())
            service.missed_s = max(service.missed_s, at_s)

    def add(
        self,
        reporter_kind: TrafficSource,
        name: ServiceName,
        rows: list[InstanceCounts],
        now_s: float,
    ) -> None:
        """Note the attempts of a report, in which the ids of unknown instances are ""."""
        service = self._services.get(name) or self._services.setdefault(name, _Service())
        revision = self._catalog().service_revision(name) if reporter_kind == "provider" else None
        for row in rows:
            if reporter_kind == "tcp" or (reporter_kind != "provider" and not row.id):
                service.unnamed_s = max(service.unnamed_s, now_s)
            elif reporter_kind != "provider":
                service.named_s = max(service.named_s, now_s)
            if not row.id:
                continue

            instance = service.instances.get(row.id)
            if instance is None:
                instance = service.instances[row.id] = _Instance()
            instance.called_s = max(instance.called_s, now_s)
            if reporter_kind == "tcp":
                instance.has_connections = True
            elif reporter_kind == "provider" and instance.checked_revision != revision:
                instance.checked_revision = revision
                record = (self._catalog().service(name) or {}).get(row.id)
                instance.provider = record.instance.incarnation if record else None

    def of(self, name: ServiceName, silence_s: float) -> Steps[list[tuple[Record, LastCall]]]:
        """Return the instances that have had a call or are idle.

        ``silence_s`` is the time within which every call is reported.
        """
        service = self._services.get(name)
        if service is None:
            return []

        self.tick()  # The node may have lost its quorum since the last tick.
        found: list[tuple[Record, LastCall]] = []
        records = self._catalog().service(name) or {}
        for instance_id in list(records):
            if (record := records.get(instance_id)) is not None:
                instance = service.instances.get(instance_id) or _Instance()
                idle_by = self._idle_by(service, instance, record, silence_s)
                was_called = instance.called_s > -inf
                time_ms = self._clock.unix_ms(instance.called_s) if was_called else None
                if was_called or idle_by:
                    found.append((record, LastCall(instance_id, time_ms, idle_by)))
            yield
        return found

    def _idle_by(
        self, service: _Service, instance: _Instance, record: Record, silence_s: float
    ) -> Witness | None:
        """Return who shows that an instance is idle, or None if it is called or nobody knows."""
        now_s = self._clock.now_s()
        quiet_since_s = max(instance.called_s, service.missed_s, self._connected_s)
        if now_s - quiet_since_s <= silence_s or instance.has_connections:
            return None
        if instance.provider == record.instance.incarnation and not record.suspect:
            return "provider"

        recent_s = now_s - _RECENT_S - silence_s
        if service.unnamed_s > recent_s:
            return None
        # Callers whose reports end together with the instance's may merely have stopped reporting.
        return "callers" if service.named_s > max(recent_s, quiet_since_s + silence_s / 2) else None

    def expire(self) -> Steps[None]:
        """Forget the instances that are no longer registered."""
        now_s = self._clock.now_s()
        if now_s - self._last_expiry_s < _EXPIRY_INTERVAL_S:
            return
        self._last_expiry_s = now_s

        for name, service in list(self._services.items()):
            for instance_id in list(service.instances):
                if instance_id not in (self._catalog().service(name) or {}):
                    service.instances.pop(instance_id, None)
                yield
            if not self._catalog().service(name):
                self._services.pop(name, None)
            yield
