"""Decides when to list the sockets of a running program again, which reads all its processes."""

from time import monotonic
from typing import Final

from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.sockets import Listening

_FIRST_PAUSE_S: Final = 2.0
_PAUSE_S_MAX: Final = 60.0


class ScanSchedule:
    """The times of repeated scans. Scans are slow, so each pause is twice the previous one.

    A scan is also due as soon as the awaited port opens. Testing one port is cheap, but only a scan
    shows whether that port is the program's.
    """

    def __init__(self, awaited_port: int | None) -> None:
        self._awaited_port = awaited_port
        self._was_port_open = False
        self._pause_s = _FIRST_PAUSE_S
        self._due_s = 0.0  # The first scan is due at once.

    def is_due(self) -> bool:
        return self._has_port_opened() or monotonic() >= self._due_s

    def plan_next(self) -> None:
        self._due_s = monotonic() + self._pause_s
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)

    def _has_port_opened(self) -> bool:
        """Test the awaited port, and return True if it has opened since the previous test."""
        if self._awaited_port is None:
            return False

        was_open = self._was_port_open
        self._was_port_open = not is_closed(Listening("", self._awaited_port))
        return self._was_port_open and not was_open
