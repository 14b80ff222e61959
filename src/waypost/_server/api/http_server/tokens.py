"""Extract a token from the Authorization (Bearer or Basic) or X-Consul-Token header."""

import binascii
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Final

from starlette.types import Scope

from waypost.errors import Unauthenticated

_CREDENTIALS: Final = re.compile(r"(bearer +|basic +|)([^ ]+)", re.IGNORECASE)
"""Matches an Authorization header.

The scheme is optional because Prometheus 2.42 omits "Bearer" in ``http_sd_configs``, although that
is its documented default.
"""
_IN_URL: Final = re.compile(rb"(?:^|&)token=[^&]")


def token_of(scope: Scope, headers: Mapping[str, str]) -> str:
    """Return the request's token, or "" if it has none.

    Raise ``Unauthenticated`` if a Consul API request has a token in its URL, where proxies and logs
    would record it.
    """
    if _IN_URL.search(scope["query_string"]) and scope["path"].startswith("/v1/"):
        raise Unauthenticated(
            "The token was sent in the URL, where proxies and logs can record it. Replace the "
            "token with 'waypost rotate', and send the new one in the 'X-Consul-Token' header."
        )
    return sent_token(headers)


def sent_token(headers: Mapping[str, str]) -> str:
    """Return the token from HTTP headers or gRPC metadata, or "" if there is none."""
    found = _CREDENTIALS.fullmatch(headers.get("authorization", ""))
    if found is None:
        return headers.get("x-consul-token", "")
    if found[1].lower().strip() != "basic":
        return found[2]
    try:
        return b64decode(found[2], validate=True).decode("latin-1").partition(":")[2]
    except binascii.Error:
        return ""
