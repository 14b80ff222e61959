"""Read the streams on which Envoy and gRPC clients report their calls.

The tenants share a budget of CPU time for each second. A stream whose tenant has used its share is
not read until the next second, so the client's buffer fills and the client drops the excess. The
figures are then marked as partial. They are not scaled up, because a rollout would take one sampled
failure for many.

The CPU time for reading a message is measured. The time for receiving it cannot be, because most of
that work runs in gRPC's threads and in the TLS relay. A stream that sends often is charged the
recent CPU time of the whole process, minus what other reports were charged. For a stream that sends
rarely, that time belongs mostly to other work, so the stream is charged an estimate.

Unlike Envoy, a gRPC client drops nothing, so its unread reports would wait and become old. To keep
them within the budget, the node requests a longer interval when a tenant has more streams.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Generator
from math import floor, inf
from time import process_time, thread_time
from typing import Final, cast

import grpc.aio

from waypost._compat.xds.access_logs import AccessLogs
from waypost._compat.xds.load_reports import LoadReports
from waypost._compat.xds.report_reader import ReportReader
from waypost._compat.xds.streams import STREAMS_MAX
from waypost._protocol.reports.traffic import CONSUMER_CHARS_MAX, REPORT_BYTES_MAX
from waypost._server.features.container import Features
from waypost._server.features.traffic.addresses import ServiceAddresses
from waypost._server.features.traffic.reports import INTERVAL_S_MAX, may_report
from waypost._server.registry.auth.connections import ClientInfo
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.principals import Principal, identity_name
from waypost._server.runtime.chunking import Steps, pause
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.errors import Denied, Invalid, Overloaded, Unavailable
from waypost.model import ServiceName

REPORT_METHODS: Final[dict[tuple[str, str], type[ReportReader]]] = {
    ("envoy.service.accesslog.v3.AccessLogService", "StreamAccessLogs"): AccessLogs,
    ("envoy.service.load_stats.v3.LoadReportingService", "StreamLoadStats"): LoadReports,
}
"""The gRPC services and methods for reports, with the reader of each."""
CPU_US_PER_S: Final = 333_000
"""The budget of all tenants, in microseconds of CPU time, which is a third of a core.

One tenant's half is enough for the logs of about 5,000 requests per second.
"""
_ENTRY_US: Final = 7
"""The estimated CPU time for reading a log entry, which is the unit of all other estimates."""
_OVERRUN_MAX: Final = 5
"""The factor by which a charge may exceed its estimate.

It allows for a slow machine. A longer time has another cause, such as a garbage collection.
"""
_UNPAID_US_MAX: Final = 50_000
"""The CPU time that later messages can still be charged for. It covers a batch of messages."""
_OFTEN_S: Final = 0.25
"""The gap between two messages below which a stream sends often. Envoy's timer takes a second."""
_MESSAGE_COST: Final = 80
"""The number of entries that take as long to read as receiving a small message."""
_BYTES_PER_ENTRY: Final = 1_024
"""The number of bytes that can be decrypted, received and parsed in the time of one entry."""
_LOAD_REPORTS_PER_S: Final = 150
"""The rate of reports that is requested from one tenant. It takes about half of their share."""
_LEEWAY: Final = 1.3
"""The factor by which a client's interval may differ from the wanted interval.

The traffic store waits long enough for a report that is late by this factor.
"""
_COUNTERS_MAX: Final = 1_000
"""The number of counters at which a stream reports early, so that reporting fits in a slice."""

_Context = grpc.aio.ServicerContext[bytes, bytes]
log = logging.getLogger("waypost.api.xds")


class ReportBudget:
    """The open streams of each account, and the work that they have caused in this second."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._second = 0
        self._spent = SharedLimit(CPU_US_PER_S)
        self._paid_us = 0.0
        """The CPU time of the process up to which the reports have been charged."""
        self._streams = SharedLimit(STREAMS_MAX)

    @contextlib.contextmanager
    def opened(self, account: str) -> Generator[None]:
        """Count a stream during a ``with`` block, or raise ``Overloaded``."""
        if self._streams.total >= STREAMS_MAX:
            raise Overloaded(
                f"This node has reached its limit of {STREAMS_MAX} streams of reports. Try another "
                "node."
            )
        self._streams.add(account)
        try:
            yield
        finally:
            self._streams.add(account, -1)

    def shortest_interval_s(self, account: str) -> float:
        """Return the interval at which all clients of an account's tenant can send reports."""
        streams = self._streams.held_by_tenant(tenant_of(account))
        return min(streams / _LOAD_REPORTS_PER_S, INTERVAL_S_MAX)

    def unpaid_us(self) -> float:
        """Return the recent CPU time of the process for which no account has been charged."""
        now_us = process_time() * 1e6
        self._paid_us = min(max(self._paid_us, now_us - _UNPAID_US_MAX), now_us)
        return now_us - self._paid_us

    def take(self, account: str, cost: int, measured_us: float | None = None) -> bool:
        """Charge an account, and return True unless it had already used its share.

        ``cost`` is the estimate in log entries. It is charged if there is no measurement.
        """
        second = floor(self._clock())
        if second != self._second:
            self._second = second
            self._spent = SharedLimit(CPU_US_PER_S)

        has_room = self._spent.room(account) > 0
        if has_room:
            cost_us = cost * _ENTRY_US
            if measured_us is not None:
                cost_us = min(round(measured_us), cost_us * _OVERRUN_MAX)
            self._spent.add(account, cost_us)
            self._paid_us += cost_us
        return has_room

    async def renewed(self) -> None:
        """Wait for the next second."""
        await asyncio.sleep(self._second + 1 - self._clock())


