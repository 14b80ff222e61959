"""Parses the JSON access logs of Traefik and nginx, and counts their attempts in bounded memory.

A line describes one request, which has several attempts if the gateway has retried it. The fields
of a line decide its format. They are described in Traefik's "Logs and Access Logs", and among the
variables of ``ngx_http_upstream_module``.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import datetime
from itertools import zip_longest
from typing import Final, NamedTuple

import msgspec

from waypost._base.decoding import UNDECODABLE
from waypost._base.protocol.reports.attempts import (
    ATTEMPTS_PER_REPORT_MAX,
    LATENCY_MS_MAX,
    NAME_CHARS_MAX,
    Attempt,
    AttemptReport,
)
from waypost._base.protocol.reports.statuses import CANCELED, CONNECT, RESET, TIMEOUT, UNKNOWN
from waypost._base.protocol.reports.traffic import bucket_of, upper_bound_s
from waypost.errors import Invalid
from waypost.model import validate_service

# The number of Traefik's routers whose service is remembered. Few gateways have more.
ROUTERS_MAX: Final = 10_000

# The providers through which Traefik gets its services from Waypost.
_PROVIDERS: Final = ("http", "consulcatalog")

_UPGRADED: Final = 101  # The HTTP status with which a WebSocket begins.

# The latency for a logged 0.000, which would otherwise look ten times faster than 0.001.
_NGINX_SECONDS_MIN: Final = 0.0005

# The separator that nginx logs after an internal redirect, such as that of `error_page`.
_NGINX_GROUPS: Final = re.compile(r" : ?")

_Value = str | float | None

# The age above which a line is ignored. It allows for a log that is flushed every few seconds. Old
# lines would look like a burst of traffic now, and could decide a rollout.
AGE_S_MAX: Final = 30

# The number of different results in one period, which is enough for about 1,000 instances.
COUNTERS_MAX: Final = 20_000

# An attempt's service, address, status and latency bucket, and whether it was retried.
_Key = tuple[str, str, int | str, int | None, bool]


class LoggedAttempt(NamedTuple):
    """An attempt in a log line. ``Attempt`` describes the fields."""

    service: str
    address: str
    status: int | str
    seconds: float | None
    is_retried: bool = False


class _Line(msgspec.Struct, gc=False):
    """The fields of both formats, under their names in the log.

    The capitalized fields are Traefik's. Its durations are in nanoseconds, "origin" is the
    instance, and "downstream" is the client. The others are nginx's, which logs times in seconds
    and writes "-" or nothing for a missing value.
    """

    StartUTC: datetime | None = None
    Duration: float = 0
    RouterName: str = ""
    ServiceName: str = ""
    ServiceAddr: str = ""
    DownstreamStatus: int = 0
    OriginStatus: int | None = None
    OriginDuration: float | None = None

    msec: _Value = None
    service: str | None = None
    status: _Value = None
    upstream_addr: str | None = None
    upstream_status: _Value = None
    upstream_connect_time: _Value = None
    upstream_header_time: _Value = None
    upstream_response_time: _Value = None


_decode: Final = msgspec.json.Decoder(_Line).decode


class LogParser:
    def __init__(self) -> None:
        # The service that each of Traefik's routers last used, for lines that name no service.
        self._services_by_router: dict[str, str] = {}

    def parse(self, text: bytes) -> tuple[float, list[LoggedAttempt]]:
        """Return the Unix time at which a request ended, and its attempts on Waypost's services.

        Raises:
            ValueError: The line is not an access log entry. The message explains why.
        """
        try:
            line = _decode(text)
        except msgspec.ValidationError as error:
            if not text.lstrip().startswith(b"{"):  # A text log may begin with a valid number.
                raise ValueError("The line is not JSON.") from None
            raise ValueError(f"A field has the wrong type ({error}).") from None
        except UNDECODABLE:
            try:  # nginx copies the bytes of a request into its log, even if they are not UTF-8.
                line = _decode(text.decode(errors="replace"))
            except UNDECODABLE:
                raise ValueError("The line is not JSON.") from None

        if line.StartUTC is not None:
            ended_s = line.StartUTC.timestamp() + line.Duration / 1e9
            attempts = self._traefik(line)
        elif line.msec is not None:
            ended_s = _number(str(line.msec), "msec")
            attempts = _nginx(line)
        else:
            raise ValueError("The line has neither Traefik's 'StartUTC' nor nginx's 'msec'.")

        for attempt in attempts:
            _validate(attempt)
        return ended_s, attempts

    def _traefik(self, line: _Line) -> list[LoggedAttempt]:
        routers = self._services_by_router
        if not line.ServiceName:
            # Traefik logs only the router if the service has no server.
            service = routers.get(line.RouterName) if line.DownstreamStatus == 503 else None
            return [LoggedAttempt(service, "", 503, None)] if service else []

        service, _, provider = line.ServiceName.rpartition("@")
        if provider not in _PROVIDERS:
            return []
        if not line.ServiceAddr or line.OriginStatus is None:
            raise ValueError("Traefik's field 'ServiceAddr' or 'OriginStatus' is missing.")

        if len(routers) >= ROUTERS_MAX:
            routers.clear()
        if 0 < len(line.RouterName) <= NAME_CHARS_MAX and len(service) <= NAME_CHARS_MAX:
            routers[line.RouterName] = service

        # OriginStatus is 0 if either side ends the body early, so use the client's status then.
        # Both are 0 after an upgrade to a WebSocket. Neither case has a meaningful latency.
        status = line.OriginStatus or line.DownstreamStatus or _UPGRADED
        is_timed = line.OriginStatus not in (0, _UPGRADED)
        seconds = line.OriginDuration / 1e9 if is_timed and line.OriginDuration else None
        return [LoggedAttempt(service, line.ServiceAddr, status, seconds)]


def _nginx(line: _Line) -> list[LoggedAttempt]:
    if line.service is None or line.upstream_addr is None or line.upstream_status is None:
        raise ValueError("The field 'service', 'upstream_addr' or 'upstream_status' is missing.")

    if line.service in ("", "-"):
        return []
    if line.upstream_addr in ("", "-"):  # DNS had no address, or nginx has responded by itself.
        return [LoggedAttempt(line.service, "", 502, None)] if line.status in ("502", 502) else []

    attempts: list[LoggedAttempt] = []
    for rows in _nginx_groups(line):
        for number, (upstream, code, connected, header, total) in enumerate(rows, 1):
            if not upstream or upstream.startswith("unix:"):
                continue

            status, seconds = _nginx_result(code, connected, header, total)
            # nginx logs the name of the upstream if it has no server left.
            _, _, port = upstream.rpartition(":")
            address = upstream if port.isdecimal() else ""
            is_retried = number < len(rows)
            attempts.append(LoggedAttempt(line.service, address, status, seconds, is_retried))
    return attempts


def _nginx_groups(line: _Line) -> Iterator[list[tuple[str, ...]]]:
    """Split the ``upstream_`` fields of a line into one row per attempt, and yield them in groups.

    Each field lists one value per attempt, with commas. An internal redirect starts a new group.
    For example, the addresses "a:80, b:80 : c:80" and the statuses "502, 404 : 200" have two
    groups. The first has the rows (a:80, 502) and (b:80, 404), and the second (c:80, 200).
    """
    fields = (
        line.upstream_addr,
        line.upstream_status,
        line.upstream_connect_time,
        line.upstream_header_time,
        line.upstream_response_time,
    )
    groups_by_field = (_NGINX_GROUPS.split("" if field is None else str(field)) for field in fields)

    for fields_of_group in zip_longest(*groups_by_field, fillvalue=""):
        columns = (field.split(", ") for field in fields_of_group)
        yield list(zip_longest(*columns, fillvalue=""))


def _nginx_result(
    code: str, connected: str, header: str, total: str
) -> tuple[int | str, float | None]:
    """Return the status and the latency of one of nginx's attempts.

    Each argument is a logged value, in which "-" marks a step that did not happen.

    Args:
        code: The HTTP status.
        connected: The seconds until the connection was established.
        header: The seconds until the response's header arrived.
        total: The seconds until the attempt ended.
    """
    time = header if header not in ("", "-") else total
    seconds = None if time in ("", "-") else max(_number(time, "time"), _NGINX_SECONDS_MIN)

    if code in ("", "-"):
        return CANCELED, seconds

    status = int(_number(code, "upstream_status"))
    if header == "-" and status in (502, 504):
        # No response arrived, so the status is nginx's own and not the instance's.
        if connected == "-":
            return CONNECT, seconds
        if status == 504:
            return TIMEOUT, seconds
        return RESET, seconds

    if status < 100:
        return UNKNOWN, seconds
    return status, seconds


def _number(text: str, field: str) -> float:
    try:
        if math.isfinite(number := float(text)):
            return number
    except ValueError:
        pass
    raise ValueError(f"The {field} {text[:40]!r} is not a number.")


def _validate(attempt: LoggedAttempt) -> None:
    """Raise ``ValueError`` for an attempt that would make the node reject a whole report."""
    if max(len(attempt.service), len(attempt.address)) > NAME_CHARS_MAX:
        raise ValueError("The service name or the address is too long.")
    if isinstance(attempt.status, int) and not 100 <= attempt.status <= 999:
        raise ValueError("The status is not between 100 and 999.")
    if not 0 <= (attempt.seconds or 0) * 1000 <= LATENCY_MS_MAX:
        raise ValueError("The duration is out of range.")
    try:
        validate_service(attempt.service)
    except Invalid as error:
        raise ValueError(error.message) from None


class LogCounts:
    """The attempts since the last report, and the lines since the start."""

    def __init__(self, now_s: float) -> None:
        # The number of lines by their result. "other" lines concern no service.
        self.lines: dict[str, int] = dict.fromkeys(("counted", "other", "old", "bad", "dropped"), 0)
        self.why_bad = ""  # The problem of the latest bad line.
        self._parser = LogParser()
        self._attempts = Counter[_Key]()
        self._began_s = now_s
        self._is_partial = False

    def add(self, lines: Iterable[bytes], now_s: float) -> None:
        """Count lines that arrived at a Unix time."""
        for line in lines:
            if line and not line.isspace():
                self.lines[self._add(line, now_s)] += 1

    def note_dropped(self, count: int) -> None:
        """Count the lines that were lost before they could be parsed."""
        self.lines["dropped"] += count
        if count > 0:
            self._is_partial = True

    def _add(self, line: bytes, now_s: float) -> str:
        try:
            ended_s, attempts = self._parser.parse(line)
        except ValueError as error:
            self.why_bad = str(error)
            return "bad"

        if not attempts:
            return "other"
        if abs(now_s - ended_s) > AGE_S_MAX:
            return "old"

        self._began_s = min(self._began_s, ended_s)
        for service, address, status, seconds, is_retried in attempts:
            bucket = None if seconds is None else bucket_of(int(seconds * 1e9))
            key = service, address, status, bucket, is_retried
            if len(self._attempts) >= COUNTERS_MAX and key not in self._attempts:
                self._is_partial = True
                return "dropped"
            self._attempts[key] += 1
        return "counted"

    def take_reports(self, consumer: str, now_s: float) -> list[AttemptReport]:
        """Return reports of an allowed size for the counted attempts, and reset the counts."""
        attempts = [
            Attempt(service, status, address, _middle_ms(bucket), count, is_retried)
            for (service, address, status, bucket, is_retried), count in self._attempts.items()
        ]

        # The clock may have been set meanwhile.
        period_s = min(max(now_s - self._began_s, 0), 2 * AGE_S_MAX)
        period_ms = round(1000 * period_s)
        size = ATTEMPTS_PER_REPORT_MAX
        is_partial = self._is_partial

        self._attempts.clear()
        self._began_s = now_s
        self._is_partial = False

        return [
            AttemptReport(attempts[start : start + size], period_ms, consumer, "log", is_partial)
            for start in range(0, len(attempts), size)
        ]


def _middle_ms(bucket: int | None) -> float | None:
    """Return the latency in the middle of a bucket, which is half a bucket below its end."""
    return None if bucket is None else 1000 * upper_bound_s(bucket - 0.5)
