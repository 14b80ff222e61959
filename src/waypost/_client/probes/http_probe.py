"""The HTTP health check, which encodes the request and judges the response.

A client library would retain connections and cookies, decompress bodies of any size, and add about
a millisecond per request. A probe only needs the status code and the first 4 KiB of the body, which
become the check's output. A redirect is returned as a follow-up check, so that ``probe`` also
validates the new address.

A response never uses more memory than ``HEAD_BYTES_MAX`` plus the truncated body.
"""

from base64 import b64encode
from typing import Final
from urllib.parse import SplitResult, quote, unquote_to_bytes, urldefrag, urljoin, urlsplit

from msgspec import structs

from waypost._base.net.http.h1_parsers import ResponseReader
from waypost._base.net.http.stream import Response
from waypost._base.protocol.calls.call_target import PROBE_HEADER
from waypost._base.protocol.check_validation import validate_check
from waypost._base.protocol.health_checks import Check, CheckStatus, masked_url, without_url_secrets
from waypost._client.probes.probe_result import ProbeResult
from waypost.errors import Invalid
from waypost.model._limits import OUTPUT_BYTES_MAX

# The maximum size of the status line and headers. Common HTTP servers use similar limits.
HEAD_BYTES_MAX: Final = 16 * 1024

# The maximum number of informational (1xx) responses per request. Servers normally send at most
# two. The limit protects against a server that never stops sending them.
INTERIM_RESPONSES_MAX: Final = 8

# The maximum number of bytes to read from a response. The limit leaves room for the overhead of
# chunked encoding, but protects against a server that sends endless chunk extensions or trailers.
_RESPONSE_BYTES_MAX: Final = HEAD_BYTES_MAX + 2 * OUTPUT_BYTES_MAX

_REDIRECTS: Final = (301, 302, 303, 307, 308)
# These redirects keep the method. After the others, any method but HEAD becomes GET.
_SAME_METHOD: Final = (307, 308)

# The statuses for a host that a server does not allow, in Django, Rails and RFC 9110.
_HOST_NOT_ALLOWED: Final = (400, 403, 421)

# The headers of a check that also go to another origin after a redirect. Any other header may hold
# a credential, as X-Api-Key does.
_PUBLIC_HEADERS: Final = frozenset(("accept", "content-type", "user-agent"))

# The characters that `quote` must keep, because they are valid in a URL.
_URL_SAFE: Final = "!#$%&'()*+,/:;=?@[]~"


