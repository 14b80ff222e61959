"""Send the traffic reports of a node's own clients to its peers, in batches."""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._protocol.reports.traffic import TrafficReport

RELAY_S: Final = 0.5
"""How long reports are collected before they are relayed in one message."""
_RELAYED_ROWS_MAX: Final = 2_000
"""The number of rows at which reports are relayed at once, which keeps the messages small."""


class RelayedReport(msgspec.Struct, array_like=True, gc=False):
    """A client's report as it is sent to the peers. ``received_s`` is on the sender's clock."""

    identity: str
    received_s: float
    report: TrafficReport
    machine: str = ""


decode_relayed: Final = msgspec.msgpack.Decoder(tuple[float, list[RelayedReport]]).decode
"""Decode a batch into the time at which it was sent, on the sender's clock, and its reports."""


class ReportRelay:
    """The reports that have not been sent to the peers yet."""

    def __init__(self, broadcast: Callable[[bytes], object], now_s: Callable[[], float]) -> None:
        self._broadcast = broadcast
        self._now_s = now_s
        self._reports: list[RelayedReport] = []
        self._rows = 0
        self._timer: asyncio.TimerHandle | None = None

    def add(self, report: RelayedReport, rows: int) -> None:
        """Queue a report. ``rows`` is its size, in which the counts of one instance are a row."""
        self._reports.append(report)
        self._rows += rows
        if self._rows >= _RELAYED_ROWS_MAX:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(RELAY_S, self.flush)

    def flush(self) -> None:
        """Send the queued reports now."""
        if self._timer is not None:
            self._timer.cancel()
        reports = self._reports
        self._reports = []
        self._rows = 0
        self._timer = None
        if reports:
            self._broadcast(msgspec.msgpack.encode((self._now_s(), reports)))
