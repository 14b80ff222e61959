"""Collects the load that providers report, and tells consumers the weights, round by round.

Load is not in the log, because it is worthless a second later.  Each node passes the reports of its
own clients on to the other nodes, and computes the weights for its own watchers.

A round takes longer the more work it is, and providers are told to report no faster.  So load takes
a bounded share of a node, and nothing while nobody reports.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from waypost._protocol import wire
from waypost.balance.load_weights import REPORT_S, LoadWeights
from waypost.errors import Invalid
from waypost.model import LoadReport, ServiceName

FRAMES_PER_S: Final = 5_000
ROUND_S_MAX: Final = 10.0
_INSTANCES_PER_FRAME: Final = 10
"""To weigh so many instances is about as much work as one frame."""
_BYTES_PER_FRAME: Final = 8_192
_RELAYED_MAX: Final = 1_000
_NUMBER_MAX: Final = 1e9

Listener = Callable[[bytes], None]
"""Takes the encoded weights of a service."""


class LoadRounds:
    """The load of all services, as one node knows it."""

    def __init__(self) -> None:
        self.round_s = REPORT_S
        self.relay: Callable[[list[LoadReport]], None] = lambda _: None
        """Passes reports on to the other nodes."""
        self._services: dict[ServiceName, LoadWeights] = defaultdict(LoadWeights)
        self._listeners: dict[ServiceName, set[Listener]] = {}
        self._uneven: set[ServiceName] = set()
        self._unrelayed: list[LoadReport] = []
        self._reporters: set[tuple[str, int]] = set()
        self._timer: asyncio.TimerHandle | None = None

    def listen(self, service: ServiceName, listener: Listener) -> None:
        self._listeners.setdefault(service, set()).add(listener)

    def forget(self, service: ServiceName, listener: Listener) -> None:
        listeners = self._listeners.get(service, set())
        listeners.discard(listener)
        if not listeners:
            self._listeners.pop(service, None)

    def report(self, load: LoadReport) -> None:
        """Take the report of a client of this node, about an instance that is registered."""
        for field in ("completed", "failed", "open_s", "open"):
            if not 0 <= getattr(load, field) <= _NUMBER_MAX:
                raise Invalid(
                    f"{field}: {getattr(load, field)} is outside 0 to {_NUMBER_MAX:g}: report what "
                    "happened since the last report",
                    field=field,
                )
        self.add(load)
        self._unrelayed.append(load)
        if len(self._unrelayed) == _RELAYED_MAX:
            self._relay()

    def add(self, load: LoadReport) -> None:
        """Take a valid report."""
        # One instance that makes up processes must not slow the rounds of all the others.
        self._reporters.add((load.id, load.process % 64))
        if load.service in self._listeners:
            self._services[load.service].add(load)
        if self._timer is None:
            self._begin_round()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _relay(self) -> None:
        reports, self._unrelayed = self._unrelayed, []
        if reports:
            self.relay(reports)

    def _begin_round(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self.round_s, self._end_round)

    def _end_round(self) -> None:
        self._relay()
        frames = len(self._reporters) + sum(map(self._publish, list(self._services)))
        self._reporters.clear()
        self.round_s = min(max(frames / FRAMES_PER_S, self.round_s * 0.9, REPORT_S), ROUND_S_MAX)
        self._timer = None
        if self._services:
            self._begin_round()

    def _publish(self, service: ServiceName) -> float:
        """Tell the weights unless they were even and still are; returns the work, in frames."""
        reports = self._services[service]
        weights, frames = reports.take(), len(reports) / _INSTANCES_PER_FRAME
        if weights or service in self._uneven:
            body = wire.encode(weights)
            for listener in list(self._listeners.get(service, ())):
                listener(body)
                frames += 1 + len(body) // _BYTES_PER_FRAME
        (self._uneven.add if weights else self._uneven.discard)(service)
        if not reports:
            del self._services[service]
        return frames
