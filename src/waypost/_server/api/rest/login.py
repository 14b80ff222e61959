"""The console's login, which exchanges a token for a session cookie.

Three independent rules stop another site from using the cookie or from logging a browser in. The
cookie is ``SameSite=Strict``. A request needs the console's header, which another origin could only
send after a preflight that this API never grants. And the browser's ``Sec-Fetch-Site`` or
``Origin`` header must name this origin, because SameSite does not tell ports and subdomains apart.

The value of the console's header is the session's page key. The page keeps it in its storage,
which, unlike a cookie, belongs to one port. The cookie's name depends on that key, so each port has
its own session.
"""

import re
from typing import Annotated, Any, Final

import msgspec

from waypost._base.net.ip import is_loopback
from waypost._base.protocol.access.credentials import ANYONE, TOKEN_PREFIX, validate_token
from waypost._base.protocol.access.identities import sha256_of
from waypost._server.api.http_server.app import Response
from waypost._server.api.http_server.request import Request
from waypost._server.api.http_server.responses import BufferedResponse, Header
from waypost._server.api.http_server.tokens import CONSOLE_HEADER, TOKEN_HEADER
from waypost._server.api.http_server.validation import check_origin, read_body
from waypost._server.api.rest.bodies import Done
from waypost._server.api.rest.call import Call
from waypost._server.api.rest.decoding import decode
from waypost._server.api.rest.errors import error_response
from waypost._server.features.access.console_logins import SESSION_S, Login, Logins
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import PRINCIPAL, UNKNOWN_TOKEN, Principal
from waypost.errors import Rejected, Unauthenticated, WaypostError, repr_without

# The maximum length of a pasted text. A connection string with 50 addresses is shorter.
_LOGIN_CHARS_MAX: Final = 4_096

# An origin without TLS, such as `http://[::1]:8500`. The group is the host.
_PLAIN_ORIGIN: Final = re.compile(r"http://\[?(.*?)\]?(?::[0-9]+)?")

# The start of an assignment in any shell, after a prefix such as `export` or `$env:`.
_ASSIGNMENT: Final = re.compile(r"\bWAYPOST\s*=", re.IGNORECASE)

_WHAT_TO_PASTE: Final = "Paste the line that 'waypost allow' printed, or only its token."
_NO_TOKEN_HASH: Final = b"?"  # A token hash that matches no identity.


class LoginBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A token, a connection string that contains one, or a shell line that sets ``WAYPOST``."""

    token: Annotated[str, msgspec.Meta(max_length=_LOGIN_CHARS_MAX)]

    __repr__ = repr_without("token")


class SessionView(msgspec.Struct, frozen=True):
    """The identity of the client, and whether the client can log in."""

    name: str
    """The name of the identity, or "" if the client has none."""
    grants: dict[str, Any] | None
    """The grants of the identity, or null if the client has none."""
    mode: str
    ends_ms: int
    """The Unix time at which the session expires, or 0 if the client has no session."""
    login_refusal: str
    """The reason why this client cannot log in, or "" if it can."""
    https_port: int
    """The port for HTTPS, if the client needs it to log in, and otherwise 0."""
    why_ended: str = ""
    """The error message if the client's token has expired, and otherwise ""."""


async def token_hashes_of(logins: Logins, request: Request, *, is_login: bool) -> list[bytes]:
    """Return the hash of the token that authenticates a console request, as a list of one or none.

    A login has the token in its body. Any other request has a cookie that names a session, and the
    session remembers the hash of its token.
    """
    check_origin(request.headers)
    if is_login:
        body = decode(await read_body(request, 2 * _LOGIN_CHARS_MAX), LoginBody)
        token_hash = _hash_of(body)
    else:
        if not _cookie_of(logins, request):
            return []
        login = _login_of(logins, request)
        token_hash = _NO_TOKEN_HASH if login is None else login.token_hash

    # A proxy with its own authentication may have added a header, which would take precedence.
    request.headers = request.headers | {"authorization": "", TOKEN_HEADER: ""}
    return [token_hash]


async def get_session(call: Call) -> Response:
    return session_response(call.features, call.request, PRINCIPAL.get())


async def log_in(call: Call, body: LoginBody) -> Response:
    """Start a session. The token in the body has already authenticated the request."""
    features = call.features
    request = call.request
    principal = PRINCIPAL.get()

    if refusal := _login_refusal(features, request):
        raise failed(request, Rejected(refusal))
    if principal is None or principal.sha256 != _hash_of(body):
        raise failed(request, Unauthenticated(UNKNOWN_TOKEN))

    page_key = request.headers[CONSOLE_HEADER]
    cookie = features.logins.begin(principal.identity.name, principal.sha256, page_key)
    request.client.info.note("console-log-in", request.client.address)
    view = _view(features, request, principal, features.logins.find(cookie, page_key))
    return _response(view, _set_cookie(features.logins, request, cookie))


async def log_out(call: Call) -> Response:
    """End the session, and remove its cookie from the browser."""
    logins = call.features.logins
    login = _login_of(logins, call.request)

    try:
        revision = call.reads.revision if login is None else await logins.end(login)
    except WaypostError as error:
        # Remove the cookie anyway, because the user may be leaving a shared computer.
        response = error_response(error)
        response.headers.append(_set_cookie(logins, call.request, ""))
        return response

    return _response(Done(revision), _set_cookie(logins, call.request, ""))


def failed(request: Request, error: WaypostError) -> WaypostError:
    """Record a failed login in the access log, and return its error."""
    client = request.client
    client.info.note("console-log-in-failed", f"{client.address}: {error.code}", by=ANYONE)
    return error


