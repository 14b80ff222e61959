"""The HTTP health check: encodes the request, and parses the response with httptools.

A client library would keep connections and cookies, decompress bodies of any size, and take a
millisecond.  A probe needs only the status and, for people to read, the first 4 KiB of the body.
It ignores everything after that.  A redirect is returned as the check to make next, so that
``probe`` tests the new address, too.

Invariant: an answer takes no more memory than ``HEAD_BYTES_MAX`` and the limited body.
"""

import re
from base64 import b64encode
from typing import Final
from urllib.parse import quote, unquote_to_bytes, urldefrag, urljoin, urlsplit

import httptools
from msgspec import structs

from waypost._protocol.health_checks import (
    OUTPUT_BYTES_MAX,
    PROBE_HEADER,
    Check,
    CheckStatus,
    protocol_of,
    validate_check,
)
from waypost._server.probes.agent_probe import judge
from waypost._server.probes.probe_result import ProbeResult
from waypost.errors import Invalid

HEAD_BYTES_MAX: Final = 16 * 1024
PRELUDES_MAX: Final = 8
_RESPONSE_BYTES_MAX: Final = HEAD_BYTES_MAX + 2 * OUTPUT_BYTES_MAX
"""Leaves room for chunk framing, and stops a flood of chunk extensions or trailers."""
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_SAME_METHOD: Final = (307, 308)
_CREDENTIALS: Final = frozenset(("authorization", "cookie", "proxy-authorization"))
_IN_URLS: Final = "!#$%&'()*+,/:;=?@[]~"
_RESULT_EVENT: Final = re.compile(rb'^data:(?=.*"result").*\n\r?\n', re.MULTILINE)
_PASSWORD: Final = re.compile(r"(?<=://)([^/?#@:]*):[^/?#]*(?=@)")


