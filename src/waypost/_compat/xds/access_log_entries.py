"""Interpret the fields of one entry in Envoy's access log.

``common`` and ``response`` are the entry's ``AccessLogCommon`` and ``HTTPResponseProperties``
messages (see Envoy's ``accesslog.proto``). Two strings describe the outcome of a request, and both
are "" for a success:

- The *cause* is the reason that Envoy's response flags give for an abnormal end, such as a timeout.
- The *status* is the error in the response's HTTP or gRPC status.
"""

from typing import Any, Final

import grpc

from waypost._protocol.reports.attempt_keys import bucket_for
from waypost._protocol.reports.statuses import (
    CANCELED,
    CONNECT,
    RESET,
    TIMEOUT,
    UNKNOWN,
    status_of_http,
)
from waypost._protocol.reports.tally import is_early

NO_INSTANCE = "no_instance"
REFUSED = "refused"
"""The causes of a call that Envoy has failed without an attempt."""
_CAUSES: Final = {
    "no_healthy_upstream": NO_INSTANCE,
    "no_cluster_found": NO_INSTANCE,
    "upstream_overflow": REFUSED,
    "upstream_connection_failure": CONNECT,
    "upstream_request_timeout": TIMEOUT,
    "stream_idle_timeout": TIMEOUT,
    "upstream_max_stream_duration_reached": TIMEOUT,
    "duration_timeout": TIMEOUT,
    "upstream_remote_reset": RESET,
    "upstream_connection_termination": RESET,
    "upstream_protocol_error": RESET,
    "local_reset": RESET,
    "downstream_connection_termination": CANCELED,
    "downstream_remote_reset": CANCELED,
    "downstream_protocol_error": CANCELED,
}
"""The cause that each response flag stands for. The first flag that is set applies."""
_GRPC_STATUSES: Final = {b"%d" % code.value[0]: code.name for code in grpc.StatusCode} | {b"0": ""}
"""The status for each value of the ``grpc-status`` header. 0 is OK, whose status is empty."""
_HEADERS_MAX: Final = 16
"""How many logged headers or trailers are searched for the gRPC status. Envoy usually logs one."""


def cause_of(common: Any) -> str:
    """Return the cause that an entry's response flags name, or "" if they name none."""
    if not common.HasField("response_flags"):
        return ""
    flags = common.response_flags
    for flag, cause in _CAUSES.items():
        if getattr(flags, flag):
            return cause
    return ""


def is_old_stream(common: Any, response: Any) -> bool:
    """Return True if a response began successfully and has lasted for at least ``STREAM_S``."""
    return 0 < response.response_code.value < 400 and not is_early(nanoseconds_of(common.duration))


def latency_bucket_of(status: str, common: Any) -> int:
    # As in the Python client, the latency ends with the headers.
    latency_ns = nanoseconds_of(common.time_to_first_upstream_rx_byte)
    return bucket_for(status, latency_ns if latency_ns > 0 else None)


def status_of(response: Any) -> str:
    """Return the status of a response, which is ``CANCELED`` if there was none."""
    code = response.response_code.value
    if code != 200:
        return status_of_http(code) if code else CANCELED

    # A gRPC response without a body has its status in the headers.
    for headers in (response.response_trailers, response.response_headers):
        for header in headers[:_HEADERS_MAX]:
            if header.key == b"grpc-status":
                return _GRPC_STATUSES.get(header.value, UNKNOWN)
    return ""


def nanoseconds_of(duration: Any) -> int:
    nanoseconds: int = duration.seconds * 10**9 + duration.nanos
    return nanoseconds