class ReportStream:
    """Passes the calls that one stream reports to the node's traffic store."""

    def __init__(
        self,
        kind: type[ReportReader],
        features: Features,
        budget: ReportBudget,
        admitted: tuple[Principal | None, ClientInfo],
        check_access: Callable[[], None],
        namespace: str,
    ) -> None:
        """``check_access`` raises an error once the client must authenticate again."""
        self._reader = kind(self._addresses_of, namespace)
        self._traffic = features.traffic
        self._addresses = features.addresses
        self._budget = budget
        self._principal, self._client_info = admitted
        self._check_access = check_access

        self._clock = asyncio.get_running_loop().time
        self._began_s: float | None = None
        """The start of the period of the next report, or None while nothing has been counted."""
        self._read_s = -inf
        """The time at which the latest message had been read."""
        self._has_counts = asyncio.Event()
        self._is_partial = False
        """Whether the next report may lack some of the client's calls."""
        self._requested_s: float | None = None
        """The interval that was requested from the client, or None if it chooses its own."""

    async def run(self, context: _Context) -> None:
        """Read the stream until the client closes it."""
        await context.send_initial_metadata(())
        interval_s = self._wanted_interval_s()
        if request := self._reader.request(interval_s):
            self._requested_s = interval_s
            await context.write(request)

        try:
            async with asyncio.TaskGroup() as group:
                reporting = group.create_task(self._report_regularly())
                while True:
                    data = cast("object", await context.read())
                    if not isinstance(data, bytes):
                        break  # The client closed its side of the stream.
                    await self._receive(data)
                    del data  # An idle stream must not hold its last message.
                    self._check_interval()
                reporting.cancel()
        finally:
            self._report()

    def _wanted_interval_s(self) -> float:
        usual_s = self._traffic.interval_ms / 1000
        return max(usual_s, self._budget.shortest_interval_s(self._client_info.account))

    def _check_interval(self) -> None:
        """Raise ``Unavailable`` to end the stream if the client needs another interval.

        grpc-go reads only the first response, so it learns a new interval only by reconnecting.
        """
        requested_s = self._requested_s
        if requested_s is None:
            return
        # The traffic store only waits for reports with about the usual interval. A report that
        # covers a longer period arrives too late for its earliest calls.
        if requested_s > _LEEWAY * self._traffic.interval_ms / 1000:
            self._is_partial = True
        ratio = requested_s / self._wanted_interval_s()
        if not 1 / _LEEWAY <= ratio <= _LEEWAY:
            raise Unavailable("The interval between load reports has changed. Reconnect.")

    async def _receive(self, data: bytes) -> None:
        budget = self._budget
        account = self._client_info.account
        size = len(data)
        if size > REPORT_BYTES_MAX:
            raise Invalid(
                f"The message has {size} bytes, but the limit is {REPORT_BYTES_MAX}. In Envoy, "
                "lower buffer_size_bytes."
            )

        self._client_info.hold_more(UNFINISHED, size)
        cost = _MESSAGE_COST + size // _BYTES_PER_ENTRY
        sends_often = self._clock() - self._read_s < _OFTEN_S
        while not budget.take(account, cost, budget.unpaid_us() if sends_often else None):
            self._is_partial = True
            await budget.renewed()

        await pause()
        self._check_access()

        began_s = thread_time()
        for cost in self._reader.read(data):
            self._note_counts()
            took_us = (thread_time() - began_s) * 1e6
            if cost and not budget.take(account, cost, took_us):
                self._is_partial = True
                break
            await pause()
            began_s = thread_time()

        self._read_s = self._clock()
        self._client_info.hold_more(UNFINISHED, -size)

    def _addresses_of(self, service: ServiceName) -> Steps[ServiceAddresses] | None:
        is_allowed = may_report(self._principal, self._reader.source, service)
        return self._addresses.of(service) if is_allowed else None

    def _note_counts(self) -> None:
        """Start a report's period at the first count, and report early if there are many."""
        size = self._reader.size
        if size and self._began_s is None:
            self._began_s = self._clock() - self._reader.age_s
            self._has_counts.set()
        if size >= _COUNTERS_MAX:
            self._report()

    async def _report_regularly(self) -> None:
        while await self._has_counts.wait():
            if self._began_s is not None:
                due_s = self._began_s + self._traffic.interval_ms / 1000
                await asyncio.sleep(due_s - self._clock())
                await pause()
                self._report()

    def _report(self) -> None:
        began_s = self._began_s
        self._began_s = None
        self._has_counts.clear()
        if began_s is None:
            return

        principal = self._principal
        is_partial = self._is_partial
        self._is_partial = False
        consumer = identity_name(principal) or self._reader.client[:CONSUMER_CHARS_MAX]
        period_ms = round((self._clock() - began_s) * 1000)

        for report in self._reader.take_reports(consumer, period_ms):
            report.is_partial = is_partial
            # Ending the stream would also lose the client's reports on other services.
            try:
                self._traffic.accept(principal, report)
            except Denied as error:
                self._client_info.note("denied", error.message)
            except (Invalid, Overloaded) as error:
                log.debug("Discarded a traffic report of %r: %s", consumer, error)
