"""Attempts by address, as a gateway logs them. The HTTP API and ``waypost report`` send these.

The sender needs to know neither the instances nor the histogram. The node turns the attempts into a
``TrafficReport``.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from waypost._base.protocol.reports.statuses import STATUSES
from waypost._base.protocol.reports.traffic import CONSUMER_CHARS_MAX
from waypost.model._limits import SERVICE_PATTERN

# The most items in one report, which can then be decoded in about a millisecond.
ATTEMPTS_PER_REPORT_MAX: Final = 1_000

# The maximum length of a service name or an address. The longest host name and a port fit.
NAME_CHARS_MAX: Final = 300

# The maximum size of a report, which is also the limit of every HTTP body.
ATTEMPT_REPORT_BYTES_MAX: Final = 1 << 20

# The longest latency, which is far beyond the last bucket of the histogram.
LATENCY_MS_MAX: Final = 10**9

_Name = Annotated[str, Meta(max_length=NAME_CHARS_MAX)]
# The node checks these two rules itself, so that its errors can state the fix.
_Service = Annotated[_Name, Meta(extra_json_schema={"pattern": SERVICE_PATTERN})]
_STATUS_NAMES: Final = "|".join(sorted(status for status in STATUSES if not status.isdecimal()))
_Status = Annotated[
    _Name, Meta(extra_json_schema={"pattern": f"^([1-9][0-9][0-9]|OK|{_STATUS_NAMES})$"})
]


class Attempt(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """One request to an instance, or several with the same result."""

    service: _Service
    """The service name."""
    status: Annotated[int, Meta(ge=100, le=999)] | _Status
    """The HTTP status or the name of the gRPC code, such as `OK`. Without a response, it is
    `connect`, `reset`, `timeout`, `canceled` (the same as 499), `exception` or `unknown`."""
    address: _Name = ""
    """The instance's `host:port`, as it is registered. Omit it if the call found no instance."""
    latency_ms: Annotated[float, Meta(ge=0, le=LATENCY_MS_MAX)] | None = None
    """The time until the response or the failure, in milliseconds. Omit it for a stream."""
    count: Annotated[int, Meta(ge=1, le=10**8)] = 1
    """The number of such attempts."""
    is_retried: bool = False
    """Whether another attempt of the same call followed."""


class AttemptReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The attempts that have ended since the previous report."""

    attempts: Annotated[list[Attempt], Meta(max_length=ATTEMPTS_PER_REPORT_MAX)]
    """The attempts, in any order. Split a longer list into several reports."""
    period_ms: Annotated[int, Meta(ge=0, lt=2**32)] = 5_000
    """The length of the period that the report covers, which ends now, in milliseconds."""
    consumer: Annotated[str, Meta(max_length=CONSUMER_CHARS_MAX)] = "gateway"
    """The sender's name in the traffic figures. The identity of a token replaces it."""
    source: Literal["log", "provider"] = "log"
    """`provider` if the instance itself has counted the requests, which needs `register`."""
    is_partial: bool = False
    """Whether the sender has dropped some attempts, which marks the figures as partial."""


class ReportReceipt(msgspec.Struct, frozen=True):
    """The response to a report."""

    interval_ms: int
    """The time until the next report, in milliseconds."""
    unknown: dict[str, list[str]]
    """The addresses by service whose attempts count for no instance. Either no instance has the
    address, or two versions had it during the period."""


decode_attempt_report: Final = msgspec.msgpack.Decoder(AttemptReport).decode
decode_receipt: Final = msgspec.msgpack.Decoder(ReportReceipt).decode
