"""Checks the blocking gRPC calls that may be hedged, and cancels those that have lost the race.

A blocking gRPC call cannot wait in slices, and gRPC's public API cannot cancel it. ``future()``
could do both, but starts a thread for each call and needs 80% more CPU time. One thread therefore
runs the checks for all calls, and cancels a call through its handle in gRPC's core.
"""

import threading
from math import inf
from time import monotonic
from typing import Any, Final

from waypost._calls.sync_call import LostRace, Side, current_side
from waypost._client.forks import after_fork
from waypost.integrations.grpc._internals import cancel

_IDLE_S: Final = 10.0
"""How long the thread waits for another call before it exits, so that it is rarely restarted."""


class _Watchdog:
    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        self._due: dict[Side, tuple[float, Any]] = {}
        """The time of the next check, and the handle of the open attempt, for each side."""
        self._lock = threading.Lock()
        self._changed = threading.Condition(self._lock)
        self._wakes_s = inf
        self._is_running = False

    def add(self, side: Side, handle: Any) -> None:
        due_s = monotonic() + _check(side, handle)
        with self._lock:
            self._due[side] = due_s, handle
            if not self._is_running:
                try:
                    threading.Thread(target=self._run, name="waypost-hedges", daemon=True).start()
                except RuntimeError:  # The interpreter is exiting, so the call is not hedged.
                    return
                self._is_running = True
            elif due_s < self._wakes_s:
                self._changed.notify()

    def remove(self, side: Side) -> None:
        with self._lock:
            self._due.pop(side, None)

    def _run(self) -> None:
        with self._lock:
            try:
                while self._due or self._wait(monotonic() + _IDLE_S) or self._due:
                    for side, (due_s, handle) in self._due.items():
                        if due_s <= monotonic():
                            self._due[side] = monotonic() + _check(side, handle), handle
                    if self._due:
                        self._wait(min(due_s for due_s, _ in self._due.values()))
            finally:
                self._is_running = False

    def _wait(self, until_s: float) -> bool:
        self._wakes_s = until_s
        return self._changed.wait(until_s - monotonic())


def _check(side: Side, handle: Any) -> float:
    """Check one side of a call, and return the time until its next check."""
    try:
        return side.call.check(side.is_hedge)
    except LostRace:
        cancel(handle, "Another attempt has won.")
        return _IDLE_S


watchdog: Final = _Watchdog()
after_fork(watchdog.forget)


def watch(handle: Any) -> None:
    """Have the watchdog check a blocking call that has just started, if it may be hedged."""
    if (side := current_side.get()) is not None:
        watchdog.add(side, handle)
