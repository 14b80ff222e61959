"""Apply the command that broadcasts a user event."""

from waypost._base.protocol.native.commands import FireEvent, Outcome
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.events import UserEvent


def fire_event(catalog: Catalog, command: FireEvent) -> Outcome:
    events = catalog.events
    events.count += 1
    events.latest.append(
        UserEvent(
            command.id,
            command.name,
            command.payload,
            command.node,
            command.service,
            command.tag,
            events.count,
            catalog.revision,
        )
    )
    catalog.applied.touch().events = True
    return events.count
