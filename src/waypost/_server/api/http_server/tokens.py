"""Extract a token from the Authorization or X-Consul-Token header, or from a Consul API URL."""

import re
from base64 import b64decode
from collections.abc import Mapping
from functools import lru_cache
from typing import Final
from urllib.parse import parse_qsl

from waypost._server.api.http_server.request import Request
from waypost.errors import Unauthenticated

_CREDENTIALS: Final = re.compile(r"(bearer +|basic +|)([^ ]+)", re.IGNORECASE)
"""The pattern for the value of an Authorization header.

The scheme is optional, because Prometheus 2.42 omits "Bearer" for ``http_sd_configs`` even though
its documentation lists "Bearer" as the default.
"""
_TOKEN_HEADER: Final = re.compile(rb"\n(authorization|x-consul-token): *([^\r]*)", re.IGNORECASE)


def unparsed_token(data: bytes) -> str:
    """Return the token in the start of a request, only to decide when to parse the request."""
    found = _TOKEN_HEADER.search(data)
    return _token_in_header(*found.groups()) if found else ""


@lru_cache(64)  # A busy node defers most requests, and they come from few identities.
def _token_in_header(name: bytes, value: bytes) -> str:
    return sent_token({name.decode().lower(): value.decode("latin-1")})


def query_token(query: bytes) -> str:
    """Return the value of the ``token`` parameter in a query string, or "" if there is none."""
    if b"token" not in query and b"%" not in query:
        return ""
    return next(
        (value for name, value in parse_qsl(query.decode("latin-1")) if name == "token"), ""
    )


def consul_token(request: Request, *, allows_query: bool, is_enforced: bool) -> str:
    """Return the token of a Consul API request, or "" if the request has no token.

    Proxies and logs record URLs, so a token in the URL counts only with ``allows_query`` and TLS.
    Otherwise it raises ``Unauthenticated``, or is ignored until authentication is enforced.
    """
    token = query_token(request.query_string)
    if token and allows_query and request.client.scheme == "https":
        return token
    if token and is_enforced:
        raise Unauthenticated(
            "The token was sent in the URL, where proxies and logs can record it. Replace the "
            "token with 'waypost rotate NAME --old 0s --anyway' (or 'waypost revoke NAME' for a "
            "login), and send the new one in the 'X-Consul-Token' header. If the client cannot do "
            "that, use HTTPS and start the nodes with --allow-query-token."
        )
    return sent_token(request.headers)


def sent_token(headers: Mapping[str, str]) -> str:
    """Return the token from HTTP headers or gRPC metadata, or "" if there is none."""
    found = _CREDENTIALS.fullmatch(headers.get("authorization", ""))
    if found is None:
        return headers.get("x-consul-token", "")
    if found[1].lower().strip() != "basic":
        return found[2]
    try:
        return b64decode(found[2], validate=True).decode("latin-1").partition(":")[2]
    except ValueError:
        return ""
