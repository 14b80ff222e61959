"""The most recent user events."""

from collections import deque
from typing import Final

import msgspec

from waypost.model import Revision

EVENTS_MAX: Final = 256  # The number of recent events to keep. Consul keeps the same number.


class UserEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    name: str
    payload: bytes
    node: str
    service: str
    tag: str
    number: int  # The sequence number of the event, starting at 1.
    revision: Revision


class EventLog:
    def __init__(self) -> None:
        # The most recent events, oldest first.
        self.latest: deque[UserEvent] = deque(maxlen=EVENTS_MAX)

        self.count = 0  # The number of events that were ever fired.