def request_of(check: Check) -> bytes:
    url = urlsplit(check.target)
    path = quote(url.path or "/", _URL_SAFE)
    if url.query:
        path += "?" + quote(url.query, _URL_SAFE)

    user, at, _ = url.netloc.rpartition("@")
    headers = {
        "host": _sent_host(check),
        "user-agent": "Waypost health check",
        "accept": "*/*",
    }
    if at:  # Send the URL's credentials with Basic authentication (RFC 7617).
        name, _, password = user.partition(":")
        pair = unquote_to_bytes(name) + b":" + unquote_to_bytes(password)
        headers["authorization"] = f"Basic {b64encode(pair).decode()}"
    headers |= {name.lower(): value for name, value in check.headers.items()}
    headers |= {"connection": "close", PROBE_HEADER: "1"}

    body = check.body.encode()
    if body or check.method in ("POST", "PUT", "PATCH"):
        headers["content-length"] = str(len(body))

    lines = [f"{check.method} {path} HTTP/1.1"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode("ascii", "replace") + body


def _sent_host(check: Check) -> str:
    configured = _configured_host(check)
    if configured is not None:
        return configured

    host = urlsplit(check.target).netloc.rpartition("@")[2].removesuffix(":")
    return host if host.isascii() else host.encode("idna").decode()


def _configured_host(check: Check) -> str | None:
    """Return the ``Host`` header that a check sets explicitly, or None."""
    for name, value in check.headers.items():
        if name.lower() == "host":
            return value
    return None


def shown(check: Check) -> str:
    """Format the check's method and URL for display, with the password and the query masked."""
    return f"HTTP {check.method} {masked_url(check.target)}"


def status_of(code: int) -> CheckStatus:
    """Map an HTTP status code to a check status. 429 (Too Many Requests) is only a warning."""
    if 200 <= code < 300:
        return "passing"
    return "warning" if code == 429 else "critical"


class HttpResponseReader:
    def __init__(self, check: Check) -> None:
        self._check = check
        # Health endpoints often use handwritten HTTP code. Leniency is safe, because strict parsing
        # only protects proxies against request smuggling, and a probe is not a proxy.
        self._reader = ResponseReader(is_lenient=True)
        self._reader.expect(check.method.encode())
        self._received = 0
        self._interim_responses = 0
        self._head: Response | None = None  # The head of the final response.
        self._body = b""

    @property
    def has_error_status(self) -> bool:
        """Whether the headers have arrived, with a status of 400 or more."""
        return self._head is not None and self._head.status >= 400

    def feed(self, data: bytes) -> ProbeResult | None:
        while data:
            limit = HEAD_BYTES_MAX if self._head is None else _RESPONSE_BYTES_MAX
            room = limit - self._received
            chunk = data[:room]
            data = data[room:]
            self._received += len(chunk)
            is_complete = self._read(chunk)

            if self._interim_responses > INTERIM_RESPONSES_MAX:
                return self._failure(
                    f"The server sent more than {INTERIM_RESPONSES_MAX} informational responses."
                )
            if self._head is not None:
                # The status decides, even if a header or the body is malformed.
                if is_complete or self._reader.error or self._has_enough_body():
                    return self._result_of(self._head)
            elif self._reader.error:
                return self._failure("The response is not HTTP/1.")
            elif self._received >= HEAD_BYTES_MAX:
                return self._failure(
                    f"The response headers are longer than {HEAD_BYTES_MAX // 1024} KiB."
                )
        return None

    def end(self) -> ProbeResult:
        if not self._received:
            return self._failure("The connection was closed without a response.")
        if self._head is None:
            return self._failure("The connection was closed before the end of the headers.")
        return self._result_of(self._head)

    def _read(self, data: bytes) -> bool:
        """Collect the head and the start of the body. Return True if the response has ended."""
        parts = self._reader.read(data)
        for part in parts:
            if part.head is not None and part.head.is_interim:
                self._interim_responses += 1
            elif part.head is not None:
                self._head = part.head
            self._body += part.data[: OUTPUT_BYTES_MAX - len(self._body)]
        return any(part.is_last for part in parts)

    def _has_enough_body(self) -> bool:
        return len(self._body) >= OUTPUT_BYTES_MAX or self._received >= _RESPONSE_BYTES_MAX

    def _result_of(self, head: Response) -> ProbeResult:
        check = self._check
        code = head.status
        text = f"{shown(check)}: {code} {head.reason[:200].decode('latin-1').strip()}"
        elsewhere = None  # The check for a redirect that the probe should follow.
        advice = ""

        locations = [value for name, value in head.headers if name.lower() == b"location"]
        location = locations[-1].decode("utf-8", "replace").strip() if locations else ""
        if location and code in _REDIRECTS:
            text += f" Location: {masked_url(location)[:500]}"
            if check.follow_redirects:
                elsewhere = _redirected(check, code, location)

        if check.keeps_origin:  # The check must not leave its scheme, host and port.
            if elsewhere is not None and _origin_of(elsewhere) != _origin_of(check):
                advice = _advice_on_redirect(check, elsewhere)
                elsewhere = None
            elif code in _HOST_NOT_ALLOWED:
                advice = _advice_on_refusal(check)

        if advice:  # It precedes the body, because most displays shorten the output.
            text += f" - {advice}"
        # An error page often quotes the request.
        body = without_url_secrets(self._body.decode("utf-8", "replace"), check.target)
        text += f" Output: {body}"
        return ProbeResult(
            status_of(code),
            text,
            is_answered=True,
            elsewhere=elsewhere,
            http_status=code,
            advice=advice,
        )

    def _failure(self, why: str) -> ProbeResult:
        return ProbeResult("critical", f"{shown(self._check)}: {why}")


def _origin_of(check: Check) -> tuple[str, str | None, int]:
    url = urlsplit(check.target)
    return url.scheme, url.hostname, _port_of(url)


def _port_of(url: SplitResult) -> int:
    return url.port or (443 if url.scheme == "https" else 80)


def _advice_on_redirect(check: Check, redirected: Check) -> str:
    """Explain why a redirect to another origin fails a check, and name the header that may help."""
    schemes = urlsplit(check.target).scheme, urlsplit(redirected.target).scheme
    claims_scheme = "x-forwarded-proto" in map(str.lower, check.headers)
    is_same_host = urlsplit(redirected.target).netloc.lower() == _sent_host(check).lower()

    if schemes == ("http", "https") and not claims_scheme:
        fix = "Set check_header to X-Forwarded-Proto=https, or check a path that does not redirect."
    elif not is_same_host:
        fix = (
            "Set check_header to Host=NAME with the program's public name, or check a path that "
            "does not redirect."
        )
    else:
        fix = "Check a path that does not redirect."

    return (
        f"The check sent the host {_sent_host(check)}, and follows no redirect to another host, "
        f"port or scheme. {fix}"
    )


def _advice_on_refusal(check: Check) -> str:
    return (
        f"The check sent the host {_sent_host(check)}. If the program has a list of allowed hosts, "
        "add that host, or set check_header to Host=NAME with a name from the list."
    )


def _redirected(check: Check, code: int, location: str) -> Check | None:
    """Return a check for the redirect's target URL (RFC 9110, 15.4), or None if it is invalid."""
    try:
        target = urldefrag(urljoin(check.target, quote(location, _URL_SAFE))).url
        before = urlsplit(check.target)
        after = urlsplit(target)
        is_absolute = bool(urlsplit(location).netloc)

        # A server builds redirects from ``Host``, which may be a name that DNS does not know. If
        # the redirect names that host, keep connecting to the check's own address.
        host = _configured_host(check) or ""
        is_own_name = after.netloc in (host, f"{host}:{before.port}")
        keeps_address = after.scheme == before.scheme and is_own_name
        if keeps_address:
            after = after._replace(netloc=before.netloc)
            target = after.geturl()
        is_trusted = _is_same_server(before, after)
    except ValueError:
        return None

    names_host = is_absolute and not keeps_address
    headers = _headers_after_redirect(check, is_trusted=is_trusted, names_host=names_host)
    body = check.body if is_trusted else ""  # A body may hold credentials too.
    redirected = structs.replace(check, target=target, headers=headers, body=body)
    if before.hostname != after.hostname:
        redirected = structs.replace(redirected, tls_server_name="")
    if code not in _SAME_METHOD and check.method != "HEAD":
        redirected = structs.replace(redirected, method="GET", body="")

    try:
        validate_check(redirected)
    except Invalid:
        return None
    return redirected


def _headers_after_redirect(check: Check, *, is_trusted: bool, names_host: bool) -> dict[str, str]:
    """Return the headers of a check that are also sent to the target of a redirect.

    A server that is not trusted gets only the public headers. If the redirect names a host of its
    own, the check's ``Host`` header no longer applies.
    """
    headers = dict[str, str]()
    for name, value in check.headers.items():
        may_send = is_trusted or name.lower() in _PUBLIC_HEADERS
        is_old_host = names_host and name.lower() == "host"
        if may_send and not is_old_host:
            headers[name] = value
    return headers


def _is_same_server(before: SplitResult, after: SplitResult) -> bool:
    """Return True if a redirect keeps the origin, or only upgrades it from HTTP to HTTPS."""
    old = before.scheme, _port_of(before)
    new = after.scheme, _port_of(after)
    is_upgrade = (old, new) == (("http", 80), ("https", 443))
    return before.hostname == after.hostname and (old == new or is_upgrade)
