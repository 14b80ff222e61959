"""The parts of ``waypost report``. Real gateways run in tests/interop/gateways."""

import json
import os
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.waiting import poll_until
from waypost._apps.gateway_log import access_log, line_reader
from waypost._apps.gateway_log.access_log import LogCounts, LogParser
from waypost._apps.gateway_log.line_reader import LineReader
from waypost._base.protocol.reports.attempts import decode_attempt_report
from waypost._base.protocol.reports.traffic import bucket_of

NOW_S = 1_800_000_000
A, B = "127.1.0.1:80", "[::1]:80"
TRAEFIK = {
    "StartUTC": "2027-01-15T07:59:00.123456789Z",
    "Duration": 60 * 10**9,
    "RouterName": "web@file",
    "ServiceName": "orders@http",
    "ServiceAddr": A,
    "DownstreamStatus": 200,
    "OriginStatus": 200,
    "OriginDuration": 12_000_000,
}


def nginx(addr: str, status: str, connect: str, header: str, total: str) -> dict[str, Any]:
    return {
        "msec": f"{NOW_S}.000",
        "service": "orders",
        "upstream_addr": addr,
        "upstream_status": status,
        "upstream_connect_time": connect,
        "upstream_header_time": header,
        "upstream_response_time": total,
    }


NGINX = nginx(A, "200", "0.000", "0.012", "9.000")


def encoded(*lines: dict[str, Any]) -> list[bytes]:
    return [json.dumps(line).encode() for line in lines]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (NGINX, [(A, 200, 0.012, False)]),
        (
            nginx(f"{A}, {B}", "502, 200", "-, 0.000", "-, 0.000", "0.001, 0.000"),
            [(A, "connect", 0.001, True), (B, 200, 0.0005, False)],
        ),
        (
            nginx(f"{A} : {B}", "504 : 502", "0.001 : 0.001", "- : -", "60.000 : 0.002"),
            [(A, "timeout", 60, False), (B, "reset", 0.002, False)],
        ),
        (nginx(A, "502", "0.000", "0.003", "0.003"), [(A, 502, 0.003, False)]),
        (nginx(A, "-", "0.000", "-", "1.500"), [(A, "canceled", 1.5, False)]),
        (nginx("orders", "502", "-", "-", "0.001"), [("", "connect", 0.001, False)]),
        (nginx("", "", "", "", "") | {"status": "403"}, []),
        (nginx("", "", "", "", "") | {"status": "502"}, [("", 502, None, False)]),
        (TRAEFIK, [(A, 200, 0.012, False)]),
        (TRAEFIK | {"ServiceName": "api@internal"}, []),
    ],
)
def test_line_becomes_its_attempts(line: dict[str, Any], expected: list[Any]) -> None:
    ended_s, attempts = LogParser().parse(*encoded(line))

    assert ended_s == pytest.approx(NOW_S, abs=1)
    assert attempts == [("orders", *each) for each in expected]


def test_default_log_format_is_explained_as_not_json() -> None:
    with pytest.raises(ValueError, match="not JSON"):
        LogParser().parse(b'127.0.0.1 - - [15/Jan/2027:08:00:00 +0000] "GET / HTTP/1.1" 200 1')


def test_traefik_503_without_a_server_counts_for_the_service_of_its_router() -> None:
    empty = TRAEFIK | {"ServiceName": "", "ServiceAddr": "", "DownstreamStatus": 503}
    parser = LogParser()
    before, _, after = (parser.parse(line)[1] for line in encoded(empty, TRAEFIK, empty))

    assert (before, after) == ([], [("orders", "", 503, None, False)])


def test_only_recent_valid_lines_are_reported() -> None:
    counts = LogCounts(NOW_S)
    old, earlier = NGINX | {"msec": NOW_S - 31}, NGINX | {"msec": NOW_S - 8}
    not_utf8 = encoded(NGINX | {"uri": "?"})[0].replace(b"?", b"\xff")
    counts.add([*encoded(TRAEFIK, earlier, old), not_utf8, b"", b"GET /", b'{"msec":1}'], NOW_S)

    assert counts.lines == {"counted": 3, "other": 0, "old": 1, "bad": 2, "dropped": 0}
    assert "'upstream_addr'" in counts.why_bad
    (report,) = counts.take_reports("edge", NOW_S + 1)
    (attempt,) = report.attempts
    assert (report.period_ms, report.is_partial, attempt.count) == (9_000, False, 3)
    assert bucket_of(round((attempt.latency_ms or 0) * 1e6)) == bucket_of(12_000_000)
    assert counts.take_reports("edge", NOW_S + 2) == []


def test_counters_are_bounded_and_reports_are_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(access_log, "COUNTERS_MAX", 1_500)
    counts = LogCounts(NOW_S)
    counts.add(encoded(*(NGINX | {"upstream_addr": f"a:{n}"} for n in range(1_600))), NOW_S)

    reports = counts.take_reports("edge", NOW_S)
    assert [len(each.attempts) for each in reports if each.is_partial] == [1_000, 500]


@pytest.mark.slow
@given(
    st.sampled_from([TRAEFIK, NGINX]),
    st.dictionaries(
        st.sampled_from([*TRAEFIK, *NGINX]),
        st.none()
        | st.integers()
        | st.floats()
        | st.text()
        | st.sampled_from(["1e999", "-1", "1, 2 : 3", "0001-01-01T00:00:00", "x" * 400, 10**400]),
        max_size=2,
    ),
)
def test_no_line_raises_or_spoils_a_report(line: dict[str, Any], changes: dict[str, Any]) -> None:
    counts = LogCounts(NOW_S)
    counts.add(encoded(line | changes), NOW_S)

    for report in counts.take_reports("edge", NOW_S):
        decode_attempt_report(msgspec.msgpack.encode(report))


@pytest.mark.slow
def test_writer_never_waits_and_the_newest_lines_survive(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line_reader, "BUFFER_BYTES_MAX", 3 << 20)
    read_end, write_end = os.pipe()
    reader = LineReader(read_end)
    with os.fdopen(write_end, "wb") as pipe:
        pipe.write((b"x" * 999 + b"\n") * 8_000 + b"y" * (3 << 20) + b"\nlast")
    poll_until(lambda: reader.has_ended, "the input has ended")
    os.close(read_end)

    lines, dropped = reader.take()
    while more := reader.take()[0]:
        lines += more
    assert set(lines[:-1]) == {b"x" * 999}
    assert lines[-1] == b"last"
    assert len(lines) + dropped == 8_002
    assert dropped > 4_000
