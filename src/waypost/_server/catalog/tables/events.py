"""The most recent user events."""

from collections import deque
from typing import Final

import msgspec

from waypost.model import Revision

EVENTS_MAX: Final = 256  # Consul keeps the same number of recent events.


class UserEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    id: str
    name: str
    payload: bytes
    node: str
    service: str
    tag: str
    number: int  # Events are numbered in sequence, from 1.
    revision: Revision


class EventLog:
    def __init__(self) -> None:
        self.latest: deque[UserEvent] = deque(maxlen=EVENTS_MAX)  # Oldest first.
        self.count = 0  # All events that were ever fired.
