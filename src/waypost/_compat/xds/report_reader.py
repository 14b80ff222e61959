"""The base class of the readers for Envoy's access logs and gRPC's load reports.

A reader counts the calls in one stream's messages. It reads a message in short steps, between which
the event loop can do other work.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, ClassVar, Final

from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import TrafficReport, TrafficSource
from waypost._compat.xds.messages import client_of, namespace_in
from waypost._compat.xds.names import full_resource, service_of
from waypost._server.features.traffic.gateway_reports import ServiceAddresses
from waypost._server.runtime.chunking import Steps
from waypost.model import ServiceName
from waypost.model._limits import STRING_CHARS_MAX

# The cost at which a step ends. The step then takes about 0.15 ms, and its overhead is small.
STEP_COST: Final = 32

CHARS_PER_ENTRY: Final = 16  # The length of a percent-encoded name that has a cost of 1 to decode.

# A function that finds a service's addresses, or returns None if the client may not see them.
AddressesOf = Callable[[ServiceName], Steps[ServiceAddresses] | None]


class ReportReader(ABC):
    reporter: ClassVar[TrafficSource]

    def __init__(self, addresses_of: AddressesOf, namespace: str = "") -> None:
        self._namespace = namespace
        self._addresses_of = addresses_of
        self.tally = Tally()
        self.client = ""  # The name that the client has given itself.
        # The time from the start of the period that the latest message reports to its arrival.
        self.age_s = 0.0

    @property
    def size(self) -> int:
        """The number of counters that the next reports will be built from."""
        return len(self.tally.attempts) + len(self.tally.calls)

    def request(self, interval_s: float) -> bytes | None:  # noqa: ARG002
        """Return the message that makes the client start reporting, if it needs one."""
        return None

    def _identify(self, message: Any) -> None:
        """Read the ``node`` field, which a client may send only in its first message."""
        self.client = self.client or client_of(message)
        if selected := namespace_in(message):
            self._namespace = selected

    def _service_of(self, cluster: str) -> ServiceName:
        """Return the service of a cluster, or "" if its name is invalid."""
        if len(cluster) > STRING_CHARS_MAX:
            return ""
        return service_of(full_resource(cluster, self._namespace))

    @abstractmethod
    def read(self, data: bytes) -> Iterator[int]:
        """Count the calls in a message, and yield the cost of each step in log entries.

        The caller may pause or stop after any step.
        """

    def take_reports(self, consumer: str, period_ms: int) -> list[TrafficReport]:
        return self.tally.take_reports(self.reporter, consumer, period_ms)
