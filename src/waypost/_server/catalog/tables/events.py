"""The most recent user events."""

from collections import deque
from typing import Final

import msgspec

from waypost.model import Revision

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
