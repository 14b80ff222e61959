"""Counts a client's calls and attempts, and reports them to the registry.

The first attempt after a report starts the timer for the next one, so an idle client has no timer.
A report that cannot be sent is dropped, because it would look like a burst of traffic later.

As soon as a call has returned, the process may exit without closing its client, or a serverless
platform may freeze it. The timer would then never send the report. ``service_traffic`` therefore
calls ``report_now`` during the first call to each service. It does so again after each *pause*,
which is a time in which the process was frozen or its machine was asleep.

A client that registers a server on its behalf uses this class too. That client makes no calls, and
reports the requests that the server has handled, with the source "provider".
"""

import asyncio
import os
from collections.abc import Iterator
from contextlib import suppress
from contextvars import Context
from time import monotonic_ns
from typing import Final, Protocol

from msgspec.structs import replace

from waypost._client.consumer.consumer_name import own_name
from waypost._client.link.channel import Channel
from waypost._client.settings.namespace import DefaultNamespace
from waypost._os.client_thread import ClientLoop
from waypost._os.safe_logging import SafeLogger
from waypost._os.threads import unpatched
from waypost._protocol.native import wire
from waypost._protocol.reports.tally import Tally
from waypost._protocol.reports.traffic import (
    OVERDUE_S,
    REPORT_S,
    TrafficReport,
    TrafficSource,
)
from waypost.model import ServiceName

log = SafeLogger("waypost.client")

SEND_S: Final = 0.1
"""How long ``report_now`` waits until the client loop has written the report to the socket.

That normally takes 0.1 ms, and does not depend on the registry. The limit prevents a deadlock. The
garbage collector can end an abandoned call, and so run ``report_now``, at any point of any thread.
That thread may hold a lock that the client loop needs in order to send the report.
"""


class _OpenAttempt(Protocol):
    @property
    def began_ns(self) -> int: ...
    def count_overdue(self) -> None: ...


