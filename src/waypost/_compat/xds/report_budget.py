"""Limit the CPU time that a node spends on the call reports of Envoy and gRPC clients.

Each client belongs to an *account*, and each account to a *tenant*. The tenants share a budget of
CPU time, which starts anew every second. ``ReportStream`` charges an account for each piece of
work, and stops reading while the account has no room left.

Each charge has an estimated *cost*, whose unit is the time to read one entry of an access log. If
the caller has also measured the time, the measurement is charged, up to a multiple of the estimate.

The time for receiving a message cannot be measured directly, because it is spent in gRPC's threads
and in the TLS relay. The budget therefore also tracks the *unpaid* time, which is the CPU time that
the whole process has used, minus all charges. A busy stream passes the result of
``measure_unpaid_us`` to ``take`` as the measurement for receiving its message.
"""

import asyncio
import contextlib
from collections.abc import Callable, Generator
from math import floor
from time import process_time
from typing import Final

from waypost._compat.xds.streams import STREAMS_MAX
from waypost._server.features.traffic.report_limits import INTERVAL_S_MAX
from waypost._server.tenants import SharedLimit, tenant_of
from waypost.errors import Overloaded

CPU_US_PER_S: Final = 333_000
"""The budget of all tenants, in microseconds of CPU time, which is a third of a core.

A single tenant can use half of it, which is enough for the logs of about 5,000 requests per second.
"""
_ENTRY_US: Final = 7
"""The estimated CPU time for reading a log entry, which is the unit of all other estimates."""
_OVERRUN_MAX: Final = 5
"""The factor by which a charge may exceed its estimate.

It allows for a slow machine. A longer time has another cause, such as a garbage collection.
"""
_UNPAID_US_MAX: Final = 50_000
"""The most unpaid time that can accumulate. It is enough for receiving a batch of messages."""
_LOAD_REPORTS_PER_S: Final = 150
"""The number of load reports per second that the node requests from all clients of one tenant.

Reading that many reports uses about half of the tenant's share of the budget.
"""


class ReportBudget:
    """The open streams of each account, and the work that they have caused in this second."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._second = 0
        """The second of the clock to which ``_spent`` applies."""
        self._spent = SharedLimit(CPU_US_PER_S)
        self._paid_us = 0.0
        """A reading of the process's CPU clock, which each charge moves forward by its amount.

        The distance from this reading to the current one is the unpaid time.
        """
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

    def measure_unpaid_us(self) -> float:
        """Bring the unpaid time into the range from 0 to ``_UNPAID_US_MAX``, and return it."""
        now_us = process_time() * 1e6
        if self._paid_us > now_us:
            # Estimated charges have exceeded the real time. The excess is not carried forward.
            self._paid_us = now_us
        elif self._paid_us < now_us - _UNPAID_US_MAX:
            # Write off the older time, which was probably spent on other work.
            self._paid_us = now_us - _UNPAID_US_MAX
        return now_us - self._paid_us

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
            self._paid_us += cost_us
        return has_room

    async def wait_for_renewal(self) -> None:
        """Wait for the next second, in which the budget starts anew."""
        await asyncio.sleep(self._second + 1 - self._clock())
