"""Count Envoy's attempts and calls from the entries of its access log service (ALS).

Envoy logs an entry at the end of each call, at the end of each attempt, and periodically for each
open attempt. The counts go into ``tally``, by instance, status and latency bucket. The status "" is
a success, and the markers ``FAILED`` and ``OVERDUE`` can replace the bucket.

Four cases need more than one entry:

- An attempt that still has no response at a periodic entry is counted as overdue, once.
- A streamed response may have begun successfully, and still be open. Its first periodic entry
  counts it as a success. If it then fails, ``tally.revise`` replaces that success with a failure. A
  stream that has lasted for ``STREAM_S`` counts as old, and is a success however it ends.
- Envoy abandons an attempt if the call times out or the caller leaves. Only the call's entry
  reports a timeout, so ``AbandonedAttempts`` collects both kinds of entry for the period of a
  report, and then matches them by their instance.
- A WebSocket's attempt counts as a success, because Envoy logs the same flag for a normal close and
  for a dropped connection. It becomes a failure if the call's entry shows that the instance has
  sent nothing, not even a close frame.

``common`` and ``response`` are an entry's ``AccessLogCommon`` and ``HTTPResponseProperties``
messages. Two strings describe the outcome of a request, and both are "" for a success:

- ``cause`` is the reason that Envoy's response flags give for an abnormal end, such as a timeout.
- An attempt's status comes from the error in the response's HTTP or gRPC status.

See Envoy's ``als.proto`` and ``accesslog.proto``.
"""

from collections import Counter
from collections.abc import Generator, Iterator
from time import monotonic
from typing import Any, Final

import grpc

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.reports.attempt_keys import (
    FAILED,
    OVERDUE,
    RETRACTED,
    Target,
    bucket_for,
)
from waypost._base.protocol.reports.statuses import (
    CANCELED,
    CONNECT,
    FAILURES,
    RESET,
    TIMEOUT,
    UNKNOWN,
    status_of_http,
)
from waypost._base.protocol.reports.tally import Tally, is_early
from waypost._base.protocol.reports.traffic import PATIENCE_S, STREAM_S, TrafficReport
from waypost._compat.xds.names import ROUTE_PREFIX
from waypost._compat.xds.report_reader import (
    CHARS_PER_ENTRY,
    STEP_COST,
    AddressesOf,
    ReportReader,
)
from waypost._compat.xds.schema import parse
from waypost._server.runtime.chunking import Steps

# The instance, the status and the latency bucket of an abandoned attempt.
_Attempt = tuple[Target, str, int]

# The marker that replaces the bucket of an attempt that has already counted as a success.
_ALREADY_COUNTED = RETRACTED

# The causes of a call that Envoy has failed without an attempt.
NO_INSTANCE = "no_instance"
REFUSED = "refused"

# The cause that each response flag stands for. The first flag that is set applies.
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

# The status for each value of the `grpc-status` header. 0 is OK, whose status is empty.
_GRPC_STATUSES: Final = {b"%d" % code.value[0]: code.name for code in grpc.StatusCode} | {b"0": ""}

# How many logged headers or trailers are searched for the gRPC status. Envoy usually logs one.
_HEADERS_MAX: Final = 16

_DOWNSTREAM_END = 6  # The `AccessLogType` of a call.
_UPSTREAM_PERIODIC = 8  # The `AccessLogType` of an open attempt.
_UPSTREAM_END = 9  # The `AccessLogType` of a finished attempt.

# The number of overdue attempts that one reader remembers. Further ones count in every period.
OVERDUE_MAX: Final = 256

# The number of open responses that one reader remembers (200 KB). Others count when they end.
STREAMS_MAX: Final = 2_048

_UPGRADED: Final = 101  # The HTTP status "Switching Protocols", which begins a WebSocket.

# The number of entries that take as long to read as finding the instance at an address.
_LOOKUP_COST: Final = 4

# The age that an entry can have on arrival. By default, Envoy sends its buffer every second.
_BUFFERED_MS: Final = 2_000


