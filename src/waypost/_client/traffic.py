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
from time import monotonic_ns
from typing import Final, Protocol

from waypost._client.channel import Channel
from waypost._client.consumer_name import own_name
from waypost._protocol import wire
from waypost._protocol.traffic import (
    OVERDUE_S,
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
OVERDUE: Final = -3
"""The value that replaces the latency bucket of an open attempt that is overdue."""

_Row = tuple[ServiceName, InstanceId, str, bool]
_Key = tuple[ServiceName, InstanceId, str, bool, bool, int]


class _OpenAttempt(Protocol):
    @property
    def began_ns(self) -> int: ...
    def count_overdue(self) -> None: ...


class TrafficReporter:
    """The attempts of one client since its last report."""

    def __init__(self, channel: Channel, loop: asyncio.AbstractEventLoop) -> None:
        self.attempts = defaultdict[_Key, int](int)
        """The attempts by service, instance, version, pinning, client error and latency bucket."""
        self.unanswered: set[_OpenAttempt] = set()
        """The attempts that wait for a response, and have not been reported as overdue."""
        self.is_scheduled = False
        """Whether a report will follow. If not, call ``schedule`` after adding an attempt."""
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
        self._count_overdue()
        empty = defaultdict[_Key, int](int)
        attempts, self.attempts = self.attempts, empty
        connection = self._channel.connection
        if connection is None or not connection.welcome.traffic_ms:
            return
        totals = defaultdict[_Row, Counts](Counts)
        for attempt, count in list(attempts.items()):
            counts, (is_client_error, bucket) = totals[attempt[:4]], attempt[4:]
            if bucket == OVERDUE:
                counts.overdue += count
                continue
            counts.requests += count
            counts.client_errors += count * is_client_error
            if bucket == FAILED:
                counts.errors += count
            elif bucket != UNTIMED:
                counts.latency[bucket] = counts.latency.get(bucket, 0) + count
        rows = list(totals.items())
        for start in range(0, len(rows), ROWS_PER_REPORT_MAX):
            report = TrafficReport(own_name(), period_ms, {})
            for key, counts in rows[start : start + ROWS_PER_REPORT_MAX]:
                service, instance_id, version, is_pinned = key
                row = InstanceCounts(instance_id, version, counts, is_pinned)
                report.services.setdefault(service, []).append(row)
            response = connection.start_request(wire.TRAFFIC, wire.encode(report))
            response.add_done_callback(self._set_pace)

    def _count_overdue(self) -> None:
        before_ns = monotonic_ns() - OVERDUE_S * 10**9
        for each in self.unanswered.copy():
            if each.began_ns < before_ns:
                self.unanswered.discard(each)
                each.count_overdue()
        if self.unanswered:
            self.schedule()

    def _set_pace(self, response: "asyncio.Future[bytes]") -> None:
        if response.cancelled():
            return
        if (error := response.exception()) is None:
            self._interval_s = wire.decode_number(response.result()) / 1000
        else:
            log.debug("The registry did not accept a traffic report. %s", error)
