"""Events: what somebody told everybody; the latest ones are kept."""

from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from waypost._protocol.commands import FireEvent, Outcome
from waypost.model import Revision

if TYPE_CHECKING:
    from waypost._server.catalog.state import Catalog

EVENTS_MAX: Final = 256


class UserEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One event."""

    id: str
    name: str
    payload: bytes
    node: str
    service: str
    tag: str
    number: int
    revision: Revision


class EventLog:
    """The latest events, the oldest first, and how many there ever were."""

    __slots__ = ("count", "latest")

    def __init__(self) -> None:
        self.latest: deque[UserEvent] = deque(maxlen=EVENTS_MAX)
        self.count = 0


def fire_event(catalog: "Catalog", command: FireEvent) -> Outcome:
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
