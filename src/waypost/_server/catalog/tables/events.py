"""The most recent user events."""

from collections import deque
from typing import Final

import msgspec

from waypost.model import Revision

EVENTS_MAX: Final = 256
"""The number of recent events to keep. Consul keeps the same number."""


class UserEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event that a user broadcast through the registry."""

    id: str
    name: str
    payload: bytes
    node: str
    service: str
    tag: str
    number: int
    """The sequence number of the event, starting at 1."""
    revision: Revision


class EventLog:
    """The most recent events, oldest first, and the total number of events ever fired."""

    __slots__ = ("count", "latest")

    def __init__(self) -> None:
        self.latest: deque[UserEvent] = deque(maxlen=EVENTS_MAX)
        self.count = 0
