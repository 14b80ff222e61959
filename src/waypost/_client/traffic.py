"""Counts a client's attempts, and reports them to the registry.

The first attempt after a report starts the timer for the next one, so an idle client has no timer.
A report that cannot be sent is dropped, because it would look like a burst of traffic later.

Counting takes no lock, because it also runs in finalizers. CPython does not switch threads within
``attempts[key] += 1``, so no attempt is lost when the client loop replaces the dictionary.
"""

import asyncio
import logging
import os
from collections import defaultdict
from contextlib import suppress
from typing import Final

from waypost._client.channel import Channel
from waypost._client.consumer_name import own_name
from waypost._protocol import wire
from waypost._protocol.traffic import (
    REPORT_S,
    ROWS_PER_REPORT_MAX,
    Counts,
    InstanceCounts,
    TrafficReport,
)
from waypost.model import InstanceId, ServiceName

log = logging.getLogger("waypost.client")

FAILED: Final = -1
"""The value that replaces the latency bucket of an attempt that failed."""
UNTIMED: Final = -2
"""The value that replaces the latency bucket of an attempt that has no meaningful duration."""


class TrafficReporter:
    """The attempts of one client since its last report."""

    def __init__(self, channel: Channel, loop: asyncio.AbstractEventLoop) -> None:
        self.attempts = defaultdict[tuple[ServiceName, InstanceId, str, int], int](int)
        """The number of attempts by service, instance, version and latency bucket."""
        self.is_scheduled = False
        """Whether a report will follow. If not, call ``schedule`` after counting an attempt."""
        self._channel, self._loop, self._pid = channel, loop, os.getpid()
        self._timer: asyncio.TimerHandle | None = None
        self._began_s = loop.time()
        self._interval_s = 0.0
        self._is_closed = False

    def schedule(self) -> None:
        """Start the timer for the next report. Any thread may call this method."""
        self.is_scheduled = True
        if self._pid == os.getpid():  # A forked child must not wake the parent's loop.
            with suppress(RuntimeError):  # The loop may be closed.
                self._loop.call_soon_threadsafe(self._start_timer)

    def close(self) -> None:
        """Send the last report."""
        self._is_closed = True
        self.report()

    def _start_timer(self) -> None:
        if self._timer is None and not self._is_closed:
            connection = self._channel.connection
            first_s = connection.welcome.traffic_ms / 1000 if connection else 0
            self._began_s = self._loop.time()
            self._timer = self._loop.call_later(
                self._interval_s or first_s or REPORT_S, self.report
            )

    def report(self) -> None:
        """Send the attempts since the last report, if the node accepts reports."""
        period_ms = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer, period_ms = None, round((self._loop.time() - self._began_s) * 1000)
        self.is_scheduled = False
        empty = defaultdict[tuple[ServiceName, InstanceId, str, int], int](int)
        attempts, self.attempts = self.attempts, empty
        connection = self._channel.connection
        if connection is None or not connection.welcome.traffic_ms:
            return
        totals = defaultdict[tuple[ServiceName, InstanceId, str], Counts](Counts)
        for (service, instance_id, version, bucket), count in list(attempts.items()):
            counts = totals[service, instance_id, version]
            counts.requests += count
            if bucket == FAILED:
                counts.errors += count
            elif bucket != UNTIMED:
                counts.latency[bucket] = count
        rows = list(totals.items())
        for start in range(0, len(rows), ROWS_PER_REPORT_MAX):
            report = TrafficReport(own_name(), period_ms, {})
            for (service, *instance), counts in rows[start : start + ROWS_PER_REPORT_MAX]:
                row = InstanceCounts(instance[0], instance[1], counts)
                report.services.setdefault(service, []).append(row)
            response = connection.start_request(wire.TRAFFIC, wire.encode(report))
            response.add_done_callback(self._set_pace)

    def _set_pace(self, response: "asyncio.Future[bytes]") -> None:
        if response.cancelled():
            return
        if (error := response.exception()) is None:
            self._interval_s = wire.decode_number(response.result()) / 1000
        else:
            log.debug("The registry did not accept a traffic report. %s", error)