class TrafficReporter:
    """The attempts of one client since its last report."""

    def __init__(
        self, channel: Channel, client_loop: ClientLoop, namespace: DefaultNamespace
    ) -> None:
        self.tally = Tally()
        self.unanswered: set[_OpenAttempt] = set()
        """The attempts that wait for a response, and have not been reported as overdue."""
        self.is_scheduled = False
        """Whether a report will follow, so that ``schedule`` has nothing to do."""
        self.pause_count = 0
        """How often the process has been frozen or its machine asleep."""
        self.source: TrafficSource = "python"
        """The kind of program that has counted the attempts, which each report names."""
        self.proxied: dict[ServiceName, TrafficSource] = {}
        """In a proxy, the source to name for each service instead of ``source``.

        The value is "proxy" if the counts are HTTP requests, and "tcp" if they are connections.
        """

        self._namespace = namespace
        self._channel = channel
        self._client_loop = client_loop
        self._loop = client_loop.loop
        self._pid = os.getpid()
        self._is_closed = False

        self._timer: asyncio.TimerHandle | None = None
        self._began_s = self._loop.time()
        """The event loop time at which the period of the next report began."""
        self._interval_s = 0.0
        """The time between reports that the node last asked for, or 0 before its first response."""

    def schedule(self) -> None:
        """Make sure that a report will follow. Any thread may call this method."""
        if self.is_scheduled:
            return
        self.is_scheduled = True
        if self._pid == os.getpid():  # A forked child must not wake the parent's loop.
            with suppress(RuntimeError):  # The loop may be closed.
                # The caller's context refers to its call, and would keep its connections open.
                self._loop.call_soon_threadsafe(self._start_timer, context=Context())

    def end_period(self) -> None:
        """Send the pending report early, without waiting for it. Any thread may call this."""
        if self.is_scheduled and self._pid == os.getpid():
            with suppress(RuntimeError):  # The loop may be closed.
                self._loop.call_soon_threadsafe(self.report, context=Context())

    def report_now(self) -> None:
        """Send a report, and block until it has left the process. Any thread may call this."""
        is_forked_child = self._pid != os.getpid()
        if is_forked_child or self._channel.connection is None:
            return
        if self._client_loop.is_here:
            return  # Blocking the client loop would keep it from sending the report.

        # Wait on a lock that gevent has not patched. A patched lock would yield to other greenlets,
        # which is not always allowed if the garbage collector has called this method.
        sent = unpatched("_thread", "allocate_lock")()
        sent.acquire()

        def send() -> None:
            self.report()
            self._loop.call_soon(sent.release)  # The connection writes in the next iteration.

        with suppress(RuntimeError):  # The loop may be closed.
            self._loop.call_soon_threadsafe(send)
            sent.acquire(True, SEND_S)  # This blocks until ``send`` has released the lock.

    def start_over(self) -> None:
        """Report the calls from before a pause, and treat the next calls as first calls."""
        self.pause_count += 1
        self.report()

    def discard(self) -> None:
        """Drop the counts since the last report.

        Until its first connection, a client may have to assume its default namespace. If the node
        then names another one, the counts so far are stored under the wrong service names.
        """
        # Taking the reports resets the counts. The reports themselves are thrown away.
        self.tally.take_reports(self.source, consumer="", period_ms=0)

    def close(self) -> None:
        """Send the last report."""
        self._is_closed = True
        self.report()

    def _start_timer(self) -> None:
        if self._timer is not None or self._is_closed:
            return

        # Until the node has responded to a report, the interval from its handshake applies.
        connection = self._channel.connection
        first_s = connection.welcome.traffic_ms / 1000 if connection else 0
        interval_s = self._interval_s or first_s or REPORT_S

        self._began_s = self._loop.time()
        self._timer = self._loop.call_later(interval_s, self.report)

    def report(self) -> None:
        """Send the attempts since the last report, if the node accepts reports."""
        period_ms = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            period_ms = round((self._loop.time() - self._began_s) * 1000)
        self.is_scheduled = False

        self._count_overdue()
        self.tally.count_open_streams(monotonic_ns())
        if self.tally.uncounted:  # Some open streams are too young to count, so report them later.
            self.schedule()

        reports = self.tally.take_reports(self.source, own_name(self._namespace.name), period_ms)
        connection = self._channel.connection
        if connection is None or not connection.welcome.traffic_ms:
            return

        if self.proxied:
            reports = list(self._by_source(reports))
        for report in reports:
            response = connection.start_request(wire.TRAFFIC, wire.encode(report))
            response.add_done_callback(self._set_pace)

    def _by_source(self, reports: list[TrafficReport]) -> Iterator[TrafficReport]:
        """Split each report into one report per source, according to ``proxied``."""
        for report in reports:
            parts = dict[TrafficSource, TrafficReport]()
            for name in report.services.keys() | report.calls.keys():
                # Only a proxy fills ``proxied``, so a service without an entry was proxied too.
                source = self.proxied.get(name, "proxy")
                empty = replace(report, services={}, calls={}, source=source)
                part = parts.setdefault(source, empty)
                if name in report.services:
                    part.services[name] = report.services[name]
                if name in report.calls:
                    part.calls[name] = report.calls[name]
            yield from parts.values()

    def _count_overdue(self) -> None:
        """Count the attempts that have had no response for ``OVERDUE_S``, each only once."""
        before_ns = monotonic_ns() - OVERDUE_S * 10**9
        for attempt in self.unanswered.copy():
            if attempt.began_ns < before_ns:
                self.unanswered.discard(attempt)
                attempt.count_overdue()

        if self.unanswered:
            self.schedule()

    def _set_pace(self, response: "asyncio.Future[bytes]") -> None:
        """Take the interval between reports from the node's response to a report."""
        if response.cancelled():
            return
        if (error := response.exception()) is None:
            self._interval_s = wire.decode_number(response.result()) / 1000
        else:
            log.debug("The registry did not accept a traffic report. %s", error)
