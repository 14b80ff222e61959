"""Extract a token from the headers or the URL of a request."""

import re
from base64 import b64decode
from collections.abc import Mapping
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

# The header that every API accepts instead of `Authorization`.
TOKEN_HEADER: Final = "x-consul-token"

# The console adds this header to its requests, and pages of other origins cannot send it. The proxy
# of `waypost ui` sends the value "proxy". It forwards no cookie, so it cannot log in.
CONSOLE_HEADER: Final = "x-waypost-console"

# The value of an Authorization header. The scheme is optional, because Prometheus 2.42 omits
# "Bearer" for http_sd_configs even though its documentation lists "Bearer" as the default.
_CREDENTIALS: Final = re.compile(r"(bearer +|basic +|)([^ ]+)", re.IGNORECASE)

_TOKEN_LINE: Final = re.compile(
    rb"\n(authorization|%s): *([^\r]*)" % TOKEN_HEADER.encode(), re.IGNORECASE
)


def unparsed_token(data: bytes) -> str:
    """Find the token in the raw bytes at the start of a request, or return "".

    A busy node uses this cheap search to choose when to parse the request. The result is not used
    for authentication.
    """
    match = _TOKEN_LINE.search(data)
    return _token_in_header(*match.groups()) if match else ""


@lru_cache(64)  # A busy node defers most requests, and they come from few identities.
def _token_in_header(name: bytes, value: bytes) -> str:
    return sent_token({name.decode().lower(): value.decode("latin-1")})


def query_token(query: bytes) -> str:
    """Return the value of the ``token`` parameter in a query string, or "" if there is none."""
    if b"token" not in query and b"%" not in query:  # With "%", the name might be encoded.
        return ""

    for name, value in parse_qsl(query.decode("latin-1")):
        if name == "token":
            return value
    return ""


def sent_token(headers: Mapping[str, str]) -> str:
    """Return the token from HTTP headers or gRPC metadata, or "" if there is none."""
    match = _CREDENTIALS.fullmatch(headers.get("authorization", ""))
    if match is None:
        return headers.get(TOKEN_HEADER, "")

    scheme, credentials = match.groups()
    if scheme.lower().strip() != "basic":
        return credentials

    # With Basic authentication, the password is the token and the user name is ignored.
    try:
        user_and_password = b64decode(credentials, validate=True).decode("latin-1")
    except ValueError:
        return ""
    _, _, password = user_and_password.partition(":")
    return password