def request_of(check: Check) -> bytes:
    """The request that a check sends, encoded."""
    url = urlsplit(check.target)
    path = quote(url.path or "/", _IN_URLS)
    if url.query:
        path += "?" + quote(url.query, _IN_URLS)
    user, at, host = url.netloc.rpartition("@")
    host = host if host.isascii() else host.encode("idna").decode()
    headers = {
        "host": host.removesuffix(":"),
        "user-agent": "Waypost health check",
        "accept": "*/*",
    }
    if at:  # basic authentication (RFC 7617)
        name, _, password = user.partition(":")
        pair = unquote_to_bytes(name) + b":" + unquote_to_bytes(password)
        headers["authorization"] = f"Basic {b64encode(pair).decode()}"
    headers |= {name.lower(): value for name, value in check.headers.items()}
    headers |= {"connection": "close", PROBE_HEADER: "1"}
    body = check.body.encode()
    if body or check.method in ("POST", "PUT", "PATCH"):
        headers["content-length"] = str(len(body))
    lines = [f"{check.method} {path} HTTP/1.1", *(f"{k}: {v}" for k, v in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode("ascii", "replace") + body


def shown(check: Check) -> str:
    """What is probed, for people; it leaves out a password, because everybody may read it."""
    return f"HTTP {check.method} {_without_password(check.target)}"


def _without_password(url: str) -> str:
    return _PASSWORD.sub(r"\1:***", url)


def status_of(code: int) -> CheckStatus:
    """The status that a response code stands for: 429 (too many requests) is only a warning."""
    if 200 <= code < 300:
        return "passing"
    return "warning" if code == 429 else "critical"


class HttpResponseReader:
    """Turns the bytes of a response into a result. httptools calls the ``on_*`` methods."""

    def __init__(self, check: Check) -> None:
        self._check = check
        self._parser = httptools.HttpResponseParser(self)
        # These guard proxies against request smuggling. A probe forwards nothing, and health
        # endpoints are often written by hand.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True, lenient_chunked_length=True, lenient_optional_cr_before_lf=True
        )
        self._received = 0
        self._preludes = 0
        self._code = 0
        """The status code of the final response, or 0 until its status line has been parsed."""
        self._reason = self._body = b""
        self._location = self._session = ""
        self._has_head = self._is_complete = False

    def feed(self, data: bytes) -> ProbeResult | None:
        """Parse the next bytes, and return the result if it is known."""
        while data:
            room = (_RESPONSE_BYTES_MAX if self._has_head else HEAD_BYTES_MAX) - self._received
            part, data = data[:room], data[room:]
            self._received += len(part)
            try:
                self._parser.feed_data(part)
            except (httptools.HttpParserError, httptools.HttpParserUpgrade):
                # The status code decides, even if a header or the body is malformed.
                return self._found() if self._code else self._wrong("the response is not HTTP/1")
            if self._preludes > PRELUDES_MAX:
                return self._wrong(f"more than {PRELUDES_MAX} informational responses")
            if self._has_head and self._has_enough_body():
                return self._found()
            if not self._has_head and self._received >= HEAD_BYTES_MAX:
                return self._wrong(f"its headers are longer than {HEAD_BYTES_MAX // 1024} KiB")
        return None

    def end(self) -> ProbeResult:
        """Return the result after the target has closed the connection."""
        if not self._has_head:
            return self._wrong("the connection was closed without an answer")
        return self._found()

    def on_status(self, reason: bytes) -> None:
        if self._is_in_final_head():
            self._reason += reason

    def on_header(self, name: bytes, value: bytes) -> None:
        if not self._is_in_final_head():
            return
        if name.lower() == b"location" and self._code in _REDIRECTS:
            self._location = value.decode("utf-8", "replace").strip()
        elif name.lower() == b"mcp-session-id":
            self._session = value.decode("latin-1").strip()

    def on_headers_complete(self) -> None:
        if self._is_in_final_head():
            self._has_head = True
            self._is_complete = self._check.method == "HEAD"
        elif not self._has_head:
            self._preludes += 1

    def on_body(self, part: bytes) -> None:
        if self._has_head and not self._is_complete:
            self._body += part[: OUTPUT_BYTES_MAX - len(self._body)]

    def on_message_complete(self) -> None:
        self._is_complete = self._has_head

    def _is_in_final_head(self) -> bool:
        """Record the status code, unless this is a 1xx response, a trailer or a later response."""
        if self._has_head or (code := self._parser.get_status_code()) < 200:
            return False
        self._code = code
        return True

    def _has_enough_body(self) -> bool:
        if self._is_complete or len(self._body) >= OUTPUT_BYTES_MAX:
            return True
        # An MCP server may keep its event stream open after the result.
        has_result = protocol_of(self._check) and _RESULT_EVENT.search(self._body)
        return bool(has_result) or self._received >= _RESPONSE_BYTES_MAX

    def _found(self) -> ProbeResult:
        output = self._body.decode("utf-8", "replace")
        text = f"{shown(self._check)}: {self._code} {self._reason[:200].decode('latin-1').strip()}"
        if protocol_of(self._check) and not self._location:
            return judge(self._check, self._code, output, self._session, text)
        elsewhere = None
        if self._location:
            text += f" Location: {_without_password(self._location)[:500]}"
            if self._check.follow_redirects:
                elsewhere = _redirected(self._check, self._code, self._location)
        return ProbeResult(status_of(self._code), f"{text} Output: {output}", elsewhere=elsewhere)

    def _wrong(self, why: str) -> ProbeResult:
        return ProbeResult("critical", f"{shown(self._check)}: {why}")


def _redirected(check: Check, code: int, location: str) -> Check | None:
    """The check that follows a redirect (RFC 9110, 15.4); None if the target is not HTTP."""
    target = urldefrag(urljoin(check.target, quote(location, _IN_URLS))).url
    before, after = urlsplit(check.target), urlsplit(target)
    left_behind = {"host"} if urlsplit(location).netloc else set[str]()
    if before.hostname != after.hostname or (before.scheme, after.scheme) == ("https", "http"):
        left_behind |= _CREDENTIALS
    headers = {k: v for k, v in check.headers.items() if k.lower() not in left_behind}
    found = structs.replace(check, target=target, headers=headers)
    if before.hostname != after.hostname:
        found = structs.replace(found, tls_server_name="")
    if code not in _SAME_METHOD and check.method != "HEAD":
        found = structs.replace(found, method="GET", body="")
    try:
        validate_check(found)
    except Invalid:
        return None
    return found