class AbandonedAttempts:
    """The abandoned attempts and the timed-out calls since the last report."""

    def __init__(self) -> None:
        self._attempts = Counter[_Attempt]()
        self._timeouts = Counter[Target]()

    @property
    def size(self) -> int:
        return len(self._attempts) + len(self._timeouts)

    def add(self, target: Target, status: str, bucket: int) -> None:
        """Record an attempt that counts with this status and bucket unless it has timed out."""
        self._attempts[target, status, bucket] += 1

    def add_counted(self, target: Target, status: str) -> None:
        """Record an attempt that has counted as a success, and stays one unless it timed out."""
        self._attempts[target, status, _ALREADY_COUNTED] += 1

    def add_timeout(self, target: Target) -> None:
        self._timeouts[target] += 1

    def move_to(self, tally: Tally) -> None:
        """Count the attempts in ``tally``, and forget them.

        Each timeout turns one abandoned attempt at the same instance into a failure. The attempts
        without any response are the most likely to have timed out, so they are matched first.
        """
        for attempt in sorted(self._attempts, key=_has_response):
            target, status, bucket = attempt
            count = self._attempts[attempt]
            timed_out = min(count, self._timeouts[target])
            self._timeouts[target] -= timed_out

            if bucket == _ALREADY_COUNTED:
                if timed_out:
                    tally.revise(target, TIMEOUT, timed_out)  # Replace successes with failures.
                continue

            if timed_out:
                tally.attempts[*target, TIMEOUT, FAILED] += timed_out
            if count > timed_out:
                tally.attempts[*target, status, bucket] += count - timed_out

        self._attempts.clear()
        self._timeouts.clear()


def _has_response(attempt: _Attempt) -> bool:
    _, status, _ = attempt
    return status != CANCELED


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


