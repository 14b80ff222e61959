"""Read the streams on which Envoy and gRPC clients report their calls.

Envoy sends access logs, and gRPC sends load reports. A ``ReportStream`` counts the calls in these
messages, and regularly passes the counts to the node's traffic store.

The tenants share a ``ReportBudget`` of CPU time, which starts anew every second. Each piece of work
is charged to the client's account with its estimated cost, in units of the CPU time to read one
entry of an access log. If the real time in microseconds is passed too, the budget charges that
instead, and uses the estimate only to cap it.

If the client's tenant has used its share of CPU time, the stream is not read until the next second.
The two kinds of client react differently:

- Envoy's buffer fills, and Envoy drops the excess. The counts are then marked as partial. They are
  not scaled up, because a rollout would take one sampled failure for many.
- A gRPC client drops nothing, so its unread reports would wait and become old. The node therefore
  requests a longer interval between reports when a tenant has more streams.

The time for receiving a message cannot be measured directly, because it is spent in gRPC's threads
and in the TLS relay. The budget therefore also tracks how much of the whole process's CPU time it
has not charged to any account. A busy stream passes the result of ``measure_uncharged_us`` to
``take`` as the measurement for receiving its message.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Generator
from math import floor, inf
from time import process_time, thread_time
from typing import Final, cast

from waypost._base.protocol.reports.traffic import CONSUMER_CHARS_MAX, REPORT_BYTES_MAX
from waypost._compat.xds.access_logs import AccessLogs
from waypost._compat.xds.consumer import AdmittedClient
from waypost._compat.xds.grpc_server import Context
from waypost._compat.xds.load_reports import LoadReports
from waypost._compat.xds.report_reader import ReportReader
from waypost._compat.xds.streams import STREAMS_MAX
from waypost._server.features.container import Features
from waypost._server.features.traffic.gateway_reports import ServiceAddresses
from waypost._server.features.traffic.report_limits import INTERVAL_S_MAX
from waypost._server.features.traffic.reports import may_report
from waypost._server.registry.auth.limits import UNFINISHED
from waypost._server.registry.auth.principals import identity_name
from waypost._server.runtime.chunking import Steps, pause
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.errors import Denied, Invalid, Overloaded, Unavailable
from waypost.model import ServiceName

# The budget of all tenants, in microseconds of CPU time, which is a third of a core. A single
# tenant can use half of it, which is enough for the logs of about 5,000 requests per second.
CPU_US_PER_S: Final = 333_000

# The estimated CPU time for reading a log entry, which is the unit of all other estimates.
_ENTRY_US: Final = 7

# The factor by which a charge may exceed its estimate. It allows for a slow machine. A longer time
# has another cause, such as a garbage collection.
_OVERRUN_MAX: Final = 5

# The most uncharged time that can accumulate. It is enough for receiving a batch of messages.
_UNCHARGED_US_MAX: Final = 50_000

# The number of load reports per second that the node requests from all clients of one tenant.
# Reading that many reports uses about half of the tenant's share of the budget.
_LOAD_REPORTS_PER_S: Final = 150

# The gRPC services and methods for reports, with the reader of each.
REPORT_METHODS: Final[dict[tuple[str, str], type[ReportReader]]] = {
    ("envoy.service.accesslog.v3.AccessLogService", "StreamAccessLogs"): AccessLogs,
    ("envoy.service.load_stats.v3.LoadReportingService", "StreamLoadStats"): LoadReports,
}

# The gap between two messages below which a stream sends often. Envoy's timer takes a second.
_OFTEN_S: Final = 0.25

_MESSAGE_COST: Final = 80

# The number of bytes that have a cost of 1 to decrypt, receive and parse.
_BYTES_PER_COST: Final = 1_024

# The factor by which the interval that a client uses may differ from the one that the node wants.
# The traffic store waits long enough for a report that is late by this factor.
_LEEWAY: Final = 1.3

# The number of counters at which a stream reports early, so that one report is quick to build.
_COUNTERS_MAX: Final = 1_000

log = logging.getLogger("waypost.api.xds")


class ReportBudget:
    """The open streams of each account, and the work that they have caused in this second."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._second = 0  # The second of the clock to which `_spent` applies.
        self._spent = SharedLimit(CPU_US_PER_S)
        # A reading of the process's CPU clock, which each charge moves forward by its amount. The
        # distance from this reading to the current one is the uncharged time.
        self._charged_us = 0.0
        self._streams = SharedLimit(STREAMS_MAX)

    @contextlib.contextmanager
    def opened(self, account: str) -> Generator[None]:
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

    def measure_uncharged_us(self) -> float:
        """Clamp the uncharged time between 0 and ``_UNCHARGED_US_MAX``, and return it."""
        now_us = process_time() * 1e6
        if self._charged_us > now_us:
            # Estimated charges have exceeded the real time. The excess is not carried forward.
            self._charged_us = now_us
        elif self._charged_us < now_us - _UNCHARGED_US_MAX:
            # Write off the older time, which was probably spent on other work.
            self._charged_us = now_us - _UNCHARGED_US_MAX
        return now_us - self._charged_us

    def take(self, account: str, cost: int, measured_us: float | None = None) -> bool:
        """Charge an account, and return True unless it had already used its share.

        ``cost`` is the estimate in log entries. It is charged if there is no ``measured_us``.
        Otherwise, ``measured_us`` is charged, but at most ``_OVERRUN_MAX`` times the estimate.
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
            self._charged_us += cost_us
        return has_room

    async def wait_for_renewal(self) -> None:
        """Wait for the next second, in which the budget starts anew."""
        await asyncio.sleep(self._second + 1 - self._clock())


class ReportStream:
    """Passes the calls that one stream reports to the node's traffic store.

    ``run`` reads the messages, and the reader counts the calls in them. The first count begins the
    report's period. One usual interval later, ``_report_regularly`` passes on the counts, which
    ends the period. The usual interval is a setting of the traffic store.
    """

    def __init__(
        self,
        reader: type[ReportReader],
        features: Features,
        budget: ReportBudget,
        client: AdmittedClient,
    ) -> None:
        self._reader = reader(self._addresses_of, client.namespace)
        self._traffic = features.traffic
        self._addresses = features.addresses
        self._budget = budget
        self._principal = client.principal
        self._client_info = client.info
        self._check_access = client.check_access

        self._clock = asyncio.get_running_loop().time
        # The start of the period of the next report, or None while nothing has been counted.
        self._period_began_s: float | None = None
        self._read_s = -inf  # The time at which the latest message had been read.
        # Set while there are counts that have not been reported.
        self._has_counts = asyncio.Event()
        self._is_partial = False  # Whether the next report may lack some of the client's calls.
        # The interval that was requested from the client, or None if it chooses its own.
        self._requested_s: float | None = None

    async def run(self, context: Context) -> None:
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
                    if self._requested_s is not None:
                        self._mark_partial_if_late(self._requested_s)
                        self._require_wanted_interval(self._requested_s)
                reporting.cancel()
        finally:
            self._report()

    def _wanted_interval_s(self) -> float:
        """Return the usual interval, or a longer one if the tenant has too many streams for it."""
        usual_s = self._traffic.interval_ms / 1000
        return max(usual_s, self._budget.shortest_interval_s(self._client_info.account))

    def _mark_partial_if_late(self, requested_s: float) -> None:
        """Mark the next report as partial if the client's interval is well above the usual one.

        The traffic store does not wait that long, so the report is too late for its earliest calls.
        """
        if requested_s > _LEEWAY * self._traffic.interval_ms / 1000:
            self._is_partial = True

    def _require_wanted_interval(self, requested_s: float) -> None:
        """Raise ``Unavailable`` to end the stream if the client needs another interval.

        grpc-go reads only the first response, so it learns a new interval only by reconnecting.
        """
        ratio = requested_s / self._wanted_interval_s()
        if not 1 / _LEEWAY <= ratio <= _LEEWAY:
            raise Unavailable("The interval between load reports has changed. Reconnect.")

    async def _receive(self, data: bytes) -> None:
        size = len(data)
        if size > REPORT_BYTES_MAX:
            raise Invalid(
                f"The message has {size} bytes, but the limit is {REPORT_BYTES_MAX}. In Envoy, "
                "lower buffer_size_bytes."
            )

        # The message counts toward the tenant's memory limit until it has been read. An error ends
        # the stream, which releases the bytes too.
        self._client_info.add_bytes(UNFINISHED, size)
        account = self._client_info.account
        await self._pay_for_receiving(account, size)
        await pause()
        self._check_access()
        await self._count_calls(account, data)

        self._read_s = self._clock()
        self._client_info.add_bytes(UNFINISHED, -size)

    async def _pay_for_receiving(self, account: str, size: int) -> None:
        """Charge the account for receiving a message, and wait if it has used its share.

        Most of this work runs in gRPC's threads and in the TLS relay, so it cannot be timed here.
        For a stream that sends often, the substitute is the recent CPU time of the whole process
        that nobody has been charged for. For a stream that sends rarely, that time belongs mostly
        to other work, so only the estimated cost is charged.
        """
        cost = _MESSAGE_COST + size // _BYTES_PER_COST
        sends_often = self._clock() - self._read_s < _OFTEN_S
        while True:
            uncharged_us = self._budget.measure_uncharged_us() if sends_often else None
            if self._budget.take(account, cost, measured_us=uncharged_us):
                return
            self._is_partial = True
            await self._budget.wait_for_renewal()

    async def _count_calls(self, account: str, data: bytes) -> None:
        """Read a message in steps, and discard the rest once the account has used its share."""
        began_s = thread_time()
        for cost in self._reader.read(data):
            self._note_counts()
            took_us = (thread_time() - began_s) * 1e6
            if cost and not self._budget.take(account, cost, measured_us=took_us):
                self._is_partial = True
                return
            await pause()
            began_s = thread_time()

    def _addresses_of(self, service: ServiceName) -> Steps[ServiceAddresses] | None:
        is_allowed = may_report(self._principal, self._reader.reporter, service)
        return self._addresses.of(service) if is_allowed else None

    def _note_counts(self) -> None:
        """Start a report's period at the first count, and report early if there are many."""
        size = self._reader.size
        if size and self._period_began_s is None:
            self._period_began_s = self._clock() - self._reader.age_s
            self._has_counts.set()
        if size >= _COUNTERS_MAX:
            self._report()

    async def _report_regularly(self) -> None:
        """Report one interval after each period has begun."""
        while await self._has_counts.wait():
            if self._period_began_s is not None:
                due_s = self._period_began_s + self._traffic.interval_ms / 1000
                await asyncio.sleep(due_s - self._clock())
                await pause()
                self._report()

    def _report(self) -> None:
        began_s = self._period_began_s
        self._period_began_s = None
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
