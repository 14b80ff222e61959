"""The HTTP health check: encodes the request, and reads the answer from its bytes (RFC 9112).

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
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([1-9]\d\d)(?: ([^\r\n]{0,200})[^\r\n]*)?\r?$")
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_SAME_METHOD: Final = (307, 308)
_CREDENTIALS: Final = frozenset(("authorization", "cookie", "proxy-authorization"))
_IN_URLS: Final = "!#$%&'()*+,/:;=?@[]~"
_END_OF_HEAD: Final = re.compile(rb"\r?\n\r?\n")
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


class HttpAnswer:
    __slots__ = (
        "_body",
        "_body_bytes",
        "_check",
        "_code",
        "_head",
        "_is_chunked",
        "_location",
        "_preludes",
        "_reason",
        "_session",
    )

    def __init__(self, check: Check) -> None:
        self._check = check
        self._head = b""
        self._code = 0
        self._reason = ""
        self._preludes = 0
        self._body = b""
        self._body_bytes = -1
        """The length that the answer announces; -1 if it announces none."""
        self._is_chunked = False
        self._location = self._session = ""

    def feed(self, data: bytes) -> ProbeResult | None:
        """Read the next bytes; returns the result once it is known."""
        if self._code:
            return self._take_body(data)
        self._head += data
        while True:
            if len(self._head) >= 5 and not self._head.startswith(b"HTTP/"):
                return self._wrong("the answer is not HTTP/1")
            end = _END_OF_HEAD.search(self._head[:HEAD_BYTES_MAX])
            if end is None:
                if len(self._head) >= HEAD_BYTES_MAX:
                    return self._wrong(f"its headers are longer than {HEAD_BYTES_MAX // 1024} KiB")
                return None
            head, rest = self._head[: end.start()], self._head[end.end() :]
            line, _, fields = head.partition(b"\n")
            found = _STATUS_LINE.match(line)
            if found is None:
                return self._wrong("the answer is not HTTP/1")
            if 100 <= int(found[1]) < 200:  # informational: the answer is still to come
                self._head = rest
                self._preludes += 1
                if self._preludes > PRELUDES_MAX:
                    return self._wrong(f"more than {PRELUDES_MAX} informational answers")
                continue
            self._code, self._reason = int(found[1]), (found[2] or b"").decode("latin-1").strip()
            self._head = b""
            self._read_fields(fields)
            return self._take_body(rest)

    def end(self) -> ProbeResult:
        if not self._code:
            return self._wrong("the connection was closed without an answer")
        return self._found()

    def _read_fields(self, fields: bytes) -> None:
        for line in fields.splitlines():
            name, _, value = line.partition(b":")
            match name.strip().lower():
                case b"content-length" if value.strip().isdigit():
                    self._body_bytes = int(value.strip()[:18])
                case b"location" if self._code in _REDIRECTS:
                    self._location = value.decode("utf-8", "replace").strip()
                case b"mcp-session-id":
                    self._session = value.decode("latin-1").strip()
                case b"transfer-encoding" if b"chunked" in value.lower():
                    self._is_chunked = True
                case _:
                    pass
        if self._check.method == "HEAD" or self._code in (204, 304):
            self._body_bytes = 0

    def _take_body(self, data: bytes) -> ProbeResult | None:
        room = 2 * OUTPUT_BYTES_MAX if self._is_chunked else OUTPUT_BYTES_MAX
        self._body += data[: room - len(self._body)]
        is_done = len(self._body) >= room or 0 <= self._body_bytes <= len(self._body)
        if self._is_chunked:
            is_done = is_done or b"\n0\r\n" in b"\n" + self._body
        if not is_done and protocol_of(self._check):  # a server need not end its event stream
            is_done = _RESULT_EVENT.search(self._body) is not None
        return self._found() if is_done else None

    def _found(self) -> ProbeResult:
        body = _unchunked(self._body) if self._is_chunked else self._body
        output = body[:OUTPUT_BYTES_MAX].decode("utf-8", "replace")
        said = f"{shown(self._check)}: {self._code} {self._reason}"
        if protocol_of(self._check) and not self._location:
            return judge(self._check, self._code, output, self._session, said)
        elsewhere = None
        if self._location:
            said += f" Location: {_without_password(self._location)[:500]}"
            if self._check.follow_redirects:
                elsewhere = _redirected(self._check, self._code, self._location)
        return ProbeResult(status_of(self._code), f"{said} Output: {output}", elsewhere=elsewhere)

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


def _unchunked(body: bytes) -> bytes:
    """Remove the chunk sizes (RFC 9112, 7.1), as far as the body has arrived."""
    found = b""
    while body:
        line, _, body = body.partition(b"\r\n")
        try:
            size = int(line.partition(b";")[0][:8], 16)
        except ValueError:
            break
        if size <= 0:
            break
        found += body[:size]
        body = body[size + 2 :]
    return found
