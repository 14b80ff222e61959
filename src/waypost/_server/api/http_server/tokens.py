"""Where clients put their token: as Consul's do, as Eureka's do, or as most others."""

import binascii
import re
from base64 import b64decode
from collections.abc import Mapping
from typing import Final

from starlette.types import Scope

from waypost.errors import Unauthenticated

_CREDENTIALS: Final = re.compile(r"(bearer +|basic +|)([^ ]+)", re.IGNORECASE)
"""Prometheus 2.42 leaves out "Bearer" in ``http_sd_configs``, although that is its default."""
_IN_URL: Final = re.compile(rb"(?:^|&)token=[^&]")


def token_of(scope: Scope, headers: Mapping[str, str]) -> str:
    """The token of a request; "" if it has none.

    Raises ``Unauthenticated`` for one in the URL, where proxies and logs keep it.
    """
    if _IN_URL.search(scope["query_string"]) and scope["path"].startswith("/v1/"):
        raise Unauthenticated(
            "token: it stands in the URL, where proxies and logs keep it: send it in the header "
            "'X-Consul-Token', and give this client another one, with 'waypost rotate'"
        )
    return sent_token(headers)


def sent_token(headers: Mapping[str, str]) -> str:
    """The token among the headers of a request, or in the metadata of a call of gRPC."""
    found = _CREDENTIALS.fullmatch(headers.get("authorization", ""))
    if found is None:
        return headers.get("x-consul-token", "")
    if found[1].lower().strip() != "basic":
        return found[2]
    try:
        return b64decode(found[2], validate=True).decode("latin-1").partition(":")[2]
    except binascii.Error:
        return ""
