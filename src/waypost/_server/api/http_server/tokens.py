"""Extract a token from the Authorization (Bearer or Basic) or X-Consul-Token header."""

import binascii
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Final

from starlette.types import Scope

from waypost.errors import Unauthenticated

_CREDENTIALS: Final = re.compile(r"(bearer +|basic +|)([^ ]+)", re.IGNORECASE)
"""The pattern for the value of an Authorization header.

The scheme is optional, because Prometheus 2.42 omits "Bearer" for ``http_sd_configs`` even though
its documentation lists "Bearer" as the default.
"""
_IN_URL: Final = re.compile(rb"(?:^|&)token=[^&]")


def token_of(scope: Scope, headers: Mapping[str, str]) -> str:
    """Return the request's token, or "" if the request has no token.

    Raise ``Unauthenticated`` if a Consul API request has a token in its URL, because proxies and
    logs record URLs.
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