class AccessLogs(ReportReader):
    reporter = "envoy"

    def __init__(self, addresses_of: AddressesOf, namespace: str = "") -> None:
        super().__init__(addresses_of, namespace)
        self._abandoned = AbandonedAttempts()
        # The hashed start times of the attempts that were counted as overdue, oldest first.
        self._overdue: dict[int, None] = {}
        # The time of the latest entry of each open stream that was counted, oldest first. The key
        # is a hash of the stream's target and start time.
        self._open_streams: dict[int, float] = {}

    @property
    def size(self) -> int:
        return super().size + self._abandoned.size

    def read(self, data: bytes) -> Iterator[int]:
        """Count the entries of a ``StreamAccessLogsMessage``."""
        message = parse("envoy.service.accesslog.v3.StreamAccessLogsMessage", data)
        self._identify(message.identifier)

        cost = 0
        targets: dict[tuple[str, bytes], Target | None] = {}
        for entry in message.http_logs.log_entry:
            common = entry.common_properties
            cluster = common.upstream_cluster
            address = common.upstream_remote_address
            key = cluster, address
            if key not in targets:
                targets[key] = yield from _without_cost(self._find_target(cluster, address))
                cost += _LOOKUP_COST + len(cluster) // CHARS_PER_ENTRY
            target = targets[key]

            kind = common.access_log_type
            if target is None:
                if kind == _DOWNSTREAM_END:
                    self._count_call_without_target(common)
                    cost += _LOOKUP_COST + len(common.route_name) // CHARS_PER_ENTRY
            elif kind == _DOWNSTREAM_END:
                self._count_call(target, common, entry.response)
            elif kind == _UPSTREAM_END:
                self._count_attempt(target, common, entry.response)
            elif kind == _UPSTREAM_PERIODIC:
                self._count_open_attempt(target, common, entry.response)

            cost += 1
            if cost >= STEP_COST:
                yield cost
                cost = 0
        yield cost

    def _find_target(self, cluster: str, encoded_address: bytes) -> Steps[Target | None]:
        """Return the service, the id and the version of the instance at an address in a cluster.

        The result is None if the cluster is not a service with known addresses that the client may
        see. The id and the version are "" if no instance has this address.
        """
        service = self._service_of(cluster)
        steps = self._addresses_of(service) if service else None
        if steps is None:
            return None
        addresses = yield from steps
        if not addresses:
            return None

        address = parse("envoy.config.core.v3.Address", encoded_address).socket_address
        instance = addresses.find(join_host_port(address.address, address.port_value), _BUFFERED_MS)
        instance_id, version = instance or ("", "")
        return service, instance_id, version

    def _count_attempt(self, target: Target, common: Any, response: Any) -> None:
        """Count a finished attempt, or set it aside in ``_abandoned`` if it may have timed out."""
        _, instance_id, _ = target
        if not instance_id:
            return  # No known instance has the attempt's address.

        cause = cause_of(common)
        if cause in (NO_INSTANCE, REFUSED):
            return  # The request has not reached the instance.

        # The end of a WebSocket or an old stream is no failure of the attempt. ``_count_call``
        # detects a dropped WebSocket.
        if cause:
            is_websocket = response.response_code.value == _UPGRADED
            if is_websocket or is_old_stream(common, response):
                cause = ""

        status = cause or status_of(response)
        bucket = latency_bucket_of(status, common)
        # An attempt is unfinished if it has not failed, but the response's last byte never came.
        is_unfinished = bucket != FAILED and not common.HasField("time_to_last_upstream_rx_byte")

        was_counted = False
        if self._open_streams:
            attempt = hash((target, common.start_time))
            was_counted = bool(self._open_streams.pop(attempt, None))

        if was_counted:
            self._end_open_stream(target, common, response, status, is_unfinished=is_unfinished)
        elif status == CANCELED or is_unfinished:
            self._abandoned.add(target, status, bucket)
        else:
            self.tally.attempts[*target, status, bucket] += 1

    def _end_open_stream(
        self, target: Target, common: Any, response: Any, status: str, *, is_unfinished: bool
    ) -> None:
        """Handle the end of a stream that has already been counted as a success."""
        if is_old_stream(common, response):
            return  # The success is final.

        if latency_bucket_of(status, common) == FAILED:
            self.tally.revise(target, status)
        elif is_unfinished:
            self._abandoned.add_counted(target, status)

    def _count_open_attempt(self, target: Target, common: Any, response: Any) -> None:
        """Count the periodic entry of an attempt, as an open stream or as overdue."""
        _, instance_id, _ = target
        if not instance_id:
            return  # No known instance has the attempt's address.

        has_response = response.response_code.value != 0
        if has_response:
            self._count_open_stream(target, common, response)
        else:
            self._count_overdue(target, hash(common.start_time))

    def _count_open_stream(self, target: Target, common: Any, response: Any) -> None:
        """Count an open stream as a success, unless it has an error status or was counted."""
        if status_of(response):
            return

        open_streams = self._open_streams
        attempt = hash((target, common.start_time))
        now_s = monotonic()
        # Remove and reinsert a known stream, so that the dictionary stays ordered by time.
        is_new = open_streams.pop(attempt, None) is None
        if is_new:
            if len(open_streams) >= STREAMS_MAX:
                oldest = next(iter(open_streams))
                if now_s - open_streams[oldest] < STREAM_S:
                    return  # There is no room, so this stream counts when it ends.
                del open_streams[oldest]  # The entry for its end was lost or skipped.
            self.tally.attempts[*target, "", latency_bucket_of("", common)] += 1
        open_streams[attempt] = now_s

    def _count_overdue(self, target: Target, attempt: int) -> None:
        """Count an attempt that still has no response, unless an earlier entry has counted it."""
        if attempt not in self._overdue:
            self.tally.attempts[*target, "", OVERDUE] += 1
            self._overdue[attempt] = None
            if len(self._overdue) > OVERDUE_MAX:
                oldest = next(iter(self._overdue))
                del self._overdue[oldest]

    def _count_call_without_target(self, common: Any) -> None:
        """Count a call that has found no instance. Envoy logs only its route, not its cluster."""
        if cause_of(common) == NO_INSTANCE and common.route_name.startswith(ROUTE_PREFIX):
            service = self._service_of(common.route_name.removeprefix(ROUTE_PREFIX))
            if service:
                self.tally.calls[service, "no_instance"] += 1

    def _count_call(self, target: Target, common: Any, response: Any) -> None:
        """Count the result of a call, and apply what its entry reveals about the last attempt."""
        cause = cause_of(common)
        calls = self.tally.calls

        # First, correct the cause and the counts of the attempts.
        service, instance_id, _ = target
        is_websocket = response.response_code.value == _UPGRADED
        if cause and is_old_stream(common, response):
            cause = ""
        elif cause == RESET and is_websocket:
            if response.response_body_bytes:
                cause = ""  # The instance may have sent a close frame.
            elif instance_id:
                # The connection was dropped, but its attempt counts as a success.
                self.tally.revise(target, RESET)
        elif cause == TIMEOUT and response.response_code_details != b"upstream_per_try_timeout":
            self._abandoned.add_timeout(target)

        # Then count the call itself.
        status = status_of(response)
        if cause == NO_INSTANCE:
            calls[service, "no_instance"] += 1
        elif status == CANCELED:
            # A caller that gives up before ``PATIENCE_S`` has probably lost interest, so that call
            # does not count.
            if nanoseconds_of(common.duration) >= PATIENCE_S * 1e9:
                calls[service, "failed"] += 1
        elif status in FAILURES or cause not in ("", CANCELED):
            calls[service, "failed"] += 1
        else:
            calls[service, "answered"] += 1

    def take_reports(self, consumer: str, period_ms: int) -> list[TrafficReport]:
        self._abandoned.move_to(self.tally)
        return super().take_reports(consumer, period_ms)


def _without_cost[T](steps: Steps[T]) -> Generator[int, None, T]:
    """Run the steps that build an address index, and report a cost of 0 for each.

    The caller stops reading when a step exceeds the client's budget, which a free step never does.
    All clients share the index, and an unfinished index would be of no use.
    """
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: T = end.value
            return result
        yield 0
