"""The keys under which a ``Tally`` counts attempts.

A key is ``(service, instance id, version, status, bucket)``. It is a plain tuple, because every
call builds one. For example:

    ("orders", "a", "v2", "", 17)                  # A success, in latency bucket 17
    ("orders", "a", "v2", "404", 17)               # A client error, which is no failure
    ("orders", "a", "v2", "503", FAILED)           # A failure, whose latency is not recorded
    ("orders", "a", "v2", "page part 503", FAILED) # The same, for a file that a web page requested

The status may have a prefix, such as ``PAGE_PART``. A report has separate counts for each prefix.
A negative marker, such as ``FAILED``, may take the place of the bucket.
"""

from typing import Final

from waypost._base.protocol.reports.statuses import CANCELED, FAILURES
from waypost._base.protocol.reports.traffic import OVERDUE_S, bucket_of
from waypost.model import InstanceId, ServiceName

# A service, an instance and its version. These are the first three fields of every key.
Target = tuple[ServiceName, InstanceId, str]

# A service, an instance, its version, a status and a latency bucket.
AttemptKey = tuple[ServiceName, InstanceId, str, str, int]

# A service, an instance, its version, a status and a route, such as "GET /orders/*".
RouteKey = tuple[ServiceName, InstanceId, str, str, str]

# The markers that replace a latency bucket
FAILED: Final = -1  # The attempt has failed.
UNTIMED: Final = -2  # The attempt has no meaningful duration.
OVERDUE: Final = -3  # The attempt is still open, and has had no response for `OVERDUE_S`.
# The attempt was counted as a success, but has failed since. See `Retractions`.
RETRACTED: Final = -4

# The prefixes of a status. Each one ends with a space.

# The attempt is meant to wait, so its delay or cancellation shows no fault.
LONG_POLL: Final = "long poll "
# A web page has made the request, for example for a script or an image.
PAGE_PART: Final = "page part "
# The key counts page loads that have failed because one of their parts had this status.
PAGE_FAILURE: Final = "page failure "

# The latency bucket of an attempt that has taken `OVERDUE_S`.
OVERDUE_BUCKET: Final = bucket_of(OVERDUE_S * 10**9)


def split_status(text: str) -> tuple[str, str]:
    """Separate a status from its prefix, which may be "".

    For example, "page part 503" becomes ``("page part ", "503")``.
    """
    status = text.rpartition(" ")[2]
    return text.removesuffix(status), status


def bucket_for(status: str, latency_ns: int | None) -> int:
    """Return the latency bucket of an attempt that has ended, or the marker that replaces it."""
    if status in FAILURES:
        return FAILED
    return UNTIMED if latency_ns is None else bucket_of(latency_ns)


def long_poll_status(status: str, bucket: int) -> str:
    """Return the status for the key of an attempt that may be a long poll.

    The status gets the prefix ``LONG_POLL`` if the attempt was canceled, or if it has waited for
    ``OVERDUE_S`` without an error.
    """
    has_waited = not status and (bucket == OVERDUE or bucket >= OVERDUE_BUCKET)
    if has_waited or status == CANCELED:
        return LONG_POLL + status
    return status
