"""Count Envoy's attempts and calls from the entries of its access log service (ALS).

A *call* is a request that Envoy receives, and an *attempt* is one try of it at one instance. Envoy
logs an entry at the end of each call, at the end of each attempt, and periodically for each open
attempt. The counts go into ``tally``, by instance, status and latency bucket. The markers
``FAILED``, ``OVERDUE`` and ``RETRACTED`` can replace the bucket.

Four cases need more than one entry:

- An *overdue* attempt still has no response at a periodic entry. It is counted as overdue once.
- An *open stream* is a response that has begun successfully and is still open. Its first periodic
  entry counts it as a success. If it then fails within ``STREAM_S`` of its start, the success is
  *retracted* and a failure is counted instead.
- An *abandoned* attempt is one that Envoy stopped waiting for, and its entry does not say why. It
  counts as a timeout if the entry of a call to the same instance reports one.
- A WebSocket's attempt counts as a success, because Envoy logs the same flag for a normal close and
  for a dropped connection. It becomes a failure if the call's entry shows that the instance has
  sent nothing, not even a close frame.

``access_log_entries`` interprets the two parts of an entry, ``common`` and ``response``.

See Envoy's ``als.proto`` and ``accesslog.proto``.
"""

from collections import Counter
from collections.abc import Generator, Iterator
from time import monotonic
from typing import Any, Final, TypeVar

from waypost._compat.xds.access_log_entries import (
    NO_INSTANCE,
    REFUSED,
    cause_of,
    is_old_stream,
    latency_bucket_of,
    nanoseconds_of,
    status_of,
)
from waypost._compat.xds.names import ROUTE_PREFIX
from waypost._compat.xds.report_reader import (
    CHARS_PER_ENTRY,
    STEP_COST,
    AddressesOf,
    ReportReader,
)
from waypost._compat.xds.schema import parse
from waypost._net.host_port import join_host_port
from waypost._protocol.reports.attempt_keys import FAILED, OVERDUE, RETRACTED
from waypost._protocol.reports.statuses import (
    CANCELED,
    FAILURES,
    RESET,
    TIMEOUT,
)
from waypost._protocol.reports.traffic import PATIENCE_S, STREAM_S, TrafficReport
from waypost._server.runtime.chunking import Steps
from waypost.model import InstanceId, ServiceName

_DOWNSTREAM_END = 6
_UPSTREAM_PERIODIC = 8
_UPSTREAM_END = 9
"""The values of ``AccessLogType`` for a call, an open attempt and a finished attempt."""
OVERDUE_MAX: Final = 256
"""The number of overdue attempts that a stream remembers. Further ones count in every period."""
STREAMS_MAX: Final = 2_048
"""The number of open streams that are remembered, in 200 KB. Further ones count when they end."""
_UPGRADED: Final = 101
"""The HTTP status "Switching Protocols", with which a WebSocket connection begins."""
_LOOKUP_COST: Final = 4
"""The number of entries that take as long to read as finding the instance at an address."""
_BUFFERED_MS: Final = 2_000
"""The age that an entry can have on arrival. By default, Envoy sends its buffer every second."""

_T = TypeVar("_T")
_Target = tuple[ServiceName, InstanceId, str]
"""A service, an instance and its version."""
_Abandoned = tuple[_Target, str, int]
"""The target, the status and the latency bucket of an abandoned attempt."""