def session_response(
    features: Features, request: Request, principal: Principal | None, why_ended: str = ""
) -> BufferedResponse:
    """Return a response that describes the client's identity.

    The response does not remove the cookie of a session that has ended, because the user may have
    just logged in again in another tab.
    """
    login = _login_of(features.logins, request)
    view = _view(features, request, principal, login)
    return _response(msgspec.structs.replace(view, why_ended=why_ended))


def _view(
    features: Features, request: Request, principal: Principal | None, login: Login | None
) -> SessionView:
    mode = features.logins.mode
    name = ""
    grants = None
    ends_ms = 0
    if principal is not None and mode != "open":
        name = principal.identity.name
        grants = msgspec.structs.asdict(principal.identity.grants)
        if login is not None:
            ends_ms = login.ends_ms

    https_port = features.logins.https_port if request.client.scheme == "http" else 0
    return SessionView(name, grants, mode, ends_ms, _login_refusal(features, request), https_port)


def _login_refusal(features: Features, request: Request) -> str:
    """Return the reason why this client cannot log in, or "" if it can."""
    if features.logins.mode == "open":
        return "This registry is not secured, so it has no login. Run 'waypost secure' first."
    if request.client.is_exposed or _is_from_plain_page(request):
        return (
            "Logging in from another machine requires HTTPS. Use the node's HTTPS port. If a "
            "proxy provides HTTPS, let it set X-Forwarded-Proto, and start the node with "
            "--proxy-from."
        )
    # The value "proxy" shows that the request came through 'waypost ui'.
    if request.headers.get(CONSOLE_HEADER) in (None, "proxy"):
        return (
            "Only the console on a node's own port can log in. For 'waypost ui', set $WAYPOST to "
            "a connection string with a valid token, and run it again."
        )
    return ""


def _is_from_plain_page(request: Request) -> bool:
    """Return True if the browser uses plain HTTP, which a proxy on this machine would conceal."""
    origin = _PLAIN_ORIGIN.fullmatch(request.headers.get("origin", ""))
    if origin is None:
        return False
    host = origin[1]
    return not (is_loopback(host) or host.endswith(".localhost"))


def _hash_of(body: LoginBody) -> bytes:
    """Return the hash of the pasted token.

    The text may be a token or a connection string, with or without quotes, alone or as the value of
    ``WAYPOST=``, ``export WAYPOST=`` or ``$env:WAYPOST =``.

    Raises:
        Unauthenticated: The text has no token. The message never quotes the text.
    """
    value = _ASSIGNMENT.split(body.token, maxsplit=1)[-1]
    text = value.strip().removesuffix(";").strip("'\"").strip().removeprefix("waypost://")
    if mistake := _mistake_in(text):
        raise Unauthenticated(mistake)

    token = text.rpartition("@")[0] or text
    if token.startswith(TOKEN_PREFIX):
        validate_token(token)
    return sha256_of(token)


def _mistake_in(text: str) -> str:
    """Return why a value of ``$WAYPOST`` has no token, or "" if it may have one."""
    # The node must never read the file, or anyone who knows its path could log in with it. That
    # also rules out ``parse_connection_string``.
    if text.startswith("@"):
        return (
            "This text names a file, which the console cannot read. Paste the contents of that "
            "file, or run the line in a terminal and then run 'waypost ui'."
        )
    if text.startswith("jwt:"):
        return (
            "This connection string logs in with a JWT file, which the console cannot read. Set "
            "$WAYPOST to it and run 'waypost ui', or paste a token from 'waypost allow'."
        )
    if not text:
        return f"The text has no token. {_WHAT_TO_PASTE}"
    if len(text.split()) > 1 and not re.match(r"\S+@", text):
        return f"The text is neither a token nor a connection string. {_WHAT_TO_PASTE}"
    if "@" not in text and ":" in text:
        return f"The text has an address, but no token. {_WHAT_TO_PASTE}"
    return ""


def _cookie_name(logins: Logins, request: Request) -> str:
    # The consoles of one host share their cookies. The page key tells their ports apart, even
    # through a tunnel or a proxy, and the cluster tells the paths of one port apart.
    console = f"{logins.cluster} {request.headers.get(CONSOLE_HEADER, '')}"
    return f"__Host-waypost-{sha256_of(console).hex()[:16]}"


def _login_of(logins: Logins, request: Request) -> Login | None:
    """Return the session of a request, or None if it has no valid one."""
    return logins.find(_cookie_of(logins, request), request.headers.get(CONSOLE_HEADER, ""))


def _cookie_of(logins: Logins, request: Request) -> str:
    """Return the value of the session cookie, or "" if the request has none or may not use one."""
    if CONSOLE_HEADER not in request.headers or request.client.is_exposed:
        return ""

    # Parse the header by hand, because ``http.cookies`` drops every cookie if another application
    # on the host has set an unusual one. Split only at ";" and strip only spaces. A more lenient
    # parser would let a subdomain imitate a ``__Host-`` cookie, which only this host can set.
    prefix = _cookie_name(logins, request) + "="
    for pair in request.headers.get("cookie", "").split(";"):
        cookie = pair.strip(" ")
        if cookie.startswith(prefix):
            return cookie.removeprefix(prefix)
    return ""


def _set_cookie(logins: Logins, request: Request, text: str) -> Header:
    """Return the header that stores a session's text, or removes the cookie if ``text`` is ""."""
    attributes = f"Max-Age={SESSION_S if text else 0}; Path=/; Secure; HttpOnly; SameSite=Strict"
    return b"set-cookie", f"{_cookie_name(logins, request)}={text}; {attributes}".encode()


def _response(body: msgspec.Struct, *headers: Header) -> BufferedResponse:
    all_headers = [*headers, (b"cache-control", b"no-store")]
    return BufferedResponse.of(msgspec.json.encode(body), 200, b"application/json", all_headers)
