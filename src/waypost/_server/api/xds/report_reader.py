"""The part that Envoy's access logs and gRPC's load reports share: counting one stream's calls."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import ClassVar, Final

from waypost._protocol.tally import Tally
from waypost._protocol.traffic import TrafficReport, TrafficSource
from waypost._server.features.traffic.addresses import ServiceAddresses
from waypost._server.runtime.chunking import Steps
from waypost.model import ServiceName

STEP_COST: Final = 32
"""The cost at which a step ends. The step then takes about 0.15 ms, and its overhead is small."""
CHARS_PER_ENTRY: Final = 16
"""The length of a percent-encoded name that takes as long to decode as an entry takes to read."""

AddressesOf = Callable[[ServiceName], Steps[ServiceAddresses] | None]
"""A function that finds a service's addresses, or returns None if the client may not see them."""


class ReportReader(ABC):
    """Counts the calls in the messages of one stream."""

    source: ClassVar[TrafficSource]

    def __init__(self, addresses_of: AddressesOf) -> None:
        self._addresses_of = addresses_of
        self.tally = Tally()
        self.client = ""
        """The name that the client has given itself."""
        self.age_s = 0.0
        """How long before its arrival the latest message began to count."""

    @property
    def size(self) -> int:
        """The number of counters that the next reports will be built from."""
        return len(self.tally.attempts) + len(self.tally.calls)

    def request(self, interval_s: float) -> bytes | None:  # noqa: ARG002
        """Return the message that makes the client start reporting, if it needs one."""
        return None

    @abstractmethod
    def read(self, data: bytes) -> Iterator[int]:
        """Count the calls in a message, and yield the cost of each step in log entries.

        The caller may stop after any step.
        """

    def take_reports(self, consumer: str, period_ms: int) -> list[TrafficReport]:
        """Return the reports for everything that was counted, and reset the counts."""
        return self.tally.take_reports(self.source, consumer, period_ms)