class AccessLogs(ReportReader):
    """The access logs of one of Envoy's worker threads."""

    source = "envoy"

    def __init__(self, addresses_of: AddressesOf, namespace: str = "") -> None:
        super().__init__(addresses_of, namespace)
        self._abandoned = Counter[_Abandoned]()
        """The attempts that Envoy did not wait for, with their status and bucket.

        ``take_reports`` decides which of them have timed out. The bucket is ``RETRACTED`` if the
        attempt has already been counted as a success.
        """
        self._timeouts = Counter[_Target]()
        """The number of calls to each instance that have timed out since the last report."""
        self._overdue: dict[int, None] = {}
        """The hashed start times of the attempts that were counted as overdue, oldest first."""
        self._open_streams: dict[int, float] = {}
        """The time of the latest entry of each open stream that was counted, oldest first.

        The key is a hash of the stream's target and start time.
        """

    @property
    def size(self) -> int:
        """The number of counters that the next reports will be built from."""
        return super().size + len(self._abandoned) + len(self._timeouts)

    def read(self, data: bytes) -> Iterator[int]:
        """Count the entries of a ``StreamAccessLogsMessage``.

        The work is divided into steps, after each of which the caller may pause or stop. Each step
        yields its cost, where 1 is the time that reading one entry takes.
        """
        message = parse("envoy.service.accesslog.v3.StreamAccessLogsMessage", data)
        self._identify(message.identifier)

        cost = 0
        targets: dict[tuple[str, bytes], _Target | None] = {}
        for entry in message.http_logs.log_entry:
            common = entry.common_properties
            cluster = common.upstream_cluster
            address = common.upstream_remote_address
            key = cluster, address
            if key not in targets:
                targets[key] = yield from _without_cost(self._find_target(cluster, address))
                cost += _LOOKUP_COST + len(cluster) // CHARS_PER_ENTRY

            kind = common.access_log_type
            target = targets[key]
            if kind == _DOWNSTREAM_END:
                self._count_call(target, common, entry.response)
                if target is None:
                    # ``_count_call`` may have looked up the service by the name of the route.
                    cost += _LOOKUP_COST + len(common.route_name) // CHARS_PER_ENTRY
            elif target is not None:
                _, instance_id, _ = target
                if instance_id and kind == _UPSTREAM_END:
                    self._count_attempt(target, common, entry.response)
                elif instance_id and kind == _UPSTREAM_PERIODIC:
                    has_response = entry.response.response_code.value != 0
                    if has_response:
                        self._count_open_stream(target, common, entry.response)
                    else:
                        self._count_overdue(target, hash(common.start_time))

            cost += 1
            if cost >= STEP_COST:
                yield cost
                cost = 0
        yield cost

    def _find_target(self, cluster: str, encoded_address: bytes) -> Steps[_Target | None]:
        """Return the instance at an address in a cluster.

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

    def _count_attempt(self, target: _Target, common: Any, response: Any) -> None:
        """Count a finished attempt, or set it aside in ``_abandoned`` if it may have timed out."""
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

        # An open stream counts as a success before it ends, so its end can only correct that count.
        was_counted = False
        if self._open_streams:
            attempt = hash((target, common.start_time))
            was_counted = bool(self._open_streams.pop(attempt, None))

        if was_counted:
            if is_old_stream(common, response):
                return
            if bucket == FAILED:
                self.tally.revise(target, status)  # Replace the success with a failure.
            elif is_unfinished:
                self._abandoned[target, status, RETRACTED] += 1
        elif status == CANCELED or is_unfinished:
            self._abandoned[target, status, bucket] += 1
        else:
            self.tally.attempts[*target, status, bucket] += 1

    def _count_open_stream(self, target: _Target, common: Any, response: Any) -> None:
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

    def _count_overdue(self, target: _Target, attempt: int) -> None:
        """Count an attempt that still has no response, unless an earlier entry has counted it."""
        if attempt not in self._overdue:
            self.tally.attempts[*target, "", OVERDUE] += 1
            self._overdue[attempt] = None
            if len(self._overdue) > OVERDUE_MAX:
                oldest = next(iter(self._overdue))
                del self._overdue[oldest]

    def _count_call(self, target: _Target | None, common: Any, response: Any) -> None:
        """Count the result of a call, and apply what its entry reveals about the last attempt."""
        cause = cause_of(common)
        calls = self.tally.calls

        if target is None:
            # Envoy logs no cluster for a call that has found no instance.
            if cause == NO_INSTANCE and common.route_name.startswith(ROUTE_PREFIX):
                service = self._service_of(common.route_name.removeprefix(ROUTE_PREFIX))
                if service:
                    calls[service, "no_instance"] += 1
            return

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
            self._timeouts[target] += 1  # ``take_reports`` matches it with an abandoned attempt.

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
        """Match the abandoned attempts with the timeouts, and return the reports."""
        attempts = self.tally.attempts
        timeouts = self._timeouts

        # Each timeout turns one abandoned attempt on the same instance into a failure. The attempts
        # without any response are the most likely to have timed out, so they come first.
        without_response_first = sorted(self._abandoned, key=_has_response)
        for key in without_response_first:
            target, status, bucket = key
            count = self._abandoned[key]
            timed_out = min(count, timeouts[target])
            if timed_out:
                timeouts[target] -= timed_out
                attempts[*target, TIMEOUT, FAILED] += timed_out
            if bucket == RETRACTED:  # These streams have already counted as successes.
                if timed_out:
                    attempts[*target, "", RETRACTED] += timed_out
            elif count > timed_out:
                attempts[*target, status, bucket] += count - timed_out

        self._abandoned.clear()
        timeouts.clear()
        return super().take_reports(consumer, period_ms)


def _without_cost(steps: Steps[_T]) -> Generator[int, None, _T]:
    """Run the steps that build an address index, and report a cost of 0 for each.

    The caller stops reading when a step exceeds the client's budget, which a free step never does.
    All clients share the index, and an unfinished index would be of no use.
    """
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: _T = end.value
            return result
        yield 0


def _has_response(attempt: _Abandoned) -> bool:
    _, status, _ = attempt
    return status != CANCELED
