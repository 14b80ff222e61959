"""Select the instances of a delta, the Eureka response that lists the recent changes.

A delta is built from the catalog's history. Two kinds of instances change their status without an
entry in the history, and are added as modified:

- The status of a suspect instance, which may have failed, depends on the other instances of its
  service. It is reported whenever any instance of that service changes.
- A traffic split can change the status of any instance. All instances of a service are reported
  until its ``ApplicationView.list_all_until_ms``.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from waypost._compat.eureka.application_view import ApplicationView
from waypost._compat.eureka.bodies import Action
from waypost._server.catalog.rows import Row
from waypost._server.catalog.rows import pack as pack_row
from waypost._server.catalog.tables.services import key_of
from waypost._server.runtime.chunking import cooperatively, list_cooperatively
from waypost.model import Change, ChangeKind, InstanceId, ServiceName

_ACTIONS: Final[dict[ChangeKind, Action]] = {
    "up": "ADDED",
    "changed": "MODIFIED",
    "down": "DELETED",
}


class DeltaEntry(msgspec.Struct, frozen=True, gc=False):
    service: ServiceName
    instance_id: InstanceId
    action: Action
    last_row: Row | None = None
    """The instance's last record, encoded. Only the entries from the history have one."""


async def recent_changes(
    history: Iterator[Change], views: dict[ServiceName, ApplicationView], now_ms: int
) -> list[DeltaEntry]:
    """Return one entry for each instance that has changed, or whose status may have changed."""
    # Records are stored encoded, because freeing many decoded records at once blocks the loop.
    latest: dict[tuple[ServiceName, InstanceId], DeltaEntry] = {}
    async for change in cooperatively(history):
        key = key_of(change.record)
        latest[key] = DeltaEntry(*key, _ACTIONS[change.kind], pack_row(change.record))
    entries = await list_cooperatively(latest.values())

    changed_services = {service for service, _ in latest}
    async for service, view in cooperatively(views.items()):
        lists_all = now_ms < view.list_all_until_ms
        if not lists_all and service not in changed_services:
            continue
        async for instance_id, instance in cooperatively(view.instances.items()):
            if (lists_all or instance.is_suspect) and (service, instance_id) not in latest:
                entries.append(DeltaEntry(service, instance_id, "MODIFIED"))
    return entries


def all_as_added(views: dict[ServiceName, ApplicationView]) -> Iterator[DeltaEntry]:
    """Yield every instance as added. Use this if the history is too short for a delta."""
    for service, view in views.items():
        for instance_id in view.instances:
            yield DeltaEntry(service, instance_id, "ADDED")
